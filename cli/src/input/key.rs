//! Keys as bytes: from the command line, from hexadecimal, from standard input or from a file.
//!
//! A single key is used byte for byte. Key lists are read as text unless raw mode is requested.

use std::{
    ffi::{OsStr, OsString},
    io::{BufRead, BufReader, Read},
    path::Path,
};

use annulus_simulate::{
    lines::{Lines, MAX_STREAM_LINE_BYTES},
    progress::Progress,
};
use clap::Args;

use crate::exit::{Failure, Result};

/// The most input that an error quotes.
const QUOTED_BYTES: usize = 64;

/// The arguments that specify one key.
#[derive(Clone, Debug, Args)]
pub struct KeyArgs {
    /// Key, used byte for byte
    #[arg(required_unless_present = "stdin", conflicts_with = "stdin")]
    pub key: Option<OsString>,
    /// Decode the key from hexadecimal
    #[arg(long)]
    pub hex: bool,
    /// Read the key from standard input, including any trailing newline
    #[arg(long)]
    pub stdin: bool,
}

/// Returns the key that `args` specify.
///
/// # Errors
/// A usage error for invalid hexadecimal; a failure if standard input cannot be read.
pub fn read(args: &KeyArgs) -> Result<Vec<u8>> {
    if !args.stdin {
        return from_argument(args.key.as_deref().unwrap_or_default(), args.hex);
    }
    let key = read_stdin("key", MAX_STREAM_LINE_BYTES)?;
    if args.hex {
        // Most tools append a newline, which is not part of the hexadecimal.
        return decoded(key.trim_ascii(), None);
    }
    Ok(key)
}

/// Reads all of standard input, which holds a `what`.
///
/// # Errors
/// A usage error as soon as it exceeds `limit` bytes; a failure if it cannot be read.
pub fn read_stdin(what: &str, limit: usize) -> Result<Vec<u8>> {
    let mut bytes = Vec::new();
    std::io::stdin()
        .take(limit as u64 + 1)
        .read_to_end(&mut bytes)?;
    if bytes.len() > limit {
        return Err(Failure::usage(
            format!("the {what} on standard input has more than {limit} bytes"),
            format!("use a shorter {what}"),
        ));
    }
    Ok(bytes)
}

/// Parses the number of synthetic keys, which are all held in memory.
///
/// # Errors
/// The allowed range, if `text` is not a number within it.
pub fn parse_count(text: &str) -> Result<usize, String> {
    const MAX: usize = 100_000_000;
    let count = text.parse().ok().filter(|count| *count <= MAX);
    count.ok_or_else(|| format!("expected a number, at most {MAX}"))
}

/// Prints notes about input files to standard error.
pub(crate) struct Notes;

impl Progress for Notes {
    fn start(&self, _what: &str, _total: Option<u64>) {}

    fn at(&self, _done: u64) {}

    fn note(&self, path: &str, line: u64, message: &str) {
        eprintln!("note: {path}, line {line}: {message}");
    }
}

/// Reads one key per line from standard input. A blank line is skipped, except with `hex` or
/// `raw`, where it is the empty key.
///
/// # Errors
/// Usage, if the input cannot be read or decoded.
pub fn read_stdin_lines(hex: bool, raw: bool) -> Result<Vec<Vec<u8>>> {
    let name = "standard input";
    let mut lines = Lines::new(std::io::stdin().lock(), name, raw, &Notes)?;
    let mut keys = Vec::new();
    let mut skipped = false;
    while let Some((line, key)) = lines.next_key()? {
        if hex {
            keys.push(decoded(key, Some(line))?);
        } else if raw || !key.is_empty() {
            keys.push(key.to_vec());
        } else if !std::mem::replace(&mut skipped, true) {
            Notes.note(name, line, "skipping blank lines; --raw-keys keeps them");
        }
    }
    Ok(keys)
}

/// The bytes of an argument, decoded if it is hexadecimal.
///
/// # Errors
/// A usage error for invalid hexadecimal.
pub fn from_argument(argument: &OsStr, hex: bool) -> Result<Vec<u8>> {
    // On Unix these are exactly the bytes that the shell passed.
    let bytes = argument.as_encoded_bytes();
    if hex {
        decoded(bytes, None)
    } else {
        Ok(bytes.to_vec())
    }
}

fn decoded(digits: &[u8], line: Option<u64>) -> Result<Vec<u8>> {
    hex::decode(digits).map_err(|error| {
        let shown = String::from_utf8_lossy(&digits[..digits.len().min(QUOTED_BYTES)]);
        let more = if digits.len() > QUOTED_BYTES {
            ".."
        } else {
            ""
        };
        let place = line.map_or(String::new(), |line| format!("line {line}: "));
        Failure::usage(
            format!("{place}{shown:?}{more} is not hexadecimal: {error}"),
            "use two digits per byte, such as 00ff, or omit --hex",
        )
    })
}

/// Formats a key as quoted text if it is valid UTF-8, and in hexadecimal otherwise.
#[must_use]
pub fn show(key: &[u8]) -> String {
    match std::str::from_utf8(key) {
        Ok(text) => format!("{text:?}"),
        Err(_) => format!("0x{}", hex::encode(key)),
    }
}

/// The contents of a file with one key per line.
#[derive(Debug, Default)]
pub struct KeyFile {
    /// The distinct keys, in file order.
    pub keys: Vec<Vec<u8>>,
    /// Empty lines that were skipped.
    pub empty_lines: usize,
    /// Duplicate keys that were skipped.
    pub repeated_lines: usize,
}

/// Reads the keys of a file. With `raw`, a key is every byte of a line except its final LF.
///
/// # Errors
/// Usage, if the file cannot be read or has no key.
pub fn read_file(path: &Path, raw: bool) -> Result<KeyFile> {
    let shown = path.display();
    let next = "pass a readable file with one key per line";
    let file = std::fs::File::open(path)
        .map_err(|error| Failure::usage(format!("keys {shown}: {error}"), next))?;
    let file = read_lines(BufReader::new(file), &shown.to_string(), raw)?;
    if file.keys.is_empty() {
        let message = format!("keys {shown}: the file contains no keys");
        return Err(Failure::usage(message, next));
    }
    Ok(file)
}

fn read_lines(from: impl BufRead, name: &str, raw: bool) -> Result<KeyFile> {
    let mut lines = Lines::new(from, name, raw, &Notes)?;
    let mut file = KeyFile::default();
    let mut seen = std::collections::HashSet::new();
    while let Some((_, key)) = lines.next_key()? {
        if key.is_empty() {
            file.empty_lines += 1;
        } else if seen.insert(key.to_vec()) {
            file.keys.push(key.to_vec());
        } else {
            file.repeated_lines += 1;
        }
    }
    Ok(file)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hexadecimal_is_decoded_only_when_asked() {
        assert_eq!(
            from_argument(OsStr::new("00ff"), false).expect("plain"),
            b"00ff"
        );
        assert_eq!(
            from_argument(OsStr::new("00ff"), true).expect("hex"),
            [0, 0xff]
        );
        assert!(from_argument(OsStr::new("0"), true).is_err());
    }

    #[test]
    fn a_key_file_is_read_as_text() {
        let file = read_lines(&b"\xef\xbb\xbfa \r\nb\r \n\xff"[..], "keys", false).expect("text");
        assert_eq!(file.keys, [b"a", b"b", b"\xff"]);
    }

    #[test]
    fn raw_lines_lose_their_newline_and_nothing_else() {
        let file = read_lines(&b" a \r\nb\n\nb\nlast"[..], "keys", true).expect("bytes");
        assert_eq!(
            file.keys,
            [b" a \r".to_vec(), b"b".to_vec(), b"last".to_vec()]
        );
        assert_eq!((file.empty_lines, file.repeated_lines), (1, 1));
    }
}
