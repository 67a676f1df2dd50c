//! Lossless handover for a service on an exclusive ring.
//!
//! The application keeps its data by slot and implements [`State`]. [`Ownership`] handles the sidecar's
//! hooks and decides where each request runs. [`Ownership::layer`] does both for an axum or tonic
//! server, and other protocols call [`Ownership::admit`]. `docs/services/hooks.md` specifies the rules.

mod admission;
mod body;
mod connect;
mod error;
mod flight;
mod forward;
mod hooks;
mod layer;
mod lease;
mod line;
mod peers;
mod permit;
pub mod protocol;
mod release;
mod respond;
#[doc(hidden)]
pub mod secret;
mod shutdown;
mod stop;
mod table;
mod tally;
mod transfer;
mod upgrade;
mod worker;

use std::{fmt, sync::Arc, time::Duration};

use annulus_ring::{Endpoint, Slot};
use bytes::Bytes;

pub use admission::{Admission, Origin};
pub use annulus_security::rustls;
pub use error::Error;
#[doc(hidden)]
pub use error::explain;
pub use layer::{OwnershipLayer, OwnershipService};
pub use peers::Peers;
pub use permit::Permit;
pub use protocol::Source;
pub use worker::{Token, Worker};

use forward::Forwarder;
use peers::HttpPeers;
use protocol::{Call, Reply, Term};
use table::SharedTable;

/// An application's data, by slot. The defaults suit a service whose data is in a shared database.
///
/// Imports and deletions run one at a time, and never beside a request for their slot.
pub trait State: Send + Sync + 'static {
    /// Encodes a slot in less than 4 GiB, or returns no bytes if it is empty. Requests for the slot
    /// may be running. Equal state should give equal bytes, so that the final copy can skip it.
    fn export(&self, slot: Slot) -> impl Future<Output = Result<Bytes, Error>> + Send {
        let _ = slot;
        async { Ok(Bytes::new()) }
    }

    /// Loads another node's nonempty export into a slot that has just been deleted. The default fails, so that
    /// the state stays on the other node.
    fn import(&self, slot: Slot, bytes: Bytes) -> impl Future<Output = Result<(), Error>> + Send {
        let _ = (slot, bytes);
        async { Err("the source exported state, but this service has no `State::import`".into()) }
    }

    /// Whether all state is in a database, so that a restart loses none. A loss is reported otherwise.
    fn is_stateless(&self) -> bool {
        false
    }

    /// Deletes a slot's state, which may already be empty.
    fn delete(&self, slot: Slot) -> impl Future<Output = Result<(), Error>> + Send {
        let _ = slot;
        async { Ok(()) }
    }
}

/// No state to hand over.
impl State for () {
    fn is_stateless(&self) -> bool {
        true
    }
}

/// Settings of an [`Ownership`].
#[derive(Clone)]
#[non_exhaustive]
pub struct Options {
    /// The path of the hooks, equal on every node and to the sidecar's `--hooks`. Default `/annulus`.
    pub prefix: String,
    /// How long a request may wait for a handover, a lease or newer routes. Default 10 s.
    pub hold: Duration,
    /// The ID of this process, which must differ after a restart. Default: random.
    pub instance: Option<String>,
    /// The transport for copies from other nodes. Default: HTTP/1.1.
    pub peers: Option<Arc<dyn Peers>>,
    /// Turns on the routing of WebSockets and other upgrades, and the closing of requests: this long after
    /// [`Permit::leaving`], or at once if the slot or the lease is lost. Default: off, so a WebSocket with a key
    /// is refused with 403.
    pub grace: Option<Duration>,
    /// How long a forwarded request may wait for its response to start. Default: until the owner is marked down.
    pub forward_timeout: Option<Duration>,
    /// TLS for forwarding and copies. A peer's certificate must name the host of its address. Default: plaintext,
    /// in which a copy from another host needs `ANNULUS_INSECURE_SECRETS=1`.
    pub tls: Option<Arc<rustls::ClientConfig>>,
    /// The secrets of which a hook needs one, separated by commas. Default: `ANNULUS_HOOK_SECRET`.
    pub hook_secret: Option<String>,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            prefix: "/annulus".to_owned(),
            hold: Duration::from_secs(10),
            instance: None,
            peers: None,
            grace: None,
            forward_timeout: None,
            tls: None,
            hook_secret: None,
        }
    }
}

impl fmt::Debug for Options {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Options")
            .field("prefix", &self.prefix)
            .field("hold", &self.hold)
            .field("grace", &self.grace)
            .field("forward_timeout", &self.forward_timeout)
            .field("instance", &self.instance)
            .finish_non_exhaustive()
    }
}

/// The slots that this process may serve, and their handover. Clones share one state.
///
/// It is an `annulus_sidecar::Service`, so that crate can also run the sidecar in this process.
pub struct Ownership<S> {
    inner: Arc<Inner<S>>,
}

struct Inner<S> {
    address: Endpoint,
    state: S,
    instance: String,
    /// The prefix of the hooks, with a slash at both ends.
    base: String,
    hold: Duration,
    grace: Option<Duration>,
    forwarder: Forwarder,
    peers: Arc<dyn Peers>,
    /// Whether other nodes are known to reach `address` over TCP.
    uses_tcp: bool,
    /// Whether copies from other hosts fail, because they would carry the secret in plaintext.
    is_local_only: bool,
    table: Arc<SharedTable>,
    lines: Arc<line::Lines>,
    secrets: secret::Secrets,
    /// Held during every import and deletion, so that `attach` can wait for them.
    writing: tokio::sync::Mutex<()>,
}

impl<S> Clone for Ownership<S> {
    fn clone(&self) -> Self {
        let inner = Arc::clone(&self.inner);
        Self { inner }
    }
}

impl<S> fmt::Debug for Ownership<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Ownership")
            .field("address", &self.inner.address)
            .field("instance", &self.inner.instance)
            .finish_non_exhaustive()
    }
}

impl<S: State> Ownership<S> {
    /// A service at `address` that serves no slot yet.
    pub fn new(address: Endpoint, state: S) -> Self {
        Self::with_options(address, state, Options::default())
    }

    /// Like [`Self::new`], with other settings.
    pub fn with_options(address: Endpoint, state: S, options: Options) -> Self {
        let base = match options.prefix.trim_matches('/') {
            "" => "/".to_owned(),
            path => format!("/{path}/"),
        };
        let forwarder = Forwarder::new(&options);
        let uses_tcp = options.peers.is_none();
        let is_local_only = uses_tcp && options.tls.is_none() && !secret::allows_plaintext();
        let peers: Arc<dyn Peers> = match options.peers {
            Some(peers) => peers,
            None => Arc::new(HttpPeers::new(&base, options.tls.as_deref(), is_local_only)),
        };
        let random = || format!("{:032x}", rand::random::<u128>());
        let inner = Arc::new(Inner {
            address,
            state,
            instance: options.instance.unwrap_or_else(random),
            base,
            hold: options.hold,
            grace: options.grace,
            forwarder,
            peers,
            uses_tcp,
            is_local_only,
            table: Arc::default(),
            lines: Arc::default(),
            secrets: secret::Secrets::load(options.hook_secret.as_deref()),
            writing: tokio::sync::Mutex::new(()),
        });
        Self { inner }
    }

    /// The application's data.
    #[must_use]
    pub fn state(&self) -> &S {
        &self.inner.state
    }

    /// The slots that are served now, in order, with their terms. Empty while the lease has expired.
    /// Only a [`Permit`] keeps a slot from moving. O(slots).
    #[must_use]
    pub fn served(&self) -> Vec<(Slot, Term)> {
        let table = self.inner.table.lock();
        if !table.has_lease() {
            return Vec::new();
        }
        let records = table.slots.iter();
        records
            .filter_map(|(slot, record)| Some((*slot, record.served_term()?)))
            .collect()
    }
}

impl<S: State> Ownership<S> {
    /// Runs a hook. Its transfers carry `secret`.
    async fn hook(&self, call: Call, secret: Option<http::HeaderValue>) -> Result<Reply, Error> {
        match call {
            Call::Lease(_) | Call::Routes(_) => self.clone().run_hook(call).await,
            // The caller may drop this future, which must not interrupt an import or a deletion.
            _ => tokio::spawn(peers::SECRET.scope(secret, self.clone().run_hook(call))).await?,
        }
    }
}

/// For a sidecar in the same process.
#[doc(hidden)]
impl<S: State> Ownership<S> {
    pub fn service_address(&self) -> &Endpoint {
        &self.inner.address
    }

    pub fn uses_tcp(&self) -> bool {
        self.inner.uses_tcp
    }

    pub fn instance_id(&self) -> &str {
        &self.inner.instance
    }

    pub async fn local_hook(&self, call: Call) -> Result<Reply, Error> {
        let secret = self.inner.secrets.sent()?;
        // A service whose peers could never copy from it must not take slots.
        if self.inner.uses_tcp {
            self.inner.secrets.check(secret.as_ref())?;
        }
        self.hook(call, secret).await
    }
}

#[cfg(test)]
mod tests;
