//! What the `annulus` binary shares with the nodes that users build on `annulus-node`. Internal: this crate has no
//! stable API.
//!
//! | Module | Contents |
//! |---|---|
//! | [`exit`] | failures and their exit codes |
//! | [`input`], [`output`] | the global flags and shared parsers; the text of messages |
//! | [`admin`] | builds the `AdminClient` and turns its errors into failures |
//! | [`logging`] | the log and other messages on standard error |
//! | [`daemon`] | the configuration file, flags and signals of long-running commands |

/// Shadows the standard macro, which panics if standard error is a closed pipe.
macro_rules! eprintln {
    ($($arg:tt)+) => {
        $crate::logging::message(tracing::Level::INFO, &format!($($arg)+))
    };
}

/// Fills each listed `Option` field of `$flags` that is unset from the same field of `$file`.
#[macro_export]
macro_rules! fill {
    ($flags:expr, $file:expr; $($field:ident),+) => {
        $($flags.$field = $flags.$field.or($file.$field);)+
    };
}

pub mod admin;
pub mod daemon;
pub mod exit;
pub mod input;
pub mod logging;
pub mod output;
