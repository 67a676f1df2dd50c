//! The state that one server's gRPC services and background tasks share.
//!
//! Only the Raft node is persistent. A new leader rebuilds the rest from agents' reports.

pub(crate) mod clock;
pub(crate) mod confirmer;
pub(crate) mod counters;
pub(crate) mod manifests;
pub(crate) mod marks;
mod migration;
pub(crate) mod recovery;
pub(crate) mod streams;
pub(crate) mod task_requests;
pub(crate) mod tasks;
pub(crate) mod view;

use std::{sync::Arc, time::Duration};

use annulus_membership::{Command, Outcome, Request, RequestId, State};
use annulus_publish::Publisher;
use annulus_ring::{Endpoint, Epoch, RingName};
use annulus_security::Gate;
use tokio_util::sync::CancellationToken;

use self::{
    clock::{Clock, whole_ms},
    confirmer::Confirmer,
    counters::Counters,
    manifests::Manifests,
    marks::Marks,
    recovery::Recoveries,
    streams::ControlStreams,
    view::TotalsCache,
};
use crate::{
    config::Config,
    raft::{Dial, Node, ProposeError},
};

/// Shared by the gRPC services, the publisher and the reconciler.
#[derive(Debug)]
pub(crate) struct Context {
    pub(crate) config: Config,
    /// The advertised address of this server.
    pub(crate) endpoint: Endpoint,
    pub(crate) node: Node,
    pub(crate) dial: Dial,
    pub(crate) gate: Gate,
    pub(crate) clock: Clock,
    pub(crate) publisher: Publisher,
    pub(crate) streams: Arc<ControlStreams>,
    pub(crate) manifests: Manifests,
    pub(crate) marks: Marks,
    pub(crate) totals: TotalsCache,
    pub(crate) recoveries: Recoveries,
    pub(crate) confirmer: Confirmer,
    pub(crate) counters: Counters,
    /// Cancelled when the server stops.
    pub(crate) stop: CancellationToken,
}

impl Context {
    /// Runs `reader` on the replicated state. No entry is applied meanwhile, so `reader` must be quick.
    /// A read that walks a ring's slots uses [`Self::view`] instead.
    pub(crate) fn read_state<T>(&self, reader: impl FnOnce(&State) -> T) -> T {
        self.node.shared().read(|state, _| reader(state))
    }

    /// Proposes `command`, and counts the result in the metrics under `kind`.
    pub(crate) async fn propose(
        &self,
        kind: &'static str,
        request_id: Option<RequestId>,
        command: Command,
        timeout: Duration,
    ) -> Result<Outcome, ProposeError> {
        let request = Request {
            request_id,
            command,
        };
        let outcome = self.node.propose(request, timeout).await;
        self.counters.proposed(kind, &outcome);
        outcome
    }

    /// The time since this server last had contact with a leader, or since its start if it never had.
    pub(crate) fn behind(&self) -> Duration {
        self.node
            .last_heard()
            .unwrap_or_else(|| self.clock.elapsed())
    }

    /// [`Self::behind`] in ms.
    pub(crate) fn behind_ms(&self) -> u64 {
        whole_ms(self.behind())
    }

    /// The other servers' endpoints, for redirecting watchers. The leader is not put first and each
    /// watcher shuffles them, so a stopping server does not send all its watchers to one place.
    pub(crate) fn other_endpoints(&self) -> Vec<String> {
        let standing = self.node.standing();
        let servers = standing.servers.iter();
        let others = servers.filter(|(id, _)| **id != standing.server_id);
        others.map(|(_, server)| server.endpoint.clone()).collect()
    }

    /// The ring's newest epoch on this server.
    pub(crate) fn epoch(&self, ring: &RingName) -> Option<Epoch> {
        self.read_state(|state| state.rings.get(ring).map(|ring| ring.epoch))
    }
}
