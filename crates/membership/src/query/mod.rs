//! Read-only views of the state for clients and operators.

pub mod kept;
pub mod told;
pub mod view;
