//! Runs an agent's scans, dumps and restores so that they yield to clients.

use std::{
    thread,
    time::{Duration, Instant},
};

use parking_lot::Mutex;

use crate::server::Server;

/// The longest pause, so that one stall does not delay a copy twice.
const MAX_PAUSE: Duration = Duration::from_millis(250);

/// A connection of its own for bulk work. A server runs one command at a time, so concurrent calls would only
/// queue up in front of clients and health checks.
#[derive(Debug)]
pub(super) struct Paced {
    server: Server,
    /// When the next call may start.
    next: Mutex<Instant>,
    pauses: bool,
}

impl Paced {
    pub(super) fn new(server: &Server, pauses: bool) -> Self {
        Self {
            server: server.second_pool(),
            next: Mutex::new(Instant::now()),
            pauses,
        }
    }

    /// Runs `call` alone, after a pause as long as the previous call took. Bulk work thus gets at most half of
    /// the server's time, and less as other requests make its calls wait.
    pub(super) fn run<T>(&self, call: impl FnOnce(&Server) -> T) -> T {
        let mut next = self.next.lock();
        thread::sleep(next.saturating_duration_since(Instant::now()));
        let began = Instant::now();
        let result = call(&self.server);
        if self.pauses {
            *next = Instant::now() + began.elapsed().min(MAX_PAUSE);
        }
        result
    }
}
