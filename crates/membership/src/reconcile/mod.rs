//! The leader's side: derives the next command and each agent's directive from state and reports.

pub(crate) mod batches;
pub(crate) mod chores;
pub mod due;
pub mod greet;
mod probes;
mod problems;
pub mod reports;
pub(crate) mod serving;
mod stops;
pub mod wanted;
