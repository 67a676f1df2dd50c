//! The snapshot: a ring's members and replica sets at one epoch, immutable once published.
//!
//! This module defines and validates the value. `annulus-proto` handles its encoding and checksum.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::{
    Epoch, Generation, Handle, HashName, Member, NodeId, Quorums, RangeSets, Replication,
    ReplicationError, RingName, Slot, SlotChange, SlotTable, Step, TransitionId, hash::hash_tag,
    node::MAX_MEMBERS,
};

/// The `format` of snapshots that this build writes and reads.
pub const FORMAT: u32 = 1;

/// SHA-256 over a snapshot's sections.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Checksum(pub [u8; 32]);

impl fmt::Display for Checksum {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}
impl fmt::Debug for Checksum {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0[..4]
            .iter()
            .try_for_each(|byte| write!(f, "{byte:02x}"))?;
        f.write_str("..")
    }
}

/// A random ID, chosen when the control plane is bootstrapped. Snapshots of other clusters are rejected.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct ClusterId(pub u128);

impl fmt::Display for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", self.0)
    }
}
impl fmt::Debug for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// How keys map to slots, and slots to replica sets.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Layout {
    /// The version of the algorithm that assigned the slots. For information only; lookups ignore it.
    pub placement_version: u32,
    /// The hash function. Use [`Layout::hash_key`] to place a key.
    pub hash: HashName,
    /// Seed of the hash.
    pub seed: u64,
    /// The replication factor and quorums.
    pub replication: Replication,
    /// Every slot's replica set. During a transition these are the old sets; see [`Transition::target`].
    pub slots: SlotTable,
}

impl Layout {
    /// Whether only a key's [`hash_tag`] is hashed, so that keys with one tag share a slot.
    #[must_use]
    pub fn hash_tags(&self) -> bool {
        self.slots.hash_tags
    }

    /// Turns hash tags on or off. The setting is stored in `slots`, so assign that field first.
    #[must_use]
    pub fn with_hash_tags(mut self, enabled: bool) -> Self {
        self.slots.hash_tags = enabled;
        self
    }

    /// The hash that places `key`, taking the seed and hash tags into account.
    #[must_use]
    pub fn hash_key(&self, key: &[u8]) -> u64 {
        let hashed = if self.hash_tags() { hash_tag(key) } else { key };
        self.hash.hash(self.seed, hashed)
    }
}

/// The parts of the running transition that clients and nodes need for routing.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Transition {
    /// The transition's ID, which is also its session ID.
    pub id: TransitionId,
    /// The current step.
    pub step: Step,
    /// The new replica sets of the changed slots, sorted by slot, each once. A large change of an external
    /// ring also lists slots that have already moved; [`crate::Placement::waiting`] omits those.
    pub target: Vec<SlotChange>,
    /// The new rf, w and r, if the transition changes them. Every slot is then in `target`, even if its
    /// replica set stays the same.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replication: Option<Replication>,
}

/// Members and placement at one epoch, immutable.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Snapshot {
    /// The snapshot format version; see [`FORMAT`].
    pub format: u32,
    /// The cluster that published the snapshot.
    pub cluster_id: ClusterId,
    /// The ring's name.
    pub ring: RingName,
    /// Rises when the ring is recovered, or deleted and created again.
    pub generation: Generation,
    /// Starts at 1 and rises by one with each published snapshot.
    pub epoch: Epoch,
    /// The checksum of the previous epoch; zeroes at epoch 1.
    pub previous_checksum: Checksum,
    /// The creation time as Unix time in ms. For display only.
    pub created_at_ms: u64,
    /// The hash, replication settings and slot table.
    pub layout: Layout,
    /// Sorted by node id, each once; may be empty.
    pub members: Vec<Member>,
    /// The running transition, if any.
    pub transition: Option<Transition>,
}

/// Why a decoded snapshot is invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SnapshotError {
    /// This build does not support the snapshot's format.
    #[error("unknown snapshot format {found}, expected {FORMAT}")]
    Format {
        /// The snapshot's format.
        found: u32,
    },
    /// Epochs start at 1.
    #[error("invalid epoch 0, expected at least 1")]
    EpochZero,
    /// Members must be sorted by id, each once.
    #[error("member {node} is out of order or listed twice")]
    MemberOrder {
        /// The offending member.
        node: NodeId,
    },
    /// A member's handle is a duplicate, or is the reserved [`Handle::NONE`].
    #[error("member {node} has handle {handle}, which is taken or reserved")]
    MemberHandle {
        /// The offending member.
        node: NodeId,
        /// The duplicate or reserved handle.
        handle: u16,
    },
    /// A replica set contains a handle that no member has.
    #[error("slot {slot} refers to unknown handle {handle}")]
    UnknownHandle {
        /// The slot with the invalid replica set.
        slot: Slot,
        /// The unknown handle.
        handle: u16,
    },
    /// A replica set contains a node twice.
    #[error("slot {slot} lists handle {handle} twice")]
    Twice {
        /// The slot with the invalid replica set.
        slot: Slot,
        /// The duplicate handle.
        handle: u16,
    },
    /// The transition's slots must be sorted, unique and within the table.
    #[error("transition: slot {slot} is out of order, listed twice or out of bounds")]
    TargetOrder {
        /// The offending slot.
        slot: Slot,
    },
    /// A replica set in the transition is empty or larger than rf.
    #[error("transition: slot {slot} has {found} replicas, expected 1 to {rf}")]
    TargetLength {
        /// The slot with the invalid replica set.
        slot: Slot,
        /// Replicas found.
        found: usize,
        /// Replicas allowed.
        rf: u8,
    },
    /// The transition changes the replication settings, but does not list every slot.
    #[error("transition: a replication change covers {found} slots, expected all {expected}")]
    TargetCount {
        /// The number of slots that the transition lists.
        found: usize,
        /// The number of slots in the table.
        expected: usize,
    },
    /// The table's rf differs from the layout's.
    #[error("the slot table has rf {found}, but the layout has rf {expected}")]
    TableRf {
        /// The slot table's rf.
        found: u8,
        /// The layout's rf.
        expected: u8,
    },
    /// rf, w or r is out of range.
    #[error(transparent)]
    Replication(#[from] crate::ReplicationError),
    /// More members than a ring may have.
    #[error("{found} members, at most {limit} are allowed")]
    TooManyMembers {
        /// Members found.
        found: usize,
        /// Members allowed.
        limit: usize,
    },
}

impl Snapshot {
    /// A slot's old and new replica sets and its transition step. This does a binary search of the
    /// transition, so use [`crate::Lookup`] on the hot path.
    #[must_use]
    pub fn sets(&self, slot: Slot) -> RangeSets<'_> {
        let old = self.layout.slots.list(slot);
        let moving = self.transition.as_ref().and_then(|transition| {
            let at = transition
                .target
                .binary_search_by_key(&slot, |change| change.slot)
                .ok()?;
            Some((transition.target[at].to.as_slice(), transition.step))
        });
        match moving {
            Some((new, step)) => RangeSets {
                old,
                new,
                step: Some(step),
            },
            None => RangeSets::steady(old),
        }
    }

    /// The replication settings of the old and the new replica sets.
    #[must_use]
    pub fn quorums(&self) -> Quorums {
        let old = self.layout.replication;
        let new = self
            .transition
            .as_ref()
            .and_then(|transition| transition.replication);
        Quorums {
            old,
            new: new.unwrap_or(old),
        }
    }

    /// The member with this handle. A linear scan, so use [`crate::Lookup::member`] on the hot path.
    #[must_use]
    pub fn member_by_handle(&self, handle: Handle) -> Option<&Member> {
        self.members.iter().find(|member| member.handle == handle)
    }

    /// The member with this id.
    #[must_use]
    pub fn member(&self, node: &NodeId) -> Option<&Member> {
        let at = self
            .members
            .binary_search_by(|member| member.node_id.cmp(node))
            .ok()?;
        Some(&self.members[at])
    }
}

impl Snapshot {
    /// Validates the snapshot: members are sorted and unique, replica sets contain only members, and all
    /// values are within bounds. O(slots x rf + members).
    ///
    /// Quorums that could lose a write are valid here, because an operator may accept them explicitly.
    ///
    /// # Errors
    /// The first [`SnapshotError`] found.
    pub fn check(&self) -> Result<(), SnapshotError> {
        self.check_lists(self.layout.slots.slots(), None)
    }

    /// Like [`Snapshot::check`], but checks only the `changed` slots. `before` must be valid and have the
    /// same k and rf. O(changed x rf + members), or a full check if a member has left.
    #[doc(hidden)]
    pub fn check_after(&self, before: &Self, changed: &[Slot]) -> Result<(), SnapshotError> {
        self.check_lists(changed.iter().copied(), Some(before))
    }

    fn check_lists(
        &self,
        slots: impl Iterator<Item = Slot>,
        before: Option<&Self>,
    ) -> Result<(), SnapshotError> {
        if self.format != FORMAT {
            return Err(SnapshotError::Format { found: self.format });
        }
        if self.epoch == Epoch(0) {
            return Err(SnapshotError::EpochZero);
        }
        if let Err(error @ ReplicationError::OutOfRange { .. }) = self.layout.replication.check() {
            return Err(error.into());
        }
        let (found, expected) = (self.layout.slots.rf(), self.layout.replication.rf);
        if found != expected {
            return Err(SnapshotError::TableRf { found, expected });
        }
        let known = self.check_members()?;
        // If a member has left, even an unchanged replica set may now be invalid.
        let gone = before.is_some_and(|before| {
            let listed = |member: &Member| known.has(member.handle);
            !before.members.iter().all(listed)
        });
        if gone {
            for slot in self.layout.slots.slots() {
                known.check(slot, self.layout.slots.list(slot))?;
            }
        } else {
            for slot in slots {
                known.check(slot, self.layout.slots.list(slot))?;
            }
        }
        let checked = before.and_then(|before| before.transition.as_ref());
        match &self.transition {
            Some(transition) if gone || checked != Some(transition) => {
                self.check_target(transition, &known)
            }
            _ => Ok(()),
        }
    }

    fn check_members(&self) -> Result<MemberHandles, SnapshotError> {
        let (found, limit) = (self.members.len(), MAX_MEMBERS);
        if found > limit {
            return Err(SnapshotError::TooManyMembers { found, limit });
        }
        if let Some(pair) = self
            .members
            .windows(2)
            .find(|pair| pair[0].node_id >= pair[1].node_id)
        {
            return Err(SnapshotError::MemberOrder {
                node: pair[1].node_id.clone(),
            });
        }
        let mut known = MemberHandles::default();
        for member in &self.members {
            if !known.add(member.handle) {
                let (node, handle) = (member.node_id.clone(), member.handle.0);
                return Err(SnapshotError::MemberHandle { node, handle });
            }
        }
        Ok(known)
    }

    fn check_target(
        &self,
        transition: &Transition,
        known: &MemberHandles,
    ) -> Result<(), SnapshotError> {
        let target = &transition.target;
        let rf = self.quorums().new.rf;
        if let Some(replication) = transition.replication {
            if let Err(error @ ReplicationError::OutOfRange { .. }) = replication.check() {
                return Err(error.into());
            }
            let (found, expected) = (target.len(), self.layout.slots.slot_count());
            if found != expected {
                return Err(SnapshotError::TargetCount { found, expected });
            }
        }
        let mut previous = None;
        for SlotChange { slot, to } in target {
            if previous >= Some(*slot) || slot.index() >= self.layout.slots.slot_count() {
                return Err(SnapshotError::TargetOrder { slot: *slot });
            }
            previous = Some(*slot);
            if to.is_empty() || to.len() > usize::from(rf) {
                return Err(SnapshotError::TargetLength {
                    slot: *slot,
                    found: to.len(),
                    rf,
                });
            }
            known.check(*slot, to)?;
        }
        Ok(())
    }
}

/// The set of handles that belong to members.
#[derive(Default)]
struct MemberHandles(Vec<bool>);

impl MemberHandles {
    /// Adds a handle. Returns false if it is a duplicate or reserved.
    fn add(&mut self, handle: Handle) -> bool {
        if handle == Handle::NONE {
            return false;
        }
        if self.0.len() <= handle.index() {
            self.0.resize(handle.index() + 1, false);
        }
        !std::mem::replace(&mut self.0[handle.index()], true)
    }

    fn has(&self, handle: Handle) -> bool {
        self.0.get(handle.index()).is_some_and(|known| *known)
    }

    /// Checks that a replica set contains only members, each once.
    fn check(&self, slot: Slot, list: &[Handle]) -> Result<(), SnapshotError> {
        for (at, handle) in list.iter().enumerate() {
            if !self.has(*handle) {
                return Err(SnapshotError::UnknownHandle {
                    slot,
                    handle: handle.0,
                });
            }
            if list[..at].contains(handle) {
                return Err(SnapshotError::Twice {
                    slot,
                    handle: handle.0,
                });
            }
        }
        Ok(())
    }
}
