//! The listening side: authentication, authorization and limits.

mod accept;
mod authorize;
mod connections;
mod quota;
mod report;
mod request;
mod socket;
mod upload;
mod verifier;

use std::{fmt, io, sync::Arc};

use axum::middleware::{from_fn, map_request};
use futures::{Stream, StreamExt as _, TryStreamExt as _, stream::BoxStream};
use prometheus_client::registry::Registry;
use tokio::net::TcpStream;
use tonic::service::Routes;

use self::{
    accept::ConnectInfo,
    connections::{Authentication, Connections},
    quota::Quotas,
    report::Report,
};
pub use self::{accept::Connection, upload::Upload};
use crate::{Limits, Mode, Tls, requirement::Requirement};

/// Connections for tonic's `serve_with_incoming`.
pub type Incoming = BoxStream<'static, io::Result<Connection>>;

/// Protects one gRPC listener. Use [`Self::incoming`] and [`Self::routes`] together.
///
/// Without TLS, which is the default, it admits everything and applies no limits.
#[derive(Clone, Default)]
pub struct Gate(Option<Arc<Shared>>);

struct Shared {
    tls: Tls,
    limits: Limits,
    ring: Option<String>,
    /// Whether ALPN also offers HTTP/1.1.
    http1: bool,
    connections: Connections,
    quotas: Quotas,
    report: Report,
}

impl Gate {
    /// Creates the access control for the listener of a server or relay.
    #[must_use]
    pub fn new(tls: Option<Tls>, limits: Limits) -> Self {
        Self::build(tls, limits, None, false)
    }

    /// As [`Self::new`], for a listener that also serves HTTP/1.1.
    #[doc(hidden)]
    #[must_use]
    pub fn with_http1(tls: Option<Tls>, limits: Limits) -> Self {
        Self::build(tls, limits, None, true)
    }

    /// Creates the access control for the listener of a data node of `ring`.
    #[must_use]
    pub fn for_ring(tls: Option<Tls>, limits: Limits, ring: &str) -> Self {
        if let Some(tls) = &tls {
            tls.require(Requirement::Ring(ring.to_owned()));
        }
        Self::build(tls, limits, Some(ring.to_owned()), false)
    }

    fn build(tls: Option<Tls>, limits: Limits, ring: Option<String>, http1: bool) -> Self {
        Self(tls.map(|tls| {
            Arc::new(Shared {
                tls,
                limits,
                ring,
                http1,
                connections: Connections::default(),
                quotas: Quotas::new(limits),
                report: Report::new(),
            })
        }))
    }

    /// The credentials, if TLS is configured.
    #[must_use]
    pub fn tls(&self) -> Option<&Tls> {
        self.0.as_ref().map(|gate| &gate.tls)
    }

    /// Performs handshakes concurrently. While the returned stream exists, the gate closes the
    /// connections of peers that are revoked, expired or no longer trusted.
    ///
    /// # Panics
    /// Outside a tokio runtime.
    pub fn incoming(
        &self,
        sockets: impl Stream<Item = io::Result<TcpStream>> + Send + 'static,
    ) -> Incoming {
        match &self.0 {
            Some(gate) => accept::incoming(gate.clone(), sockets.boxed()),
            None => sockets.map_ok(accept::unchecked).boxed(),
        }
    }

    /// Applies the policy to `routes`. Call it last: a service added later is not protected.
    #[must_use]
    pub fn routes(&self, routes: Routes) -> Routes {
        self.routes_with(routes, &[])
    }

    /// As [`Self::routes`], and lets the ring's clients and nodes call `data_services`, which are
    /// full names such as `greeter.Greeter`.
    #[must_use]
    pub fn routes_with(&self, routes: Routes, data_services: &[&str]) -> Routes {
        self.routes_closing(routes, data_services, &[])
    }

    /// As [`Self::routes_with`], and keeps clients from calling the services in `closed`.
    #[must_use]
    pub fn routes_closing(
        &self,
        routes: Routes,
        data_services: &[&str],
        closed: &[&str],
    ) -> Routes {
        let router = routes.into_axum_router();
        let Some(gate) = self.0.clone() else {
            let layer =
                map_request(|request| std::future::ready(accept::expose_addresses(request)));
            return router.layer(layer).into();
        };
        let owned = |names: &[&str]| names.iter().map(|&name| name.to_owned()).collect();
        let services = Arc::new(authorize::Services {
            data: owned(data_services),
            closed_to_clients: owned(closed),
        });
        let layer = from_fn(move |request, next| {
            authorize::serve(
                gate.clone(),
                services.clone(),
                accept::expose_addresses(request),
                next,
            )
        });
        router.layer(layer).into()
    }

    /// Whether this gate would serve the request with these extensions without a certificate.
    #[doc(hidden)]
    #[must_use]
    pub fn admits_as_plaintext(&self, extensions: &http::Extensions) -> bool {
        let info = extensions.get::<ConnectInfo>();
        let authentication = info.and_then(|info| info.session.as_ref()?.authentication.get());
        self.tls().is_none_or(|tls| {
            tls.mode() != Mode::Require
                && matches!(authentication, None | Some(Authentication::Plaintext))
        })
    }

    /// Adds expiry, handshake and denial metrics, if TLS is configured.
    pub fn register(&self, registry: &mut Registry) {
        report::register(self, registry);
    }

    /// The number of calls refused since startup.
    #[must_use]
    pub fn denied_calls(&self) -> u64 {
        self.0
            .as_ref()
            .map_or(0, |gate| gate.report.denied_total.get())
    }

    /// The number of established plaintext connections. Zero if TLS is not configured.
    #[must_use]
    pub fn plaintext_connections(&self) -> usize {
        self.0
            .as_ref()
            .map_or(0, |gate| gate.connections.plaintext())
    }
}

impl fmt::Debug for Gate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Gate").field(&self.tls()).finish()
    }
}
