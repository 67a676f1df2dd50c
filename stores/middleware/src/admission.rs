//! Decides whether a request runs here, is forwarded, waits or is refused.

use annulus_ring::Endpoint;
use tokio::time::timeout;

use super::{
    Ownership, Permit, State, line,
    table::{Record, Table},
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
        if let Some(tenure) = table.tenure(slot)
            && let record @ Record {
                is_served: true, ..
            } = &table.slots[&slot]
        {
            let shared = &self.inner.table;
            if shared.spawner.get().is_some() && record.gained != Some(tenure) {
                return Err("the gained callback of the key's slot has not succeeded");
            }
            let permit = Permit::begin(shared, table, slot, tenure, self.inner.grace);
            return Ok(Admission::Local(permit));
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
