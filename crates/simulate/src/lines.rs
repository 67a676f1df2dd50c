//! The line reader for key lists and traces, shared by every command that reads them.

use std::{
    fs::File,
    io::{self, BufRead, BufReader, Read},
    path::Path,
};

use crate::{InputError, error::file_error, keys::MAX_LINE_BYTES, progress::Progress};

/// The longest line that [`Lines::new`] accepts.
pub(crate) const MAX_STREAM_LINE_BYTES: usize = 1 << 20;

const BYTE_ORDER_MARK: &[u8] = "\u{feff}".as_bytes();

/// Numbered lines of a file or stream.
///
/// Lines end in LF, CRLF or CR, and a byte-order mark selects the encoding. In raw mode only LF
/// ends a line and every other byte is data.
pub struct Lines<'a> {
    reader: Box<dyn BufRead + 'a>,
    progress: &'a dyn Progress,
    name: String,
    raw: bool,
    limit: usize,
    line: Vec<u8>,
    number: u64,
    after_cr: bool,
    /// Whether the user was already notified that keys are trimmed.
    trimmed: bool,
}

/// A file reader that reports the bytes read so far, before decompression, as progress.
struct Counting<'a> {
    file: File,
    read: u64,
    progress: &'a dyn Progress,
}

impl Read for Counting<'_> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let count = self.file.read(into)?;
        self.read += count as u64;
        self.progress.at(self.read);
        Ok(count)
    }
}

fn decompress<'a>(mut input: impl BufRead + 'a) -> io::Result<Box<dyn BufRead + 'a>> {
    if !input.fill_buf()?.starts_with(&[0x1f, 0x8b]) {
        return Ok(Box::new(input));
    }
    let inner = flate2::bufread::MultiGzDecoder::new(input);
    Ok(Box::new(BufReader::with_capacity(1 << 16, inner)))
}

impl<'a> Lines<'a> {
    /// Reads `input`, called `name` in messages. Unless `raw` is set, it may be gzipped.
    ///
    /// # Errors
    /// [`InputError::File`] if the input is unreadable.
    pub fn new(
        input: impl BufRead + 'a,
        name: &str,
        raw: bool,
        progress: &'a dyn Progress,
    ) -> Result<Self, InputError> {
        let reader: Box<dyn BufRead> = if raw {
            Box::new(input)
        } else {
            let input = decompress(input).map_err(|source| file_error(Path::new(name), source))?;
            Box::new(annulus_util::decode_text(input))
        };
        Ok(Self {
            reader,
            progress,
            name: name.to_owned(),
            raw,
            limit: MAX_STREAM_LINE_BYTES,
            line: Vec::new(),
            number: 0,
            after_cr: false,
            trimmed: false,
        })
    }

    /// Opens a file, gzipped or not, with lines of at most [`MAX_LINE_BYTES`].
    pub(crate) fn open(
        path: &Path,
        raw: bool,
        progress: &'a dyn Progress,
        what: &str,
    ) -> Result<Self, InputError> {
        let name = path.display().to_string();
        let refused = |source| file_error(path, source);
        let file = File::open(path).map_err(refused)?;
        let length = file.metadata().map_err(refused)?.len();
        progress.start(what, (length > 0).then_some(length));
        let counting = Counting {
            file,
            read: 0,
            progress,
        };
        let input = decompress(BufReader::with_capacity(1 << 16, counting)).map_err(refused)?;
        Ok(Self {
            limit: MAX_LINE_BYTES,
            ..Self::new(input, &name, raw, progress)?
        })
    }

    /// The next line's number, from 1, and its bytes without the line end.
    ///
    /// # Errors
    /// [`InputError::Damaged`] or [`InputError::LineLength`], and [`InputError::Content`] if it is not text.
    pub fn next_line(&mut self) -> Result<Option<(u64, &[u8])>, InputError> {
        self.line.clear();
        loop {
            let buffer = match self.reader.fill_buf() {
                Ok([]) if self.line.is_empty() => return Ok(None),
                Ok([]) => break,
                Ok(buffer) => buffer,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                Err(error) if error.kind() == io::ErrorKind::InvalidData => {
                    return Err(self.not_text(error.to_string()));
                }
                Err(source) => {
                    return Err(InputError::Damaged {
                        path: self.name.clone(),
                        line: self.number,
                        source,
                    });
                }
            };
            if std::mem::take(&mut self.after_cr) && buffer[0] == b'\n' {
                self.reader.consume(1);
                continue;
            }
            let end = buffer
                .iter()
                .position(|&byte| byte == b'\n' || (byte == b'\r' && !self.raw));
            let length = end.unwrap_or(buffer.len());
            self.line.extend_from_slice(&buffer[..length]);
            self.after_cr = buffer.get(length) == Some(&b'\r');
            self.reader.consume(length + usize::from(end.is_some()));
            if self.line.len() > self.limit {
                return Err(InputError::LineLength {
                    path: self.name.clone(),
                    line: self.number + 1,
                    limit: self.limit,
                });
            }
            if end.is_some() {
                break;
            }
        }
        // Files that were concatenated keep their marks.
        while !self.raw && self.line.starts_with(BYTE_ORDER_MARK) {
            self.line.drain(..BYTE_ORDER_MARK.len());
        }
        self.number += 1;
        Ok(Some((self.number, &self.line)))
    }

    fn not_text(&self, problem: String) -> InputError {
        InputError::Content {
            path: self.name.clone(),
            line: self.number + 1,
            problem,
            next: "save the file as UTF-8, or pass --raw-keys if the keys are binary",
        }
    }

    /// The next line as a key: trimmed unless in raw mode, and empty for a blank line.
    ///
    /// # Errors
    /// As for [`Self::next_line`].
    pub fn next_key(&mut self) -> Result<Option<(u64, &[u8])>, InputError> {
        if self.raw {
            return self.next_line();
        }
        let Some((number, _)) = self.next_line()? else {
            return Ok(None);
        };
        let key = self.line.trim_ascii();
        if !self.trimmed && !key.is_empty() && key.len() < self.line.len() {
            self.trimmed = true;
            self.progress.note(&self.name, number, TRIMMED);
        }
        let is_header = |name: &str| key.eq_ignore_ascii_case(name.as_bytes());
        if number == 1
            && ["key", "keys", "key,bytes,requests"]
                .into_iter()
                .any(is_header)
        {
            self.progress.note(
                &self.name,
                number,
                "looks like a header, but counts as a key",
            );
        }
        Ok(Some((number, key)))
    }
}

pub(crate) const TRIMMED: &str =
    "ignoring spaces around this and later keys; --raw-keys keeps them";
