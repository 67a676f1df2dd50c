//! The output formats, and the text of messages.

pub mod expiry;
pub mod hints;
pub mod redact;
pub mod shorten;

use std::time::SystemTime;

/// The output format.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Output {
    /// Human-readable text
    Table,
    /// JSON; 64-bit integers are strings
    Json,
    /// CSV (`simulate` and `compare` only)
    Csv,
}

/// Formats a time as RFC 3339, to the second.
pub fn date(time: SystemTime) -> String {
    humantime::format_rfc3339_seconds(time).to_string()
}
