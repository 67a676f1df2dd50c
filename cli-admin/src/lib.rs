//! The `annulus` commands that administer and inspect a cluster, and the flags, errors and output that all
//! commands share. Internal: this crate has no stable API.
//!
//! | Module | Contents |
//! |---|---|
//! | [`commands`] | one module per command: its arguments, API call and view |
//! | [`admin`] | builds the `AdminClient` and turns its errors into failures |
//! | [`input`], [`output`] | shared flags and parsers; shared views and progress |
//! | [`exit`] | failures and their exit codes |
//! | [`logging`] | messages on standard error |
//!
//! To add a subcommand, add an enum variant, a match arm and a function to its command's module.
//!
//! An `async fn` is compiled in each crate that awaits it, so the large entry points return boxed futures.

/// Shadows the standard macro, which panics if standard error is a closed pipe.
macro_rules! eprintln {
    ($($arg:tt)+) => {
        $crate::logging::message(tracing::Level::INFO, &format!($($arg)+))
    };
}

pub mod admin;
pub mod commands;
pub mod exit;
pub mod input;
pub mod logging;
pub mod output;
