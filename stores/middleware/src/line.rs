//! Keeps the waiting requests of each key in order of arrival. Otherwise a write whose caller has given up,
//! behind a proxy that keeps its connection open, could run after that caller's next write.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;

/// How long a request that was held may keep the next one for its key waiting.
const TURN: Duration = Duration::from_millis(10);

#[derive(Debug, Default)]
pub(super) struct Lines(Mutex<BTreeMap<Vec<u8>, Line>>);

#[derive(Debug, Default)]
struct Line {
    tickets: BTreeSet<u64>,
    first: watch::Sender<u64>,
    next: u64,
    /// Whether the first request waits for its slot.
    is_blocked: bool,
    /// The requests below this number have waited for their slot, and not only for their turn.
    held_below: u64,
}

/// A request's place in its key's line, which it leaves when this is dropped.
#[derive(Debug)]
pub(super) struct Ticket {
    lines: Arc<Lines>,
    key: Vec<u8>,
    number: u64,
    first: watch::Receiver<u64>,
}

impl Lines {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<Vec<u8>, Line>> {
        self.0.lock()
    }

    pub(super) fn has(&self, key: &[u8]) -> bool {
        self.lock().contains_key(key)
    }

    pub(super) fn join(self: &Arc<Self>, key: &[u8]) -> Ticket {
        let mut lines = self.lock();
        let line = lines.entry(key.to_vec()).or_default();
        let number = line.next;
        line.next += 1;
        line.tickets.insert(number);
        Ticket {
            lines: Arc::clone(self),
            key: key.to_vec(),
            number,
            first: line.first.subscribe(),
        }
    }
}

impl Ticket {
    /// Waits until no earlier request is left.
    pub(super) async fn turn(&mut self) {
        let own = self.number;
        drop(self.first.wait_for(|first| *first == own).await);
    }

    pub(super) fn block(&self) {
        if let Some(line) = self.lines.lock().get_mut(&self.key) {
            line.is_blocked = true;
        }
    }

    /// Lets the next request go: at once, or if this one was held, when the result is dropped or `TURN` has passed.
    pub(super) fn begin(self) -> Option<tokio::sync::oneshot::Sender<()>> {
        let was_held = self.lines.lock().get_mut(&self.key).is_some_and(|line| {
            if std::mem::take(&mut line.is_blocked) {
                line.held_below = line.next;
            }
            self.number < line.held_below
        });
        was_held.then(|| {
            let (running, ended) = tokio::sync::oneshot::channel();
            tokio::spawn(async move {
                drop(tokio::time::timeout(TURN, ended).await);
                drop(self);
            });
            running
        })
    }
}

/// Keeps the turn of a forwarded request for the whole of `TURN`, since its end does not show here.
pub(super) fn keep_turn(mut running: tokio::sync::oneshot::Sender<()>) {
    tokio::spawn(async move { running.closed().await });
}

impl Drop for Ticket {
    fn drop(&mut self) {
        let mut lines = self.lines.lock();
        let Some(line) = lines.get_mut(&self.key) else {
            return;
        };
        line.tickets.remove(&self.number);
        match line.tickets.first() {
            Some(first) => drop(line.first.send_replace(*first)),
            None => drop(lines.remove(&self.key)),
        }
    }
}
