//! Errors in identities and credential files.

use std::path::{Path, PathBuf};

/// An invalid setting or file. A message never contains key material.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// A malformed role, name, mode, host or validity period.
    #[error("invalid {what} {found:?}: expected {expected}")]
    Invalid {
        /// The kind of value.
        what: &'static str,
        /// The value as given.
        found: String,
        /// The accepted form.
        expected: &'static str,
    },
    /// A file that cannot be read, written or used.
    #[error("{}: {problem}", path.display())]
    File {
        /// The file.
        path: PathBuf,
        /// What is wrong with it.
        problem: String,
    },
    /// PEM text in place of a path.
    #[error("a TLS setting contains PEM text: expected the path of a file")]
    NotAPath,
    /// A file that would be overwritten.
    #[error("{} already exists; keys and certificates are never overwritten", path.display())]
    Exists {
        /// The file.
        path: PathBuf,
    },
    /// Key generation or signing failed.
    #[error("cannot issue the certificate: {0}")]
    Issue(String),
}

impl Error {
    pub(crate) fn invalid(what: &'static str, found: &str, expected: &'static str) -> Self {
        Self::Invalid {
            what,
            found: found.chars().take(200).collect(),
            expected,
        }
    }

    pub(crate) fn file(path: &Path, problem: impl ToString) -> Self {
        Self::File {
            path: path.to_owned(),
            problem: problem.to_string(),
        }
    }
}
