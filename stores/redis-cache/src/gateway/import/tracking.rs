//! Adds the names of changed keys to the backlog, from one server's invalidation messages.

use std::{cell::Cell, convert::Infallible, time::Duration};

use bytes::Bytes;
use redis::InfoDict;
use resp_rs::resp3::{Frame, parse_frame};
use tokio::time::{Instant, timeout_at};

use super::{
    Import, ImportError, Result,
    endpoint::{Connection, Endpoint},
    until,
};
use crate::{gateway::resp, usage::count};

const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(100);
/// The commands that change a stream without an invalidation.
const STREAM_COMMANDS: [&str; 7] = [
    "xack",
    "xautoclaim",
    "xclaim",
    "xgroup",
    "xnack",
    "xreadgroup",
    "xsetid",
];

/// The calls of commands that send no invalidation.
#[derive(Clone, Copy)]
struct Untracked {
    swaps: u64,
    streams: u64,
}

impl Untracked {
    fn of(stats: &InfoDict) -> Self {
        let calls = |prefixes: &[&str]| {
            let is_wanted =
                |command: &str| prefixes.iter().any(|prefix| command.starts_with(prefix));
            let names = stats
                .keys()
                .filter(|name| name.strip_prefix("cmdstat_").is_some_and(is_wanted));
            names
                .filter_map(|name| count(stats, name, "calls="))
                .sum::<u64>()
        };
        Self {
            swaps: calls(&["swapdb"]),
            streams: calls(&STREAM_COMMANDS),
        }
    }
}

pub(super) struct Tracker {
    pub run_id: String,
    at_start: Untracked,
    has_stream_changes: Cell<bool>,
    heartbeats: Cell<u64>,
}

impl Tracker {
    /// Turns tracking on. The server buffers its messages until [`Self::follow`] reads them.
    pub(super) async fn start(server: &Endpoint) -> Result<(Self, Connection<'_>)> {
        let mut connection = server.connect().await?;
        let info: InfoDict = connection.call(&["INFO", "all"]).await?;
        let (Some(run_id), Some(_)) = (info.get("run_id"), info.get::<u64>("tracking_clients"))
        else {
            return Err(server.error("expected a server of Redis 6 or later, and not a proxy"));
        };
        connection.call::<()>(&["HELLO", "3"]).await?;
        connection
            .call::<()>(&["CLIENT", "TRACKING", "ON", "BCAST"])
            .await?;
        let tracker = Self {
            run_id,
            at_start: Untracked::of(&info),
            has_stream_changes: Cell::new(false),
            heartbeats: Cell::new(0),
        };
        Ok((tracker, connection))
    }

    /// Whether a stream's consumer groups or last ID may have changed since the start.
    pub(super) fn has_stream_changes(&self) -> bool {
        self.has_stream_changes.get()
    }

    /// Fails as soon as a change may have been missed.
    pub(super) async fn follow(
        &self,
        import: &Import,
        mut connection: Connection<'_>,
    ) -> Result<Infallible> {
        let server = connection.peer;
        loop {
            connection.put(&[b"INFO", b"commandstats"]);
            connection.flush().await?;
            let mut reply = connection.reply().await?;
            while reply.starts_with(b">") {
                invalidate(import, server, &reply)?;
                reply = connection.reply().await?;
            }
            let calls =
                Untracked::of(&resp::decode(&reply).ok_or_else(|| server.unexpected(&reply))?);
            if calls.swaps != self.at_start.swaps {
                return Err(server.error("its databases were swapped"));
            }
            if calls.streams != self.at_start.streams {
                self.has_stream_changes.set(true);
            }
            self.heartbeats.set(self.heartbeats.get() + 1);
            let next = Instant::now() + HEARTBEAT_INTERVAL;
            while let Ok(message) = timeout_at(next, connection.reply()).await {
                invalidate(import, server, &message?)?;
            }
        }
    }
}

fn invalidate(import: &Import, server: &Endpoint, message: &Bytes) -> Result {
    let Ok((Frame::Push(parts), _)) = parse_frame(message.clone()) else {
        return Err(server.unexpected(message));
    };
    let [_, Frame::Array(Some(names))] = &parts[..] else {
        return Err(server.error("it was flushed"));
    };
    let mut backlog = import.backlog.borrow_mut();
    for name in names {
        let Frame::BulkString(Some(name)) = name else {
            return Err(server.unexpected(message));
        };
        backlog.add(name);
        if backlog.exceeds(import.config.max_backlog) {
            return Err(ImportError::Unavailable("the backlog overflowed".into()));
        }
    }
    Ok(())
}

/// Waits until the backlog has every change that the servers made before this call.
///
/// That takes three heartbeats. The first may have been sent already. The reply to the second can precede
/// an earlier write's invalidation, which Redis sends at the end of its event loop's turn.
pub(super) async fn catch_up(trackers: &[Tracker]) {
    let goals = Vec::from_iter(
        trackers
            .iter()
            .map(|tracker| (tracker, tracker.heartbeats.get() + 3)),
    );
    until(|| {
        goals
            .iter()
            .all(|(tracker, goal)| tracker.heartbeats.get() >= *goal)
    })
    .await;
}
