//! Shadow reads: before a switch, some of what clients read from an owner is looked up in the
//! gainers' hidden copies too.
//!
//! ```text
//!   owner: an exact read is answered --one of N--> Peer/Shadow(key, version, hash) --> gainer:
//!          the same, or newer? fine. Otherwise it says so loudly and makes its copy anew
//! ```
//!
//! Digests prove that a copy is whole at one cut, and J that nothing is missing after it. This is a
//! second look for those who want one before anybody relies on the copy, at what is really read and
//! until the switch. A copy that is made anew withdraws its evidence, so the switch waits for it.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use annulus_proto::v1;
use annulus_ring::{Position, SessionId, Slot, Step};
use bytes::Bytes;
use tokio::sync::mpsc;
use tracing::{debug, error};

use crate::{
    context::Shared,
    guard::{NodeView, SourceStamp},
    store::{
        Copy, Record, StoreError,
        digest::{self, RecordHash},
    },
};

/// Reads that wait to be compared; more are left out.
const WAITING: usize = 64;
/// How long a gainer may take to answer.
const ANSWER: Duration = Duration::from_secs(2);

/// Takes what exact reads were answered with. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Shadow {
    shared: Arc<Shared>,
    reads: mpsc::Sender<Read>,
    count: Arc<AtomicU64>,
}

#[derive(Debug)]
pub(crate) struct Read {
    slot: Slot,
    key: Bytes,
    version: Position,
    hash: u64,
}

/// The first eight bytes of a record's hash, as peers tell it.
fn short(hash: RecordHash) -> u64 {
    hash.0[0]
}

/// The session whose gainers hold everything that this range's owner acknowledged.
fn comparable(view: &NodeView, slot: Slot) -> Option<SessionId> {
    let late = [Step::CatchingUp, Step::Verified, Step::Joint];
    let moves = view.step().is_some_and(|step| late.contains(&step))
        && view.sets(slot).gainers().next().is_some();
    view.session().filter(|_| moves)
}

impl Shadow {
    pub(crate) fn new(shared: Arc<Shared>) -> (Self, mpsc::Receiver<Read>) {
        let (reads, waiting) = mpsc::channel(WAITING);
        let count = Arc::default();
        (
            Self {
                shared,
                reads,
                count,
            },
            waiting,
        )
    }

    /// Tells that this node, as owner, answered an exact read with `record`. Never waits; a few
    /// loads where nothing moves.
    pub fn read(&self, slot: Slot, record: &Record) {
        let Some(every) = self.shared.config.shadow_reads else {
            return;
        };
        if comparable(&self.shared.guard.view(), slot).is_none() {
            return;
        }
        let count = self.count.fetch_add(1, Ordering::Relaxed);
        if !count.is_multiple_of(u64::from(every.get())) {
            return;
        }
        // One that finds no room is one less to compare.
        let _left_out = self.reads.try_send(Read {
            slot,
            key: record.key.clone(),
            version: record.version,
            hash: short(digest::hash(record)),
        });
    }
}

/// Asks gainers, one read after the other.
pub(crate) async fn ask(shared: Arc<Shared>, mut reads: mpsc::Receiver<Read>) {
    let stop = shared.stop.clone();
    let all = async {
        while let Some(read) = reads.recv().await {
            let view = shared.guard.view();
            let Some(session) = comparable(&view, read.slot) else {
                continue;
            };
            for gainer in view.sets(read.slot).gainers() {
                let Some(peer) = view.peer(gainer, Some(session)) else {
                    continue;
                };
                let request = v1::ShadowRequest {
                    stamp: Some(shared.stamp(&view, read.slot)),
                    session: session.0,
                    slot: read.slot.0,
                    read: Some(v1::HeldRecord {
                        key: read.key.clone(),
                        version: Some(read.version.into()),
                        hash: read.hash,
                    }),
                };
                let Ok(mut client) = shared.peer(&peer.node_id, &peer.endpoint) else {
                    continue;
                };
                match tokio::time::timeout(ANSWER, client.shadow(request)).await {
                    Ok(Ok(answer)) if answer.get_ref().same == Some(false) => error!(
                        slot = %read.slot, gainer = %peer.node_id, version = %read.version,
                        "shadow read mismatch, the incoming replica will copy the slot again"
                    ),
                    Ok(Ok(_)) => {}
                    Ok(Err(status)) => {
                        debug!(gainer = %peer.node_id, %status, "shadow read failed")
                    }
                    Err(_) => debug!(gainer = %peer.node_id, "shadow read timed out"),
                }
            }
        }
    };
    let _stopped = stop.run_until_cancelled(all).await;
}

impl Shared {
    /// As gainer: whether the hidden copy would have answered with this record, or a newer one. None
    /// where that cannot be told: another session, another owner, or not that far yet.
    pub(crate) async fn would_answer(
        &self,
        source: &SourceStamp,
        slot: Slot,
        read: v1::HeldRecord,
    ) -> Result<Option<bool>, StoreError> {
        let _names = self.coordinates.hold().await;
        let view = self.guard.view();
        let known = slot.index() < view.slot_count() && view.reign(slot) == source.reign;
        let session = view.session().filter(|_| known);
        let Some(session) = session.filter(|session| source.session == Some(*session)) else {
            return Ok(None);
        };
        let owner = view.sets(slot).owner();
        let owner = owner.and_then(|owner| view.peer(owner, None));
        let version = read.version.map(Position::from);
        let (Some(owner), Some(version)) = (owner, version) else {
            return Ok(None);
        };
        if owner.node_id != source.node {
            return Ok(None);
        }
        let copy = Copy::Staging(session);
        let key = read.key;
        let found = self.store.call(move |store| {
            // First the watermark: the record may be newer than it says, never older.
            let held = store.watermark(slot, copy)?.held;
            Ok((held, store.find(slot, copy, &key)?))
        });
        let (held, found) = match found.await {
            // Switched on, or not opened yet.
            Err(StoreError::Missing { .. }) => return Ok(None),
            found => found?,
        };
        if held.is_none_or(|held| held < version) {
            return Ok(None);
        }
        let same = found.is_some_and(|found| {
            found.version > version
                || found.version == version && short(digest::hash(&found)) == read.hash
        });
        if !same {
            error!(%slot, %session, %version, owner = %source.node,
                "staging replica lacks a record that the owner served, copying the slot again");
            self.metrics.shadows_differed.inc();
            self.doubts.add(session, slot);
        }
        Ok(Some(same))
    }
}
