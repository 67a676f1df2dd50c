//! A watch that reports every epoch in order, or says which epochs it cannot get.
//!
//! A [`Client`] keeps only the newest snapshot, because routing needs no other. A [`History`] fetches the
//! epochs in between from the servers, which store a ring's last 1,000 epochs, or fewer if they are large.
//!
//! ```
//! use annulus_client::history::Event;
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! # let client = annulus_client::testing::TestRing::new(["a"]).client();
//! let first = client.ready(std::time::Duration::from_secs(10)).await?;
//! let mut history = client.history(first.epoch);
//! loop {
//!     match history.next().await? {
//!         Event::Snapshot(snapshot) => println!("{}: {:?}", snapshot.epoch(), snapshot.members()),
//!         Event::Gap(gap) => eprintln!("{gap}"),
//!     }
//! #   break;
//! }
//! # Ok(())
//! # }
//! ```

use std::fmt;

use annulus_ring::Epoch;
use futures::{
    StreamExt as _,
    stream::{self, BoxStream},
};

use crate::{AdminError, Client, EpochRef, RingSnapshot, SnapshotRefused};

mod cursor;
mod fetch;

use cursor::Cursor;

/// What a [`History`] reports next.
#[derive(Clone, Debug)]
pub enum Event {
    /// The next epoch. It directly follows the previous snapshot, unless a gap came between them.
    Snapshot(RingSnapshot),
    /// Some epochs are unavailable. The next event is the snapshot at which the history resumes.
    Gap(Gap),
}

/// Epochs that a [`History`] cannot report.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Gap {
    /// The epoch that was due. If the generation has changed, it may never have been published.
    pub from: Epoch,
    /// The first snapshot after the gap.
    pub resumes_at: EpochRef,
    /// Why the epochs are unavailable.
    pub cause: GapCause,
}

/// Why a [`History`] has a gap.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum GapCause {
    /// The servers no longer store the epochs.
    Trimmed,
    /// The ring was restored, recovered or created again. Discard state from the older generation.
    NewGeneration,
    /// The client follows a file, or it reaches a relay but no server. Only servers return old epochs.
    NoServer,
}

impl fmt::Display for Gap {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (from, resumes_at) = (self.from, self.resumes_at);
        write!(
            f,
            "gap from epoch {from}, resuming at {}: ",
            resumes_at.epoch
        )?;
        match self.cause {
            GapCause::Trimmed => f.write_str("the servers no longer store these epochs"),
            GapCause::NewGeneration => {
                write!(f, "the ring is now in generation {}", resumes_at.generation)
            }
            GapCause::NoServer => f.write_str("a relay or a file has only the newest epoch"),
        }
    }
}

/// Why a [`History`] could not report the next epoch. Its position is unchanged.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum HistoryError {
    /// A server denied the request, or sent a snapshot that is corrupt or is not the requested one.
    #[error(transparent)]
    Fetch(#[from] AdminError),
    /// The next snapshot does not name the previous one's checksum, or cannot be compiled.
    #[error(transparent)]
    Refused(#[from] SnapshotRefused),
}

/// Every epoch of a ring in order. See [`Client::history`].
///
/// It queues nothing and fetches only while [`Self::next`] is awaited, so a slow consumer uses no extra
/// memory and does not delay the client's routing. It keeps the client's watch running.
pub struct History {
    /// The stream owns the step in progress, which therefore survives a canceled [`Self::next`].
    events: BoxStream<'static, Result<Event, HistoryError>>,
}

impl History {
    fn new(cursor: Cursor) -> Self {
        let events = stream::unfold(cursor, |mut cursor| async {
            Some((cursor.next().await, cursor))
        });
        Self {
            events: events.boxed(),
        }
    }

    /// Waits for the next event. Each epoch that the client's watch has passed costs one request, which
    /// usually returns a delta.
    ///
    /// While the servers are unavailable, this logs a warning and retries without a time limit. It is
    /// cancel safe: if the future is dropped, the next call continues its work.
    ///
    /// # Errors
    /// [`HistoryError`]. The next call tries the same epoch again, possibly on another server.
    pub async fn next(&mut self) -> Result<Event, HistoryError> {
        self.events.next().await.expect("the stream never ends")
    }
}

impl fmt::Debug for History {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("History").finish_non_exhaustive()
    }
}

impl Client {
    /// Subscribes to every epoch, starting with `from` in the ring's current generation. If that epoch is
    /// in the future, the history waits for it. The first epoch of a ring is 1, and 0 means the same.
    #[must_use]
    pub fn history(&self, from: Epoch) -> History {
        History::new(Cursor::at(self.clone(), from))
    }

    /// Subscribes to every epoch after `last`, the [`RingSnapshot::id`] that a program saved before it
    /// restarted. Unlike [`Self::history`], this detects a new generation or a fork since then.
    #[must_use]
    pub fn history_after(&self, last: EpochRef) -> History {
        History::new(Cursor::after(self.clone(), last))
    }
}
