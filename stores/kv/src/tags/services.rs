//! Runs a user's gRPC services and jobs on a node.

use std::{
    convert::Infallible, fmt, panic::AssertUnwindSafe, path::PathBuf, sync::Arc, time::Duration,
};

use annulus_agent::guard::{EpochGuard, NodeView};
use annulus_client::{
    Addressee, BoxError, Client,
    grpc::{ForwardLayer, Ownership, SlotRecord, node::AtMostOnce},
};
use annulus_daemon::budget::EXHAUSTED;
use bytes::Bytes;
use futures::FutureExt as _;
use tokio::sync::watch;
use tonic::{
    Status,
    body::Body,
    codegen::{
        Body as HttpBody, Service,
        http::{Request, Response},
    },
    server::NamedService,
};

use super::{Tags, job_clock::JobClock, status};
use crate::{
    pb::{self, replica_client::ReplicaClient},
    refused::Cause,
    server::{
        node::Node,
        service::{DEFAULT_TIMEOUT, is_sealed},
    },
};

/// How often a node asks whether the next member runs its services too.
const PEER_INTERVAL: Duration = Duration::from_secs(5);
/// A handover can fail one run of a job, so only this many failures in a row are reported.
const REPORTED_FAILURES: u32 = 2;

/// The services and jobs that a node runs besides its own. Every member of a ring must run the same services.
pub struct Services {
    tags: Tags,
    jobs: usize,
    /// Where the jobs' clocks are saved.
    dir: PathBuf,
    pub(crate) layer: ForwardLayer,
    pub(crate) served: annulus_agent::Services,
}

impl Services {
    /// `client` watches the node's ring, and `served` has the node's own services.
    pub(crate) fn new(
        node: &Arc<Node>,
        client: Client,
        mut served: annulus_agent::Services,
        dir: PathBuf,
    ) -> Self {
        served.closed_to_clients =
            vec![pb::kv_server::SERVICE_NAME, pb::export_server::SERVICE_NAME];
        let (changed, changes) = watch::channel(());
        let (guard, mut views) = (node.guard.clone(), node.guard.changes());
        node.spawn(async move {
            while views.changed().await.is_ok() {
                changed.send_replace(());
            }
        });
        let name = guard.view().node.clone();
        Self {
            tags: Tags::new(node.clone()),
            jobs: 0,
            dir,
            layer: ForwardLayer::new(client, name, Arc::new(Slots { guard, changes })),
            served,
        }
    }

    /// Starts to report what keeps the services from working. Call it after the last [`Self::add`].
    pub(crate) fn report(&self) {
        let node = self.tags.node.clone();
        node.notices.set_services(self.served.allowed.clone());
        self.tags.node.spawn(async move {
            loop {
                tokio::time::sleep(PEER_INTERVAL).await;
                node.notices.set_lacking_peer(lacking_peer(&node).await);
            }
        });
    }

    /// The handle through which handlers run transactions.
    #[must_use]
    pub fn tags(&self) -> Tags {
        self.tags.clone()
    }

    /// Adds a generated service, with or without an interceptor. A call that reaches another node than the owner of its
    /// routing key is forwarded, and one that arrives during a handover waits for it. With TLS, the ring's clients and
    /// nodes may call the service.
    pub fn add<S, B>(&mut self, service: S)
    where
        S: Service<Request<Body>, Response = Response<B>, Error = Infallible>,
        B: HttpBody<Data = Bytes> + Send + 'static,
        B::Error: Into<BoxError>,
        S: NamedService + Clone + Send + Sync + 'static,
        S::Future: Send + 'static,
    {
        let node = &self.tags.node;
        let guard = node.guard.clone();
        let service = AtMostOnce {
            service,
            calls: node.transactions.calls.clone(),
            slot_of: Arc::new(move |key| guard.view().slot(key)),
        };
        let guard = node.guard.clone();
        let refusal =
            move || status(Cause::Unavailable(EXHAUSTED.to_owned()).at(guard.view().epoch()));
        let service = node.budget.wrap(service, refusal);
        self.served.routes.add_service(self.layer.wrap(service));
        self.served.allowed.push(S::NAME);
        self.served.reflected.push(S::NAME);
    }

    /// With TLS, lets the ring's clients also use the `Kv` and `Export` services. They can then read and write every
    /// tag, past your handlers.
    pub fn allow_direct_access(&mut self) {
        self.served.closed_to_clients.clear();
    }

    /// Lets gRPC reflection describe your services, and not only list them. `descriptors` is an encoded
    /// `FileDescriptorSet`, as tonic's build writes one.
    pub fn reflect(&mut self, descriptors: &'static [u8]) {
        self.served.descriptors.push(descriptors);
    }

    /// Runs `job` after each `pause` until the node stops, and logs its error or panic. `annulus check` reports a job whose
    /// last two runs have failed. The job must be safe to repeat, and to end at any `await`.
    ///
    /// A pause continues across restarts. The node tells jobs apart by the order in which they are added.
    pub fn every<F>(&mut self, pause: Duration, job: impl Fn(Tags) -> F + Send + 'static)
    where
        F: Future<Output = Result<(), Status>> + Send,
    {
        self.jobs += 1;
        let (tags, number) = (self.tags.background(), self.jobs);
        let clock = JobClock::new(&self.dir, number, pause);
        self.tags.node.spawn(async move {
            let mut failures: u32 = 0;
            clock.first_pause(&tags).await;
            loop {
                let failure = match AssertUnwindSafe(job(tags.clone())).catch_unwind().await {
                    Ok(Ok(())) => None,
                    Ok(Err(status)) => {
                        tracing::warn!(job = number, code = ?status.code(), error = status.message(), "a job failed, and runs again later");
                        Some(format!("{:?}", status.code()))
                    }
                    // The panic hook has logged it.
                    Err(_) => Some("a panic".to_owned()),
                };
                failures = failure.as_ref().map_or(0, |_| failures.saturating_add(1));
                let reported = failure.filter(|_| failures >= REPORTED_FAILURES);
                tags.node.notices.set_job(number, reported);
                clock.pause().await;
            }
        });
    }
}

/// Asks the first member after this one that answers. Together, the members that have a service thus find one that lacks it.
async fn lacking_peer(node: &Node) -> Option<String> {
    let view = node.guard.view();
    let members = &view.lookup.as_ref()?.snapshot().members;
    let own = members
        .iter()
        .position(|member| member.node_id == view.node)?;
    for member in members[own + 1..].iter().chain(&members[..own]) {
        let addressee = Addressee::peer(&view, Some(&member.node_id));
        let mut client =
            ReplicaClient::new(node.channels.addressed(&member.endpoint, addressee).ok()?);
        let call = tokio::time::timeout(
            DEFAULT_TIMEOUT,
            client.list_services(pb::ListServicesRequest {}),
        );
        if let Ok(Ok(response)) = call.await {
            let theirs = response.into_inner().services;
            let mut ours = node.notices.services().into_iter();
            let missing = ours.find(|name| !theirs.iter().any(|other| other == name))?;
            let peer = &member.node_id;
            return Some(format!(
                "{peer} does not run the service {missing}, so calls for its slots fail; run the same program on every member"
            ));
        }
    }
    None
}

impl fmt::Debug for Services {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Services")
            .field(&self.served.allowed)
            .finish()
    }
}

/// Routes by the agent's view. It admits nothing, because each step of a transaction does that.
struct Slots {
    guard: EpochGuard,
    changes: watch::Receiver<()>,
}

impl Ownership for Slots {
    fn record(&self, key: &[u8], _: &str) -> SlotRecord {
        let view: &NodeView = &self.guard.view();
        let as_of = (view.generation(), view.epoch());
        let Some(slot) = view.slot(key).filter(|_| !view.converting) else {
            return SlotRecord::Closed { as_of };
        };
        if view.owns(slot) && !is_sealed(view, slot) && self.guard.is_trusted(slot) {
            return SlotRecord::Serving;
        }
        match view
            .sets(slot)
            .owner()
            .and_then(|owner| view.peer(owner, None))
        {
            Some(owner) => SlotRecord::Elsewhere {
                as_of,
                node: owner.node_id,
                endpoint: owner.endpoint,
            },
            None => SlotRecord::Closed { as_of },
        }
    }

    fn changes(&self) -> watch::Receiver<()> {
        self.changes.clone()
    }
}
