//! Revoked identities.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// Most revoked identities. Every node and relay receives the whole list.
pub const MAX_REVOKED: usize = 1_000;

/// The identities that every daemon refuses.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Revocations {
    /// Rises with each change.
    pub version: u64,
    /// By `ROLE/NAME`.
    pub identities: BTreeMap<String, Revocation>,
}

impl Revocations {
    pub(crate) fn is_unused(&self) -> bool {
        self.version == 0
    }
}

/// The origin of a revocation, which outlives its audit record.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Revocation {
    /// Unix time in ms.
    pub wall_ms: u64,
    /// The caller that revoked the identity.
    pub actor: String,
    /// May be empty.
    pub reason: String,
}
