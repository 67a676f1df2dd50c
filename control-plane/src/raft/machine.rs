//! The Raft state machine, a thin adapter around the pure one in `annulus_membership`.
//!
//! If an entry publishes an epoch, the adapter encodes the snapshot (to the same bytes on every server),
//! records its checksum in the state and adds it to the snapshot store. It then wakes readers and
//! responds to the proposer.

use std::collections::BTreeMap;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use annulus_membership::{Command, Outcome, State};
use annulus_proto::snapshot_store::SnapshotStore;
use annulus_ring::{Epoch, Generation, RingName};
use bytes::Bytes;
use futures::{Stream, TryStreamExt};
use openraft::storage::{EntryResponder, RaftStateMachine};
use openraft::{EntryPayload, OptionalSend, RaftSnapshotBuilder};

use super::codec::CodecError;
use super::divergence::{self, Attestation};
use super::log_snapshot::{self, LogSnapshots};
use super::log_store::LogStore;
use super::newest::Newest;
use super::shared::Inner;
use super::state_hash::is_checkpoint;
use super::types::{LogId, Snapshot, SnapshotMeta, StoredMembership, TypeConfig, no_outcome};
use super::{Applied, Divergence, Shared};

/// openraft's state machine.
#[derive(Clone, Debug)]
pub struct Machine {
    shared: Arc<Shared>,
    snapshots: LogSnapshots,
    last_applied: Option<LogId>,
    membership: StoredMembership,
    epochs: Arc<BTreeMap<RingName, (Generation, Epoch)>>,
    log: LogStore,
    /// What the server had published before it restarted. Kept until replay reaches that index.
    expected: Option<divergence::Published>,
}

impl Machine {
    pub(super) fn new(
        shared: Arc<Shared>,
        snapshots: LogSnapshots,
        log: LogStore,
        attestation: Option<Attestation>,
    ) -> Self {
        let expected = match attestation {
            Some(Attestation::Published(published)) => Some(published),
            Some(Attestation::Diverged { index }) => {
                shared.diverge(Divergence::Hash { index });
                None
            }
            None => None,
        };
        Self {
            log,
            expected,
            shared,
            snapshots,
            last_applied: None,
            membership: StoredMembership::default(),
            epochs: Arc::default(),
        }
    }

    fn apply_one(
        &mut self,
        entry: &annulus_membership::Entry,
        new_epochs: &mut BTreeMap<RingName, NewEpochs>,
    ) -> Outcome {
        let index = self.index();
        let (outcome, published) = self.shared.write(|inner| {
            inner.index = index;
            let applied = apply(inner, entry);
            if let Some(ring) = deleted_ring(&inner.state, entry) {
                Arc::make_mut(&mut self.epochs).remove(ring);
            }
            applied
        });
        if let Some((ring, epoch)) = published {
            Arc::make_mut(&mut self.epochs).insert(ring.clone(), epoch);
            new_epochs.entry(ring).or_default().add(epoch.1);
        }
        match entry.command.inner() {
            Command::Ring { ring, .. } => self.shared.entries.notify(ring),
            _ => self.shared.entries.notify_all(),
        }
        outcome
    }

    fn index(&self) -> u64 {
        self.last_applied.map_or(0, |id| id.index)
    }

    /// Announces the new applied index to readers. During a replay at startup, first checks that the state
    /// matches what the server had published before.
    fn publish(&mut self) {
        let index = self.index();
        let level = self.shared.write(|inner| {
            inner.index = index;
            inner.state.feature_level
        });
        // A log snapshot may skip past the expected index, in which case there is nothing to check.
        if let Some(expected) = self.expected.take_if(|expected| expected.index <= index)
            && expected.index == index
            && let Err(divergence) = self.shared.read(|state, _| expected.check(state))
        {
            self.shared.diverge(divergence);
        }
        self.shared.publish(Applied {
            index,
            epochs: self.epochs.clone(),
            level,
        });
    }

    fn meta(&self) -> SnapshotMeta {
        SnapshotMeta {
            last_log_id: self.last_applied,
            last_membership: self.membership.clone(),
        }
    }
}

/// A ring, with the generation and epoch that an entry published for it.
type Published = (RingName, (Generation, Epoch));

/// Applies one entry. If it publishes an epoch, adds the snapshot to the snapshot store.
pub(super) fn apply(
    inner: &mut Inner,
    entry: &annulus_membership::Entry,
) -> (Outcome, Option<Published>) {
    let Inner {
        state,
        snapshot_store,
        newest,
        ..
    } = inner;
    let effect = state.apply(entry);
    if let Some(ring) = deleted_ring(state, entry) {
        snapshot_store.remove(ring);
        newest.remove(ring);
    }
    let published = effect.published.map(|ring| {
        let next = Newest::of(state, &ring, newest.get(&ring).map(Arc::as_ref));
        state.note_checksum(&ring, next.encoded.checksum);
        let place = (next.snapshot.generation, next.snapshot.epoch);
        snapshot_store.push(&ring, place.0, place.1, &next.encoded);
        newest.insert(ring.clone(), Arc::new(next));
        (ring, place)
    });
    (effect.outcome, published)
}

/// The ring that an applied entry names, if it no longer exists.
fn deleted_ring<'a>(state: &State, entry: &'a annulus_membership::Entry) -> Option<&'a RingName> {
    match entry.command.inner() {
        Command::Ring { ring, .. } if !state.rings.contains_key(ring) => Some(ring),
        _ => None,
    }
}

/// The epochs of one ring that a batch of entries published. They are logged as one line, because a
/// restart replays many at once.
#[derive(Clone, Copy, Debug, Default)]
struct NewEpochs {
    count: u32,
    newest: Epoch,
}

impl NewEpochs {
    fn add(&mut self, epoch: Epoch) {
        self.count += 1;
        self.newest = epoch;
    }
}

/// The newest epoch of every ring in the snapshot store.
pub(super) fn epochs_of(snapshot_store: &SnapshotStore) -> BTreeMap<RingName, (Generation, Epoch)> {
    let newest = snapshot_store.rings().filter_map(|ring| {
        let (generation, epoch, _) = snapshot_store.epochs(ring).last().copied()?;
        Some((ring.clone(), (generation, epoch)))
    });
    newest.collect()
}

fn unusable(error: CodecError) -> io::Error {
    io::Error::other(match error {
        CodecError::Damaged(reason) => format!("the log snapshot is damaged: {reason}"),
        CodecError::Newer(reason) => {
            format!("the log snapshot is from a newer version ({reason}); upgrade this server")
        }
    })
}

/// Runs blocking work on tokio's blocking pool. With in-memory storage it runs inline, because a
/// simulation must stay on one thread.
async fn blocking<T: Send + 'static>(
    snapshots: &LogSnapshots,
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    match snapshots {
        LogSnapshots::Memory(_) => work(),
        LogSnapshots::Directory(_) => tokio::task::spawn_blocking(work)
            .await
            .map_err(io::Error::other)?,
    }
}

impl RaftStateMachine<TypeConfig> for Machine {
    type SnapshotData = Bytes;
    type SnapshotBuilder = SnapshotBuilder;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        Ok((self.last_applied, self.membership.clone()))
    }

    async fn apply<Strm>(&mut self, mut entries: Strm) -> io::Result<()>
    where
        Strm: Stream<Item = Result<EntryResponder<TypeConfig>, io::Error>> + Unpin + OptionalSend,
    {
        let mut new_epochs = BTreeMap::new();
        while let Some((entry, responder)) = entries.try_next().await? {
            self.last_applied = Some(entry.log_id);
            let requested = matches!(&entry.payload, EntryPayload::Normal(logged) if *logged.entry().command.inner() == Command::Checkpoint);
            if requested {
                // Before the entry is applied, so that an operator's check never sees a cached hash.
                self.shared.hashes.expire_cache();
            }
            let outcome = match &entry.payload {
                EntryPayload::Blank => no_outcome(),
                EntryPayload::Normal(logged) => {
                    // A panic would leave Raft running without its state machine. Convert it to an error,
                    // which stops the process with a reason.
                    let applied = catch_unwind(AssertUnwindSafe(|| {
                        self.apply_one(logged.entry(), &mut new_epochs)
                    }));
                    applied.map_err(|_| {
                        io::Error::other(format!("applying entry {} panicked", entry.log_id))
                    })?
                }
                EntryPayload::Membership(membership) => {
                    self.membership = StoredMembership::new(Some(entry.log_id), membership.clone());
                    no_outcome()
                }
            };
            let due = self.shared.read(|state, _| {
                let is_due = requested || is_checkpoint(self.index(), state.answers.len());
                is_due.then(|| state.clone())
            });
            if let Some(state) = due {
                self.shared.hashes.checkpoint(self.index(), state);
            }
            // Publish before responding, so that the proposer can read its own write.
            self.publish();
            if let Some(responder) = responder {
                responder.send(outcome);
            }
        }
        if self.expected.is_none() && self.shared.wrong_at().is_none() {
            let published = self.shared.read_indexed(divergence::Published::of);
            self.log.attest(Attestation::Published(published)).await;
        }
        for (ring, NewEpochs { count, newest }) in new_epochs {
            if count == 1 {
                tracing::info!(%ring, epoch = newest.0, "epoch published");
            } else {
                tracing::info!(%ring, epoch = newest.0, count, "multiple epochs published");
            }
        }
        Ok(())
    }

    /// Skips log snapshots while the state has diverged. A snapshot would replace the log, from which a
    /// correct binary can still rebuild the state.
    async fn try_create_snapshot_builder(&mut self, force: bool) -> Option<Self::SnapshotBuilder> {
        if !force && self.shared.wrong_at().is_some() {
            return None;
        }
        Some(self.get_snapshot_builder().await)
    }

    /// Copies the state between two entries, so that the log snapshot can be built while later ones
    /// apply.
    async fn get_snapshot_builder(&mut self) -> Self::SnapshotBuilder {
        let (state, snapshot_store) = self
            .shared
            .read(|state, snapshot_store| (state.clone(), snapshot_store.clone()));
        SnapshotBuilder {
            meta: self.meta(),
            state,
            snapshot_store,
            snapshots: self.snapshots.clone(),
        }
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, snapshot: Bytes) -> io::Result<()> {
        let snapshots = self.snapshots.clone();
        let expected = meta.clone();
        let level = log_snapshot::level_of(&snapshot).map_err(unusable)?;
        self.log.require_level(level).await?;
        let content = blocking(&self.snapshots, move || {
            let content = log_snapshot::decode(&snapshot).map_err(unusable)?;
            if content.meta != expected {
                return Err(io::Error::other(format!(
                    "the log snapshot ends at {:?}, but was announced as ending at {:?}",
                    content.meta.last_log_id, expected.last_log_id
                )));
            }
            // At startup, openraft installs the snapshot that is already on disk, so do not rewrite it.
            let newest = snapshots.newest().map_err(io::Error::other)?;
            if newest.as_deref() != Some(&*snapshot) {
                snapshots.keep(&expected, snapshot)?;
            }
            Ok(content)
        })
        .await?;
        if self.last_applied.is_some() && self.shared.wrong_at().is_some() {
            // The publisher may hold wrong epochs and never returns to an older one. Only a restart drops
            // them.
            return Err(io::Error::other(
                "the leader's log snapshot replaced this server's diverged state; restart the server",
            ));
        }
        self.last_applied = content.meta.last_log_id;
        self.membership = content.meta.last_membership;
        self.epochs = Arc::new(epochs_of(&content.snapshot_store));
        self.shared.write(|inner| {
            *inner = Inner {
                index: self.index(),
                state: content.state,
                snapshot_store: content.snapshot_store,
                newest: BTreeMap::new(),
            };
        });
        self.publish();
        self.shared.entries.notify_all();
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot>> {
        let snapshots = self.snapshots.clone();
        blocking(&self.snapshots, move || {
            let Some(bytes) = snapshots.newest().map_err(io::Error::other)? else {
                return Ok(None);
            };
            let meta = log_snapshot::meta_of(&bytes).map_err(io::Error::other)?;
            Ok(Some(Snapshot {
                meta,
                snapshot: bytes,
            }))
        })
        .await
    }
}

/// A copy of the state at one log index, from which a log snapshot is written.
#[derive(Debug)]
pub struct SnapshotBuilder {
    meta: SnapshotMeta,
    state: State,
    snapshot_store: SnapshotStore,
    snapshots: LogSnapshots,
}

impl RaftSnapshotBuilder<TypeConfig> for SnapshotBuilder {
    type SnapshotData = Bytes;

    async fn build_snapshot(&mut self) -> io::Result<Snapshot> {
        let meta = self.meta.clone();
        let state = std::mem::take(&mut self.state);
        let snapshot_store = std::mem::take(&mut self.snapshot_store);
        let snapshots = self.snapshots.clone();
        blocking(&self.snapshots, move || {
            let bytes = log_snapshot::encode(&meta, &state, &snapshot_store)?;
            snapshots.keep(&meta, bytes.clone())?;
            tracing::info!(bytes = bytes.len(), last = ?meta.last_log_id, "log snapshot created");
            Ok(Snapshot {
                meta,
                snapshot: bytes,
            })
        })
        .await
    }
}
