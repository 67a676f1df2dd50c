//! The replicated state and the commands, events and outcomes that refer to it.

pub mod access;
pub mod audit;
pub mod balance;
pub(crate) mod batches;
pub mod command;
pub(crate) mod deleted;
pub mod event;
pub(crate) mod members;
pub mod outcome;
pub(crate) mod packed;
pub mod pins;
pub mod rejection;
pub mod spans;
pub mod state;
