//! The state of operations that span several log entries, other than transitions and batches.

use annulus_ring::{Epoch, Generation, HashName, SessionId, SlotTable};
use serde::{Deserialize, Serialize};

use crate::model::Root;

/// A pending chain of transitions toward the replica sets that the ring's layout prescribes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Chain {
    /// The number of transitions still to run; 0 if they are not planned yet, as after the slot count
    /// doubles.
    pub transitions_left: u8,
    /// The slot table from before the ring left the `slots` layout. An abort returns to it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub origin: Option<SlotTable>,
}

/// The settings that map a key to its slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Coordinates {
    /// The hash function for keys.
    pub hash: HashName,
    /// The ring has 2^`slot_bits` slots.
    pub slot_bits: u8,
}

/// A running conversion, during which members serve no requests.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Conversion {
    /// The settings after the conversion.
    pub to: Coordinates,
    /// The epoch that began it.
    pub begun: Epoch,
    /// When the conversion began, as Unix time in ms, for display.
    pub since_ms: u64,
}

/// A running repartition.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Repartition {
    /// The session ID, taken from the same sequence as transition IDs.
    pub session: SessionId,
    /// The new hash function.
    pub hash: HashName,
    /// The new seed.
    pub seed: u64,
    /// The epoch that began it.
    pub begun: Epoch,
}

/// A completed repartition. Nodes that missed its epoch learn from this which staging replicas to
/// promote.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cutover {
    /// The repartition's session.
    pub session: SessionId,
    /// The epoch that stopped the ring.
    pub stopped: Epoch,
    /// The first epoch with the new hash.
    pub epoch: Epoch,
    /// Whether all slots have been verified since the cutover. A retained replica from before it holds
    /// keys of every new slot, so none is deleted until then.
    pub proven: bool,
}

/// The ring's state may be outdated. It must not change, and must not be used for routing.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Recovery {
    /// Why the recovery began, for display.
    pub reason: String,
    /// Wall clock at the start, for display.
    pub since_ms: u64,
    /// Nodes may hold generations up to this one.
    pub generation: Generation,
    /// The [`Part`]s of the recovered state that are committed so far.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub(crate) staged: String,
}

impl Recovery {
    pub(crate) fn new(reason: &str, since_ms: u64, generation: Generation) -> Self {
        Self {
            reason: reason.to_owned(),
            since_ms,
            generation,
            staged: String::new(),
        }
    }
}

/// A piece of the rebuilt ring's JSON.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Part {
    pub(crate) offset: usize,
    pub(crate) text: String,
    /// In the last part: the hash of the whole, so that the parts of two concurrent recoveries cannot
    /// mix.
    pub(crate) digest: Option<Root>,
}
