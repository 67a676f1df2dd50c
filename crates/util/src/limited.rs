//! Reads whole inputs up to a limit, so that an endless or huge one cannot exhaust memory.

use std::{
    fs::File,
    io::{self, Read},
    path::Path,
};

/// Reads `input` to its end.
///
/// # Errors
/// [`io::ErrorKind::FileTooLarge`] as soon as the input exceeds `limit` bytes, or any I/O error.
pub fn read_limited(input: impl Read, limit: usize) -> io::Result<Vec<u8>> {
    const MIB: usize = 1 << 20;
    let mut bytes = Vec::new();
    input.take(limit as u64 + 1).read_to_end(&mut bytes)?;
    if bytes.len() <= limit {
        return Ok(bytes);
    }
    let message = if limit.is_multiple_of(MIB) {
        format!("larger than the limit of {} MiB", limit / MIB)
    } else {
        format!("larger than the limit of {limit} bytes")
    };
    Err(io::Error::new(io::ErrorKind::FileTooLarge, message))
}

/// Like [`read_limited`], for a file. Its reported length is ignored, because pipes and devices have none.
///
/// # Errors
/// See [`read_limited`].
pub fn read_file_limited(path: &Path, limit: usize) -> io::Result<Vec<u8>> {
    read_limited(File::open(path)?, limit)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn input_is_read_up_to_the_limit_and_refused_beyond_it() {
        assert_eq!(read_limited(&b"abc"[..], 3).unwrap(), b"abc");
        for (limit, shown) in [(3, "of 3 bytes"), (1 << 20, "of 1 MiB")] {
            let error = read_limited(io::repeat(0), limit).unwrap_err();
            assert_eq!(error.kind(), io::ErrorKind::FileTooLarge);
            assert!(error.to_string().ends_with(shown), "{error}");
        }
    }
}
