//! What every call and every loop of one server works with.

use std::{sync::Arc, time::Duration};

use annulus_publish::Publisher;
use annulus_ring::{Endpoint, Epoch, RingName};
use annulus_security::Gate;
use tokio_util::sync::CancellationToken;

use crate::{
    Config,
    leader::{confirm::Confirmer, links::Links, manifests::Manifests, recovery::Recoveries},
    raft::{Dial, Node},
    server::{
        clock::{Clock, whole_ms},
        metrics::Metrics,
    },
};

/// Shared by the services, the hub's task and the driver.
#[derive(Debug)]
pub(crate) struct Context {
    pub(crate) config: Config,
    /// Where others reach this server.
    pub(crate) endpoint: Endpoint,
    pub(crate) node: Node,
    pub(crate) dial: Dial,
    pub(crate) gate: Gate,
    pub(crate) clock: Clock,
    pub(crate) publisher: Publisher,
    pub(crate) links: Arc<Links>,
    pub(crate) manifests: Manifests,
    pub(crate) recoveries: Recoveries,
    pub(crate) confirmer: Confirmer,
    pub(crate) metrics: Metrics,
    /// The server ends.
    pub(crate) stop: CancellationToken,
}

impl Context {
    /// How long this server has not known that its state is the cluster's. A server that never
    /// knew counts from its start.
    pub(crate) fn behind(&self) -> Duration {
        self.node
            .last_heard()
            .unwrap_or_else(|| self.clock.elapsed())
    }

    /// The same in ms.
    pub(crate) fn behind_ms(&self) -> u64 {
        whole_ms(self.behind())
    }

    /// The other servers' endpoints. None is better than another: whoever is sent away from here asks them
    /// in an order of its own, or one that stops would send all its watchers to the leader.
    pub(crate) fn other_endpoints(&self) -> Vec<String> {
        let standing = self.node.standing();
        let servers = standing.servers.iter();
        let others = servers.filter(|(id, _)| **id != standing.server_id);
        others.map(|(_, server)| server.endpoint.clone()).collect()
    }

    /// The ring's newest epoch here.
    pub(crate) fn epoch(&self, ring: &RingName) -> Option<Epoch> {
        self.node
            .shared()
            .read(|state, _| state.rings.get(ring).map(|ring| ring.epoch))
    }
}
