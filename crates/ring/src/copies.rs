//! Computes what a node must do with its replicas to adopt an epoch, from its view and what it holds.
//!
//! The agent carries out the result before it serves under that epoch. The nodes in the model tests use
//! the same functions.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

use crate::{Epoch, Handle, Position, RangeSets, SessionId, Slot, Snapshot, Step};

/// The kind of a slot's replica on a node: live, staging or retained.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Copy {
    /// The replica that serves reads and writes. A node has at most one per slot.
    Live,
    /// A replica that this session fills. It is hidden from reads, scans and counts until it is promoted.
    Staging(SessionId),
    /// An outgoing replica kept after this session ended. It is never served, counted or written.
    Retained(SessionId),
}

impl fmt::Display for Copy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Live => f.write_str("live copy"),
            Self::Staging(session) => write!(f, "staging copy of session {session}"),
            Self::Retained(session) => write!(f, "retained copy of session {session}"),
        }
    }
}

/// One replica that the store holds durably.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Holding {
    /// The replica's slot.
    pub slot: Slot,
    /// Whether the replica is live, staging or retained.
    pub copy: Copy,
    /// The copy attempt that created the replica, from 1. May be 0 unless the replica is staging.
    pub attempt: u32,
    /// The replica has every write up to this position. `None` until it holds the base: the data that the
    /// owner had when its term began.
    pub watermark: Option<Position>,
    /// For staging, whether the copy is marked complete. Always true for a live replica.
    pub complete: bool,
}

/// The slots of retained replicas, by the session that moved them away.
pub type Retained = BTreeMap<SessionId, BTreeSet<Slot>>;

/// All replicas that a node holds.
#[derive(Clone, Debug, Default)]
pub struct Held {
    /// The live replicas.
    pub live: BTreeMap<Slot, Holding>,
    /// The staging replicas, complete or not.
    pub staging: BTreeMap<(SessionId, Slot), Holding>,
    /// The retained replicas.
    pub retained: Retained,
}

impl Held {
    /// The newest session from which a replica of the slot is retained.
    #[must_use]
    pub fn kept(&self, slot: Slot) -> Option<SessionId> {
        let mut sessions = self.retained.iter().rev();
        let kept = sessions.find(|(_, slots)| slots.contains(&slot));
        kept.map(|(session, _)| *session)
    }

    /// Whether the node holds no replica of any kind.
    #[must_use]
    pub fn nothing(&self) -> bool {
        self.live.is_empty() && self.staging.is_empty() && self.retained.is_empty()
    }

    /// The sessions that have staging replicas.
    #[must_use]
    pub fn sessions(&self) -> BTreeSet<SessionId> {
        self.staging.keys().map(|(session, _)| *session).collect()
    }
}

impl From<Vec<Holding>> for Held {
    fn from(holdings: Vec<Holding>) -> Self {
        let (mut held, mut live) = (Self::default(), Vec::with_capacity(holdings.len()));
        for holding in holdings {
            match holding.copy {
                Copy::Live => {
                    live.push((holding.slot, holding));
                }
                Copy::Staging(session) => {
                    held.staging.insert((session, holding.slot), holding);
                }
                Copy::Retained(session) => {
                    held.retained
                        .entry(session)
                        .or_default()
                        .insert(holding.slot);
                }
            }
        }
        // Building the map at once is several times faster than inserting.
        held.live = live.into_iter().collect();
        held
    }
}

/// The replica changes that must be durable before a node serves under an epoch.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Before {
    /// Outdated live replicas to turn into retained ones first, by session. The node lost these slots earlier
    /// and is now gaining them again.
    pub retain: BTreeMap<SessionId, Vec<Slot>>,
    /// Staging replicas to make live, by session.
    pub promote: BTreeMap<SessionId, Vec<Slot>>,
    /// During a rollback: live replicas to turn back into staging replicas of the session.
    pub demote: Option<(SessionId, Vec<Slot>)>,
    /// Empty live replicas to create: at bootstrap, for an abandoned slot, or for a cold cache.
    pub found: Vec<Slot>,
    /// Ownership terms to begin on these slots, whose replicas hold all data from before the term.
    pub begin: Vec<(Slot, Epoch)>,
    /// Slots that are assigned to the node but have no usable replica. It must reject their requests.
    pub unheld: BTreeSet<Slot>,
}

/// Whether the node needs a live replica: it is in the old set, or in the new one after the switch.
fn listed(sets: &RangeSets<'_>, own: Handle) -> bool {
    sets.old.contains(&own) || (sets.step == Some(Step::Switched) && sets.new.contains(&own))
}

/// The slots of which a member should hold a live replica, in order. One scan of the flat table.
#[must_use]
pub fn live_slots(snapshot: &Snapshot, own: Handle) -> Vec<Slot> {
    const BLOCK: usize = 32;
    let table = &snapshot.layout.slots;
    // In a large ring most blocks lack the member. Unlike `any`, this test compiles to vector instructions.
    let has_member = |block: &[Handle]| {
        block
            .iter()
            .fold(false, |has, handle| has | (*handle == own))
    };
    let mut slots = Vec::new();
    for (first, block) in (0_u32..).step_by(BLOCK).zip(table.flat().chunks(BLOCK)) {
        if has_member(block) {
            let cells = (first..).zip(block).filter(|(_, handle)| **handle == own);
            slots.extend(cells.map(|(at, _)| Slot(at / u32::from(table.rf()))));
        }
    }
    if let Some(transition) = snapshot
        .transition
        .as_ref()
        .filter(|transition| transition.step == Step::Switched)
    {
        let incoming = transition
            .target
            .iter()
            .filter(|change| change.to.contains(&own));
        slots.extend(incoming.map(|change| change.slot));
        slots.sort();
        slots.dedup();
    }
    slots
}

/// The parts of a node's view that determine which replicas it should hold.
#[derive(Clone, Copy, Debug)]
pub struct Told<'a> {
    /// The published snapshot.
    pub snapshot: &'a Snapshot,
    /// Each slot's ownership term.
    pub reigns: &'a [Epoch],
    /// Abandoned slots, which lost all replicas, with the epoch at which each was recreated empty.
    pub begun_empty: &'a BTreeMap<Slot, Epoch>,
    /// Whether this is a cache ring, where missing data is a cache miss and not a loss.
    pub is_cache: bool,
    /// The replicas that the node must retain, or may delete but has not reported deleted.
    pub retained: &'a Retained,
}

impl Told<'_> {
    /// Counts the slots in which this node is a non-owner replica whose watermark has not reached the
    /// current ownership term.
    #[must_use]
    pub fn behind(&self, own: Handle, held: &Held) -> u32 {
        let snapshot = self.snapshot;
        let lacks = |(slot, live): &(&Slot, &Holding)| {
            let sets = snapshot.sets(**slot);
            let term = self.reigns[slot.index()];
            let base = live.watermark.is_some_and(|held| held.reign >= term);
            listed(&sets, own) && sets.owner() != Some(own) && !base
        };
        let count = held.live.iter().filter(lacks).count();
        u32::try_from(count).unwrap_or(u32::MAX)
    }

    /// Slots that the running transition gives to this node.
    #[must_use]
    pub fn gained(&self, own: Handle) -> Vec<Slot> {
        let Some(transition) = &self.snapshot.transition else {
            return Vec::new();
        };
        let slots = transition
            .target
            .iter()
            .filter(|change| change.to.contains(&own))
            .map(|change| change.slot);
        slots
            .filter(|slot| {
                self.snapshot
                    .sets(*slot)
                    .gainers()
                    .any(|incoming| incoming == own)
            })
            .collect()
    }

    /// The slots that this node must seal in the joint step, with their ownership terms. These are a durable
    /// ring's slots that it owns and whose replicas are all being replaced. The seal stops new writes, so the
    /// position to which the incoming replicas catch up is the slot's last.
    #[must_use]
    pub fn sealed(&self, own: Handle) -> Vec<(Slot, Epoch)> {
        let joint = self.snapshot.transition.iter();
        let joint = joint.filter(|transition| transition.step == Step::Joint && !self.is_cache);
        let slots = joint
            .flat_map(|transition| &transition.target)
            .map(|change| change.slot);
        slots
            .filter(|slot| {
                let sets = self.snapshot.sets(*slot);
                sets.owner() == Some(own) && sets.replaces_all()
            })
            .map(|slot| (slot, self.reigns[slot.index()]))
            .collect()
    }

    /// Plans the replica changes that the node must make before it serves under this epoch.
    ///
    /// `ever_held` says whether this incarnation has ever opened a replica. If so, a missing replica of a
    /// durable ring is data loss, and is not replaced by an empty one. The exception is a slot that was
    /// restarted empty after `acked`, the last epoch that the node acknowledged.
    #[must_use]
    pub fn before(&self, own: Handle, held: &Held, ever_held: bool, acked: Epoch) -> Before {
        let mut plan = Before::default();
        let snapshot = self.snapshot;
        let running = snapshot
            .transition
            .as_ref()
            .map(|transition| SessionId::from(transition.id));
        let snapshot_step = snapshot
            .transition
            .as_ref()
            .map(|transition| transition.step);
        let cache = self.is_cache;
        let gained = self.gained(own).into_iter();
        let gained = gained.filter(|slot| held.live.contains_key(slot));
        // An incoming node has no live replica before the switch, and never has both a live and a staging
        // one. Such a live replica is left over: the node missed the epoch in which it lost the slot.
        let (left_over, promoted): (BTreeSet<Slot>, BTreeSet<Slot>) = gained.partition(|slot| {
            let staged = running.is_some_and(|of| held.staging.contains_key(&(of, *slot)));
            staged || snapshot_step < Some(Step::Switched)
        });
        plan.retain = self.by_session(held, left_over.iter().copied());
        if let (Some(session), Some(Step::FlippingBack)) = (running, snapshot_step) {
            let slots: Vec<Slot> = promoted.into_iter().collect();
            plan.demote = (!slots.is_empty()).then_some((session, slots));
        }
        let sessions = held.sessions();
        let mut bootstrap_term = None;
        let mut opened_as_replica = Vec::new();
        for slot in live_slots(snapshot, own) {
            let sets = snapshot.sets(slot);
            let owner = sets.owner() == Some(own);
            let term = self.reigns[slot.index()];
            let live = held.live.get(&slot).filter(|_| !left_over.contains(&slot));
            if let Some(begun) = self.begun_empty.get(&slot) {
                let watermark = live.map(|live| live.watermark);
                match watermark {
                    // The slot was abandoned and recreated empty after this replica was written, so this
                    // directory must be an old copy. Serving it would bring back data that was declared lost.
                    Some(Some(at)) if at.reign < *begun => {
                        plan.unheld.insert(slot);
                        continue;
                    }
                    // Open an empty replica (again, if interrupted), ignoring old staging data.
                    None | Some(None) if acked < *begun => {
                        plan.found.push(slot);
                        plan.begin.push((slot, *begun));
                        continue;
                    }
                    Some(_) | None => {}
                }
            }
            if let Some(live) = live {
                // A new owner fetches its predecessor's writes before its ownership term is committed, so it
                // already has the data to begin the term.
                if owner && live.watermark.is_some_and(|held| held.reign < term) {
                    plan.begin.push((slot, term));
                } else if owner && live.watermark.is_none() {
                    // Bootstrap was interrupted. No other node has ordered this slot's writes.
                    plan.begin.push((slot, term));
                }
                continue;
            }
            // Choose the staging replica to promote. An incoming node uses the running session's. A node
            // that is already in the old set missed an earlier switch, so it uses its newest complete
            // one, which that transition verified. Another transition may be moving the slot by now.
            let staged = if sets.old.contains(&own) {
                sessions.iter().copied().rfind(|session| {
                    held.staging
                        .get(&(*session, slot))
                        .is_some_and(|copy| copy.complete || cache)
                })
            } else {
                running.filter(|session| held.staging.contains_key(&(*session, slot)))
            };
            let whole = |session: &SessionId| cache || held.staging[&(*session, slot)].complete;
            if let Some(session) = staged.filter(whole) {
                plan.promote.entry(session).or_default().push(slot);
                if owner {
                    // The switch itself made this node the owner.
                    plan.begin.push((slot, term));
                }
            } else if !ever_held && sets.old.contains(&own) {
                plan.found.push(slot);
                if owner {
                    // This owner has never served, so its term has no writes yet.
                    plan.begin.push((slot, term));
                    bootstrap_term = Some(term);
                } else {
                    opened_as_replica.push((slot, term));
                }
            } else if cache {
                // A cache replica without data starts empty, which only causes misses.
                plan.found.push(slot);
                if owner {
                    plan.begin.push((slot, term));
                }
            } else {
                plan.unheld.insert(slot);
            }
        }
        // A slot that is still in the bootstrap term started empty. A slot in a later term was handed
        // over before this node started, so the node must fetch its data from the owner.
        let empty_base = opened_as_replica
            .into_iter()
            .filter(|(_, term)| Some(*term) == bootstrap_term);
        plan.begin.extend(empty_base);
        plan.begin.sort_unstable();
        plan
    }

    /// The live replicas of slots whose write set no longer includes this node, grouped by the session
    /// under which to retain them.
    #[must_use]
    pub fn given_up(&self, own: Handle, held: &Held) -> BTreeMap<SessionId, Vec<Slot>> {
        let snapshot = self.snapshot;
        let live = held.live.keys().copied();
        let lost = live.filter(|slot| !snapshot.sets(*slot).write_set().contains(&own));
        self.by_session(held, lost)
    }

    /// Groups slots by the newest session that moved each away from this node, or by session 0 if none
    /// did. It uses the control plane's records, because the node may have been down at the time.
    fn by_session(
        &self,
        held: &Held,
        slots: impl Iterator<Item = Slot>,
    ) -> BTreeMap<SessionId, Vec<Slot>> {
        let mut all: BTreeMap<_, Vec<Slot>> = BTreeMap::new();
        for slot in slots {
            let kept =
                |of: &SessionId| held.retained.get(of).is_some_and(|set| set.contains(&slot));
            let took = |(of, set): &(&SessionId, &BTreeSet<Slot>)| set.contains(&slot) && !kept(of);
            let session = self.retained.iter().rev().find(took);
            let session = session.map_or(SessionId(0), |(of, _)| *of);
            all.entry(session).or_default().push(slot);
        }
        all
    }
}

/// The slots whose last change is newer than `acked`. Their in-flight requests must finish before the
/// node acks the new epoch.
#[must_use]
pub fn changed_since(last_changes: &[Epoch], acked: Epoch) -> Vec<Slot> {
    let changes = (0..).map(Slot).zip(last_changes.iter());
    changes
        .filter(|(_, change)| **change > acked)
        .map(|(slot, _)| slot)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        Availability, Checksum, ClusterId, Endpoint, Generation, HashName, Incarnation, Layout,
        Member, MemberState, NodeId, Replication, RingName, SlotChange, SlotTable, Transition,
        TransitionId, Weight, Zone,
    };

    const OWN: Handle = Handle(1);
    const A: Handle = Handle(0);
    const B: Handle = OWN;
    const C: Handle = Handle(2);

    struct View {
        snapshot: Snapshot,
        reigns: [Epoch; 2],
        last_changes: [Epoch; 2],
        begun_empty: BTreeMap<Slot, Epoch>,
        is_cache: bool,
        retained: Retained,
    }

    impl View {
        fn told(&self) -> Told<'_> {
            Told {
                snapshot: &self.snapshot,
                reigns: &self.reigns,
                begun_empty: &self.begun_empty,
                is_cache: self.is_cache,
                retained: &self.retained,
            }
        }
    }

    /// Two slots with these replica sets and terms. With `step`, session 7 is moving slot 0 to a new set.
    fn view(lists: [&[Handle]; 2], reigns: [u64; 2], step: Option<(Step, &[Handle])>) -> View {
        let mut slots = SlotTable::empty(1, 2);
        slots.set(Slot(0), lists[0]);
        slots.set(Slot(1), lists[1]);
        let members = (0..).zip(["a", "b", "c"]).map(|(handle, node)| Member {
            node_id: NodeId::new(node).unwrap(),
            incarnation: Incarnation(1),
            handle: Handle(handle),
            zone: Zone::new("z").unwrap(),
            weight: Weight::new(1).unwrap(),
            endpoint: Endpoint::new("h:1").unwrap(),
            state: MemberState::Active,
            availability: Availability::Up,
        });
        let snapshot = Snapshot {
            format: crate::snapshot::FORMAT,
            cluster_id: ClusterId(1),
            ring: RingName::new("r").unwrap(),
            generation: Generation(1),
            epoch: Epoch(9),
            previous_checksum: Checksum::default(),
            created_at_ms: 0,
            layout: Layout {
                placement_version: 1,
                hash: HashName::Xxh3_64,
                seed: 0,
                replication: Replication { rf: 2, w: 2, r: 1 },
                slots,
            },
            members: members.collect(),
            transition: step.map(|(step, list)| Transition {
                replication: None,
                id: TransitionId(7),
                step,
                target: vec![SlotChange {
                    slot: Slot(0),
                    to: list.into(),
                }],
            }),
        };
        View {
            snapshot,
            reigns: reigns.map(Epoch),
            last_changes: [Epoch(2), Epoch(5)],
            begun_empty: BTreeMap::new(),
            is_cache: false,
            retained: Retained::new(),
        }
    }

    /// The replica changes planned by a node that has already acknowledged the view's epoch.
    fn before(view: &View, own: Handle, held: &Held, ever_held: bool) -> Before {
        let acked = view.snapshot.epoch;
        view.told().before(own, held, ever_held, acked)
    }

    /// Like `view`, but for a cache ring.
    fn cache(lists: [&[Handle]; 2], reigns: [u64; 2], step: Option<(Step, &[Handle])>) -> View {
        View {
            is_cache: true,
            ..view(lists, reigns, step)
        }
    }

    fn holding(slot: u32, copy: Copy, term: Option<u64>, complete: bool) -> Holding {
        let watermark = term.map(|term| Position::new(Epoch(term), 3));
        Holding {
            slot: Slot(slot),
            copy,
            attempt: 1,
            watermark,
            complete,
        }
    }

    #[test]
    fn live_slots_are_found_at_every_position_of_a_table_of_several_blocks() {
        let mut snapshot = view([&[A, B], &[A, B]], [1, 1], None).snapshot;
        let mut table = SlotTable::empty(6, 3);
        for slot in 0..64_u16 {
            let set = [0, 21, 42].map(|offset| Handle((slot + offset) % 64));
            table.set(Slot(slot.into()), &set);
        }
        snapshot.layout.slots = table.clone();
        for own in (0..64).map(Handle) {
            let listed = table
                .slots()
                .filter(|slot| table.list(*slot).contains(&own));
            assert_eq!(live_slots(&snapshot, own), listed.collect::<Vec<_>>());
        }
    }

    #[test]
    fn bootstrap_opens_empty_replicas_only_on_a_node_that_never_had_data() {
        let founded = view([&[B, A], &[A, B]], [2, 2], None);
        let plan = before(&founded, OWN, &Held::default(), false);
        assert_eq!(plan.found, [Slot(0), Slot(1)]);
        assert_eq!(plan.begin, [(Slot(0), Epoch(2)), (Slot(1), Epoch(2))]);
        // Slot 1 was handed over before this initial member started, so it may already have data.
        let late = view([&[B, A], &[A, B]], [2, 6], None);
        let plan = before(&late, OWN, &Held::default(), false);
        assert_eq!(plan.begin, [(Slot(0), Epoch(2))]);
        // A store that once held data never replaces missing replicas with empty ones.
        let plan = before(&founded, OWN, &Held::default(), true);
        assert_eq!((plan.found, plan.begin), (vec![], vec![]));
        assert_eq!(plan.unheld, BTreeSet::from([Slot(0), Slot(1)]));
    }

    #[test]
    fn a_slot_reset_to_empty_gets_a_new_replica_once_and_never_reuses_old_data() {
        let begun = View {
            begun_empty: BTreeMap::from([(Slot(0), Epoch(6))]),
            ..view([&[A, B], &[A, C]], [6, 2], None)
        };
        let plan = |copies: Vec<Holding>, acked| {
            let plan = begun
                .told()
                .before(OWN, &Held::from(copies), true, Epoch(acked));
            assert!(plan.promote.is_empty());
            (plan.found, plan.begin, plan.unheld)
        };
        let opens = (vec![Slot(0)], vec![(Slot(0), Epoch(6))], BTreeSet::new());
        let refuses = (vec![], vec![], BTreeSet::from([Slot(0)]));
        let nothing = (vec![], vec![], BTreeSet::new());
        assert_eq!(plan(vec![], 5), opens);
        assert_eq!(plan(vec![], 6), refuses, "lost since");
        // Staging and retained replicas from before the slot was recreated empty are ignored.
        let staged = holding(0, Copy::Staging(SessionId(7)), Some(2), true);
        let kept = holding(0, Copy::Retained(SessionId(5)), Some(2), true);
        assert_eq!(plan(vec![staged, kept], 5), opens);
        for acked in [5, 9] {
            let old = holding(0, Copy::Live, Some(2), true);
            assert_eq!(plan(vec![old], acked), refuses);
            let new = holding(0, Copy::Live, Some(6), true);
            assert_eq!(plan(vec![new], acked), nothing);
        }
        // The node stopped after opening the replica, but before beginning its term.
        assert_eq!(plan(vec![holding(0, Copy::Live, None, true)], 5), opens);
    }

    #[test]
    fn staging_is_promoted_at_the_switch_and_not_before() {
        let session = SessionId(7);
        let held =
            |complete| Held::from(vec![holding(0, Copy::Staging(session), Some(2), complete)]);
        let lists: [&[Handle]; 2] = [&[A, C], &[A, C]];
        for step in Step::ALL {
            let plan = before(
                &view(lists, [2, 2], Some((step, &[A, B]))),
                OWN,
                &held(true),
                true,
            );
            let promotes = plan.promote.contains_key(&session);
            assert_eq!(promotes, step == Step::Switched, "{step}");
        }
        // The node was down during the switch, and restarts after the transition has ended.
        let settled = view([&[A, B], &[A, C]], [2, 2], None);
        let plan = before(&settled, OWN, &held(true), true);
        assert_eq!(plan.promote, BTreeMap::from([(session, vec![Slot(0)])]));
        let plan = before(&settled, OWN, &held(false), true);
        assert!(plan.promote.is_empty());
        assert_eq!(
            plan.unheld,
            BTreeSet::from([Slot(0)]),
            "half a copy is no copy"
        );
    }

    #[test]
    fn a_node_that_missed_a_switch_promotes_staging_during_the_next_transition() {
        let older = SessionId(5);
        let held = Held::from(vec![holding(0, Copy::Staging(older), Some(2), true)]);
        for step in Step::ALL {
            for to in [[A, C], [B, C]] {
                let next = view([&[A, B], &[A, C]], [2, 2], Some((step, &to)));
                let plan = before(&next, OWN, &held, true);
                let promoted = BTreeMap::from([(older, vec![Slot(0)])]);
                assert_eq!(plan.promote, promoted, "{step} to {to:?}");
                assert!(plan.unheld.is_empty());
            }
        }
    }

    #[test]
    fn a_cache_node_serves_from_incomplete_or_empty_replicas() {
        let session = SessionId(7);
        let half = Held::from(vec![holding(0, Copy::Staging(session), None, false)]);
        // With rf 1, the switch makes the incoming replica the owner, in a new term.
        let lists: [&[Handle]; 2] = [&[A], &[C]];
        let switched = cache(lists, [9, 2], Some((Step::Switched, &[B])));
        let plan = before(&switched, OWN, &half, true);
        assert_eq!(plan.promote, BTreeMap::from([(session, vec![Slot(0)])]));
        assert_eq!(plan.begin, [(Slot(0), Epoch(9))]);
        assert!(plan.unheld.is_empty());
        let joint = cache(lists, [2, 2], Some((Step::Joint, &[B])));
        assert_eq!(before(&joint, OWN, &half, true), Before::default());
        // A cache without any replica starts empty instead of rejecting requests.
        let plan = before(&switched, OWN, &Held::default(), true);
        assert_eq!((plan.found, plan.unheld), (vec![Slot(0)], BTreeSet::new()));
    }

    #[test]
    fn a_rollback_demotes_only_incoming_replicas_to_staging() {
        let session = SessionId(7);
        let lists: [&[Handle]; 2] = [&[A, C], &[A, B]];
        let held = Held::from(vec![
            holding(0, Copy::Live, Some(2), true),
            holding(1, Copy::Live, Some(2), true),
        ]);
        for step in Step::ALL {
            let plan = before(
                &view(lists, [2, 2], Some((step, &[A, B]))),
                OWN,
                &held,
                true,
            );
            let back = (step == Step::FlippingBack).then(|| (session, vec![Slot(0)]));
            assert_eq!(plan.demote, back, "{step}");
        }
        // A node that missed the switch has no live replica to demote.
        let slept = Held::from(vec![
            holding(0, Copy::Staging(session), Some(2), true),
            holding(1, Copy::Live, Some(2), true),
        ]);
        let back = view(lists, [2, 2], Some((Step::FlippingBack, &[A, B])));
        let plan = before(&back, OWN, &slept, true);
        assert_eq!((plan.demote, plan.promote), (None, BTreeMap::new()));
    }

    #[test]
    fn after_a_handover_only_the_new_owner_records_the_new_ownership_term_in_its_store() {
        let handed = view([&[B, A], &[A, B]], [8, 8], None);
        let held = Held::from(vec![
            holding(0, Copy::Live, Some(2), true),
            holding(1, Copy::Live, Some(2), true),
        ]);
        assert_eq!(
            before(&handed, OWN, &held, true).begin,
            [(Slot(0), Epoch(8))]
        );
        let begun = Held::from(vec![
            holding(0, Copy::Live, Some(8), true),
            holding(1, Copy::Live, Some(2), true),
        ]);
        assert_eq!(before(&handed, OWN, &begun, true), Before::default());
    }

    #[test]
    fn an_outgoing_replica_stays_live_until_it_leaves_the_write_set() {
        let held = Held::from(vec![holding(0, Copy::Live, Some(2), true)]);
        let losing = |step| view([&[A, B], &[A, C]], [2, 2], Some((step, &[A, C])));
        for step in Step::ALL {
            let lost = losing(step).told().given_up(OWN, &held);
            assert_eq!(lost, BTreeMap::new(), "{step}");
        }
        let settled = view([&[A, C], &[A, C]], [2, 2], None);
        let slots = vec![Slot(0)];
        let unnamed = BTreeMap::from([(SessionId(0), slots.clone())]);
        assert_eq!(settled.told().given_up(OWN, &held), unnamed);
        assert_eq!(changed_since(&settled.last_changes, Epoch(2)), [Slot(1)]);
        assert_eq!(losing(Step::Copying).told().gained(C), [Slot(0)]);
        // Session 3 moved the slot away, it came back, and session 7 moved it away again.
        let retained = [3, 7].map(|of| (SessionId(of), BTreeSet::from([Slot(0)])));
        let settled = View {
            retained: retained.into(),
            ..settled
        };
        let named = |held| settled.told().given_up(OWN, &Held::from(held));
        let live = holding(0, Copy::Live, Some(2), true);
        let kept = |of| holding(0, Copy::Retained(SessionId(of)), Some(2), true);
        let by = |of| BTreeMap::from([(SessionId(of), slots.clone())]);
        assert_eq!(named(vec![live, kept(3)]), by(7));
        assert_eq!(named(vec![live, kept(7)]), by(3));
    }

    #[test]
    fn an_outdated_live_replica_is_retained_instead_of_served_when_its_slot_returns() {
        let (live, session) = (holding(0, Copy::Live, Some(2), true), SessionId(7));
        let staged = holding(0, Copy::Staging(session), Some(2), true);
        let lists: [&[Handle]; 2] = [&[A, C], &[A, C]];
        let aside = BTreeMap::from([(SessionId(3), vec![Slot(0)])]);
        for step in Step::ALL {
            let again = View {
                retained: [(SessionId(3), BTreeSet::from([Slot(0)]))].into(),
                ..view(lists, [2, 2], Some((step, &[A, B])))
            };
            let copies = |held| before(&again, OWN, &Held::from(held), true);
            let plan = copies(vec![live, staged]);
            assert_eq!((plan.retain, plan.demote), (aside.clone(), None), "{step}");
            let promotes = plan.promote.contains_key(&session);
            assert_eq!(promotes, step == Step::Switched, "{step}");
            // From the switch on, a live replica without a staging one is the promoted replica.
            let plan = copies(vec![live]);
            assert_eq!(plan.retain.is_empty(), step >= Step::Switched, "{step}");
        }
    }
}
