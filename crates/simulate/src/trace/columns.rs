//! Detects a trace's separator and header, and splits its lines.

use std::borrow::Cow;

use annulus_util::csv::{Reader, SEPARATORS, UnterminatedQuote};

use super::{NAMES, number};
use crate::InputError;

/// One data line.
pub(super) struct Row<'a> {
    pub key: &'a [u8],
    /// Spaces around the key were removed.
    pub trimmed: bool,
    /// The values of the `bytes` and `requests` columns.
    pub values: [u64; 2],
}

/// How a trace's lines are split, and where its three columns are.
pub(super) struct Columns<'a> {
    path: &'a str,
    raw: bool,
    reader: Reader,
    /// The position of the key.
    key_at: usize,
    /// The positions of bytes and requests. A request log lacks the second, and may lack both.
    values_at: [Option<usize>; 2],
    count: usize,
    input: Vec<u8>,
}

impl<'a> Columns<'a> {
    fn new(path: &'a str, raw: bool, delimiter: u8, quoting: bool) -> Self {
        Self {
            path,
            raw,
            reader: Reader::new(delimiter, quoting, raw),
            key_at: 0,
            values_at: [Some(1), Some(2)],
            count: 3,
            input: Vec::new(),
        }
    }

    /// The columns of a request log that has only keys.
    pub fn keys_only(path: &'a str, raw: bool) -> Self {
        Self {
            values_at: [None, None],
            count: 1,
            ..Self::new(path, raw, b'\t', !raw)
        }
    }

    /// Whether `text` has no separator or inner space, so that it can only be one column.
    pub fn is_bare_key(text: &[u8]) -> bool {
        let separates = |byte: &u8| *byte == b' ' || SEPARATORS.contains(byte);
        !text.trim_ascii().iter().any(separates)
    }

    /// Whether each line is one request.
    pub fn is_log(&self) -> bool {
        self.values_at[1].is_none()
    }

    /// Whether the lines have sizes.
    pub fn has_bytes(&self) -> bool {
        self.values_at[0].is_some()
    }

    /// Finds the separator and quoting with which `text` parses as a header (`true`) or a data row
    /// (`false`). If none works, returns the error of the attempt that found the most columns.
    pub fn detect(
        text: &[u8],
        path: &'a str,
        line: u64,
        raw: bool,
    ) -> Result<(Self, bool), InputError> {
        let mut errors = Vec::new();
        // In plain TSV, quotes are data.
        let quoted = SEPARATORS.map(|separator| (separator, true));
        for (delimiter, quoting) in [(b'\t', false)].into_iter().chain(quoted) {
            let mut columns = Self::new(path, raw, delimiter, quoting);
            let Err(error) = columns.parse(text, line) else {
                return Ok((columns, false));
            };
            match columns.read_header(line) {
                Ok(true) if columns.count == 1 => return Ok((Self::keys_only(path, raw), true)),
                Ok(true) => return Ok((columns, true)),
                other => errors.push((columns.reader.cell_count(), other.err().unwrap_or(error))),
            }
        }
        let best = errors.into_iter().max_by_key(|(count, error)| {
            (*count).max(usize::from(matches!(error, InputError::Quote { .. })))
        });
        Err(best.expect("there are dialects").1)
    }

    /// Uses the most recently split line as the header if it names a known column. Returns whether it did.
    fn read_header(&mut self, line: u64) -> Result<bool, InputError> {
        let names: Vec<_> = (0..self.reader.cell_count())
            .map(|at| self.text(at).trim().to_lowercase())
            .collect();
        if !names.iter().any(|name| NAMES.contains(&name.as_str())) {
            return Ok(false);
        }
        let found = NAMES.map(|column| names.iter().position(|name| name == column));
        let missing = |column| InputError::Header {
            path: self.path.to_owned(),
            line,
            column,
        };
        let (key_at, values_at) = match found {
            [None, ..] => return Err(missing("key")),
            [_, None, Some(_)] => return Err(missing("bytes")),
            [Some(key), bytes, requests] => (key, [bytes, requests]),
        };
        for at in found.into_iter().flatten() {
            let column = &names[at];
            if !self.raw && names[at + 1..].contains(column) {
                return Err(InputError::Content {
                    path: self.path.to_owned(),
                    line,
                    problem: format!("the header has two columns named {column:?}"),
                    next: "rename or remove one of them",
                });
            }
        }
        (self.key_at, self.values_at) = (key_at, values_at);
        self.count = names.len();
        Ok(true)
    }

    pub fn parse(&mut self, text: &[u8], line: u64) -> Result<Row<'_>, InputError> {
        self.split(text, line)?;
        let found = self.reader.cell_count();
        if found < self.count || (self.count..found).any(|at| !self.text(at).trim().is_empty()) {
            let expected = match self.count {
                1 => "1: the key".to_owned(),
                3 if !self.is_log() => "3: key, bytes, requests".to_owned(),
                count => format!("{count}, as in the header"),
            };
            return Err(InputError::Columns {
                path: self.path.to_owned(),
                line,
                found,
                expected,
            });
        }
        let [bytes_at, requests_at] = self.values_at;
        let values = [
            bytes_at.map_or(Ok(0), |at| self.number(at, "bytes", line))?,
            requests_at.map_or(Ok(1), |at| self.number(at, "requests", line))?,
        ];
        let key = self.reader.cell(self.key_at);
        if key.is_empty() {
            return Err(InputError::EmptyKey {
                path: self.path.to_owned(),
                line,
            });
        }
        Ok(Row {
            key,
            trimmed: self.reader.is_trimmed(self.key_at),
            values,
        })
    }

    fn number(&self, at: usize, column: &'static str, line: u64) -> Result<u64, InputError> {
        let text = self.text(at);
        let text = text.trim();
        number::parse(text).ok_or_else(|| {
            let path = self.path.to_owned();
            if number::is_ambiguous(text) {
                let problem = format!(
                    "{column} is {text:?}, which could have a thousands separator or decimals"
                );
                return InputError::Content {
                    path,
                    line,
                    problem,
                    next: "export whole numbers without thousands separators",
                };
            }
            InputError::Number {
                path,
                line,
                column,
                found: text.chars().take(40).collect(),
            }
        })
    }

    fn text(&self, at: usize) -> Cow<'_, str> {
        String::from_utf8_lossy(self.reader.cell(at))
    }

    fn split(&mut self, text: &[u8], line: u64) -> Result<(), InputError> {
        text.clone_into(&mut self.input);
        self.input.push(b'\n');
        match self.reader.read(&self.input) {
            Ok(_) => Ok(()),
            Err(UnterminatedQuote) => Err(InputError::Quote {
                path: self.path.to_owned(),
                line,
            }),
        }
    }
}
