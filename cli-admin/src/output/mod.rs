//! Tables, JSON, progress and hints that several commands share.

pub mod changes;
mod conditions;
mod convert;
pub mod expiry;
pub mod hints;
pub(crate) mod labels;
pub mod load;
pub mod progress;
pub mod redact;
pub mod render;
pub mod shorten;
pub mod tls;
pub mod token;
pub mod views;
