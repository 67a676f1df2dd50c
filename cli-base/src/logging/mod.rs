//! Logging to standard error. A reader that exits or stalls never stops a daemon.

mod filter;
pub mod format;
mod limit;
pub mod stderr;

use std::{
    backtrace::{Backtrace, BacktraceStatus},
    io::{self, IsTerminal},
};

use tracing::Level;
use tracing_subscriber::{EnvFilter, layer::SubscriberExt, util::SubscriberInitExt};

pub use self::format::LogFormat;
use crate::output::shorten::shorten_lines;

/// Writes a message regardless of the log filter. Only a JSON log shows `level`.
pub fn message(level: Level, text: &str) {
    stderr::write(format::line(level, text));
}

/// Installs the subscriber. Daemons log from `info` and other commands only errors, unless
/// `ANNULUS_LOG` says otherwise.
///
/// # Errors
/// The writer thread cannot be started.
pub fn start(daemon: bool, format: LogFormat) -> io::Result<()> {
    if daemon {
        if format == LogFormat::Json {
            format::use_json();
        }
        stderr::start_queue()?;
        // The default hook would block on a full pipe, and the task's death would go unnoticed.
        std::panic::set_hook(Box::new(|panic| {
            let thread = std::thread::current();
            let name = thread.name().unwrap_or("unnamed");
            message(Level::ERROR, &format!("thread '{name}' {panic}"));
            let backtrace = Backtrace::capture();
            if backtrace.status() == BacktraceStatus::Captured {
                message(Level::ERROR, &backtrace.to_string());
            }
            stderr::flush();
        }));
    }
    // openraft warns about every lost vote and heartbeat; the servers log the consequences.
    let default = if daemon {
        "info,openraft=error"
    } else {
        "error"
    };
    let setting = std::env::var_os("ANNULUS_LOG").unwrap_or_default();
    let filter = filter::parse(&setting.to_string_lossy(), default).unwrap_or_else(|error| {
        let text = format!(
            "annulus: ignoring ANNULUS_LOG={setting:?}: {error}; use off, error, warn, info, debug, \
             trace or TARGET=LEVEL"
        );
        message(Level::WARN, &shorten_lines(&text));
        EnvFilter::new(default)
    });
    let builder = tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(|| stderr::Writer)
        .with_ansi(format == LogFormat::Text && io::stderr().is_terminal());
    let limit = limit::RateLimit::default();
    // Fails only if a test has already installed a subscriber.
    let _ = match format {
        LogFormat::Text => builder.finish().with(limit).try_init(),
        LogFormat::Json => builder.json().finish().with(limit).try_init(),
    };
    Ok(())
}
