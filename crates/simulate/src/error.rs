//! Input errors, with their location and a suggested fix.

use std::{io, path::Path};

/// Invalid input. [`InputError::next`] suggests a fix.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum InputError {
    /// A file cannot be read or written.
    #[error("{path}: {source}")]
    File {
        /// The path of the file.
        path: String,
        /// The I/O error.
        source: io::Error,
    },
    /// A file is truncated or corrupt.
    #[error("{path}, after line {line}: {source}")]
    Damaged {
        /// The path of the file.
        path: String,
        /// The number of complete lines read before the error.
        line: u64,
        /// The read or decompression error.
        source: io::Error,
    },
    /// A line has the wrong number of columns.
    #[error("{path}, line {line}: {found} columns, expected {expected}")]
    Columns {
        /// The path of the file.
        path: String,
        /// The line number, starting at 1.
        line: u64,
        /// The number of columns found.
        found: usize,
        /// A description of the expected columns.
        expected: String,
    },
    /// The header lacks a required column.
    #[error("{path}, line {line}: the header has no column {column:?}")]
    Header {
        /// The path of the file.
        path: String,
        /// The line number, starting at 1.
        line: u64,
        /// The missing column.
        column: &'static str,
    },
    /// A field is not a valid whole number.
    #[error("{path}, line {line}: {column} is {found:?}, expected a whole number below 2^53")]
    Number {
        /// The path of the file.
        path: String,
        /// The line number, starting at 1.
        line: u64,
        /// The name of the column.
        column: &'static str,
        /// The field's text.
        found: String,
    },
    /// A line is ambiguous or in an unsupported format.
    #[error("{path}, line {line}: {problem}")]
    Content {
        /// The path of the file.
        path: String,
        /// The line number, starting at 1.
        line: u64,
        /// What is wrong.
        problem: String,
        /// How to fix it.
        next: &'static str,
    },
    /// A quoted field does not end on its line.
    #[error("{path}, line {line}: unterminated quote")]
    Quote {
        /// The path of the file.
        path: String,
        /// The line number, starting at 1.
        line: u64,
    },
    /// A key is empty.
    #[error("{path}, line {line}: the key is empty")]
    EmptyKey {
        /// The path of the file.
        path: String,
        /// The line number, starting at 1.
        line: u64,
    },
    /// A line exceeds the length limit.
    #[error("{path}, line {line}: more than {limit} bytes")]
    LineLength {
        /// The path of the file.
        path: String,
        /// The line number, starting at 1.
        line: u64,
        /// The maximum line length, in bytes.
        limit: usize,
    },
    /// A column's sum reaches 2^53, beyond which JSON readers lose precision.
    #[error("{path}, line {line}: the sum of {column} reaches 2^53")]
    Sum {
        /// The path of the file.
        path: String,
        /// The line number, starting at 1.
        line: u64,
        /// The name of the column.
        column: &'static str,
    },
    /// The file contains no keys.
    #[error("{path}: the file contains no keys")]
    NoKeys {
        /// The path of the file.
        path: String,
    },
    /// A flag or scenario setting has an invalid value.
    #[error("{what} is {found}, expected {expected}")]
    Setting {
        /// The setting's name, as users write it.
        what: &'static str,
        /// The rejected value.
        found: String,
        /// A description of the valid values.
        expected: String,
    },
    /// A scenario file cannot be parsed.
    #[error("{path}: {message}")]
    Scenario {
        /// The path of the file.
        path: String,
        /// The parser's message, including the line.
        message: String,
    },
    /// An event cannot be parsed or applied.
    #[error("event {text:?}: {problem}")]
    Event {
        /// The event as the user wrote it.
        text: String,
        /// What is wrong.
        problem: String,
    },
    /// The layout does not support the given nodes or settings.
    #[error("layout {layout}: {problem}")]
    Layout {
        /// The layout's name.
        layout: String,
        /// What the layout does not support.
        problem: String,
    },
}

impl InputError {
    /// Returns a one-sentence suggestion for fixing the error.
    #[must_use]
    pub fn next(&self) -> String {
        match self {
            Self::File { .. } => "check the path and its permissions".into(),
            Self::Damaged { .. } => {
                "download or generate the file again; `gzip -t` checks a compressed file".into()
            }
            Self::Columns { .. } | Self::Header { .. } => {
                "use the columns key, bytes, requests, separated by commas, semicolons or tabs, or one key per \
                 request; title rows, extra columns or another order need a header line"
                    .into()
            }
            Self::Number { .. } => {
                "write a number such as 1200 or 1.2e3, or remove the row if it is not data".into()
            }
            Self::Content { next, .. } => (*next).into(),
            Self::Quote { .. } => {
                "escape a quote inside a quoted field as \"\", and keep each record on one line"
                    .into()
            }
            Self::EmptyKey { .. } => "remove the line or give it a key".into(),
            Self::LineLength { .. } => "shorten the key or remove the line".into(),
            Self::Sum { .. } => "split the trace so that each sum stays below 2^53".into(),
            Self::NoKeys { .. } => "use a file with one key per line".into(),
            Self::Setting { what, .. } => format!("correct {what}"),
            Self::Scenario { .. } => {
                "correct the file; docs/reference/configuration.md lists every key with its default"
                    .into()
            }
            Self::Event { .. } => {
                "write \"join NODE zone=Z weight=W\", \"join +N\", \"drain NODE\", \"fail NODE\", \
                 \"weight NODE W\" or \"flap NODE TIMES\"; commas put several into one change"
                    .into()
            }
            Self::Layout { .. } => "choose another layout or other nodes".into(),
        }
    }
}

/// Builds an [`InputError::File`].
pub(crate) fn file_error(path: &Path, source: io::Error) -> InputError {
    let path = path.display().to_string();
    InputError::File { path, source }
}

/// Builds an [`InputError::Setting`].
pub(crate) fn setting(
    what: &'static str,
    found: impl ToString,
    expected: impl ToString,
) -> InputError {
    InputError::Setting {
        what,
        found: found.to_string(),
        expected: expected.to_string(),
    }
}
