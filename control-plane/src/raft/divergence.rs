//! Why a server's state cannot be trusted, and what it stores to find that out after a restart.

use annulus_membership::State;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

/// A diverged server still votes and stores the log, up to a limit, but serves nothing from its state.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Divergence {
    /// Replay at startup contradicted what the server had published.
    #[error(
        "replaying the log to entry {index} gave different snapshots than it had published ({replayed} epochs now, {published} before); restart it with the version it ran before"
    )]
    Replay {
        /// The log index compared.
        index: u64,
        /// Epochs published before the restart, summed over all rings.
        published: u64,
        /// Epochs after replaying the log, summed over all rings.
        replayed: u64,
    },
    /// Other servers have a different state at the same log index.
    #[error(
        "its state hash at log entry {index} differs from the cluster's; restart it with the version that the other servers run"
    )]
    Hash {
        /// The log index compared.
        index: u64,
    },
    /// The server cannot read what the leader sends, so its state falls behind.
    #[error("it cannot read the log of a newer version ({reason}); upgrade this server")]
    Newer {
        /// The feature level or field that this version does not support.
        reason: String,
    },
}

impl Divergence {
    /// The index at which the state is known to be wrong; `None` if it is only behind.
    pub(super) fn wrong_at(&self) -> Option<u64> {
        match self {
            Self::Replay { index, .. } | Self::Hash { index } => Some(*index),
            Self::Newer { .. } => None,
        }
    }
}

/// What a server last knew about its own state. It is stored beside the log and checked after a restart.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum Attestation {
    Published(Published),
    /// The state's hash differed from the other servers' ([`Divergence::Hash`]). It is stored, so that a
    /// restart alone does not clear it.
    Diverged {
        index: u64,
    },
}

/// A summary of every ring's newest snapshot at one log index.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Published {
    pub(super) index: u64,
    epochs: u64,
    /// A hash of the rings' snapshot checksums. Each checksum covers the previous one, so this covers all
    /// earlier epochs too.
    sha256: String,
}

impl Published {
    pub(super) fn of(index: u64, state: &State) -> Self {
        let mut hasher = Sha256::new();
        for ring in state.rings.values() {
            hasher.update(ring.checksum.0);
        }
        Self {
            index,
            epochs: state.rings.values().map(|ring| ring.epoch.0).sum(),
            sha256: hex::encode(hasher.finalize()),
        }
    }

    /// Checks the state that replay reached at this index.
    pub(super) fn check(&self, state: &State) -> Result<(), Divergence> {
        let replayed = Self::of(self.index, state);
        if replayed == *self {
            return Ok(());
        }
        Err(Divergence::Replay {
            index: self.index,
            published: self.epochs,
            replayed: replayed.epochs,
        })
    }
}
