//! Read-only views of the state for clients and operators.

pub mod kept;
pub(crate) mod risk;
pub mod told;
pub mod view;
