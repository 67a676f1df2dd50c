//! Waits for the signal, or the parent's exit, that stops a long-running command.

use tokio::{
    io::AsyncReadExt,
    signal::unix::{Signal, SignalKind, signal},
};

use crate::exit::{Failure, Result};

/// Receives shutdown signals. A signal that arrives between two waits ends the next wait.
pub struct Closing {
    interrupt: Signal,
    terminate: Signal,
}

impl Closing {
    /// Installs the signal handlers. Call it first: until then, process 1 of a container ignores signals.
    pub fn listen() -> Result<Self> {
        let listen = |kind| {
            signal(kind).map_err(|error| {
                Failure::failed(format!("cannot wait for signals: {error}"), "try again")
            })
        };
        Ok(Self {
            interrupt: listen(SignalKind::interrupt())?,
            terminate: listen(SignalKind::terminate())?,
        })
    }

    /// Runs a daemon's `start`, or returns `None` at a signal.
    pub async fn unless_signaled<T>(&mut self, start: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            biased;
            why = self.wait(false) => {
                eprintln!("{why}: stopping");
                None
            }
            started = start => Some(started),
        }
    }

    /// Waits for Ctrl-C or SIGTERM; with `until_stdin_closes` also for the end of standard input.
    pub async fn wait(&mut self, until_stdin_closes: bool) -> &'static str {
        tokio::select! {
            _ = self.interrupt.recv() => "interrupt",
            _ = self.terminate.recv() => "terminate",
            () = stdin_closed(), if until_stdin_closes => "standard input closed",
        }
    }
}

/// Waits for the end of standard input.
pub async fn stdin_closed() {
    let mut stdin = tokio::io::stdin();
    let mut ignored = [0; 64];
    // Input is discarded, and a read error counts as the end of input.
    while matches!(stdin.read(&mut ignored).await, Ok(1..)) {}
}
