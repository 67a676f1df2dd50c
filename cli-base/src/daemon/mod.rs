//! The configuration file, flags and signals of long-running commands.

// clap would show the documentation of the flags' structs as help.
#![allow(missing_docs)]

pub mod advertise;
pub mod closing;
pub mod config;
pub mod flags;
pub mod host;
pub mod keys;
pub mod stopping;
#[cfg(any(test, feature = "testing"))]
pub mod testing;

use crate::exit::Failure;

pub fn cannot_start(error: impl std::fmt::Display) -> Failure {
    Failure::failed(
        format!("cannot start: {error}"),
        "fix the cause and start the process again",
    )
}
