//! Read-only views of the state for clients and operators.

pub mod kept;
pub mod progress;
pub(crate) mod risk;
pub mod view;
