//! The evidence that commands carry. [`crate::evidence`] defines what each step requires.

use annulus_ring::{Epoch, Incarnation, NodeId, SessionId, Slot};
use serde::{Deserialize, Serialize};

/// A SHA-256 hash over what one side of a copy reported; see [`crate::evidence`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Root(#[serde(with = "hex32")] pub [u8; 32]);

mod hex32 {
    use serde::{Deserialize, Deserializer, Serializer};

    pub fn serialize<S: Serializer>(bytes: &[u8; 32], to: S) -> Result<S::Ok, S::Error> {
        let text: String = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
        to.serialize_str(&text)
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<[u8; 32], D::Error> {
        let text = std::borrow::Cow::<'de, str>::deserialize(from)?;
        let bad = || serde::de::Error::custom("expected 64 hex digits");
        if text.len() != 64 || !text.is_ascii() {
            return Err(bad());
        }
        let mut bytes = [0; 32];
        for (at, byte) in bytes.iter_mut().enumerate() {
            *byte = u8::from_str_radix(&text[2 * at..2 * at + 2], 16).map_err(|_| bad())?;
        }
        Ok(bytes)
    }
}

/// The node reports that allow a transition to advance. `decide` checks that they are complete, belong to
/// the current incarnations and session, and agree between owners and incoming replicas.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Evidence {
    /// One acknowledgement from each node that the step waits for, sorted by node.
    pub nodes: Vec<NodeEvidence>,
    /// One item per receiving node, sorted; empty if the step checks no copies. An item per pair of owner
    /// and receiver could exceed the size limit of a log entry.
    #[serde(alias = "pairs", deserialize_with = "crate::model::roots::copies")]
    pub copies: Vec<CopyEvidence>,
}

/// One node's durable acknowledgement of an epoch.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeEvidence {
    /// The node.
    pub node: NodeId,
    /// The node's incarnation.
    pub incarnation: Incarnation,
    /// The session that the acknowledgement belongs to.
    pub session: SessionId,
    /// The epoch that the node has adopted, with no earlier request still in flight.
    pub acked_epoch: Epoch,
    /// An incoming cache replica's hits per 1,000 lookups, if the warm-up depends on the hit ratio.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hit_permille: Option<u16>,
}

/// A summary of what one receiving node and its source owners reported about the slots that it copies.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CopyEvidence {
    /// The receiving node.
    pub gainer: NodeId,
    /// The number of slots that it copies.
    pub ranges: u32,
    /// The hash over the owners' reports; `None` in steps where only the receiver reports.
    pub source_root: Option<Root>,
    /// The hash over the receiver's reports.
    pub gainer_root: Root,
}

/// Proof that one slot's read set holds complete, verified replicas.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SlotEvidence {
    /// The slot.
    pub slot: Slot,
    /// The slot's replicas, including the owner, sorted by node. Each one's digest matched the owner's at
    /// a cut taken after it adopted the end of the transition.
    pub members: Vec<NodeEvidence>,
}
