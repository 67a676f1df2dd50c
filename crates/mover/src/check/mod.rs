//! Tests a [`Perform`](crate::Perform) against `docs/external/mover.md`, on two scratch members and without servers.
//!
//! A [`Check`] sees the slots' states through surveys, and their rows through an optional [`Probe`]. It records
//! an identity of its own on the members, and leaves its rows there.

mod cases;
mod expect;
mod prepare;
mod probe;
mod session;
#[cfg(test)]
mod tests;
mod tokens;
mod unnamed;

use std::time::Duration;

use annulus_ring::HashName;
pub use cases::Case;
pub use probe::{NoProbe, Probe, Refusal, Replies, Reply, Request};
pub use session::Check;

/// The scratch members, and the ring that the check's tasks describe.
#[derive(Clone, Debug)]
pub struct Config {
    /// The members' addresses. Tasks name them `scratch1` and `scratch2`.
    pub addresses: [String; 2],
    /// The ring has `2^slot_bits` slots, with 2 to 20 bits. The check uses slots 0 to 3.
    pub slot_bits: u8,
    /// The ring's hash. Its seed is 0.
    pub hash: HashName,
    /// The time limit of one task or probe.
    pub timeout: Duration,
}

/// Why a check did not pass.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CheckError {
    /// The check did not start, and has changed no row.
    #[error("{0}")]
    Unsuitable(String),
    /// The mover or the store broke the contract.
    #[error("{0}")]
    Violation(String),
}

type Result<T = ()> = std::result::Result<T, CheckError>;

fn violation<T>(message: String) -> Result<T> {
    Err(CheckError::Violation(message))
}

/// Adds the likely cause to a failure.
fn with_hint<T>(result: Result<T>, hint: &str) -> Result<T> {
    result.or_else(|error| violation(format!("{error}. {hint}")))
}
