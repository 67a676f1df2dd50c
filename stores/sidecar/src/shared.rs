//! State that connects the agent, the health monitor and the hooks.

use std::{
    collections::BTreeSet,
    path::PathBuf,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
};

use annulus_agent::{EpochGuard, NodeView, Usage, cache::Catalog};
use annulus_ring::{Availability, Endpoint, MemberState, SessionId, Slot, Step};
use tokio::{sync::watch::Sender, time::Instant};

use crate::{
    load::Meter,
    stops::Stop,
    warm_up::{awaits_copies, has_live_source, replaces_dead_node},
};

#[derive(Debug, Default)]
pub(crate) struct Shared {
    /// The service's address.
    pub address: Option<Endpoint>,
    pub supports_exclusive: bool,
    pub copies_state: bool,
    /// The agent's directory.
    pub dir: PathBuf,
    pub catalog: Catalog,
    /// Set right after the agent has started. `commit_epoch` waits for it.
    pub guard: OnceLock<EpochGuard>,
    pub input: Sender<Input>,
    /// Incoming slots whose `prepare` has succeeded.
    pub prepared: Sender<BTreeSet<(SessionId, Slot)>>,
    /// The transition for which the service has every copy that has a source, with [`Input::restarts`] at that time.
    pub warmed: Sender<Option<(SessionId, u64)>>,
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
    /// The messages of the live [`crate::ShownWarning`]s.
    pub warnings: Sender<Vec<String>>,
    /// On an exclusive ring, the failures of each kind of hook.
    pub lease_fault: Sender<Option<Fault>>,
    pub slots_fault: Sender<Option<Fault>>,
    pub routes_fault: Sender<Option<Fault>>,
    /// The node has left the ring, and the service has acknowledged the loss of every slot.
    pub released: Sender<bool>,
    pub stop: Sender<Stop>,
    /// Whether the program has taken the stop requests, so that the sidecar leaves the drain to it.
    pub has_stop_handler: AtomicBool,
    /// When the sidecar itself was told to stop.
    pub stopping_since: OnceLock<Instant>,
    /// Whether readiness needs the node to have joined.
    pub needs_membership: AtomicBool,
}

impl Shared {
    /// Whether the node is a member that has received its slots and is not leaving.
    pub fn is_active(&self) -> bool {
        let input = self.input.borrow();
        let view = input.view.as_ref();
        view.and_then(|view| view.lookup.as_ref()?.member(view.own?))
            .is_some_and(|member| member.state == MemberState::Active)
    }

    /// Why the node is of no use to callers, if it is not.
    pub fn readiness(&self) -> Result<(), &'static str> {
        let is_failing = |fault: &Sender<Option<Fault>>| {
            matches!(*fault.borrow(), Some(Fault::Blocked(_) | Fault::Down(_)))
        };
        let (is_healthy, awaits_bootstrap) = {
            let input = self.input.borrow();
            let lookup = input.view.as_ref().and_then(|view| view.lookup.as_ref());
            let is_empty = lookup.is_some_and(|lookup| lookup.snapshot().members.is_empty());
            (input.healthy, is_empty)
        };
        // The first nodes must become ready, or a deployment would not start enough of them for a bootstrap.
        let must_join = self.needs_membership.load(Relaxed) && !awaits_bootstrap;
        if !is_healthy {
            Err("the service fails its health check")
        } else if self.stop.borrow().instance.is_some() {
            Err("the service is stopping")
        } else if must_join && !self.is_active() {
            Err("the node is not an active member; see `annulus status`")
        } else if is_failing(&self.lease_fault) || is_failing(&self.slots_fault) {
            Err("the service has no lease, or a hook fails; see `annulus status`")
        } else {
            Ok(())
        }
    }

    /// Whether the transition of `view` calls `prepare`. A warm-up of 0 asks for moves without state.
    pub fn prepares(&self, view: &NodeView) -> bool {
        self.guard.get().is_some_and(|guard| {
            if guard.copies_slots() {
                !guard.warm_up_limit().is_zero()
            } else {
                self.copies_state && replaces_dead_node(view) && has_live_source(view)
            }
        })
    }

    /// The ring's number of slots, or 0 before the first view.
    pub fn slot_count(&self) -> usize {
        let input = self.input.borrow();
        input.view.as_ref().map_or(0, |view| view.slot_count())
    }
}

/// Whether callers leave this node out of a slot that it replicates: it is marked down, and another replica owns
/// the slot.
pub(crate) fn is_skipped(view: &NodeView, slot: Slot) -> bool {
    let member = view.own.and_then(|own| view.lookup.as_ref()?.member(own));
    member.is_some_and(|member| {
        let sets = view.sets(slot);
        member.availability == Availability::Down
            && sets.old.len() > 1
            && sets.old.contains(&member.handle)
            && sets.owner() != Some(member.handle)
    })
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
    /// When this process learned of the view's transition. `None` if that began before the process's first view.
    pub transition_since: Option<Instant>,
    pub healthy: bool,
    /// How many times the service has restarted or recovered, and so may have lost its state.
    pub restarts: u64,
    pub left: bool,
    /// The service's state is from an earlier membership, and the `lost` hook has not deleted it yet.
    pub is_outdated: bool,
    /// The service has [skipped](is_skipped) slots, and the `lost` hook has not deleted them yet.
    pub has_missed_writes: bool,
}

impl Input {
    /// The transition that is in its warm-up, if any. An exclusive ring must not call `prepare` later, because that
    /// could replace a batch's final copy.
    pub fn warming(&self) -> Option<SessionId> {
        let step = self.view.as_ref()?.step();
        self.preparing().filter(|_| step == Some(Step::Copying))
    }

    /// The transition whose switch on a plain ring is waiting for the service's `prepare` hook, if any.
    pub fn preparing(&self) -> Option<SessionId> {
        let view = self.view.as_ref()?;
        self.warm_up
            .filter(|session| view.session() == Some(*session) && awaits_copies(view) && !self.left)
    }
}
