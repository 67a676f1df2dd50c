//! The results of applying a command.

use annulus_ring::{Epoch, Incarnation, RingName};
use serde::{Deserialize, Serialize};

use crate::model::{BatchId, ChangeId, PlanId, Rejection};

/// The result of one log entry. It is the same on every server, and for every retry of a request ID.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Outcome {
    /// The command took effect.
    Applied(Applied),
    /// The command was rejected and changed nothing.
    Rejected(Rejection),
}

/// The details that the caller receives for an applied command.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Applied {
    /// The ring's epoch after the entry.
    pub epoch: Epoch,
    /// The change that was accepted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub change: Option<ChangeId>,
    /// The planned handover batch that was started.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "wave")]
    pub batch: Option<BatchId>,
    /// The plan that was stored or committed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub plan: Option<PlanId>,
    /// The changes that a committed plan created, in its order; `change` is the first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub changes: Vec<ChangeId>,
    /// The incarnation that a registration was given.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub incarnation: Option<Incarnation>,
    /// Notes for the operator, such as warnings or "queued behind transition 7".
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub notes: Vec<String>,
}

/// The result of applying one entry: its outcome, and the ring that needs a new snapshot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Effect {
    /// The response for the caller.
    pub outcome: Outcome,
    /// The ring whose epoch rose, if any. The epoch rises by one, except in a recovery.
    pub published: Option<RingName>,
}
