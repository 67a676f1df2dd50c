//! Read-only views of the state for operators.

pub mod external;
pub mod kept;
pub mod progress;
pub mod removal;
pub mod restart;
