//! Tables, JSON, progress and hints that several commands share.

pub mod changes;
pub(crate) mod comparisons;
mod conditions;
mod convert;
pub(crate) mod labels;
pub mod load;
pub mod progress;
pub mod render;
pub mod tls;
pub mod token;
pub mod views;

pub use annulus_cli_base::output::{expiry, hints, redact, shorten};
