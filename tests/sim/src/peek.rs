//! Reads the leader and ring state directly from the servers' memory. The driver uses this to time
//! faults, to count changes, and to archive the epochs that a restore would lose.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use annulus_control_plane::raft::{Node, Shared, Standing};
use annulus_membership::RingState;
use annulus_proto::v1::SnapshotBytes;
use annulus_ring::{Availability, Epoch, Member, MemberState, RingName, Slot, Step, place};
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::voters::voting;

/// Access to one server's in-memory state while the server runs.
#[derive(Clone, Debug, Default)]
pub struct Peek(Arc<Mutex<Option<Open>>>);

#[derive(Clone, Debug)]
struct Open {
    shared: Arc<Shared>,
    standings: watch::Receiver<Standing>,
}

/// A ring's epoch and the change that is in progress.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct RingProgress {
    /// The ring's newest epoch.
    pub epoch: Epoch,
    /// The running transition, and its step.
    pub transition: Option<(u64, Step)>,
    /// Whether a repartition is running.
    pub repartitions: bool,
    /// The session of the last repartition that completed.
    pub cutover: Option<u64>,
}

impl RingProgress {
    /// Whether a transition or repartition is moving data.
    #[must_use]
    pub fn moves(&self) -> bool {
        self.repartitions
            || self
                .transition
                .is_some_and(|(_, step)| step != Step::Prepared)
    }
}

/// What a ring's load balancer has done.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct BalanceProgress {
    /// The number of rounds that set out to move slots.
    pub rounds: u64,
    /// The number of slots that they have moved.
    pub moved: u64,
    /// The number of slots that the last round planned and has not moved.
    pub unmoved: usize,
    /// Whether the running transition is the balancer's.
    pub has_transition: bool,
}

/// A ring's owners and their pending changes.
#[derive(Clone, Debug)]
pub struct Ownership {
    /// The nodes that own a slot.
    pub owners: BTreeSet<String>,
    /// The open batches, oldest first.
    pub batches: Vec<Batch>,
}

/// One member's slots while another member has a fault.
#[derive(Clone, Copy, Debug, Default)]
pub struct Share {
    /// The slots that it owns.
    pub owned: usize,
    /// Those of them that have no replica on the faulty member.
    pub owned_apart: usize,
    /// Its replicas of slots that do not move.
    pub resting: usize,
}

/// An open handover or failover batch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Batch {
    /// The batch's ID, unique within the ring.
    pub id: u64,
    /// The outgoing owner.
    pub owner: String,
    /// The incoming owner.
    pub successor: String,
    /// Whether this is a failover, in which the replicas fence the owner, and not a planned handover.
    pub is_failover: bool,
}

impl Peek {
    /// Attaches to a server that has started.
    pub fn at(&self, node: &Node) {
        *self.0.lock() = Some(Open {
            shared: Arc::clone(node.shared()),
            standings: node.standings(),
        });
    }

    /// Detaches from a server that has stopped.
    pub fn close(&self) {
        *self.0.lock() = None;
    }

    /// Whether the server is the Raft leader.
    #[must_use]
    pub fn leads(&self) -> bool {
        let open = self.0.lock();
        let standing = open.as_ref().map(|open| open.standings.borrow());
        standing.is_some_and(|standing| standing.is_leader())
    }

    /// Returns the voters known to this server, or an empty set if it is stopped.
    #[must_use]
    pub fn voting(&self) -> BTreeSet<u64> {
        let open = self.0.lock();
        let standing = open.as_ref().map(|open| open.standings.borrow());
        standing.map_or_else(BTreeSet::new, |standing| voting(&standing))
    }

    /// Reads the ring, if the server is running and has it.
    pub fn read_ring<T>(&self, ring: &RingName, read: impl FnOnce(&RingState) -> T) -> Option<T> {
        let open = self.0.lock().clone()?;
        open.shared
            .read(|state, _| Some(read(state.rings.get(ring)?)))
    }

    /// The ring's owners and open batches, if the server is running and has the ring.
    #[must_use]
    pub fn ownership(&self, ring: &RingName) -> Option<Ownership> {
        let open = self.0.lock().clone()?;
        open.shared.read(|state, _| {
            let ring = state.rings.get(ring)?;
            let owner = |slot| ring.by_handle(*ring.slots.list(slot).first()?);
            let owners = ring.slots.slots().filter_map(owner);
            let batches = ring.batches.values().map(|batch| Batch {
                id: batch.id.0,
                owner: batch.owner.to_string(),
                successor: batch.successor.to_string(),
                is_failover: batch.intent.is_some(),
            });
            Some(Ownership {
                owners: owners.map(|member| member.node_id.to_string()).collect(),
                batches: batches.collect(),
            })
        })
    }

    /// The kinds of the open changes and other running operations, and the transition's step.
    #[must_use]
    pub fn activity(&self, ring: &RingName) -> Option<BTreeSet<&'static str>> {
        let open = self.0.lock().clone()?;
        open.shared.read(|state, _| {
            let ring = state.rings.get(ring)?;
            let changes = ring.changes.values().filter(|one| !one.phase.ended());
            let is_rebuilt = |node| ring.registered(node).is_some_and(|one| one.rebuilding);
            let batches = || ring.batches.values();
            let last_round = ring.balance.rounds.back();
            let others = [
                ("repartition", ring.repartition.is_some()),
                ("conversion", ring.conversion.is_some()),
                ("realignment", ring.chain.is_some()),
                ("handover", batches().any(|one| one.intent.is_none())),
                ("failover", batches().any(|one| one.intent.is_some())),
                ("rebuild", ring.members.keys().any(is_rebuilt)),
                ("planned stop", !ring.maintenance.is_empty()),
                (
                    "balancer",
                    last_round.is_some_and(|one| one.moves.slot_count() > one.moved.len()),
                ),
            ];
            let others = others
                .into_iter()
                .filter_map(|(name, runs)| runs.then_some(name));
            let step = ring.transition.as_ref().map(|one| one.step.as_str());
            Some(
                changes
                    .map(|one| one.change.kind())
                    .chain(others)
                    .chain(step)
                    .collect(),
            )
        })
    }

    /// The ID of a change in the running transition.
    #[must_use]
    pub fn running_change(&self, ring: &RingName) -> Option<u64> {
        let open = self.0.lock().clone()?;
        open.shared.read(|state, _| {
            let transition = state.rings.get(ring)?.transition.as_ref()?;
            transition.changes.first().map(|change| change.0)
        })
    }

    /// The balancer's progress, if the server is running and has the ring.
    #[must_use]
    pub fn balance(&self, ring: &RingName) -> Option<BalanceProgress> {
        let open = self.0.lock().clone()?;
        open.shared.read(|state, _| {
            let ring = state.rings.get(ring)?;
            let last = ring.balance.rounds.back();
            Some(BalanceProgress {
                rounds: ring.balance.last_round,
                moved: ring.balance.moved,
                unmoved: last.map_or(0, |round| round.moves.slot_count() - round.moved.len()),
                has_transition: ring.transition.as_ref().is_some_and(|one| one.balances),
            })
        })
    }

    /// The slots of each node that owns any.
    #[must_use]
    pub fn slots_by_owner(&self, ring: &RingName) -> Vec<BTreeSet<Slot>> {
        let open = self.0.lock().clone();
        let table = open.and_then(|open| {
            open.shared
                .read(|state, _| state.rings.get(ring).map(|ring| ring.slots.clone()))
        });
        let Some(table) = table else {
            return Vec::new();
        };
        let mut owned = BTreeMap::<_, BTreeSet<Slot>>::new();
        for slot in table.slots() {
            if let Some(owner) = table.list(slot).first() {
                owned.entry(*owner).or_default().insert(slot);
            }
        }
        owned.into_values().collect()
    }

    /// Whether the members that can take slots own them in proportion to their weights, as far as the
    /// replica sets allow. True for a layout that prescribes the owners.
    #[must_use]
    pub fn has_even_owners(&self, ring: &RingName) -> bool {
        let Some(open) = self.0.lock().clone() else {
            return false;
        };
        open.shared.read(|state, _| {
            state.rings.get(ring).is_some_and(|ring| {
                let mut candidates = ring.candidates();
                candidates.retain(|one| {
                    ring.by_handle(one.handle).is_some_and(|member| {
                        member.availability == Availability::Up
                            && !ring.maintenance.contains_key(&member.node_id)
                    })
                });
                !ring.config.strategy.is_slots()
                    || place::even_owners(&ring.slots, &candidates, &[]).is_empty()
            })
        })
    }

    /// The slots of `node`, or `None` unless it is an active member with weight.
    #[must_use]
    pub fn share_apart_from(&self, ring: &RingName, node: &str, faulty: &str) -> Option<Share> {
        let open = self.0.lock().clone()?;
        open.shared.read(|state, _| {
            let ring = state.rings.get(ring)?;
            let named = |name: &str| {
                ring.members
                    .values()
                    .find(|one| one.node_id.as_str() == name)
            };
            let stays = |one: &&Member| one.state == MemberState::Active && one.weight.get() > 0;
            let own = named(node).filter(stays)?.handle;
            let faulty = named(faulty).map(|one| one.handle);
            let mut share = Share::default();
            for slot in ring.slots.slots() {
                let sets = ring.sets(slot);
                let is_apart = sets
                    .old
                    .iter()
                    .chain(sets.new)
                    .all(|one| Some(*one) != faulty);
                let owns = sets.owner() == Some(own);
                share.owned += usize::from(owns);
                share.owned_apart += usize::from(owns && is_apart);
                share.resting += usize::from(sets.step.is_none() && sets.old.contains(&own));
            }
            Some(share)
        })
    }

    /// Each moving slot, with the first node of its old and of its new replica set.
    #[must_use]
    pub fn moves(&self, ring: &RingName) -> Vec<(Slot, String, String)> {
        let moves = self.0.lock().clone().and_then(|open| {
            open.shared.read(|state, _| {
                let ring = state.rings.get(ring)?;
                let first = |list: &[_]| Some(ring.by_handle(*list.first()?)?.node_id.to_string());
                let target = ring.transition.as_ref()?.target.iter();
                target
                    .map(|(slot, new)| Some((*slot, first(ring.slots.list(*slot))?, first(new)?)))
                    .collect()
            })
        });
        moves.unwrap_or_default()
    }

    /// The node that owns `slot`.
    #[must_use]
    pub fn owner(&self, ring: &RingName, slot: Slot) -> Option<String> {
        self.0.lock().clone()?.shared.read(|state, _| {
            let ring = state.rings.get(ring)?;
            Some(
                ring.by_handle(ring.sets(slot).owner()?)?
                    .node_id
                    .to_string(),
            )
        })
    }

    /// Whether `node` is a member, in any state.
    #[must_use]
    pub fn is_member(&self, ring: &RingName, node: &str) -> bool {
        self.0.lock().clone().is_some_and(|open| {
            open.shared.read(|state, _| {
                let mut members = state
                    .rings
                    .get(ring)
                    .into_iter()
                    .flat_map(|ring| ring.members.keys());
                members.any(|one| one.as_str() == node)
            })
        })
    }

    /// The stored snapshots that are newer than `after`, oldest first.
    #[must_use]
    pub fn snapshots(&self, ring: &RingName, after: Epoch) -> Vec<SnapshotBytes> {
        let Some(open) = self.0.lock().clone() else {
            return Vec::new();
        };
        open.shared.read(|_, store| {
            let epochs = store.epochs(ring).into_iter().map(|(_, epoch, _)| epoch);
            let newer = epochs.filter(|epoch| *epoch > after);
            newer.filter_map(|epoch| store.get(ring, epoch)).collect()
        })
    }

    /// Returns the ring's progress as this server sees it.
    #[must_use]
    pub fn progress(&self, ring: &RingName) -> RingProgress {
        let open = self.0.lock().clone();
        let Some(open) = open else {
            return RingProgress::default();
        };
        open.shared.read(|state, _| {
            let ring = state.rings.get(ring);
            ring.map_or_else(RingProgress::default, |ring| RingProgress {
                epoch: ring.epoch,
                transition: ring.transition.as_ref().map(|one| (one.id.0, one.step)),
                repartitions: ring.repartition.is_some(),
                cutover: ring.cutover.map(|one| one.session.0),
            })
        })
    }
}
