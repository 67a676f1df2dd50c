//! Messages on standard error, in the format of the log.

pub mod format;
pub mod stderr;

use tracing::Level;

pub use self::format::LogFormat;

/// Writes a message regardless of the log filter. Only a JSON log shows `level`.
pub fn message(level: Level, text: &str) {
    stderr::write(format::line(level, text));
}
