//! Long-running commands, with their configuration and shutdown.

mod advertise;
pub mod closing;
pub mod config;
pub mod copying;
pub mod host;
pub mod kv_node;
pub mod redis;
pub mod relay;
pub mod serve;

use crate::exit::Failure;

fn cannot_start(error: impl std::fmt::Display) -> Failure {
    Failure::failed(
        format!("cannot start: {error}"),
        "fix the cause and start the process again",
    )
}
