//! Revoked identities.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// The most revoked identities. Every node and relay receives the whole list.
pub const MAX_REVOKED: usize = 1_000;

/// The identities that every daemon refuses.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Revocations {
    /// A counter that rises with each revocation or restoration.
    pub version: u64,
    /// The revocations, keyed by `ROLE/NAME`.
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
    /// The caller's reason; may be empty.
    pub reason: String,
}
