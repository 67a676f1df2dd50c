//! The events that tests record for the history checker.
//!
//! Each is a plain value, saved as one line of JSON. It describes what a client, watcher, operator or
//! data node did or received, never a server's internal state.

use std::fmt;

use annulus_ring::{
    Checksum, Epoch, Generation, Handle, Incarnation, NodeId, Position, Slot, Snapshot,
};
use serde::{Deserialize, Serialize};

/// A timestamp on the single clock of a history.
///
/// Timestamps are only compared, so any monotonic source works: the counter of a [`super::Recorder`], or
/// simulated time. Operations that end and begin at the same timestamp count as concurrent, so a coarse
/// clock can hide a violation but never causes a false one.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
#[serde(transparent)]
pub struct Moment(pub u64);

impl fmt::Display for Moment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "@{}", self.0)
    }
}

/// The interval from the start of an operation until its response or timeout.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Span {
    /// Taken before the request is sent.
    pub begin: Moment,
    /// Taken after the response or timeout; never earlier than `begin`.
    pub end: Moment,
}

/// The outcome of a request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Outcome<T> {
    /// The request succeeded with this response.
    Ok(T),
    /// The request was rejected for this reason, and will never take effect.
    Refused(String),
    /// The request may have taken effect, may do so at any later time, or may never.
    Unknown,
}

/// One event in a history. A history covers a single ring.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "saw", rename_all = "snake_case")]
pub enum Observation {
    /// A client read or wrote a key.
    Operation(Operation),
    /// A data node answered a direct read, or acknowledged a write.
    Served(Served),
    /// An operator requested a change.
    Request(Request),
    /// An operator read the ring's status.
    Listed(Listed),
    /// A watcher opened or reopened its stream.
    Watching(Watching),
    /// A watcher received an epoch.
    Shown(Shown),
    /// A watch stream reported that the watcher is up to date at an epoch.
    Current(Current),
    /// A server stores this epoch in its committed history.
    Kept(Kept),
    /// The members and replica sets of an epoch.
    Meaning(Meaning),
    /// A data node acknowledged an epoch, and so will no longer act on an older one.
    Acked(Acked),
    /// A data node's replica of a slot changed state.
    Copied(Copied),
}

/// A client's read or write of one key. A write that is in flight when the run ends must be recorded with
/// an unknown outcome, because reading a value that has no recorded write is a violation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Operation {
    /// The client's number, used only in messages.
    pub client: u32,
    /// The key, as text.
    pub key: String,
    /// The key's slot in the epoch of the response, or `None` if that is uncertain.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub slot: Option<Slot>,
    /// The requested read or write.
    pub act: Act,
    /// When the operation started and ended.
    #[serde(flatten)]
    pub span: Span,
    /// The response that the client received.
    pub outcome: Outcome<Answer>,
}

/// The kind of operation on a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Act {
    /// Write this value. No two puts of one key may have the same value.
    Put(Value),
    /// Delete the key.
    Delete,
    /// Read the key linearizably.
    Get,
}

/// Identifies a value by the sequence number of its write, or by a hash of its bytes ([`Value::of`]).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Value(pub u64);

impl Value {
    /// Identifies a value by its 64-bit hash. Collisions are negligible in tests.
    #[must_use]
    pub fn of(bytes: &[u8]) -> Self {
        Self(annulus_ring::HashName::Xxh3_64.hash(0, bytes))
    }
}

/// The response to a successful read or write.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Answer {
    /// The value that a read found. `None` for a missing key, and for every write.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub value: Option<Value>,
    /// The position of the write in its slot's order. For a read, the position of the record found.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub version: Option<Position>,
    /// The serving node's epoch at the time of the response.
    pub epoch: Epoch,
}

/// A read or write that one data node served for a slot.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Served {
    /// The node that served the request.
    pub node: NodeId,
    /// The node's incarnation.
    pub incarnation: Incarnation,
    /// The slot of the requested key.
    pub slot: Slot,
    /// Whether the node answered a read, or acknowledged a write as the owner.
    pub what: Service,
    /// The node's epoch at the time.
    pub epoch: Epoch,
    /// The ownership term in which the node acted, if known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reign: Option<Epoch>,
    /// When the request started and ended.
    #[serde(flatten)]
    pub span: Span,
}

/// The kind of request that a node served.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Service {
    /// The node answered a read.
    Read,
    /// The node acknowledged a write.
    Write,
}

/// An operator's change request. Each retry is a separate observation with the same ID.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Request {
    /// The request ID, as text.
    pub id: String,
    /// The requested change in CLI wording, such as "join n7".
    pub what: String,
    /// When the request started and ended.
    #[serde(flatten)]
    pub span: Span,
    /// The control plane's response.
    pub outcome: Outcome<Accepted>,
}

/// The response to an accepted request.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Accepted {
    /// The change ID, or 0 if the request created no change, as with a pause or a setting.
    pub change: u64,
    /// The ring's epoch after the request was applied.
    pub epoch: Epoch,
}

/// The result of a linearizable read of the ring's status.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Listed {
    /// When the read started and ended.
    #[serde(flatten)]
    pub span: Span,
    /// The ring's epoch.
    pub epoch: Epoch,
    /// The ID and description ("join n7") of each listed change, sorted by ID. The control plane drops
    /// old changes from this list.
    pub changes: Vec<(u64, String)>,
}

/// The identity of a snapshot: its generation, epoch and checksum.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct Stamp {
    /// The generation, which rises when a backup is restored.
    pub generation: Generation,
    /// The epoch, or 0 before the first one.
    pub epoch: Epoch,
    /// The checksum of the snapshot.
    #[serde(with = "hex")]
    pub checksum: Checksum,
}

impl Stamp {
    /// Returns the key by which snapshots are ordered.
    #[must_use]
    pub fn order(&self) -> (Generation, Epoch) {
        (self.generation, self.epoch)
    }
}

impl fmt::Display for Stamp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            generation,
            epoch,
            checksum,
        } = self;
        write!(f, "epoch {generation}.{epoch} ({checksum:?})")
    }
}

/// The start of a watch stream.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Watching {
    /// The watcher's name. It stays the same across reconnects, and across restarts with a cache file.
    pub observer: String,
    /// When the watcher opened the stream.
    pub at: Moment,
    /// The snapshot that the watcher already has, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub held: Option<Stamp>,
}

/// An epoch that a watcher received. These observations are recorded in delivery order.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Shown {
    /// The watcher's name.
    pub observer: String,
    /// When the watcher received the epoch.
    pub at: Moment,
    /// The received snapshot.
    #[serde(flatten)]
    pub stamp: Stamp,
    /// The previous epoch's checksum according to this snapshot, or `None` if it was not recorded.
    #[serde(default, with = "hex::option", skip_serializing_if = "Option::is_none")]
    pub previous: Option<Checksum>,
}

/// A progress message on a watch stream, which says that no newer epoch exists.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Current {
    /// The watcher's name.
    pub observer: String,
    /// When the watcher received the message.
    pub at: Moment,
    /// The generation, which rises when a backup is restored.
    pub generation: Generation,
    /// The newest epoch according to the server.
    pub epoch: Epoch,
}

/// An epoch in a server's snapshot store.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Kept {
    /// The server's name or address.
    pub server: String,
    /// When the server was queried. Only epochs delivered before this time must be in its store.
    pub at: Moment,
    /// The stored snapshot.
    #[serde(flatten)]
    pub stamp: Stamp,
    /// The previous epoch's checksum according to this snapshot, or `None` if it was not recorded.
    #[serde(default, with = "hex::option", skip_serializing_if = "Option::is_none")]
    pub previous: Option<Checksum>,
}

/// The members and replica sets of an epoch, as a difference from the previous such observation in the
/// history. [`super::LayoutDiffer`] builds these.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Meaning {
    /// The epoch described.
    pub epoch: Epoch,
    /// All members with their incarnations, sorted by node, or `None` if they did not change.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub members: Option<Vec<(NodeId, Incarnation)>>,
    /// The slots whose replica sets changed, sorted by slot.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub ranges: Vec<Range>,
}

/// The replicas of one slot in an epoch.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Range {
    /// The slot described.
    pub slot: Slot,
    /// The nodes that may answer reads, owner first. Empty if the slot has no owner.
    pub readers: Vec<NodeId>,
    /// The number of complete replicas that must exist: the size of the replica set.
    pub copies: usize,
}

impl Range {
    /// Reads a slot's replicas from `snapshot`.
    #[must_use]
    pub fn of(snapshot: &Snapshot, slot: Slot) -> Self {
        let sets = snapshot.sets(slot);
        let name = |handle: &Handle| {
            let member = snapshot.member_by_handle(*handle)?;
            Some(member.node_id.clone())
        };
        let readers: Vec<NodeId> = sets.read_set().iter().filter_map(name).collect();
        Self {
            slot,
            copies: readers.len(),
            readers,
        }
    }
}

/// A data node's acknowledgement of an epoch.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Acked {
    /// The acknowledging node.
    pub node: NodeId,
    /// The node's incarnation.
    pub incarnation: Incarnation,
    /// When the node sent the acknowledgement.
    pub at: Moment,
    /// The acknowledged snapshot.
    #[serde(flatten)]
    pub stamp: Stamp,
}

/// A change in the state of a node's replica, according to the node's own store.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Copied {
    /// The node that holds the replica.
    pub node: NodeId,
    /// The replica's slot.
    pub slot: Slot,
    /// A time after the replica became complete, or before it was deleted.
    pub at: Moment,
    /// The node's epoch at the time.
    pub epoch: Epoch,
    /// The replica's new state.
    pub copy: CopyState,
}

/// The state of a node's replica of a slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CopyState {
    /// Complete, verified and serving.
    Complete,
    /// Complete but no longer serving, and waiting for a deletion permit.
    Retained,
    /// Deleted by the node.
    Gone,
    /// Destroyed by the test, through a wiped disk or a permanently failed machine.
    Lost,
}

/// Serializes checksums as hexadecimal strings.
mod hex {
    use annulus_ring::Checksum;
    use serde::{Deserialize, Deserializer, Serializer, de::Error};

    pub fn serialize<S: Serializer>(checksum: &Checksum, to: S) -> Result<S::Ok, S::Error> {
        to.collect_str(checksum)
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Checksum, D::Error> {
        let text = String::deserialize(from)?;
        parse(&text).ok_or_else(|| D::Error::custom(format!("{text:?} is no SHA-256")))
    }

    fn parse(text: &str) -> Option<Checksum> {
        let mut bytes = [0; 32];
        if text.len() != 2 * bytes.len() || !text.is_ascii() {
            return None;
        }
        for (at, byte) in bytes.iter_mut().enumerate() {
            *byte = u8::from_str_radix(&text[2 * at..2 * at + 2], 16).ok()?;
        }
        Some(Checksum(bytes))
    }

    pub mod option {
        use super::{Checksum, Deserializer, Serializer};

        pub fn serialize<S: Serializer>(
            checksum: &Option<Checksum>,
            to: S,
        ) -> Result<S::Ok, S::Error> {
            match checksum {
                Some(checksum) => super::serialize(checksum, to),
                None => to.serialize_none(),
            }
        }

        pub fn deserialize<'de, D: Deserializer<'de>>(
            from: D,
        ) -> Result<Option<Checksum>, D::Error> {
            super::deserialize(from).map(Some)
        }
    }
}
