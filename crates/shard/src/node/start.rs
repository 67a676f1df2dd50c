//! Holds a starting node's slots back until a server has confirmed its map. Only the map can show that the storage
//! was restored from before a move.

use std::{
    sync::{Arc, Weak},
    time::Duration,
};

use annulus_client::{Client, Source};
use annulus_daemon::Readiness;
use tokio::time::{Instant, sleep, timeout};
use tracing::{info, warn};

use super::Node;

/// A confirmation counts if it is at most this much older than the node.
const CURRENT_AGE: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

impl Node {
    pub(crate) fn awaits_map(&self) -> bool {
        !self.live().unconfirmed.is_empty()
    }

    /// Whether a deploy may go on to the next node.
    pub(crate) fn readiness(&self) -> Readiness {
        if self.awaits_map() {
            return Err("no server has confirmed the map since the start");
        }
        let records = self.records();
        match self.client.current() {
            Some(map) if records.lacks_slot_of(&map, self.config.node.as_str()) => {
                Err("the map gives this node a slot that its storage has no data for")
            }
            None if records.identity.is_none() && !self.client.status().ring_unknown => {
                Err("the storage is new, and no map shows yet whether this node has slots")
            }
            _ => Ok(()),
        }
    }

    /// Waits for the confirmation for at most `map_wait`, and after that in the background.
    pub(crate) async fn start(self: &Arc<Self>) {
        self.keep_following_map();
        self.follow_map().await;
        let confirming = tokio::spawn(confirm(Arc::downgrade(self), Freshness::new(&self.client)));
        if !self.awaits_map() || timeout(self.config.map_wait, confirming).await.is_ok() {
            return;
        }
        let (ring, error) = (self.client.ring(), self.client.status().last_error);
        if self.config.serve_by_records {
            warn!(%ring, error, "no server has confirmed the map; serving by the records alone");
            self.release_slots().await;
        } else {
            warn!(%ring, error, "serving no slot until a server confirms the map; \
                `Config::serve_by_records` serves at once, which is unsafe after a restore");
        }
    }

    async fn release_slots(self: &Arc<Self>) {
        self.follow_map().await;
        self.live().unconfirmed = Default::default();
        self.changed.send_replace(());
    }
}

async fn confirm(node: Weak<Node>, mut freshness: Freshness) {
    while let Some(node) = node.upgrade().filter(|node| node.awaits_map()) {
        let is_own_ring = || {
            let map = node.client.snapshot();
            map.is_some_and(|map| node.records().name_in(map.table()).is_some())
        };
        if freshness.is_current(&node.client) && is_own_ring() {
            node.release_slots().await;
            info!(ring = %node.client.ring(), "a server has confirmed the map");
            return;
        }
        drop(node);
        sleep(POLL_INTERVAL).await;
    }
}

struct Freshness {
    started: Instant,
    last_age: Option<Duration>,
}

impl Freshness {
    fn new(client: &Client) -> Self {
        Self {
            started: Instant::now(),
            last_age: client.age(),
        }
    }

    /// A snapshot from the client's cache directory may have been restored with the storage. It counts only once a
    /// server has confirmed it, which lowers its age. A relay passes on the age of its own confirmation.
    fn is_current(&mut self, client: &Client) -> bool {
        let status = client.status();
        let is_streamed = matches!(status.source, Source::Stream(_));
        let is_renewed = status.age < std::mem::replace(&mut self.last_age, status.age);
        let limit = CURRENT_AGE + self.started.elapsed();
        // A `TestRing` has no connection, and its client always has the newest epoch.
        (is_streamed && status.connect_count == 0)
            || ((is_streamed || is_renewed) && status.age.is_some_and(|age| age < limit))
    }
}
