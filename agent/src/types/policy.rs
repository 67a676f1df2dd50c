//! The ring settings that a node needs beyond those in the snapshot. Only this file reads the ring's kind; other code
//! asks for the behavior that it means.

use std::time::Duration;

use annulus_proto::v1;
use annulus_ring::RingKind;

/// The ring's policy for nodes. Defaults to that of a durable ring if the view has none.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RingPolicy {
    pub kind: RingKind,
    /// Whether incoming replicas are filled before the switch. Only a cache ring may skip this.
    pub copies: bool,
    /// Whether a node keeps serving clients while it cannot reach the control plane.
    pub serves_when_isolated: bool,
    /// Whether the ring's services hold leases, and switch slots in sealed batches.
    pub exclusive: bool,
    /// How long a node may serve without a confirmed heartbeat. `None` means no limit.
    pub safety_window: Option<Duration>,
    /// `None` if the ring refills no replicas.
    pub refill: Option<v1::RefillTerms>,
    /// Zero without a warm-up.
    pub warm_up_limit: Duration,
}

impl Default for RingPolicy {
    fn default() -> Self {
        Self {
            kind: RingKind::Durable,
            copies: true,
            serves_when_isolated: true,
            exclusive: false,
            safety_window: None,
            refill: None,
            warm_up_limit: Duration::ZERO,
        }
    }
}

impl RingPolicy {
    /// Whether a missing or old replica costs only cache misses, so that the node may empty it and keep serving.
    pub(crate) fn may_lose_entries(self) -> bool {
        self.kind == RingKind::Cache
    }

    /// Whether a write needs a quorum, and the other replicas fetch it later. Otherwise a replica that has missed
    /// writes is purged, unless its store can be repaired.
    pub(crate) fn writes_to_quorum(self) -> bool {
        self.kind == RingKind::Durable
    }

    /// Whether a slot fails over only after a quorum of its replicas has fenced the old owner.
    pub(crate) fn fences_failovers(self) -> bool {
        self.kind == RingKind::Durable
    }

    /// Whether replicas are compared by position and digest, both in a move and in the scrub.
    pub(crate) fn verifies_copies(self) -> bool {
        self.kind == RingKind::Durable
    }

    /// Whether incoming replicas are filled only for a limited time, without a tail or a comparison.
    pub(crate) fn warms_up(self) -> bool {
        self.kind == RingKind::Cache
    }

    /// Whether a new hash copies the data to its new slots. Otherwise the node restarts empty.
    pub(crate) fn rehashes_by_copying(self) -> bool {
        self.kind == RingKind::Durable
    }

    /// Whether a node that restarts without a leader adopts its saved view at once, and resumes each slot when that
    /// slot's replicas agree. Otherwise it adopts the view only when it may resume all of its slots.
    pub(crate) fn resumes_by_slot(self) -> bool {
        self.kind == RingKind::Durable
    }

    /// Whether clients reach a member at the address of its service, if it has one.
    pub(crate) fn routes_to_services(self) -> bool {
        self.kind == RingKind::Cache
    }

    /// Whether the node serves only under a lease, which needs a leader.
    pub(crate) fn has_leases(self) -> bool {
        self.exclusive
    }

    /// Whether the service takes and releases slots as its assignment says, so that the agent keeps no replicas.
    pub(crate) fn service_holds_slots(self) -> bool {
        self.exclusive
    }

    /// Parses a view's policy. An unknown ring kind is an error, because serving it could be wrong.
    pub(crate) fn read(message: Option<&v1::RingTerms>) -> Result<Self, annulus_ring::UnknownKind> {
        let Some(message) = message else {
            return Ok(Self::default());
        };
        Ok(Self {
            kind: message.kind.parse()?,
            copies: message.copies,
            serves_when_isolated: message.serves_when_isolated,
            exclusive: message.exclusive,
            refill: message.refill,
            warm_up_limit: Duration::from_millis(message.warm_up_limit_ms),
            safety_window: message.safety_window_ms.map(Duration::from_millis),
        })
    }
}
