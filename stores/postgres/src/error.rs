//! The crate's errors. Their text reaches logs and the control plane, so it never includes a password
//! or a value from a row.

use std::{
    error::Error as _,
    fmt,
    path::{Path, PathBuf},
};

use tokio_postgres::error::{Severity, SqlState};

use crate::Connection;

/// Why an operation on PostgreSQL failed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The tables file, or a file that it names, is unreadable or invalid.
    #[error("{}: {reason}", path.display())]
    File {
        /// The file.
        path: PathBuf,
        /// What is wrong with it.
        reason: String,
    },
    /// The server is unreachable, rejected the login or cannot be a member.
    #[error("cannot connect to {address}: {reason}")]
    Connect {
        /// The server, as `HOST:PORT`.
        address: String,
        /// The cause.
        reason: String,
    },
    /// A statement failed, or the connection broke.
    #[error("{address}: {}", describe(cause))]
    Query {
        /// The server, as `HOST:PORT`.
        address: String,
        /// The driver's error.
        cause: tokio_postgres::Error,
    },
    /// The databases do not meet the requirements. Holds every problem found.
    #[error("{}", .0.iter().map(Problem::to_string).collect::<Vec<_>>().join("\n"))]
    Requirements(Vec<Problem>),
    /// The operation is unsafe in the database's current state.
    #[error("{0}")]
    Refused(String),
}

impl Error {
    pub(crate) fn file(path: &Path, reason: impl fmt::Display) -> Self {
        Self::File {
            path: path.to_owned(),
            reason: reason.to_string(),
        }
    }

    /// The SQLSTATE, if the server rejected a statement.
    pub fn code(&self) -> Option<&SqlState> {
        match self {
            Self::Query { cause, .. } => cause.code(),
            _ => None,
        }
    }
}

/// An unmet requirement.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Problem {
    /// The server on which to apply the fix, as `HOST:PORT`.
    pub address: String,
    /// What is wrong, and with which object.
    pub message: String,
    /// SQL to run, which ends with a semicolon, or an instruction.
    pub fix: String,
}

impl Problem {
    pub(crate) fn new(
        member: &Connection,
        message: impl Into<String>,
        fix: impl Into<String>,
    ) -> Self {
        Self {
            address: member.address().to_owned(),
            message: message.into(),
            fix: fix.into(),
        }
    }

    /// Fails unless there is no problem.
    pub(crate) fn refuse(problems: Vec<Self>) -> Result<(), Error> {
        if problems.is_empty() {
            Ok(())
        } else {
            Err(Error::Requirements(problems))
        }
    }

    pub(crate) fn has_sql(&self) -> bool {
        self.fix.ends_with(';')
    }

    /// Turns a fix that is SQL into a decision, because it has this effect on the application.
    pub(crate) fn with_side_effect(self, effect: &str) -> Self {
        let fix = format!("{effect}. If you accept the effect, run `{}`", self.fix);
        Self { fix, ..self }
    }

    /// The message and the fix on one line.
    pub(crate) fn sentence(&self) -> String {
        format!("{} (fix: {})", self.message, self.fix)
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}\n  fix: {}", self.address, self.message, self.fix)
    }
}

/// Adds the server's address to a driver error.
pub(crate) trait At<T> {
    fn at(self, address: &str) -> Result<T, Error>;
}

impl<T> At<T> for Result<T, tokio_postgres::Error> {
    fn at(self, address: &str) -> Result<T, Error> {
        self.map_err(|cause| Error::Query {
            address: address.to_owned(),
            cause,
        })
    }
}

/// Formats a driver error with its cause, which the driver's own `Display` omits.
pub(crate) fn describe(error: &tokio_postgres::Error) -> String {
    let Some(server) = error.as_db_error() else {
        return error
            .source()
            .map_or_else(|| error.to_string(), |cause| format!("{error}: {cause}"));
    };
    let code = server.code().code();
    let is_ours = code.starts_with("AN") || *server.code() == SqlState::OBJECT_IN_USE;
    // A data exception quotes its value, and the user's own function may print anything.
    let shows_value = matches!(code.get(..2), Some("22" | "38" | "P0"))
        || (server.routine() == Some("exec_stmt_raise") && !is_ours);
    if shows_value && server.parsed_severity() == Some(Severity::Error) {
        return format!(
            "a type or a function rejected a value (SQLSTATE {code}); the server's log has the message"
        );
    }
    // The detail of a constraint violation is the key or the whole row.
    let shows_row = code.starts_with("23");
    let mut text = format!("{} (SQLSTATE {code})", server.message());
    for part in [server.detail().filter(|_| !shows_row), server.hint()]
        .into_iter()
        .flatten()
    {
        text.push_str(". ");
        text.push_str(part.trim_end_matches('.'));
    }
    text
}
