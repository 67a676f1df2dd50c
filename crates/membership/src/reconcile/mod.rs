//! The leader's side: derives the next command and each agent's directive from state and reports.

pub(crate) mod assignments;
pub(crate) mod batches;
pub mod directives;
pub mod handshake;
pub(crate) mod leaving;
pub mod loads;
pub(crate) mod pace;
mod probes;
mod problems;
pub mod reports;
pub(crate) mod serving;
pub mod steps;
mod stops;
