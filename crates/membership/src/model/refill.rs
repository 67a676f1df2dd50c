//! The replicas of a cache that have lost their entries, and the commands that refill them.

use std::collections::{BTreeMap, BTreeSet};

use annulus_ring::{NodeId, Slot, TransitionId};
use serde::{Deserialize, Serialize};

use crate::model::Spans;

/// How long a replica that opened cold is reported, in ms of ring time.
pub const COLD_REPORT_MS: u64 = 60 * 60 * 1000;

/// What a ring knows about its emptied replicas, besides the running refill.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Refills {
    /// Whether the members report their losses.
    pub is_supported: bool,
    /// Whether the ring refills its replicas even without a warm-up.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub needs_no_warm_up: bool,
    /// The ID of each member's last recorded [`Loss`].
    pub recorded: BTreeMap<NodeId, u64>,
    /// The replicas that wait for a refill to start. No set is empty.
    pub waiting: BTreeMap<NodeId, BTreeSet<Slot>>,
    /// The members that recently opened replicas cold. Ticks remove the entries that have expired.
    pub cold: BTreeMap<NodeId, ColdReplicas>,
    /// How many refills have stopped or delayed other work since that work last completed.
    pub interruptions: u8,
}

impl Refills {
    pub(crate) fn is_unused(&self) -> bool {
        *self == Self::default()
    }
}

/// The slots whose entries a member has lost since its last recorded loss.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Loss {
    /// A random number, which the member replaces whenever it loses more.
    pub id: u64,
    /// The slots.
    pub slots: Spans,
}

/// What a refill left undone on one member.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Shortfall {
    /// Its replicas that were not copied within the warm-up limit.
    pub unfinished: u32,
    /// Entries that it could not send or store.
    pub skipped_entries: u64,
}

/// Why some replicas of a member serve without all of their entries.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ColdReplicas {
    /// Slots that had no filled replica left.
    pub without_source: u32,
    /// What its last refill left undone.
    pub shortfall: Shortfall,
    /// The ring time at which the report ends.
    pub until_ms: u64,
}

/// A step that the leader takes to refill replicas.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RefillCommand {
    /// Notes that the members report their losses.
    Enable,
    /// As [`Self::Enable`], and lifts the need for a warm-up.
    EnableWithoutWarmUp,
    /// Records losses, stops a refill that cannot go on, and replaces unfilled owners.
    Plan {
        /// The new losses.
        losses: BTreeMap<NodeId, Loss>,
        /// Whether a refill also starts. It replaces the running transition, which must not have switched.
        starts: bool,
        /// The replicas that are the last choice to replace an owner, because they lack keys.
        #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
        avoided: BTreeMap<NodeId, Spans>,
    },
    /// Returns the replicas of a refill to their read sets.
    Finish {
        /// The running refill, whose copying step must be over.
        transition: TransitionId,
        /// What it left undone.
        shortfalls: BTreeMap<NodeId, Shortfall>,
    },
}
