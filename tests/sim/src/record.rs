//! A run's event log, with simulated timestamps. Equal seeds give equal logs.

use std::{sync::Arc, time::Duration};

use parking_lot::Mutex;

/// An event log shared by all simulated hosts.
#[derive(Clone, Debug, Default)]
pub struct Record {
    lines: Arc<Mutex<Vec<String>>>,
    printed: bool,
}

impl Record {
    /// Creates a log that also prints each line immediately.
    #[must_use]
    pub fn printed() -> Self {
        Self {
            printed: true,
            ..Self::default()
        }
    }

    /// Appends a line with the current simulated time.
    pub fn say(&self, who: &str, what: &str) {
        self.say_at(turmoil::sim_elapsed().unwrap_or_default(), who, what);
    }

    /// Appends a line with an explicit time, for callers outside a simulated host.
    pub fn say_at(&self, at: Duration, who: &str, what: &str) {
        let line = format!("{:>9.3} {who:<10} {what}", at.as_secs_f64());
        if self.printed {
            println!("{line}");
        }
        self.lines.lock().push(line);
    }

    /// Returns all lines logged so far.
    #[must_use]
    pub fn all(&self) -> Vec<String> {
        self.lines.lock().clone()
    }
}
