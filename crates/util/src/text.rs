//! Text files as editors and shells save them.

use std::{
    fs::File,
    io::{self, BufRead, ErrorKind, Read},
    ops::Range,
    path::Path,
};

use encoding_rs::{Decoder, DecoderResult, UTF_8};

use crate::read_limited;

const MAX_TOML_BYTES: usize = 4 << 20;
const BUFFER_BYTES: usize = 1 << 16;

/// Decodes UTF-8, or UTF-16 with a byte-order mark, to UTF-8 without the mark.
///
/// Reading fails with [`ErrorKind::InvalidData`] when it reaches invalid bytes, because a replacement character
/// would silently change a key. So it does at a NUL, which no text has.
pub fn decode_text(input: impl BufRead) -> impl BufRead {
    Decoding {
        input,
        decoder: UTF_8.new_decoder(),
        buffer: vec![0; BUFFER_BYTES],
        unread: 0..0,
        after_buffer: Next::More,
    }
}

enum Next {
    More,
    Invalid,
    Nul,
    End,
}

struct Decoding<R> {
    input: R,
    decoder: Decoder,
    buffer: Vec<u8>,
    unread: Range<usize>,
    after_buffer: Next,
}

impl<R: BufRead> BufRead for Decoding<R> {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        while self.unread.is_empty() {
            match self.after_buffer {
                Next::More => {}
                Next::End => break,
                Next::Nul => {
                    return Err(io::Error::new(
                        ErrorKind::InvalidData,
                        "a NUL byte is not text",
                    ));
                }
                Next::Invalid => {
                    let message = format!("invalid {}", self.decoder.encoding().name());
                    return Err(io::Error::new(ErrorKind::InvalidData, message));
                }
            }
            let bytes = self.input.fill_buf()?;
            let is_last = bytes.is_empty();
            let (result, read, written) =
                self.decoder
                    .decode_to_utf8_without_replacement(bytes, &mut self.buffer, is_last);
            self.input.consume(read);
            let text = &self.buffer[..written];
            let nul = text.iter().position(|byte| *byte == 0);
            self.unread = 0..nul.unwrap_or(written);
            self.after_buffer = match result {
                _ if nul.is_some() => Next::Nul,
                DecoderResult::Malformed(..) => Next::Invalid,
                DecoderResult::InputEmpty if is_last => Next::End,
                DecoderResult::InputEmpty | DecoderResult::OutputFull => Next::More,
            };
        }
        Ok(&self.buffer[self.unread.clone()])
    }

    fn consume(&mut self, count: usize) {
        self.unread.start += count;
    }
}

impl<R: BufRead> Read for Decoding<R> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let count = self.fill_buf()?.read(into)?;
        self.consume(count);
        Ok(count)
    }
}

/// Reads all of a text as [`decode_text`] does, and ends each line with LF.
///
/// # Errors
/// If reading fails or the input exceeds `limit` bytes. [`ErrorKind::InvalidData`] names the line.
pub fn read_text(input: impl Read, limit: usize) -> io::Result<String> {
    let (bytes, mut text) = (read_limited(input, limit)?, String::new());
    let decoded = decode_text(bytes.as_slice()).read_to_string(&mut text);
    let text = text.replace("\r\n", "\n").replace('\r', "\n");
    decoded.map_err(|error| {
        let line = text.split('\n').count();
        let message = format!("line {line}: {error}; save the file as UTF-8");
        io::Error::new(error.kind(), message)
    })?;
    Ok(text)
}

/// Reads a TOML file with [`read_text`].
///
/// # Errors
/// If the file is unreadable, larger than 4 MiB or in another encoding.
pub fn read_toml_text(path: &Path) -> io::Result<String> {
    toml_text(File::open(path)?)
}

/// Like [`read_toml_text`], for a stream such as standard input.
///
/// # Errors
/// See [`read_toml_text`].
pub fn toml_text(input: impl Read) -> io::Result<String> {
    read_text(input, MAX_TOML_BYTES)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_reads_the_same_in_any_supported_encoding_and_line_ending() {
        let clean = "\na = 1\nb = \"é\u{a0}🦀\"\n".repeat(5_000);
        let marked = format!("\u{feff}{clean}");
        let forms: [Vec<u8>; 5] = [
            marked.encode_utf16().flat_map(u16::to_le_bytes).collect(),
            marked.encode_utf16().flat_map(u16::to_be_bytes).collect(),
            marked.into(),
            clean.replace('\n', "\r").into(),
            clean.replace('\n', "\r\n").into(),
        ];
        for form in &forms {
            assert_eq!(toml_text(&form[..]).expect("text"), clean);
        }
        for form in &forms[..3] {
            let by_byte = decode_text(io::BufReader::with_capacity(1, &form[..]));
            assert_eq!(io::read_to_string(by_byte).expect("text"), clean);
        }
    }

    #[test]
    fn invalid_bytes_are_refused_with_their_line() {
        for (bytes, cause) in [
            (&b"a = 1\r\xe9"[..], "line 2: invalid UTF-8"),
            (b"a\n\nb\xff\nc", "line 3: invalid UTF-8"),
            (b"a\n=\0", "line 2: a NUL byte"),
            (b"\xef\xbb", "line 1: invalid UTF-8"),
            (b"\xff\xfea", "line 1: invalid UTF-16LE"),
            (b"\xff\xfe\n\0\x00\xdc", "line 2: invalid UTF-16LE"),
        ] {
            let error = toml_text(bytes).expect_err(cause).to_string();
            assert!(error.starts_with(cause), "{error}");
        }
    }
}
