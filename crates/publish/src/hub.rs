//! Holds each ring's newest encoded snapshot, and wakes the streams when it changes.
//!
//! A stream reads only the newest value, so a slow reader skips epochs (invariant BOUNDED).

use std::{
    collections::BTreeMap,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU64, Ordering},
    },
};

use annulus_proto::{
    convert::{EpochRef, id128_bytes},
    v1::{self, watch_event::Event},
};
use annulus_ring::{Checksum, ClusterId, Epoch, Generation, Lookup, RingName, Snapshot};
use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use tokio::{
    sync::{OnceCell, watch},
    time::Instant,
};

use super::{deltas::Deltas, frames::Frame};

/// One snapshot of one ring, in the encoding of the server that created it.
#[derive(Debug)]
pub struct Published {
    /// The snapshot's generation, which rises when a backup is restored.
    pub generation: Generation,
    /// The snapshot's epoch.
    pub epoch: Epoch,
    /// The encoded snapshot. Clones share its buffers.
    pub bytes: v1::SnapshotBytes,
    /// When this process published the snapshot.
    pub(crate) since: Instant,
    /// The frame with the full snapshot, encoded on first use.
    full: OnceLock<Frame>,
    /// The server list, by version and log index. Streams share it because revocations can make it large.
    servers: Mutex<Option<((u64, u64), Frame)>>,
    /// The decoded snapshot, either supplied by the publisher or decoded on first use.
    pub(super) decoded: OnceLock<Option<Arc<Snapshot>>>,
    /// The previous decoded snapshot, which is the delta base for most readers.
    pub(super) before: Option<Arc<Snapshot>>,
    /// Deltas from older epochs to this one.
    pub(super) deltas: Deltas,
    /// The lookup table, compiled for the first `Lookup` call.
    pub(super) compiled: OnceCell<Option<Arc<Lookup>>>,
    /// The previous epoch's table, if that was compiled. Updating it is cheaper than compiling another.
    pub(super) compiled_before: Option<Arc<Lookup>>,
}

impl Published {
    /// The generation and epoch, by which snapshots are ordered.
    #[must_use]
    pub fn place(&self) -> (Generation, Epoch) {
        (self.generation, self.epoch)
    }

    /// The generation, epoch and checksum that identify this snapshot as a delta base.
    pub(crate) fn reference(&self) -> Option<EpochRef> {
        let checksum = self.bytes.checksum[..].try_into().ok()?;
        Some(EpochRef {
            generation: self.generation,
            epoch: self.epoch,
            checksum: Checksum(checksum),
        })
    }

    /// The whole snapshot as an event.
    pub(crate) fn full(&self, ring: &RingName) -> &Frame {
        self.full
            .get_or_init(|| Frame::new(ring, Event::Full(self.bytes.clone())))
    }
}

fn revocations_version(servers: &v1::ServerList) -> (u64, u64) {
    servers
        .revocations
        .as_ref()
        .map_or((0, 0), |list| (list.history, list.version))
}

type Newest = watch::Sender<Arc<Published>>;

/// The newest encoded snapshot of each ring.
#[derive(Debug, Default)]
pub struct Hub {
    rings: Mutex<BTreeMap<RingName, Newest>>,
    /// The server list sent to watchers. Each stream fills in its ring's generation.
    servers: Mutex<v1::ServerList>,
    /// Counts changes of `servers`, so that streams can check for one without a lock.
    servers_version: AtomicU64,
}

impl Hub {
    /// Subscribes to the newest snapshot of `ring`. `None` if the ring is not published here.
    #[must_use]
    pub fn subscribe(&self, ring: &RingName) -> Option<watch::Receiver<Arc<Published>>> {
        self.rings.lock().get(ring).map(watch::Sender::subscribe)
    }

    pub(crate) fn newest(&self, ring: &RingName) -> Option<Arc<Published>> {
        self.rings
            .lock()
            .get(ring)
            .map(|newest| Arc::clone(&newest.borrow()))
    }

    /// Stops serving the rings that `keep` rejects, and ends their streams.
    pub fn retain(&self, keep: impl Fn(&RingName) -> bool) {
        self.rings.lock().retain(|ring, _| keep(ring));
    }

    pub(crate) fn servers(&self) -> MutexGuard<'_, v1::ServerList> {
        self.servers.lock()
    }

    pub(crate) fn servers_version(&self) -> u64 {
        self.servers_version.load(Ordering::Acquire)
    }

    /// Sets the cluster ID and the servers as of `log_index`. Wakes all streams if they changed.
    pub fn announce(&self, cluster_id: ClusterId, endpoints: Vec<String>, log_index: u64) {
        let cluster_id = id128_bytes(cluster_id.0);
        let mut servers = self.servers();
        servers.log_index = log_index;
        if servers.cluster_id == cluster_id && servers.endpoints == endpoints {
            return;
        }
        (servers.cluster_id, servers.endpoints) = (cluster_id, endpoints);
        drop(servers);
        self.servers_changed();
    }

    /// Sends `list` to all streams, unless it is no newer than the current one.
    pub fn announce_revocations(&self, list: v1::Revocations) {
        let mut servers = self.servers();
        if (list.history, list.version) > revocations_version(&servers) {
            servers.revocations = Some(list);
            drop(servers);
            self.servers_changed();
        }
    }

    /// The announced revocations.
    #[must_use]
    pub fn revocations(&self) -> Option<v1::Revocations> {
        self.servers().revocations.clone()
    }

    /// The version of [`Self::revocations`], as (the cluster's restore number, the list's version). Zeros
    /// if there are none.
    #[must_use]
    pub fn revocations_version(&self) -> (u64, u64) {
        revocations_version(&self.servers())
    }

    /// The server list as an event, once the cluster is known.
    pub(crate) fn servers_frame(&self, ring: &RingName, newest: &Published) -> Option<Bytes> {
        let servers = self.servers();
        if servers.cluster_id.is_empty() {
            return None;
        }
        let key = (self.servers_version(), servers.log_index);
        let mut cached = newest.servers.lock();
        cached.take_if(|(made_for, _)| *made_for != key);
        let (_, frame) = cached.get_or_insert_with(|| {
            let list = v1::ServerList {
                generation: newest.generation.0,
                ..servers.clone()
            };
            (key, Frame::new(ring, Event::Servers(list)))
        });
        Some(frame.plain())
    }

    fn servers_changed(&self) {
        self.servers_version.fetch_add(1, Ordering::Release);
        for newest in self.rings.lock().values() {
            newest.send_modify(|_| {});
        }
    }

    /// The generation and epoch of the newest snapshot of `ring`.
    #[must_use]
    pub fn place(&self, ring: &RingName) -> Option<(Generation, Epoch)> {
        self.rings
            .lock()
            .get(ring)
            .map(|newest| newest.borrow().place())
    }

    /// Publishes a snapshot and wakes the streams, unless it is no newer than the current one. `decoded`
    /// saves decoding `bytes` for deltas, and is ignored if it is of another epoch.
    pub fn offer(
        &self,
        ring: &RingName,
        place: (Generation, Epoch),
        bytes: v1::SnapshotBytes,
        decoded: Option<Arc<Snapshot>>,
    ) {
        let mut rings = self.rings.lock();
        let (generation, epoch) = place;
        let decoded = decoded.filter(|snapshot| (snapshot.generation, snapshot.epoch) == place);
        let published = |before: Option<&Published>| {
            let compiled_before = before.and_then(|before| before.compiled.get()?.clone());
            let before = before.and_then(|before| before.decoded.get()?.clone());
            Arc::new(Published {
                generation,
                epoch,
                bytes,
                since: Instant::now(),
                full: OnceLock::new(),
                servers: Mutex::default(),
                decoded: decoded
                    .map_or_else(OnceLock::new, |snapshot| OnceLock::from(Some(snapshot))),
                before,
                deltas: Deltas::default(),
                compiled: OnceCell::new(),
                compiled_before,
            })
        };
        match rings.get(ring) {
            // Invariant WATCH-MONOTONE: the lock serializes offers, and the epoch only rises.
            Some(newest) if newest.borrow().place() >= place => {}
            Some(newest) => {
                let next = published(Some(&newest.borrow()));
                newest.send_replace(next);
            }
            None => {
                rings.insert(ring.clone(), watch::Sender::new(published(None)));
            }
        }
    }
}
