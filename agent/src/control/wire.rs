//! Converts between the control stream's protobuf messages and the agent's types.

use std::{collections::BTreeMap, sync::Arc};

use annulus_proto::{
    convert::{self, ConvertError, EpochRef},
    delta::{self, DeltaError},
    snapshot::{self, DecodeError, Expect},
    v1,
};
use annulus_ring::{
    Checksum, ClusterId, Epoch, Generation, Handle, Lookup, Position, RingName, Slot,
    SnapshotError,
    copies::{Retained, Told},
};
use bytes::Bytes;

use super::ancestry::Ancestry;
use crate::{
    context::{board::ReportData, outage::Offer},
    store::DigestAt,
    types::{
        directive::{Directive, HandoverBatch},
        policy::RingPolicy,
        repartition::{Cutover, Repartition},
    },
};

/// A view, checked and compiled.
#[derive(Clone, Debug)]
pub(crate) struct View {
    /// Whether the view came from a peer or from disk. It then lacks `retained`, so the node neither
    /// retains replicas under it nor acknowledges it.
    pub is_provisional: bool,
    pub checksum: Checksum,
    pub lookup: Arc<Lookup>,
    pub reigns: Arc<[Epoch]>,
    pub last_changes: Arc<[Epoch]>,
    pub terms: RingPolicy,
    /// Whether the ring is stopped to change its hash or slot count. No request is admitted meanwhile.
    pub converting: bool,
    /// The epoch in which the ring last changed its hash or slot count.
    pub converted: Epoch,
    /// Slots that lost all their replicas and restarted empty, with the epoch of the restart.
    pub begun_empty: Arc<BTreeMap<Slot, Epoch>>,
    pub marked_down: Arc<[v1::MarkedDown]>,
    /// The oldest earlier generation whose cache entries are still valid.
    pub kept_generation: Option<Generation>,
    /// The replicas that this node must retain until it may delete them.
    pub retained: Arc<Retained>,
    pub repartition: Option<Repartition>,
    pub cutover: Option<Cutover>,
}

impl View {
    pub(crate) fn epoch(&self) -> Epoch {
        self.lookup.epoch()
    }

    pub(crate) fn generation(&self) -> Generation {
        self.lookup.snapshot().generation
    }

    pub(crate) fn order(&self) -> (Generation, Epoch) {
        (self.generation(), self.epoch())
    }

    /// The parts of the view that decide which replicas this node must hold.
    pub(crate) fn slot_facts(&self) -> Told<'_> {
        Told {
            snapshot: self.lookup.snapshot(),
            reigns: &self.reigns,
            begun_empty: &self.begun_empty,
            is_cache: self.terms.may_lose_entries(),
            retained: &self.retained,
        }
    }

    pub(crate) fn id(&self) -> EpochRef {
        EpochRef {
            generation: self.generation(),
            epoch: self.epoch(),
            checksum: self.checksum,
        }
    }

    fn held(&self) -> (Generation, Epoch, Checksum) {
        (self.generation(), self.epoch(), self.checksum)
    }
}

/// A view with the bytes of its snapshot, which the next delta starts from.
#[derive(Clone, Debug)]
pub(crate) struct Viewed {
    pub view: View,
    pub ancestry: Ancestry,
    pub manifest: Bytes,
    bytes: v1::SnapshotBytes,
    message: v1::View,
}

impl Viewed {
    /// The view as a message that needs no earlier one.
    pub(crate) fn full(&self) -> v1::View {
        let numbers = |epochs: &[Epoch]| epochs.iter().map(|epoch| epoch.0).collect();
        v1::View {
            snapshot: Some(self.bytes.clone()),
            reigns: numbers(&self.view.reigns),
            last_changes: numbers(&self.view.last_changes),
            manifest: Some(self.manifest.clone()),
            delta: None,
            changed: Vec::new(),
            ancestors: self.ancestry.message(),
            ..self.message.clone()
        }
    }

    /// Marks the view as one that no leader has sent to this process.
    pub(crate) fn into_provisional(mut self) -> Self {
        (self.view.is_provisional, self.view.retained) = (true, Arc::default());
        self.message.retained.clear();
        self
    }

    /// Records that this view follows `earlier`, or equals it.
    pub(crate) fn descend_from(&mut self, earlier: &Self) {
        let known = earlier.ancestry.iter().chain([earlier.view.id()]);
        self.ancestry = Ancestry::of(
            self.view.lookup.snapshot(),
            known.chain(self.ancestry.iter()),
        );
    }
}

impl Offer for Viewed {
    fn id(&self) -> EpochRef {
        self.view.id()
    }

    fn lookup(&self) -> &Arc<Lookup> {
        &self.view.lookup
    }

    fn policy(&self) -> RingPolicy {
        self.view.terms
    }

    fn message(&self) -> v1::View {
        v1::View {
            retained: Vec::new(),
            ..self.full()
        }
    }
}

/// Why a message from the leader was rejected. The last valid state stays in force.
#[derive(Debug, thiserror::Error)]
pub(crate) enum WireError {
    #[error("view: the snapshot is missing")]
    NoSnapshot,
    #[error("view: {0}")]
    Decode(#[from] DecodeError),
    #[error("view: {0}")]
    Delta(#[from] DeltaError),
    #[error("view: received a delta before any full snapshot")]
    NoBase,
    #[error("view: {0}")]
    Sense(#[from] SnapshotError),
    #[error(
        "view of epoch {epoch}: found {reigns} ownership terms and {changes} last-change \
         epochs, expected {named} of each, for slots below {slots}"
    )]
    Tables {
        epoch: Epoch,
        reigns: usize,
        changes: usize,
        named: usize,
        slots: usize,
    },
    #[error("{0}")]
    Convert(#[from] ConvertError),
    #[error("view: {0}; upgrade this node")]
    Kind(#[from] annulus_ring::UnknownKind),
    #[error("view: {0}; upgrade this node")]
    Hash(#[from] annulus_ring::hash::UnknownHash),
    #[error(
        "handover batch {batch}: found {positions} positions for {slots} slots, expected one per slot"
    )]
    HandoverBatch {
        batch: u64,
        positions: usize,
        slots: usize,
    },
    #[error(
        "view: the leader is at epoch {found}, but this node has epoch {held} from a peer or its disk"
    )]
    Behind { found: Epoch, held: Epoch },
    #[error("directive without an epoch; upgrade the control plane")]
    NoEpoch,
}

/// Verifies and compiles a view, which must be newer than `before`. A delta is applied to that one.
/// The ancestry has only the epochs that the message names. O(slots x rf).
pub(crate) fn view(
    message: &v1::View,
    ring: &RingName,
    cluster_id: Option<ClusterId>,
    before: Option<&Viewed>,
) -> Result<Viewed, WireError> {
    let expect = Expect {
        cluster_id,
        ring,
        held: before.map(|before| before.view.held()),
    };
    let base = match &message.delta {
        Some(_) => Some(before.ok_or(WireError::NoBase)?),
        None => None,
    };
    let (bytes, snapshot) = match (&message.delta, base) {
        (Some(delta), Some(base)) => {
            let held = delta::Held {
                bytes: &base.bytes,
                snapshot: base.view.lookup.snapshot(),
            };
            delta::apply(held, delta, expect)?
        }
        _ => {
            let bytes = message.snapshot.clone().ok_or(WireError::NoSnapshot)?;
            let snapshot = snapshot::verify_and_decode(&bytes, expect)?;
            (bytes, snapshot)
        }
    };
    let checksum = convert::checksum("checksum", &bytes.checksum)?;
    let slots = snapshot.layout.slots.slot_count();
    let tables = base.map(|base| (&base.view.reigns, &base.view.last_changes));
    let reigns = epochs(message, &message.reigns, tables.map(|of| of.0), slots);
    let last_changes = epochs(message, &message.last_changes, tables.map(|of| of.1), slots);
    let (Some(reigns), Some(last_changes)) = (reigns, last_changes) else {
        return Err(WireError::Tables {
            epoch: snapshot.epoch,
            reigns: message.reigns.len(),
            changes: message.last_changes.len(),
            named: base.map_or(slots, |_| message.changed.len()),
            slots,
        });
    };
    let ancestors = message.ancestors.iter().cloned().map(EpochRef::try_from);
    let ancestors = ancestors.collect::<Result<Vec<_>, _>>()?;
    let ancestry = Ancestry::of(&snapshot, ancestors.into_iter());
    let snapshot = Arc::new(snapshot);
    let lookup = match before {
        Some(before) => before.view.lookup.updated(snapshot)?,
        None => Lookup::compile(snapshot)?,
    };
    let begun_empty = message.begun_empty.iter();
    let begun_empty = begun_empty.map(|begun| (Slot(begun.slot), Epoch(begun.epoch)));
    let retained = message.retained.iter().map(|set| {
        let (session, slots) = convert::slot_set(set)?;
        Ok((session, slots.into_iter().collect()))
    });
    let retained = retained.collect::<Result<Retained, ConvertError>>()?;
    let view = View {
        is_provisional: false,
        checksum,
        lookup: Arc::new(lookup.with_services(snapshot::services(&bytes)?)),
        reigns,
        last_changes,
        terms: RingPolicy::read(message.terms.as_ref())?,
        converting: message.converting,
        converted: Epoch(message.converted_epoch),
        begun_empty: Arc::new(begun_empty.collect()),
        marked_down: message.marked_down.as_slice().into(),
        kept_generation: Some(Generation(message.kept_generation))
            .filter(|generation| !generation.is_zero()),
        retained: Arc::new(retained),
        repartition: message
            .repartition
            .as_ref()
            .map(TryInto::try_into)
            .transpose()?,
        cutover: message.cutover.map(Into::into),
    };
    let manifest = message
        .manifest
        .as_ref()
        .or(before.map(|before| &before.manifest));
    Ok(Viewed {
        view,
        ancestry,
        manifest: manifest.cloned().unwrap_or_default(),
        bytes,
        message: message.clone(),
    })
}

/// One epoch per slot, from a full list or by patching `before`. `None` if the list does not fit.
fn epochs(
    message: &v1::View,
    listed: &[u64],
    before: Option<&Arc<[Epoch]>>,
    slots: usize,
) -> Option<Arc<[Epoch]>> {
    let Some(before) = before else {
        return (listed.len() == slots).then(|| listed.iter().copied().map(Epoch).collect());
    };
    if listed.len() != message.changed.len() || before.len() != slots {
        return None;
    }
    // Copied at most once, and only if it changes: every node does this for every epoch.
    let mut all = before.clone();
    for (slot, epoch) in message.changed.iter().zip(listed) {
        let (at, epoch) = (Slot(*slot).index(), Epoch(*epoch));
        if *all.get(at)? != epoch {
            Arc::make_mut(&mut all)[at] = epoch;
        }
    }
    Some(all)
}

impl TryFrom<v1::Directive> for Directive {
    type Error = WireError;

    fn try_from(message: v1::Directive) -> Result<Self, WireError> {
        if message.epoch == 0 {
            return Err(WireError::NoEpoch);
        }
        let joint = message
            .joint
            .into_iter()
            .map(<(Slot, Position)>::try_from)
            .collect::<Result<_, _>>()?;
        let permits = message
            .permits
            .iter()
            .map(convert::slot_set)
            .collect::<Result<Vec<_>, _>>()?;
        Ok(Self {
            epoch: Epoch(message.epoch),
            everyone_adopted: Epoch(message.everyone_adopted_epoch),
            batches: message
                .wave
                .into_iter()
                .chain(message.more_waves)
                .map(|batch| Ok((batch.id, HandoverBatch::try_from(batch)?)))
                .collect::<Result<_, WireError>>()?,
            horizon: message.waves_over.max(message.last_wave),
            down_ms: message.down_ms,
            joint,
            verify: message.verify.into_iter().map(Slot).collect(),
            permits,
            paused: message.paused,
            restart: message.restart,
            service_instance: message.service_instance,
            samples_sizes: message.samples_sizes,
            feature_level: message.feature_level,
            is_ring_compared: message.ring_compared,
            accepted_loss: message.accepted_loss.into_iter().map(Slot).collect(),
            dead: (message.dead.into_iter())
                .filter_map(|handle| u16::try_from(handle).ok().map(Handle))
                .collect(),
            tombstone_grace: message
                .tombstone_grace_ms
                .map(std::time::Duration::from_millis),
        })
    }
}

impl TryFrom<v1::Wave> for HandoverBatch {
    type Error = WireError;

    fn try_from(message: v1::Wave) -> Result<Self, WireError> {
        let slots = convert::sorted_slots("wave.slots", &message.slots)?;
        let sealed: Vec<Position> = message.sealed.into_iter().map(Position::from).collect();
        if !sealed.is_empty() && sealed.len() != slots.len() {
            return Err(WireError::HandoverBatch {
                batch: message.id,
                positions: sealed.len(),
                slots: slots.len(),
            });
        }
        let names = |tails: v1::Tails| {
            let names = tails.of.iter();
            names
                .map(|node| convert::node_id("wave.tails", node))
                .collect()
        };
        Ok(Self {
            cursor: message.cursor,
            hold_ms: message.hold_ms,
            is_failover: message.silent_owner,
            tails: message.tails.map(names).transpose()?,
            id: message.id,
            owner: convert::node_id("wave.owner", &message.owner)?,
            successor: convert::node_id("wave.successor", &message.successor)?,
            slots,
            sealed,
        })
    }
}

fn batch_report((wave, positions): (u64, Vec<Position>)) -> v1::WaveReport {
    v1::WaveReport {
        wave,
        positions: positions.into_iter().map(Into::into).collect(),
    }
}

fn digest(at: DigestAt, peer: String) -> v1::SlotDigest {
    v1::SlotDigest {
        cut: Some(at.cut.into()),
        digest: Bytes::copy_from_slice(&at.digest),
        peer,
        records: at.records,
    }
}

fn slot_sets(by_session: Retained) -> Vec<v1::SlotSet> {
    let message = |(session, slots)| convert::slot_set_message(session, &Vec::from_iter(slots));
    by_session.into_iter().map(message).collect()
}

impl From<ReportData> for v1::Report {
    fn from(report: ReportData) -> Self {
        let summary = report.summary;
        let batches = summary.batches;
        let own = report
            .slots
            .into_iter()
            .map(|((session, slot), progress)| v1::SlotReport {
                slot: slot.0,
                session: session.0,
                attempt: progress.attempt,
                staged: progress.staged,
                copied: progress.copied.map(Into::into),
                watermark: progress.watermark.map(Into::into),
                // The leader recognizes the source's digest by its peer name, so send none here.
                digest: progress.digest.map(|at| digest(at, String::new())),
                joint: progress.joint.map(Into::into),
                lag: progress.lag,
            });
        let source = report
            .source_digests
            .into_iter()
            .map(|((session, slot, peer), at)| v1::SlotReport {
                slot: slot.0,
                session: session.0,
                digest: Some(digest(at, peer.into())),
                ..v1::SlotReport::default()
            });
        let mut sealed = batches.sealed.into_iter().map(batch_report);
        let mut confirmed = batches.confirmed.into_iter().map(batch_report);
        let mut fenced = batches.fenced.into_iter();
        let mut succeeded = batches
            .succeeded
            .into_iter()
            .map(|(wave, read)| v1::Succeeded {
                wave,
                read: read.into_iter().map(Into::into).collect(),
            });
        Self {
            adopted_epoch: summary.adopted.0,
            repartition: summary.repartition,
            comparison: summary.comparison,
            slots: own.chain(source).collect(),
            sealed: sealed.next(),
            more_sealed: sealed.collect(),
            confirmed: confirmed.next(),
            more_confirmed: confirmed.collect(),
            released: slot_sets(summary.released),
            free_bytes: summary.disk.map_or(0, |disk| disk.free_bytes),
            reserve_bytes: summary.disk.map(|disk| disk.reserve_bytes),
            full: summary.disk.is_some_and(|disk| disk.full),
            unheld_ranges: summary.unheld,
            behind_ranges: summary.behind,
            unreached: summary
                .unreached
                .into_iter()
                .map(|peer| v1::Unreached {
                    node: peer.node.into(),
                    why: peer.why,
                })
                .collect(),
            moves: batches.moves.into_values().collect(),
            busy: Some(v1::BusyBatches {
                waves: summary.busy.into_iter().collect(),
            }),
            fenced_wave: fenced.next(),
            more_fenced: fenced.collect(),
            succeeded: succeeded.next(),
            more_succeeded: succeeded.collect(),
            copied_bytes: summary.copied_bytes,
            held_bytes: summary.held.map(|held| held.bytes),
            held_keys: summary.held.map(|held| held.keys),
            copy_bytes_per_second: summary.copy_bytes_per_second,
            hits: summary.hits.map(|(session, permille)| v1::SessionHits {
                session: session.0,
                permille: permille.into(),
            }),
            retained: slot_sets(summary.retained),
            ..Self::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use annulus_proto::snapshot::encode;
    use annulus_ring::{
        Availability, Endpoint, Handle, HashName, Incarnation, Layout, Member, MemberState, NodeId,
        Replication, SlotTable, Snapshot, Weight, Zone,
    };

    use super::*;

    fn ring() -> RingName {
        RingName::new("r").unwrap()
    }

    /// 256 slots on three members. Slot 0 changes its owner after epoch 1.
    fn snapshot(epoch: u64) -> Snapshot {
        let mut slots = SlotTable::empty(8, 3);
        for slot in slots.slots() {
            slots.set(slot, &[Handle(0), Handle(1), Handle(2)]);
        }
        if epoch > 1 {
            slots.set(Slot(0), &[Handle(1), Handle(0), Handle(2)]);
        }
        let members = (0..).zip(["a", "b", "c"]).map(|(handle, node)| Member {
            node_id: NodeId::new(node).unwrap(),
            incarnation: Incarnation(1),
            handle: Handle(handle),
            zone: Zone::new(node).unwrap(),
            weight: Weight::new(1).unwrap(),
            endpoint: Endpoint::new(format!("{node}:1")).unwrap(),
            state: MemberState::Active,
            availability: Availability::Up,
        });
        Snapshot {
            format: annulus_ring::snapshot::FORMAT,
            cluster_id: ClusterId(1),
            ring: ring(),
            generation: Generation(1),
            epoch: Epoch(epoch),
            previous_checksum: match epoch {
                1 => Checksum::default(),
                _ => encode(&snapshot(epoch - 1), &Default::default()).checksum,
            },
            created_at_ms: 0,
            layout: Layout {
                placement_version: 1,
                hash: HashName::Xxh3_64,
                seed: 0,
                replication: Replication { rf: 3, w: 2, r: 2 },
                slots,
            },
            members: members.collect(),
            transition: None,
        }
    }

    fn whole(epoch: u64) -> v1::View {
        let mut epochs = vec![1; 256];
        epochs[0] = epoch;
        v1::View {
            snapshot: Some(encode(&snapshot(epoch), &Default::default()).message()),
            reigns: epochs.clone(),
            last_changes: epochs,
            ..v1::View::default()
        }
    }

    /// The delta from the view of epoch 1 to that of epoch 2.
    fn changes() -> v1::View {
        let [(first, before), (second, now)] =
            [1, 2].map(|epoch| (whole(epoch).snapshot.unwrap(), snapshot(epoch)));
        let from = delta::Held {
            bytes: &first,
            snapshot: &before,
        };
        let to = delta::Held {
            bytes: &second,
            snapshot: &now,
        };
        v1::View {
            delta: delta::between(from, to),
            changed: vec![0],
            reigns: vec![2],
            last_changes: vec![2],
            ..v1::View::default()
        }
    }

    #[test]
    fn a_delta_produces_the_same_view_as_a_full_message() {
        let read = |message: &v1::View, before| view(message, &ring(), None, before);
        let first = read(&whole(1), None).unwrap();
        let made = read(&changes(), Some(&first)).unwrap();
        let expected = read(&whole(2), None).unwrap();
        assert_eq!(made.full(), expected.full());
        let tables = |viewed: &Viewed| {
            (
                viewed.view.reigns.to_vec(),
                viewed.view.last_changes.to_vec(),
            )
        };
        assert_eq!(tables(&made), tables(&expected));
        assert_eq!(made.view.lookup.snapshot(), expected.view.lookup.snapshot());
    }

    #[test]
    fn a_delta_with_a_wrong_base_or_mismatched_slot_tables_is_rejected() {
        let read = |message: &v1::View, before| view(message, &ring(), None, before);
        let first = read(&whole(1), None).unwrap();
        assert!(matches!(read(&changes(), None), Err(WireError::NoBase)));
        let after = read(&whole(2), None).unwrap();
        assert!(matches!(
            read(&changes(), Some(&after)),
            Err(WireError::Delta(_))
        ));
        for changed in [vec![], vec![256], vec![0, 1]] {
            let bent = v1::View {
                changed,
                ..changes()
            };
            assert!(matches!(
                read(&bent, Some(&first)),
                Err(WireError::Tables { .. })
            ));
        }
    }
}
