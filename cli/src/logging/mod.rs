//! Logging to standard error. A reader that exits or stalls never stops a daemon.

mod filter;
mod limit;
pub mod stderr;

use std::{
    backtrace::{Backtrace, BacktraceStatus},
    io::{self, IsTerminal},
};

use tracing_subscriber::{EnvFilter, layer::SubscriberExt, util::SubscriberInitExt};

/// Installs the subscriber. Daemons log from `info` and other commands only errors, unless
/// `ANNULUS_LOG` says otherwise.
///
/// # Errors
/// The writer thread cannot be started.
pub fn start(daemon: bool) -> io::Result<()> {
    if daemon {
        stderr::start_queue()?;
        // The default hook would block on a full pipe, and the task's death would go unnoticed.
        std::panic::set_hook(Box::new(|panic| {
            let thread = std::thread::current();
            eprintln!("thread '{}' {panic}", thread.name().unwrap_or("unnamed"));
            let backtrace = Backtrace::capture();
            if backtrace.status() == BacktraceStatus::Captured {
                eprintln!("{backtrace}");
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
        eprintln!(
            "annulus: ignoring ANNULUS_LOG={setting:?}: {error}; use off, error, warn, info, debug, \
             trace or TARGET=LEVEL"
        );
        EnvFilter::new(default)
    });
    // Fails only if a test has already installed a subscriber.
    let _ = tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(|| stderr::Writer)
        .with_ansi(io::stderr().is_terminal())
        .finish()
        .with(limit::RateLimit::default())
        .try_init();
    Ok(())
}
