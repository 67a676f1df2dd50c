//! A node's listener: the user's services behind the layer, the `Shard` service, TLS, reflection, probes and metrics.

use std::{convert::Infallible, fmt, io, sync::Arc};

use annulus_client::{
    Dial,
    grpc::{ForwardLayer, node::AtMostOnce},
};
use annulus_daemon::Health;
use annulus_proto::grpc::add_reflection;
use annulus_security::{Gate, Limits, Mode};
use bytes::Bytes;
use http::{Request, Response};
use prometheus_client::{encoding::text, registry::Registry};
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;
use tonic::{body::Body, codegen::Body as HttpBody, server::NamedService, service::RoutesBuilder};
use tower::Service;

use crate::{
    BoxError, Error, StartError,
    node::{self, Node},
    wire::shard_server::ShardServer,
};

/// A node's gRPC server, from [`Shard::server`](crate::Shard::server).
///
/// With TLS, the ring's clients and nodes may call your services. Only operators may order a move's steps, and
/// only the ring's nodes may read rows for one. Without TLS, anyone who reaches the port may do all of that, so
/// it must be on loopback unless you set [`Config::insecure`](crate::Config::insecure).
#[must_use = "call `serve`"]
pub struct Server {
    node: Arc<Node>,
    layer: ForwardLayer,
    routes: RoutesBuilder,
    services: Vec<&'static str>,
    descriptors: Vec<&'static [u8]>,
    metrics: Option<TcpListener>,
}

impl Server {
    pub(crate) fn new(node: Arc<Node>, layer: ForwardLayer) -> Self {
        Self {
            node,
            layer,
            routes: RoutesBuilder::default(),
            services: Vec::new(),
            descriptors: Vec::new(),
            metrics: None,
        }
    }

    /// Adds a generated service, with or without an interceptor, behind the node's [`ForwardLayer`].
    pub fn add_service<S, B>(mut self, service: S) -> Self
    where
        S: Service<Request<Body>, Response = Response<B>, Error = Infallible>,
        B: HttpBody<Data = Bytes> + Send + 'static,
        B::Error: Into<BoxError>,
        S: NamedService + Clone + Send + Sync + 'static,
        S::Future: Send + 'static,
    {
        let node = Arc::clone(&self.node);
        let service = AtMostOnce {
            service,
            calls: Arc::clone(&node.calls),
            slot_of: Arc::new(move |key| node.records().slot_of(key)),
        };
        let service = self.node.budget.wrap(service, || Error::Overloaded.into());
        self.routes.add_service(self.layer.wrap(service));
        self.services.push(S::NAME);
        self
    }

    /// Lets gRPC reflection describe your services, and not only list them. `descriptors` is an encoded
    /// `FileDescriptorSet`, as tonic's build writes one.
    pub fn reflect(mut self, descriptors: &'static [u8]) -> Self {
        self.descriptors.push(descriptors);
        self
    }

    /// Also serves `/metrics`, `/livez` and `/readyz` on `listener`, without TLS.
    pub fn metrics(mut self, listener: TcpListener) -> Self {
        self.metrics = Some(listener);
        self
    }

    /// Serves until `stop` resolves, and then gives open calls 3 s.
    ///
    /// # Errors
    /// [`StartError::Insecure`] at once if `listener` is open to other hosts without TLS, [`StartError::Descriptors`]
    /// for an invalid argument of [`Self::reflect`], and [`StartError::Listen`] if a listener fails.
    pub async fn serve(
        mut self,
        listener: TcpListener,
        stop: impl Future<Output = ()>,
    ) -> Result<(), StartError> {
        let client = &self.node.client;
        let tls = client.node_dial(Dial::default()).credentials().cloned();
        let address = listener.local_addr().map_err(StartError::Listen)?;
        let is_protected = address.ip().to_canonical().is_loopback()
            || tls.as_ref().is_some_and(|tls| tls.mode() == Mode::Require);
        if !is_protected && !self.node.config.insecure {
            return Err(StartError::Insecure(address));
        }
        let gate = Gate::for_ring(tls, Limits::default(), client.ring().as_str());
        let stopping = CancellationToken::new();
        let _stop_on_drop = stopping.clone().drop_guard();
        let health = Health::new(stopping.clone());
        let node = Arc::downgrade(&self.node);
        let readiness = move || node.upgrade().map_or(Ok(()), |node| node.readiness());
        health.set_ready(readiness());
        health.poll_ready(move || std::future::ready(readiness()));
        if let Some(listener) = self.metrics.take() {
            let registry = self.registry(&gate);
            annulus_daemon::http::serve(listener, &health, move || encode(&registry));
        }
        self.routes.add_service(health.service());
        self.routes
            .add_service(ShardServer::new(node::Service(Arc::clone(&self.node))));

        let listed = [&self.services[..], &[annulus_daemon::HEALTH_SERVICE]].concat();
        let routes = add_reflection(self.routes.routes(), &listed, &self.descriptors);
        let routes = routes.map_err(|error| StartError::Descriptors(error.into()))?;
        let routes = gate.routes_with(routes, &self.services);
        let incoming = gate.incoming(annulus_daemon::listener::sockets(listener));
        let serving = annulus_daemon::listener::serve(routes, incoming, stopping.clone());
        let stopped = async {
            stop.await;
            health.begin_stop();
            stopping.cancel();
            std::future::pending::<Infallible>().await
        };
        tokio::select! {
            served = serving => served.map_err(|error| StartError::Listen(io::Error::other(error))),
            reason = health.failed() => Err(StartError::Listen(io::Error::other(reason))),
            never = stopped => match never {},
        }
    }

    fn registry(&self, gate: &Gate) -> Registry {
        let mut registry = Registry::default();
        self.node.metrics.register(&mut registry);
        self.layer.register(&mut registry);
        gate.register(registry.sub_registry_with_prefix("annulus"));
        let client = self.node.client.clone();
        annulus_client::Metrics::new(move || vec![client.clone()]).register(&mut registry);
        registry
    }
}

impl fmt::Debug for Server {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Server").field(&self.services).finish()
    }
}

fn encode(registry: &Registry) -> String {
    let mut page = String::new();
    text::encode(&mut page, registry).expect("writing to a string cannot fail");
    page
}
