//! Text files as editors and shells save them.

use std::{
    fs::File,
    io::{self, BufRead, BufReader, Cursor, Read},
    path::Path,
};

use crate::read_limited;

const MAX_TOML_BYTES: usize = 4 << 20;

fn invalid(message: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, message.into())
}

/// Drops a byte-order mark and converts UTF-16 to UTF-8. Other bytes pass through unchanged.
///
/// # Errors
/// If reading fails, or the first bytes identify an unsupported format.
pub fn decode_text<'a>(mut input: impl BufRead + 'a) -> io::Result<Box<dyn BufRead + 'a>> {
    let mut head = Vec::new();
    input.by_ref().take(4).read_to_end(&mut head)?;
    let unsupported = |what| Err(invalid(format!("looks like {what}; save it as UTF-8 text")));
    let (mark, big_endian) = match head[..] {
        [0xff, 0xfe, 0, 0] | [0, 0, 0xfe, 0xff] => return unsupported("UTF-32"),
        [b'P', b'K', 3, 4] | [0xd0, 0xcf, 0x11, 0xe0] => {
            return unsupported("a spreadsheet or ZIP archive");
        }
        [1..=127, 0, 1..=127, 0] | [0, 1..=127, 0, 1..=127] => {
            return unsupported("UTF-16 without a byte-order mark");
        }
        [0xef, 0xbb, 0xbf, ..] => (3, None),
        [0xff, 0xfe, ..] => (2, Some(false)),
        [0xfe, 0xff, ..] => (2, Some(true)),
        _ => (0, None),
    };
    let input = Cursor::new(head.split_off(mark)).chain(input);
    Ok(match big_endian {
        None => Box::new(input),
        Some(big_endian) => Box::new(Utf16 {
            input,
            big_endian,
            pending: Vec::new(),
        }),
    })
}

/// Converts UTF-16 to UTF-8. Invalid input is an error, because a replacement character would silently change
/// a key.
struct Utf16<R> {
    input: R,
    big_endian: bool,
    pending: Vec<u8>,
}

impl<R: BufRead> Utf16<R> {
    fn unit(&mut self) -> io::Result<u16> {
        let mut bytes = [0; 2];
        match self.input.read_exact(&mut bytes) {
            Ok(()) if self.big_endian => Ok(u16::from_be_bytes(bytes)),
            Ok(()) => Ok(u16::from_le_bytes(bytes)),
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {
                Err(invalid("truncated UTF-16"))
            }
            Err(error) => Err(error),
        }
    }
}

impl<R: BufRead> BufRead for Utf16<R> {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        if self.pending.is_empty() && !self.input.fill_buf()?.is_empty() {
            let first = self.unit()?;
            let second = (0xd800..0xdc00)
                .contains(&first)
                .then(|| self.unit())
                .transpose()?;
            for decoded in char::decode_utf16(std::iter::once(first).chain(second)) {
                let decoded = decoded.map_err(|_| invalid("invalid UTF-16"))?;
                self.pending
                    .extend(decoded.encode_utf8(&mut [0; 4]).bytes());
            }
        }
        Ok(&self.pending)
    }

    fn consume(&mut self, count: usize) {
        self.pending.drain(..count);
    }
}

impl<R: BufRead> Read for Utf16<R> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let count = self.fill_buf()?.read(into)?;
        self.consume(count);
        Ok(count)
    }
}

/// Reads a TOML file in UTF-8 or UTF-16, with any line ends and an optional Markdown code fence.
/// Line numbers are preserved.
///
/// # Errors
/// If the file is unreadable, larger than 4 MiB or in another encoding.
pub fn read_toml_text(path: &Path) -> io::Result<String> {
    toml_text(BufReader::new(File::open(path)?))
}

/// Like [`read_toml_text`], for a stream such as standard input.
///
/// # Errors
/// See [`read_toml_text`].
pub fn toml_text(input: impl BufRead) -> io::Result<String> {
    let bytes = read_limited(decode_text(input)?, MAX_TOML_BYTES)?;
    let Some(chunk) = bytes.utf8_chunks().next() else {
        return Ok(String::new());
    };
    let text = chunk.valid().replace("\r\n", "\n").replace('\r', "\n");
    if let Some(byte) = chunk.invalid().first() {
        let line = text.split('\n').count();
        return Err(invalid(format!(
            "line {line}: byte {byte:#04x} is not UTF-8; save the file as UTF-8"
        )));
    }
    let text = without_fence(&text).unwrap_or(text);
    // The lines of a multi-line string are data.
    if text.contains("\"\"\"") || text.contains("'''") {
        return Ok(text);
    }
    Ok(text.split_inclusive('\n').map(plain_spaces).collect())
}

fn without_fence(text: &str) -> Option<String> {
    let (before, fenced) = text.trim_end().strip_suffix("```")?.split_once("```")?;
    let (_, body) = fenced.split_once('\n')?;
    before
        .trim()
        .is_empty()
        .then(|| format!("{before}\n{body}"))
}

/// Replaces the no-break spaces of text copied from a web page, up to the first string.
fn plain_spaces(line: &str) -> String {
    let (syntax, rest) = line.split_at(line.find(['"', '\'']).unwrap_or(line.len()));
    syntax.replace('\u{a0}', " ") + rest
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn toml_reads_the_same_in_any_supported_encoding_and_line_ending() {
        let clean = "\na = 1\nb = \"é\u{a0}🦀\"\n";
        let marked = format!("\u{feff}{clean}");
        let forms: [Vec<u8>; 7] = [
            marked.encode_utf16().flat_map(u16::to_le_bytes).collect(),
            marked.encode_utf16().flat_map(u16::to_be_bytes).collect(),
            marked.into(),
            clean.replace('\n', "\r").into(),
            clean.replace('\n', "\r\n").into(),
            clean.replace(' ', "\u{a0}").into(),
            format!("```toml{clean}```\n").into(),
        ];
        for form in forms {
            assert_eq!(toml_text(&form[..]).expect("text"), clean);
        }
    }

    #[test]
    fn undecodable_text_is_refused_with_its_cause() {
        for (bytes, cause) in [
            (&b"a = 1\r\xe9"[..], "line 2: byte 0xe9"),
            (b"\xff\xfea", "truncated UTF-16"),
            (b"\xff\xfe\x00\xdc", "invalid UTF-16"),
            (b"a\0=\0", "without a byte-order mark"),
            (b"PK\x03\x04", "spreadsheet"),
        ] {
            let error = toml_text(bytes).expect_err(cause).to_string();
            assert!(error.contains(cause), "{error}");
        }
    }
}
