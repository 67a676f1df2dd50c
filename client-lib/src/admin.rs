//! The admin API client, with failover between servers.
//!
//! Requests and responses are the protobuf types of [`crate::v1`]. This module adds server
//! selection, deadlines and error classification:
//!
//! ```text
//!   try endpoints in random order, recently failed ones last
//!     no response within `patience`   -> also call the next one (the first may still respond)
//!     unreachable, no leader, error   -> call the next one; if all fail, back off and repeat
//!     rejected, invalid               -> return the error
//! ```
//!
//! Every attempt of a mutation carries the same request ID. The servers deduplicate by that ID, so a
//! retried mutation is applied once (the invariant EXACTLY-ONCE).
//!
//! Before a mutation, the client checks that its endpoints belong to one cluster. See
//! [`AdminClient::check_endpoints`] and [`AdminClient::with_cluster_id`].

use std::{
    collections::BTreeMap,
    fmt::Display,
    sync::{Arc, atomic::AtomicU64},
    time::Duration,
};

use annulus_proto::v1;
use annulus_ring::{ClusterId, Endpoint};
use bytes::Bytes;

use crate::{
    config::parse_endpoints, dial::Dial, endpoints::Endpoints, error::ConfigError, random::Random,
};

mod access;
mod backup;
mod balance;
mod changes;
mod cluster;
mod config;
mod details;
mod discovery;
mod error;
mod external;
mod failover;
mod housekeeping;
mod identity;
mod nodes;
mod pauses;
mod plans;
mod recovery;
mod repartition;
mod rings;
mod servers;
mod snapshots;
mod upgrade;
mod wire;

pub use config::AdminConfig;
pub use details::ErrorDetails;
pub use error::AdminError;

use failover::{CallMode, Method};
use identity::Connection;
use parking_lot::{Mutex, MutexGuard};

/// The consistency level of a read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Read {
    /// Goes through the leader, and reflects every change committed before the call.
    #[default]
    Linearizable,
    /// Returns the responding server's local state, which may be stale. The response includes its age.
    Local,
}

impl From<Read> for i32 {
    fn from(read: Read) -> Self {
        match read {
            Read::Linearizable => v1::ReadMode::Linearizable.into(),
            Read::Local => v1::ReadMode::Local.into(),
        }
    }
}

/// Calls the `Admin` and `Mover` services. Cheap to clone; clones share connections.
#[derive(Clone, Debug)]
pub struct AdminClient {
    config: AdminConfig,
    endpoints: Endpoints,
    connections: Arc<Mutex<BTreeMap<Endpoint, Arc<Connection>>>>,
    /// The only cluster that the client may use.
    expected: Option<ClusterId>,
    /// Whether reads compare the endpoints' clusters, as mutations do.
    checks_reads: bool,
    /// The cluster that listed the learned endpoints.
    learned_from: Arc<Mutex<Option<ClusterId>>>,
    random: Arc<Random>,
    reason: Option<Arc<str>>,
    mutations: Arc<AtomicU64>,
}

impl AdminClient {
    /// Creates a client with default settings. Endpoints are `host:port`, with or without `http://`. Does
    /// not connect yet.
    ///
    /// # Errors
    /// [`ConfigError`], which names what is wrong.
    pub fn new(endpoints: impl IntoIterator<Item = impl Display>) -> Result<Self, ConfigError> {
        Self::start(AdminConfig::new(parse_endpoints(endpoints)?))
    }

    /// Creates a client from `config`. Does not connect yet.
    ///
    /// # Errors
    /// [`ConfigError`] from [`AdminConfig::validate`].
    pub fn start(config: AdminConfig) -> Result<Self, ConfigError> {
        config.validate()?;
        let random = Arc::new(Random::new(config.seed));
        let endpoints = Endpoints::new(config.endpoints.clone(), Arc::clone(&random));
        Ok(Self::from_parts(config, endpoints, random))
    }

    /// A client that shares a watch's endpoints, and so the servers that it learns. `None` if there are none.
    pub(crate) fn sharing(endpoints: &Endpoints, dial: Dial, random: &Arc<Random>) -> Option<Self> {
        let config = AdminConfig {
            dial,
            ..AdminConfig::new(endpoints.configured().to_vec())
        };
        config.validate().ok()?;
        Some(Self::from_parts(
            config,
            endpoints.clone(),
            Arc::clone(random),
        ))
    }

    fn from_parts(config: AdminConfig, endpoints: Endpoints, random: Arc<Random>) -> Self {
        Self {
            config,
            endpoints,
            connections: Arc::default(),
            expected: None,
            checks_reads: false,
            learned_from: Arc::default(),
            reason: None,
            mutations: Arc::default(),
            random,
        }
    }

    /// Sets the timeout of each call, including all attempts.
    #[must_use]
    pub fn with_deadline(mut self, deadline: Duration) -> Self {
        self.config.deadline = deadline;
        self
    }

    /// Makes the client increment `counter` for each successful mutation. Code that makes several calls can
    /// then tell whether it changed anything before it failed.
    #[must_use]
    pub fn with_mutation_counter(mut self, counter: Arc<AtomicU64>) -> Self {
        self.mutations = counter;
        self
    }

    /// Generates a request ID, for callers that retry a mutation themselves.
    #[must_use]
    pub fn request_id(&self) -> Bytes {
        Bytes::copy_from_slice(&self.random.id())
    }

    /// Generates a request ID unless the caller supplied one.
    fn ensure_request_id(&self, request_id: &mut Bytes) {
        if request_id.is_empty() {
            *request_id = self.request_id();
        }
    }

    async fn read<Q: Clone + Send + Sync, A: Send + 'static>(
        &self,
        request: Q,
        call: Method<Q, A>,
    ) -> Result<A, AdminError> {
        Ok(self.ask(CallMode::Read, request, call).await?.1)
    }

    async fn mutate<Q: Clone + Send + Sync, A: Send + 'static>(
        &self,
        request: Q,
        call: Method<Q, A>,
    ) -> Result<A, AdminError> {
        Ok(self.ask(CallMode::Mutation, request, call).await?.1)
    }

    fn connections(&self) -> MutexGuard<'_, BTreeMap<Endpoint, Arc<Connection>>> {
        self.connections.lock()
    }
}
