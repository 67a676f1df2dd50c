//! Decides whether a request runs here, is forwarded, waits or is refused.

use std::{
    fmt,
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    },
    time::Duration,
};

use annulus_agent::exclusive::now;
use annulus_ring::{Endpoint, Slot};
use tokio::time::timeout;

use super::{
    Ownership, State, line,
    table::{SharedTable, Table},
};

/// A request that arrives with this many hops is not forwarded again.
const MAX_HOPS: u32 = 4;

/// How a request was routed: its `Annulus-Generation`, `Annulus-Epoch` and `Annulus-Hops`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Origin {
    /// The generation of the sender's routes, or 0.
    pub generation: u64,
    /// The epoch of the sender's routes, or 0.
    pub epoch: u64,
    /// 1 for a request from a client, and one more for each node that has forwarded it.
    pub hops: u32,
}

impl Default for Origin {
    fn default() -> Self {
        Self {
            generation: 0,
            epoch: 0,
            hops: 1,
        }
    }
}

/// What to do with a request.
#[derive(Debug)]
#[must_use]
pub enum Admission {
    /// Run it here, and check [`Permit::may_respond`] just before responding.
    Local(Permit),
    /// Send it to its owner, at most once.
    Forward {
        /// The address of the owner's service.
        to: Endpoint,
        /// The origin to send with it.
        origin: Origin,
    },
    /// Refuse it for this reason. The client may safely retry.
    Refused(String),
}

/// A request in flight. A handover of its slot waits until the permit is dropped.
pub struct Permit {
    table: Arc<SharedTable>,
    slot: Slot,
    generation: u64,
    term: u64,
    revocations: u64,
    lapses: u64,
    admitted: Duration,
    cost: AtomicU32,
    /// Dropping it lets the next held request for the key run.
    turn: Option<tokio::sync::oneshot::Sender<()>>,
}

impl Permit {
    /// The slot of the request's key.
    #[must_use]
    pub fn slot(&self) -> Slot {
        self.slot
    }

    /// The ring's generation. (Generation, term) is the slot's fencing token.
    #[must_use]
    pub fn generation(&self) -> u64 {
        self.generation
    }

    /// The slot's ownership term, which rises with each new owner and each restart of the service.
    #[must_use]
    pub fn term(&self) -> u64 {
        self.term
    }

    /// Sets the load that the balancer counts for this request, which is 1 by default. Use one unit on all
    /// nodes, such as microseconds of CPU time. The last call counts.
    pub fn set_cost(&self, cost: u32) {
        self.cost.store(cost, Ordering::Relaxed);
    }

    /// Whether this node still owns the slot. If not, report that the request's outcome is unknown.
    #[must_use]
    pub fn may_respond(&self) -> bool {
        let table = self.table.lock();
        let is_owned = table.slots.get(&self.slot).is_some_and(|record| {
            // An `attach` omits a released slot both while its handover waits for this request, and
            // after the slot was reassigned. Only the second needs the lease to have run out.
            let may_be_reassigned = record.is_unlisted && table.lapses != self.lapses;
            record.revocations == self.revocations && !may_be_reassigned
        });
        is_owned && table.has_lease()
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let (cost, busy) = (*self.cost.get_mut(), now().saturating_sub(self.admitted));
        let mut table = self.table.lock();
        table.tally.add(self.slot, cost, busy);
        let record = table.record(self.slot);
        record.in_flight -= 1;
        if record.in_flight == 0 && !record.is_served {
            self.table.notify();
        }
    }
}

impl fmt::Debug for Permit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Permit")
            .field("slot", &self.slot)
            .field("generation", &self.generation)
            .field("term", &self.term)
            .finish_non_exhaustive()
    }
}

impl<S: State> Ownership<S> {
    /// Decides where the request for `key` runs. Waits for at most [`Options::hold`](super::Options::hold). Held
    /// requests for a key are decided in order.
    pub async fn admit(&self, key: &[u8], origin: Origin) -> Admission {
        match self.admit_now(key, origin) {
            Some(admission) => admission,
            None => self.hold(key, origin).await,
        }
    }

    /// `None` if the request must wait.
    pub(super) fn admit_now(&self, key: &[u8], origin: Origin) -> Option<Admission> {
        if self.inner.lines.has(key) {
            return None;
        }
        self.decide(&mut self.inner.table.lock(), key, origin).ok()
    }

    pub(super) async fn hold(&self, key: &[u8], origin: Origin) -> Admission {
        let (table, hold) = (&self.inner.table, self.inner.hold);
        let mut ticket = self.inner.lines.join(key);
        let mut reason = "earlier requests for the key are held";
        let decided = async {
            ticket.turn().await;
            let decide = |table: &mut Table| {
                let decided = self.decide(table, key, origin);
                if let Err(why) = decided {
                    reason = why;
                    ticket.block();
                }
                decided.ok()
            };
            table.wait(decide).await
        };
        let Ok(mut admission) = timeout(hold, decided).await else {
            return Admission::Refused(format!("{reason} (waited {hold:?})"));
        };
        match (&mut admission, ticket.begin()) {
            (Admission::Local(permit), turn) => permit.turn = turn,
            (_, turn) => turn.into_iter().for_each(line::keep_turn),
        }
        admission
    }

    /// Returns the decision, or why the request must wait.
    fn decide(
        &self,
        table: &mut Table,
        key: &[u8],
        origin: Origin,
    ) -> Result<Admission, &'static str> {
        let has_lease = table.has_lease();
        let settings = table.settings.as_ref();
        let settings = settings.ok_or("no sidecar has attached to this service")?;
        let slot = settings.slot_of(key);
        if has_lease
            && let Some(record) = table.slots.get_mut(&slot)
            && let Some(term) = record.served_term()
        {
            record.in_flight += 1;
            return Ok(Admission::Local(Permit {
                table: Arc::clone(&self.inner.table),
                slot,
                generation: record.generation,
                term: term.0,
                revocations: record.revocations,
                lapses: table.lapses,
                admitted: now(),
                cost: AtomicU32::new(1),
                turn: None,
            }));
        }
        let routes = &table.routes;
        if (origin.generation, origin.epoch) > (routes.generation, routes.epoch) {
            return Err("this node has not received the request's epoch");
        }
        let (owner, service) = routes.owner(slot).ok_or("the key's slot has no owner")?;
        if *owner == settings.node {
            return Err(if has_lease {
                "the key's slot is being handed over"
            } else {
                "this node's lease has expired"
            });
        }
        if origin.hops >= MAX_HOPS {
            let hops = origin.hops;
            let reason = format!("slot {slot} is at {owner}, but the request has made {hops} hops");
            return Ok(Admission::Refused(reason));
        }
        Ok(Admission::Forward {
            to: service.clone(),
            origin: Origin {
                generation: routes.generation,
                epoch: routes.epoch,
                hops: origin.hops + 1,
            },
        })
    }
}
