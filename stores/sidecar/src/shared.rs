//! State that connects the agent, the health monitor and the hooks.

use std::{
    collections::BTreeSet,
    sync::{Arc, OnceLock},
};

use annulus_agent::{EpochGuard, NodeView, Usage, cache::Catalog};
use annulus_ring::{Endpoint, SessionId, Slot, Step};
use tokio::{sync::watch::Sender, time::Instant};

use crate::load::Meter;

#[derive(Debug, Default)]
pub(crate) struct Shared {
    /// The service's address.
    pub address: Option<Endpoint>,
    pub supports_exclusive: bool,
    pub catalog: Catalog,
    /// Set right after the agent has started. `commit_epoch` waits for it.
    pub guard: OnceLock<EpochGuard>,
    pub input: Sender<Input>,
    /// Incoming slots whose `prepare` has succeeded.
    pub prepared: Sender<BTreeSet<(SessionId, Slot)>>,
    pub check_error: Sender<Option<String>>,
    /// Health checks time out behind a hook, and do not count as failures yet.
    pub busy: Sender<bool>,
    pub probe_error: Sender<Option<String>>,
    pub usage: Sender<Usage>,
    /// The load by slot, as the `lease` hook and the health check report it.
    pub lease_load: Meter,
    pub check_load: Meter,
    pub calls: Sender<Calls>,
    pub hook_error: Sender<Option<String>>,
    /// On an exclusive ring, the failures of each kind of hook.
    pub lease_fault: Sender<Option<Fault>>,
    pub slots_fault: Sender<Option<Fault>>,
    pub routes_fault: Sender<Option<Fault>>,
    /// The node has left the ring, and the service has acknowledged the loss of every slot.
    pub released: Sender<bool>,
}

impl Shared {
    /// The ring's number of slots, or 0 before the first view.
    pub fn slot_count(&self) -> usize {
        let input = self.input.borrow();
        input.view.as_ref().map_or(0, |view| view.slot_count())
    }
}

/// A problem of an exclusive ring's service, in rising order of severity.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Fault {
    /// The service serves its slots.
    Warning(String),
    /// The service serves nothing, but will without an operator's help.
    Blocked(String),
    /// The service cannot serve its slots.
    Down(String),
}

impl Fault {
    pub fn message(&self) -> &str {
        let (Self::Warning(message) | Self::Blocked(message) | Self::Down(message)) = self;
        message
    }
}

/// Whether a hook is running, and when the latest calls ended.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Calls {
    pub running: bool,
    /// Includes abandoned calls, which neither succeed nor fail.
    pub ended: Option<Instant>,
    pub succeeded: Option<Instant>,
    pub failed: Option<Instant>,
}

/// The state that determines which hooks must be called.
#[derive(Clone, Debug, Default)]
pub(crate) struct Input {
    pub view: Option<Arc<NodeView>>,
    /// The last transition for which the agent asked the service to load its incoming slots.
    pub warm_up: Option<SessionId>,
    pub healthy: bool,
    /// How many times the service has restarted or recovered, and so may have lost its state.
    pub restarts: u64,
    pub left: bool,
}

impl Input {
    /// The transition that is waiting for the service's `prepare` hook, if any.
    pub fn warming(&self) -> Option<SessionId> {
        let view = self.view.as_ref()?;
        self.warm_up.filter(|session| {
            view.session() == Some(*session) && view.step() == Some(Step::Copying) && !self.left
        })
    }
}
