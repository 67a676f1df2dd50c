//! Lists of keys, one per line. They are read as text unless raw mode is requested.

use std::{
    collections::HashMap,
    fs::File,
    io::{BufRead, BufReader},
    path::Path,
};

use annulus_kv::{limits::check_key, load::MAX_KEYS};
use annulus_simulate::{InputError, lines::Lines, progress::Progress};

use crate::exit::{Failure, Result};
use crate::input::key::decoded;

/// A number of keys, and their total size.
#[derive(Clone, Copy)]
struct Size {
    keys: usize,
    bytes: usize,
}

/// A page ends when it reaches either number.
const PAGE: Size = Size {
    keys: 10_000,
    bytes: 4 << 20,
};
/// The distinct keys of a file are all held in memory.
const MAX_FILE: Size = Size {
    keys: MAX_KEYS,
    bytes: 2 << 30,
};
const STDIN: &str = "standard input";

/// Reads any number of keys from standard input in bounded memory. A blank line is skipped, except
/// in hexadecimal or raw mode, where it is the empty key.
pub struct Pages {
    lines: Lines<'static>,
    hex: bool,
    raw: bool,
    /// Whether the user was already notified that blank lines are skipped.
    skipped: bool,
    /// A terminal reports the end of input only once.
    ended: bool,
}

impl Pages {
    /// Starts reading.
    ///
    /// # Errors
    /// Usage, if the input is not text.
    pub fn from_stdin(hex: bool, raw: bool) -> Result<Self> {
        Ok(Self {
            lines: Lines::new(std::io::stdin().lock(), STDIN, raw, &Notes).map_err(usage_error)?,
            hex,
            raw,
            skipped: false,
            ended: false,
        })
    }

    /// The next keys, or none at the end of the input.
    ///
    /// # Errors
    /// Usage, if the input cannot be read or decoded.
    pub fn next_page(&mut self) -> Result<Vec<Vec<u8>>> {
        let (mut keys, mut bytes) = (Vec::new(), 0);
        while !self.ended && keys.len() < PAGE.keys && bytes < PAGE.bytes {
            let Some((line, key)) = self.lines.next_key().map_err(usage_error)? else {
                self.ended = true;
                break;
            };
            bytes += key.len();
            if self.hex {
                keys.push(decoded(key, Some(line))?);
            } else if self.raw || !key.is_empty() {
                keys.push(key.to_vec());
            } else if !std::mem::replace(&mut self.skipped, true) {
                Notes.note(STDIN, line, "skipping blank lines; --raw-keys keeps them");
            }
        }
        Ok(keys)
    }
}

/// The contents of a file of keys for the reference store.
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
/// Usage, if the file cannot be read, has no key or exceeds a limit.
pub fn read_file(path: &Path, raw: bool) -> Result<KeyFile> {
    let shown = path.display();
    let next = "pass a readable file with one key per line";
    let file =
        File::open(path).map_err(|error| Failure::usage(format!("keys {shown}: {error}"), next))?;
    let file = read_lines(BufReader::new(file), &shown.to_string(), raw, MAX_FILE)?;
    if file.keys.is_empty() {
        let message = format!("keys {shown}: the file contains no keys");
        return Err(Failure::usage(message, next));
    }
    Ok(file)
}

fn read_lines(from: impl BufRead, name: &str, raw: bool, limit: Size) -> Result<KeyFile> {
    let mut lines = Lines::new(from, name, raw, &Notes).map_err(usage_error)?;
    let mut file = KeyFile::default();
    let mut positions: HashMap<Vec<u8>, usize> = HashMap::new();
    let mut total = 0;
    while let Some((line, key)) = lines.next_key().map_err(usage_error)? {
        if key.is_empty() {
            file.empty_lines += 1;
            continue;
        }
        if positions.contains_key(key) {
            file.repeated_lines += 1;
            continue;
        }
        check_key(key).map_err(|error| {
            let message = format!("{name}, line {line}: {error}");
            Failure::usage(message, "shorten or remove the key")
        })?;
        total += key.len();
        let position = positions.len();
        if position == limit.keys || total > limit.bytes {
            let Size { keys, bytes } = limit;
            return Err(Failure::usage(
                format!("{name}, line {line}: more than {keys} distinct keys or {bytes} bytes"),
                format!("split the file before line {line}"),
            ));
        }
        positions.insert(key.to_vec(), position);
    }
    file.keys = vec![Vec::new(); positions.len()];
    for (key, position) in positions {
        file.keys[position] = key;
    }
    Ok(file)
}

/// Parses the number of synthetic keys, which are all held in memory.
///
/// # Errors
/// The allowed range, if `text` is not a number within it.
pub fn parse_count(text: &str) -> Result<usize, String> {
    let count = text.parse().ok().filter(|count| *count <= MAX_KEYS);
    count.ok_or_else(|| format!("expected a number, at most {MAX_KEYS}"))
}

/// Converts an error of the simulator or its line reader. Each comes from the command line or a file that it names.
pub(crate) fn usage_error(error: InputError) -> Failure {
    Failure::usage(&error, error.next())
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_file_is_read_as_text() {
        let text = b"\xef\xbb\xbfa \r\nb\r \n\xff";
        let file = read_lines(&text[..text.len() - 1], "keys", false, MAX_FILE).expect("text");
        assert_eq!(file.keys, [b"a", b"b"]);
        let refused = read_lines(&text[..], "keys", false, MAX_FILE).expect_err("not text");
        assert!(
            refused.to_string().contains("line 4: invalid UTF-8"),
            "{refused}"
        );
    }

    #[test]
    fn raw_lines_lose_their_newline_and_nothing_else() {
        let file = read_lines(&b" a \r\nb\n\nb\nlast"[..], "keys", true, MAX_FILE).expect("bytes");
        assert_eq!(
            file.keys,
            [b" a \r".to_vec(), b"b".to_vec(), b"last".to_vec()]
        );
        assert_eq!((file.empty_lines, file.repeated_lines), (1, 1));
    }

    #[test]
    fn a_key_file_is_refused_at_the_line_that_exceeds_a_limit() {
        let limit = Size { keys: 2, bytes: 4 };
        let read = |text: &str| read_lines(text.as_bytes(), "keys", false, limit);
        assert_eq!(read("aa\nbb\naa\n\n").expect("within").keys.len(), 2);
        let long = "k".repeat(1_025);
        for (text, expected) in [
            ("a\nb\na\nc\n", "line 4: more than 2 distinct keys"),
            ("aa\nbbb\n", "line 2: more than 2 distinct keys or 4 bytes"),
            (long.as_str(), "line 1: the key has 1025 bytes"),
        ] {
            let message = read(text).expect_err(expected).to_string();
            assert!(message.contains(expected), "{message}");
        }
    }
}
