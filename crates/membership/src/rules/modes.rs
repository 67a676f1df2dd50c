//! Everything that differs between the kinds of ring. **Only this file and the codecs read the stored kind fields.**
//!
//! Code asks for the behavior that it means, as in `ring.capabilities().verifies_copies`, or whether the ring supports an
//! [`Operation`]. It names a [`Mode`] only to enter the module of that mode. Log entries are decided again on replay, so
//! changing a value needs a new feature level.

mod operations;

use annulus_ring::RingKind;

pub use self::operations::Operation;
use crate::model::{Rejection, RingConfig, RingState};

/// A ring's kind as users know it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Mode {
    /// Agents replicate the data, and no move or failover loses a write.
    #[default]
    Durable,
    /// Any entry may be lost.
    Cache,
    /// Services keep state in memory. One at a time serves a slot, and moves lose nothing.
    Exclusive,
    /// The members run no agent, and a mover performs their moves.
    External,
}

/// The behavior of one mode, at every feature level and replica count.
#[derive(Clone, Copy, Debug)]
pub struct Capabilities {
    /// Members run agents, which connect to the leader, report, and adopt epochs.
    pub has_agents: bool,
    /// Movers claim the tasks of each move, and survey the stores for a recovery.
    pub has_movers: bool,
    /// A service holds its slots by a lease, which outlasts its agent. A dead member's slots start empty on other members
    /// once the lease has expired.
    pub has_leases: bool,

    /// A removal, rebuild or choice of quorums that can lose acknowledged writes needs the operator's consent.
    pub protects_writes: bool,
    /// Writes succeed with a quorum. Otherwise clients may write to every replica that is marked up.
    pub writes_to_quorum: bool,
    /// A failover fences a quorum of replicas and reads their tails. Otherwise it is a plain handover.
    pub fences_failovers: bool,
    /// A copy is verified before the switch, and a retained replica is deleted only with proof of its successors.
    pub verifies_copies: bool,
    /// Owners may collect the tombstones of deleted records.
    pub collects_tombstones: bool,
    /// A new hash or layout copies the data to its new slots. Otherwise the ring may restart empty.
    pub rehashes_by_copying: bool,

    /// Incoming replicas are filled for a limited time, and the ring's other cache settings apply.
    pub warms_up: bool,
    /// An owner stops serving a slot before its successor starts.
    pub seals_handovers: bool,
    /// A switch may give a slot to members that never replicated it. Otherwise owners hand over first.
    pub switch_changes_owner: bool,
    /// A transition switches its slots batch by batch, and a rollback moves them back the same way.
    pub switches_by_batch: bool,
    /// A switch can be rolled back.
    pub rolls_back: bool,
    /// A move may go on without some entries. The leader counts them, and aborts for those that it could keep.
    pub may_drop_entries: bool,

    /// A joining store may hold keys of its own, which the join would delete.
    pub checks_foreign_keys: bool,
    /// The leader removes a dead member within seconds, refills an emptied one, and lets no transition wait for either.
    pub recovers_lost_servers: bool,
    /// A stopping member's drain ends the hold-down of the members that it needs.
    pub hurries_exits: bool,
}

const DURABLE: Capabilities = Capabilities {
    has_agents: true,
    has_movers: false,
    has_leases: false,
    protects_writes: true,
    writes_to_quorum: true,
    fences_failovers: true,
    verifies_copies: true,
    collects_tombstones: true,
    rehashes_by_copying: true,
    warms_up: false,
    seals_handovers: true,
    switch_changes_owner: false,
    switches_by_batch: false,
    rolls_back: true,
    may_drop_entries: false,
    checks_foreign_keys: false,
    recovers_lost_servers: false,
    hurries_exits: false,
};

const CACHE: Capabilities = Capabilities {
    has_agents: true,
    has_movers: false,
    has_leases: false,
    protects_writes: false,
    writes_to_quorum: false,
    fences_failovers: false,
    verifies_copies: false,
    collects_tombstones: false,
    rehashes_by_copying: false,
    warms_up: true,
    seals_handovers: false,
    switch_changes_owner: true,
    switches_by_batch: false,
    rolls_back: true,
    may_drop_entries: true,
    checks_foreign_keys: true,
    recovers_lost_servers: true,
    hurries_exits: true,
};

const EXCLUSIVE: Capabilities = Capabilities {
    has_agents: true,
    has_movers: false,
    has_leases: true,
    protects_writes: false,
    writes_to_quorum: false,
    fences_failovers: false,
    verifies_copies: false,
    collects_tombstones: false,
    rehashes_by_copying: false,
    warms_up: true,
    seals_handovers: true,
    switch_changes_owner: true,
    switches_by_batch: true,
    rolls_back: true,
    may_drop_entries: false,
    checks_foreign_keys: true,
    recovers_lost_servers: false,
    hurries_exits: true,
};

const EXTERNAL: Capabilities = Capabilities {
    has_agents: false,
    has_movers: true,
    has_leases: false,
    protects_writes: true,
    writes_to_quorum: true,
    fences_failovers: true,
    verifies_copies: true,
    collects_tombstones: true,
    rehashes_by_copying: true,
    warms_up: false,
    seals_handovers: true,
    switch_changes_owner: false,
    switches_by_batch: false,
    rolls_back: false,
    may_drop_entries: false,
    checks_foreign_keys: false,
    recovers_lost_servers: false,
    hurries_exits: false,
};

impl Mode {
    /// Every mode.
    pub const ALL: [Self; 4] = [Self::Durable, Self::Cache, Self::Exclusive, Self::External];

    /// The mode that these stored or transmitted fields stand for. A ring is never created with fields that
    /// contradict each other.
    #[must_use]
    pub fn of(kind: RingKind, exclusive: bool, external: bool) -> Self {
        match kind {
            _ if external => Self::External,
            _ if exclusive => Self::Exclusive,
            RingKind::Cache => Self::Cache,
            RingKind::Durable => Self::Durable,
        }
    }

    /// The `kind` in the stored state and in the API.
    #[must_use]
    pub fn kind(self) -> RingKind {
        match self {
            Self::Durable | Self::External => RingKind::Durable,
            Self::Cache | Self::Exclusive => RingKind::Cache,
        }
    }

    /// The mode's name in text.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Durable => "durable",
            Self::Cache => "cache",
            Self::Exclusive => "exclusive",
            Self::External => "external",
        }
    }

    /// The mode's row of the table.
    #[must_use]
    pub fn capabilities(self) -> &'static Capabilities {
        match self {
            Self::Durable => &DURABLE,
            Self::Cache => &CACHE,
            Self::Exclusive => &EXCLUSIVE,
            Self::External => &EXTERNAL,
        }
    }

    fn lacks(self, what: &str) -> Rejection {
        let what = what.to_owned();
        match self {
            Self::Durable => Rejection::NotACache { setting: what },
            Self::Cache => Rejection::NotDurable { setting: what },
            Self::Exclusive => Rejection::NotForExclusive { what },
            Self::External => Rejection::NotForExternal { what },
        }
    }
}

impl RingConfig {
    /// The ring's mode. It never changes.
    #[must_use]
    pub fn mode(&self) -> Mode {
        Mode::of(self.kind, self.exclusive, self.external)
    }

    /// The behavior of the ring's mode.
    #[must_use]
    pub fn capabilities(&self) -> &'static Capabilities {
        self.mode().capabilities()
    }

    /// Refuses kind fields that contradict each other.
    pub(crate) fn check_mode(&self) -> Result<(), Rejection> {
        let mode = self.mode();
        match mode {
            Mode::External if self.kind != mode.kind() || self.exclusive => {
                Err(mode.lacks("the cache or exclusive kind, whose moves may drop data"))
            }
            Mode::Exclusive if self.kind != mode.kind() => Err(mode.lacks("the durable kind")),
            _ => Ok(()),
        }
    }
}

impl RingState {
    /// See [`RingConfig::mode`].
    #[must_use]
    pub fn mode(&self) -> Mode {
        self.config.mode()
    }

    /// See [`RingConfig::capabilities`].
    #[must_use]
    pub fn capabilities(&self) -> &'static Capabilities {
        self.config.capabilities()
    }
}
