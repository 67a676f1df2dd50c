//! The log format, and messages that bypass the subscriber and its filter.

use std::{
    sync::atomic::{AtomicBool, Ordering},
    time::SystemTime,
};

use clap::ValueEnum;
use tracing::Level;

/// The format of log entries on standard error.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum LogFormat {
    /// Human-readable text
    // An empty environment variable selects the default.
    #[value(alias = "")]
    Text,
    /// One JSON object per line
    Json,
}

static JSON: AtomicBool = AtomicBool::new(false);

/// Makes all later messages JSON log entries.
pub fn use_json() {
    JSON.store(true, Ordering::Relaxed);
}

/// Whether messages are JSON log entries.
pub fn is_json() -> bool {
    JSON.load(Ordering::Relaxed)
}

/// The current time, as log entries show it.
pub fn timestamp() -> String {
    humantime::format_rfc3339_micros(SystemTime::now()).to_string()
}

/// `text` as a line, in JSON with the same fields as the subscriber's entries.
pub fn line(level: Level, text: &str) -> Vec<u8> {
    if !is_json() {
        return format!("{text}\n").into_bytes();
    }
    json_line(level, &serde_json::json!({"message": text}))
}

/// A JSON log entry with these fields.
pub fn json_line(level: Level, fields: &serde_json::Value) -> Vec<u8> {
    let entry = serde_json::json!({
        "timestamp": timestamp(),
        "level": level.as_str(),
        "fields": fields,
        "target": "annulus",
    });
    format!("{entry}\n").into_bytes()
}
