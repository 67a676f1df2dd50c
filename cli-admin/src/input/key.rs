//! Single keys as bytes: from the command line, from hexadecimal or from standard input.

use std::{
    ffi::{OsStr, OsString},
    io::ErrorKind,
};

use clap::Args;

use crate::exit::{Failure, Result};

/// The most input that an error quotes.
const QUOTED_BYTES: usize = 64;
/// The longest key that `--stdin` accepts.
const MAX_STDIN_KEY_BYTES: usize = 1 << 20;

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
    let key = read_stdin("key", MAX_STDIN_KEY_BYTES)?;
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
    annulus_util::read_limited(std::io::stdin(), limit).map_err(|error| match error.kind() {
        ErrorKind::FileTooLarge => Failure::usage(
            format!("the {what} on standard input has more than {limit} bytes"),
            format!("use a shorter {what}"),
        ),
        _ => error.into(),
    })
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

/// Decodes a hexadecimal key. An error names `line`.
pub fn decoded(digits: &[u8], line: Option<u64>) -> Result<Vec<u8>> {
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
}
