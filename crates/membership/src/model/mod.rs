//! The replicated state and the commands, events and outcomes that refer to it.

pub mod access;
pub(crate) mod answers;
pub mod audit;
pub mod balance;
pub(crate) mod batches;
pub mod command;
pub(crate) mod deleted;
pub mod event;
pub(crate) mod hash;
pub(crate) mod members;
pub mod outcome;
pub(crate) mod packed;
mod part;
pub mod pins;
mod queue;
pub mod rejection;
pub(crate) mod rings;
pub mod spans;
pub mod state;
