//! The trait that a service implements.

use std::{sync::Arc, time::Duration};

use annulus_agent::Usage;
use annulus_ring::{Endpoint, Epoch, Slot, Snapshot};

use crate::{
    middleware::{Ownership, State},
    protocol::{Call, Reply, Source},
};

/// A failed check or hook. `annulus status` shows its text.
pub type Error = Box<dyn std::error::Error + Send + Sync>;

/// A service whose keys are assigned by a cache ring.
///
/// The three hooks run one at a time, and must be idempotent: they are retried until they succeed
/// or become obsolete, and replayed when the sidecar or the service restarts.
pub trait Service: Send + Sync + 'static {
    /// The address that callers connect to. It is read once and published in snapshots.
    fn address(&self) -> Endpoint;

    /// Whether the sidecar opens a TCP connection to [`Self::address`] every 30 s, and warns if that
    /// fails. Return false if [`Self::check`] connects to it, or the service does not use TCP.
    fn needs_probe(&self) -> bool {
        true
    }

    /// How long a hook may make checks time out before they count as failures. Default 1 minute.
    fn max_busy_time(&self) -> Duration {
        Duration::from_secs(60)
    }

    /// Called twice a second, with a timeout of 2 s. The node is marked down after failing for the
    /// ring's down time. May return an ID of the running instance; hooks are replayed when it
    /// changes, and whenever the service recovers. A timeout causes no replay if the ID stays the same
    /// and the node was not marked down. For timeouts during a hook, see [`Self::max_busy_time`].
    fn check(&self) -> impl Future<Output = Result<Option<String>, Error>> + Send {
        async { Ok(None) }
    }

    /// The service's load, unknown by default. Called after each successful check. Must not block.
    fn usage(&self) -> Usage {
        Usage::default()
    }

    /// The load on the busiest slots, unknown by default. Called after each successful check. Must not
    /// block. It is ignored while the responses to [`Call::Lease`] have a load.
    fn slot_rates(&self) -> Option<SlotRates> {
        None
    }

    /// Replaces the state of incoming slots with a copy from `source`, which is `None` if no
    /// replica is up. The switch waits until this has succeeded for every slot that has a source, even past
    /// the ring's warm-up limit. The future is dropped if the move is aborted. Not called with a warm-up of 0. On a ring
    /// without a warm-up, only a dead node's removal calls it.
    fn prepare(
        &self,
        batch: &Batch,
        source: Option<&Source>,
    ) -> impl Future<Output = Result<(), Error>> + Send {
        let _ = (batch, source);
        async { Ok(()) }
    }

    /// Whether the service has state to copy, which is the default. On a ring without a warm-up, a planned move to this
    /// node then waits for the operator instead of losing the state.
    fn copies_state(&self) -> bool {
        true
    }

    /// This node is now a replica of the slots. Requests for them may arrive before this call.
    fn gained(&self, batch: &Batch) -> impl Future<Output = Result<(), Error>> + Send {
        let _ = batch;
        async { Ok(()) }
    }

    /// The slots' state can be deleted: their move away has soaked, or their move here was aborted.
    /// A replay lists every slot that belongs elsewhere.
    fn lost(&self, batch: &Batch) -> impl Future<Output = Result<(), Error>> + Send {
        let _ = batch;
        async { Ok(()) }
    }

    /// Whether the service implements [`Self::exclusive`]. An exclusive ring refuses other nodes.
    fn supports_exclusive(&self) -> bool {
        false
    }

    /// Handles every hook of an exclusive ring, which calls none of the three above.
    /// [`Ownership`] implements it for state that can be exported by slot.
    fn exclusive(&self, call: Call) -> impl Future<Output = Result<Reply, Error>> + Send {
        async move { Err(format!("the service has no {} hook", call.name()).into()) }
    }
}

impl<S: State> Service for Ownership<S> {
    fn address(&self) -> Endpoint {
        self.service_address().clone()
    }

    fn needs_probe(&self) -> bool {
        self.uses_tcp()
    }

    async fn check(&self) -> Result<Option<String>, Error> {
        Ok(Some(self.instance_id().to_owned()))
    }

    fn supports_exclusive(&self) -> bool {
        true
    }

    async fn exclusive(&self, call: Call) -> Result<Reply, Error> {
        self.local_hook(call).await
    }
}

/// A service's recent load, in requests per second or in a unit of cost that all nodes share.
/// A rate that is negative or not a number counts as 0.
#[derive(Clone, Debug, Default, PartialEq)]
#[non_exhaustive]
pub struct SlotRates {
    /// The busiest slots, in any order. The balancer uses at most 256.
    pub slots: Vec<(Slot, f64)>,
    /// The sum over all other slots.
    pub rest: f64,
}

impl SlotRates {
    /// The rates of `slots`, and of all other slots together.
    #[must_use]
    pub fn new(slots: Vec<(Slot, f64)>, rest: f64) -> Self {
        Self { slots, rest }
    }
}

/// The slots of one hook call.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Batch {
    /// At most 1,024, in ascending order.
    pub slots: Vec<Slot>,
    /// The snapshot that caused the call.
    pub snapshot: Arc<Snapshot>,
}

impl Batch {
    /// The epoch that caused the call.
    #[must_use]
    pub fn epoch(&self) -> Epoch {
        self.snapshot.epoch
    }

    /// Whether `key` is in one of the slots. O(log slots).
    #[must_use]
    pub fn contains(&self, key: &[u8]) -> bool {
        let layout = &self.snapshot.layout;
        let slot = Slot::of(layout.hash_key(key), layout.slots.bits());
        self.slots.binary_search(&slot).is_ok()
    }
}
