//! Runs a user's gRPC services and jobs on a node.

use std::{convert::Infallible, fmt, panic::AssertUnwindSafe, sync::Arc, time::Duration};

use annulus_agent::guard::{EpochGuard, NodeView};
use annulus_client::{
    BoxError, Client,
    grpc::{ForwardLayer, Ownership, SlotRecord, node::AtMostOnce},
};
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

use super::Tags;
use crate::server::{node::Node, service::is_sealed};

/// The services and jobs that a node runs besides its own. Every member of a ring must run the same services.
pub struct Services {
    tags: Tags,
    pub(crate) layer: ForwardLayer,
    pub(crate) served: annulus_agent::Services,
}

impl Services {
    /// `client` watches the node's ring, and `served` has the node's own services.
    pub(crate) fn new(node: &Arc<Node>, client: Client, served: annulus_agent::Services) -> Self {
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
            layer: ForwardLayer::new(client, name, Arc::new(Slots { guard, changes })),
            served,
        }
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
        self.served.routes.add_service(self.layer.wrap(AtMostOnce {
            service,
            calls: node.transactions.calls.clone(),
            slot_of: Arc::new(move |key| guard.view().slot(key)),
        }));
        self.served.allowed.push(S::NAME);
        self.served.reflected.push(S::NAME);
    }

    /// Lets gRPC reflection describe your services, and not only list them. `descriptors` is an encoded
    /// `FileDescriptorSet`, as tonic's build writes one.
    pub fn reflect(&mut self, descriptors: &'static [u8]) {
        self.served.descriptors.push(descriptors);
    }

    /// Runs `job` after each `pause` until the node stops, and logs its error or panic. The job must be safe to repeat,
    /// and to end at any `await`.
    pub fn every<F>(&mut self, pause: Duration, job: impl Fn(Tags) -> F + Send + 'static)
    where
        F: Future<Output = Result<(), Status>> + Send,
    {
        let tags = self.tags.background();
        self.tags.node.spawn(async move {
            loop {
                tokio::time::sleep(pause).await;
                // The panic hook has logged a panic.
                if let Ok(Err(status)) = AssertUnwindSafe(job(tags.clone())).catch_unwind().await {
                    tracing::warn!(code = ?status.code(), error = status.message(), "a job failed, and runs again later");
                }
            }
        });
    }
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
