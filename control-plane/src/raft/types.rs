//! openraft's type parameters, and aliases for the resulting types.

use std::fmt;
use std::sync::Arc;

use super::codec::CodecError;
use annulus_membership::{Applied, Command, Entry, Outcome};
use bytes::Bytes;
use openraft::impls::leader_id_std;

use super::runtime::SeededTokio;

openraft::declare_raft_types!(
    /// Uses standard Raft ordering (`leader_id_std`): one leader per term, and a log ID is (term, index).
    pub TypeConfig:
        D = LogEntry,
        R = Outcome,
        NodeId = u64,
        Node = openraft::BasicNode,
        Term = u64,
        LeaderId = leader_id_std::LeaderId<u64, u64>,
        AsyncRuntime = SeededTokio,
);

/// An [`Entry`] with its JSON. Each server converts between the two once, when it proposes or receives
/// the entry. Doing so in openraft's core task would let a large entry delay heartbeats.
#[derive(Clone, Debug)]
pub struct LogEntry {
    entry: Arc<Entry>,
    json: Bytes,
}

impl LogEntry {
    pub(super) fn new(entry: Entry) -> Result<Self, serde_json::Error> {
        let json = serde_json::to_vec(&entry)?.into();
        Ok(Self {
            entry: Arc::new(entry),
            json,
        })
    }

    pub(super) fn from_json(json: Bytes) -> Result<Self, CodecError> {
        let entry = Entry::from_json(&json)?;
        entry.command.level().supported()?;
        Ok(Self {
            entry: Arc::new(entry),
            json,
        })
    }

    pub(super) fn entry(&self) -> &Entry {
        &self.entry
    }

    pub(super) fn json(&self) -> &Bytes {
        &self.json
    }

    /// Replaces the JSON with an equal `copy`, and so releases the buffer that it was a part of.
    pub(super) fn move_json_to(&mut self, copy: Bytes) {
        debug_assert_eq!(self.json, copy);
        self.json = copy;
    }
}

impl fmt::Display for LogEntry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.entry.command {
            Command::Init { cluster_id } => write!(f, "init {cluster_id:?}"),
            Command::Tick { elapsed_ms } => write!(f, "tick {elapsed_ms} ms"),
            Command::RaiseLevel { level } => write!(f, "raise the feature level to {level}"),
            Command::Checkpoint => f.write_str("checkpoint"),
            Command::RetireServer { id } => write!(f, "retire server {id}"),
            Command::Audited { action, .. } => write!(f, "{} by {}", action.name, action.actor),
            Command::Record { action, .. } => write!(f, "audit record of {}", action.name),
            Command::RevokeIdentity { identity, .. } => write!(f, "revoke {identity}"),
            Command::RestoreIdentity { identity } => write!(f, "restore {identity}"),
            Command::Ring { ring, .. } => write!(f, "command on ring {ring}"),
        }
    }
}

pub(super) type LogId = openraft::alias::LogIdOf<TypeConfig>;
pub(super) type Vote = openraft::alias::VoteOf<TypeConfig>;
pub(super) type RaftEntry = openraft::alias::EntryOf<TypeConfig>;
pub(super) type Payload = openraft::alias::PayloadOf<TypeConfig>;
pub(super) type StoredMembership = openraft::alias::StoredMembershipOf<TypeConfig>;
pub(super) type SnapshotMeta = openraft::alias::SnapshotMetaOf<TypeConfig>;
pub(super) type Snapshot = openraft::alias::SnapshotOf<TypeConfig, bytes::Bytes>;
pub(super) type Raft = openraft::Raft<TypeConfig, super::machine_proxy::MachineProxy>;

pub(super) fn log_id(term: u64, index: u64) -> LogId {
    openraft::LogId {
        leader_id: openraft::vote::leader_id_std::CommittedLeaderId::new(term),
        index,
    }
}

/// The outcome of Raft's own entries (blank and membership), which carry no command.
pub(super) fn no_outcome() -> Outcome {
    Outcome::Applied(Applied::default())
}
