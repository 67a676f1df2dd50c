//! The `annulus` commands that administer and inspect a cluster. Internal: this crate has no stable API.
//!
//! | Module | Contents |
//! |---|---|
//! | [`commands`] | one module per command: its arguments, API call and view |
//! | [`admin`] | shared reads of the admin API, and the diagnosis of an outage |
//! | [`input`], [`output`] | shared flags and parsers; shared views and progress |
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
pub mod input;
pub mod output;

pub use annulus_cli_base::{exit, logging};
