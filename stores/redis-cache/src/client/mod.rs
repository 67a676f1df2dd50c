//! The cache client. It reads from a key's owner, and writes to every replica that may serve the key.

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, Instant},
};

use annulus_client::{Client, LookupError};
use annulus_ring::{Availability, Endpoint, Epoch, Handle, Lookup, Member, NodeId, Step};
use annulus_util::Backoff;
use bytes::Bytes;
use parking_lot::Mutex;

use crate::{
    request::{Dumped, Rejected, Stamped, Write},
    server::{RESERVED_PREFIX, Server, ServerError},
    tls::RedisTls,
};

mod write;

const TIMEOUT: Duration = Duration::from_secs(5);
const RETRY: (Duration, Duration) = (Duration::from_millis(5), Duration::from_millis(100));
/// Keys in one request or pipeline.
const BATCH: usize = 500;
/// The placeholder for a node's service address in a URL.
pub(crate) const SERVICE: &str = "{service}";

/// Why a call failed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum CacheError {
    /// The client has no snapshot yet, or the key's slot has no owner.
    #[error(transparent)]
    Lookup(#[from] LookupError),
    /// The node publishes no service address, and none was given.
    #[error("no server address is configured for node {node}; add one")]
    UnknownServer {
        /// The node without an address.
        node: NodeId,
    },
    /// No server that may serve the key responded successfully.
    #[error(transparent)]
    Server(#[from] ServerError),
    /// Some replicas missed the write or deletion, and may be stale until a retry or the TTL.
    #[error("{done} of {of} servers applied the request; last error: {source}")]
    Partial {
        /// How many servers applied the request.
        done: usize,
        /// How many servers had to apply it.
        of: usize,
        /// The error from one server that did not.
        source: ServerError,
    },
    /// A server requires a newer snapshot, and none arrived in time.
    #[error(
        "node {node} rejected epoch {epoch} as outdated; check the connection to the control plane"
    )]
    Stale {
        /// The server's node.
        node: NodeId,
        /// The client's epoch.
        epoch: Epoch,
    },
    /// A server's agent did not mark the slot as served in time.
    #[error(
        "the Redis server of node {node} does not serve the slot yet; check that its agent is running and up to date, and the server's address, database and role"
    )]
    Unready {
        /// The server's node.
        node: NodeId,
    },
    /// The key starts with `annulus:`.
    #[error("keys that start with \"annulus:\" are reserved")]
    ReservedKey,
    /// The URL given to [`CacheClient::with_url`] lacks the placeholder.
    #[error("the URL must contain {SERVICE}, as in rediss://user:password@{SERVICE}")]
    NoPlaceholder,
}

/// Routes keys of one cache ring to Redis-protocol servers. A server rejects requests that were routed
/// by an outdated epoch.
///
/// Calls block, and may wait for `ring` to receive a snapshot. In async code, use `spawn_blocking`.
pub struct CacheClient {
    ring: Client,
    servers: BTreeMap<NodeId, Arc<Server>>,
    published: Mutex<BTreeMap<Endpoint, Arc<Server>>>,
    /// The URL template for connections. It may hold a password, so never log it.
    url: String,
    tls: RedisTls,
    timeout: Duration,
    reports_load: bool,
    misses_on_failure: bool,
}

impl std::fmt::Debug for CacheClient {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("CacheClient")
            .field("ring", &self.ring)
            .field("servers", &self.servers)
            .finish_non_exhaustive()
    }
}

impl CacheClient {
    /// A client that uses the ring's service addresses. `servers` overrides them with a `host:port`
    /// or URL per node, and may be empty.
    ///
    /// # Errors
    /// [`CacheError::Server`] if an address is invalid.
    pub fn new(
        ring: Client,
        servers: impl IntoIterator<Item = (NodeId, String)>,
    ) -> Result<Self, CacheError> {
        Self::with_url(ring, SERVICE, RedisTls::default())?.with_servers(servers)
    }

    /// Overrides the addresses of some nodes, each with a `host:port` or a whole URL. They share the client's
    /// [`RedisTls`].
    ///
    /// # Errors
    /// [`CacheError::Server`] if an address is invalid.
    pub(crate) fn with_servers(
        mut self,
        servers: impl IntoIterator<Item = (NodeId, String)>,
    ) -> Result<Self, CacheError> {
        for (node, address) in servers {
            let server = Server::new(&address, &self.tls)?;
            self.servers.insert(node, Arc::new(server));
        }
        Ok(self)
    }

    /// A client that puts each service address into `url`, such as `rediss://user:password@{service}`.
    /// With `redis://` and a password, calls to a server on another host fail unless `tls` has `insecure_secrets`.
    ///
    /// # Errors
    /// [`CacheError::NoPlaceholder`], or [`CacheError::Server`] if the URL or a file is invalid.
    pub fn with_url(ring: Client, url: &str, tls: RedisTls) -> Result<Self, CacheError> {
        if !url.contains(SERVICE) {
            return Err(CacheError::NoPlaceholder);
        }
        // Validates without connecting.
        Server::new(&url.replace(SERVICE, "service:6379"), &tls)?;
        Ok(Self {
            ring,
            servers: BTreeMap::new(),
            published: Mutex::default(),
            url: url.to_owned(),
            tls,
            timeout: TIMEOUT,
            reports_load: true,
            misses_on_failure: false,
        })
    }

    /// Sets how long a call keeps retrying; the default is 5 s. A network operation that has
    /// started has its own limit of 5 s.
    #[must_use]
    pub fn retry_for(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    /// Sets whether the client tells the agents which slots it uses; the default is true. Agents need
    /// that to name hot slots, and the balancer to move them. It adds one `PUBLISH` to a request's
    /// pipeline for each server and second, or 500 keys.
    #[must_use]
    pub fn report_load(mut self, enabled: bool) -> Self {
        self.reports_load = enabled;
        self
    }

    /// Sets whether a read misses whenever no replica can be reached; the default is false. It then does so
    /// only once the owner is marked down, and fails before that.
    #[must_use]
    pub fn miss_on_failure(mut self, enabled: bool) -> Self {
        self.misses_on_failure = enabled;
        self
    }

    /// The value of a key, from its owner or else the next replica. While the slot is being copied, a
    /// hit is also copied to incoming replicas that lack it.
    ///
    /// # Errors
    /// [`CacheError`], except `Partial` and `Unready`.
    pub fn get(&self, key: &[u8]) -> Result<Option<Bytes>, CacheError> {
        Ok(self.get_many(&[key])?.pop().flatten())
    }

    /// The values of `keys`, in order. Takes one request per replica set and 500 keys.
    ///
    /// # Errors
    /// As [`Self::get`].
    pub fn get_many(&self, keys: &[impl AsRef<[u8]>]) -> Result<Vec<Option<Bytes>>, CacheError> {
        let Some(first) = keys.first() else {
            return Ok(Vec::new());
        };
        keys.iter().try_for_each(|key| check_key(key.as_ref()))?;
        self.retry(first.as_ref(), false, |lookup| {
            let mut groups: BTreeMap<&[Handle], Vec<usize>> = BTreeMap::new();
            for (index, key) in keys.iter().enumerate() {
                groups
                    .entry(
                        lookup
                            .route(key.as_ref())
                            .map_err(LookupError::from)?
                            .handles(),
                    )
                    .or_default()
                    .push(index);
            }
            let mut values = vec![None; keys.len()];
            for (replicas, indexes) in groups {
                for indexes in indexes.chunks(BATCH) {
                    let keys = Vec::from_iter(indexes.iter().map(|index| keys[*index].as_ref()));
                    for (index, value) in indexes.iter().zip(self.read(lookup, replicas, &keys)?) {
                        values[*index] = value.map(Bytes::from);
                    }
                }
            }
            Ok(values)
        })
    }

    /// Sets a key on every server that may serve it. Without `ttl` it lives until evicted.
    ///
    /// # Errors
    /// [`CacheError`]. Reads may then return either value. A write that got no reply is not sent
    /// again, and may still be applied after a later one. It fails at once if every replica is marked down
    /// and the owner cannot be reached.
    pub fn set(&self, key: &[u8], value: &[u8], ttl: Option<Duration>) -> Result<(), CacheError> {
        self.set_many(&[(key, value)], ttl)
    }

    /// Sets several keys, with one pipeline per server and 500 keys. The last value of a repeated key
    /// wins. It is not atomic.
    ///
    /// # Errors
    /// As [`Self::set`]. Any of the keys may have been set.
    pub fn set_many(
        &self,
        entries: &[(impl AsRef<[u8]>, impl AsRef<[u8]>)],
        ttl: Option<Duration>,
    ) -> Result<(), CacheError> {
        let ttl_ms = ttl_ms(ttl);
        let writes = entries.iter().map(|(key, value)| {
            let value = value.as_ref();
            (key.as_ref(), Write::Set { value, ttl_ms })
        });
        self.write(writes.collect()).map(drop)
    }

    /// Sets a key unless its owner has it, and returns whether it did. This is no lock: an eviction,
    /// failover or cold move lets a second caller succeed too.
    ///
    /// # Errors
    /// As [`Self::set`].
    pub fn add(&self, key: &[u8], value: &[u8], ttl: Option<Duration>) -> Result<bool, CacheError> {
        let add = Write::Add {
            value,
            ttl_ms: ttl_ms(ttl),
            granted: false,
        };
        self.write([(key, add)].into())
    }

    /// Replaces a key's TTL, or removes it with `None`. Returns whether its owner has the key.
    ///
    /// # Errors
    /// As [`Self::set`].
    pub fn touch(&self, key: &[u8], ttl: Option<Duration>) -> Result<bool, CacheError> {
        let ttl_ms = ttl_ms(ttl);
        self.write([(key, Write::Touch { ttl_ms })].into())
    }

    /// Deletes a key on every server that may serve it. A running copy does not bring it back.
    ///
    /// # Errors
    /// As [`Self::set`].
    pub fn delete(&self, key: &[u8]) -> Result<(), CacheError> {
        self.delete_many(&[key])
    }

    /// Deletes several keys, with one pipeline per server and 500 keys. It is not atomic.
    ///
    /// # Errors
    /// As [`Self::set`]. Any of the keys may have been deleted.
    pub fn delete_many(&self, keys: &[impl AsRef<[u8]>]) -> Result<(), CacheError> {
        let writes = keys.iter().map(|key| (key.as_ref(), Write::Delete));
        self.write(writes.collect()).map(drop)
    }

    /// Runs `attempt` with the newest snapshot each time. Only a write waits for an unreachable server.
    fn retry<T>(
        &self,
        key: &[u8],
        is_write: bool,
        mut attempt: impl FnMut(&Lookup) -> Result<T, CacheError>,
    ) -> Result<T, CacheError> {
        let (start, mut pauses) = (Instant::now(), Backoff::new(RETRY.0, RETRY.1));
        loop {
            let route = self.ring.lookup(key)?;
            let result = attempt(route.lookup());
            let again = match &result {
                Err(CacheError::Stale { .. } | CacheError::Unready { .. }) => true,
                Err(CacheError::Server(source) | CacheError::Partial { source, .. })
                    if (source.is_transient() || source.is_unreachable())
                        && !source.is_unanswered() =>
                {
                    (is_write && source.is_transient())
                        || self.ring.lookup(key)?.epoch() != route.epoch()
                }
                _ => return result,
            };
            self.ring.refresh(route.epoch());
            let left = self.timeout.saturating_sub(start.elapsed());
            if !again || left.is_zero() {
                return result;
            }
            std::thread::sleep(pauses.next_delay().min(left));
        }
    }

    fn read(
        &self,
        lookup: &Lookup,
        replicas: &[Handle],
        keys: &[&[u8]],
    ) -> Result<Vec<Option<Vec<u8>>>, CacheError> {
        let up = replicas.iter().filter(|node| !is_down(lookup, **node));
        let down_owner = replicas.first().filter(|node| is_down(lookup, **node));
        let (mut unready, mut failure) = (false, None);
        for &node in up.chain(down_owner) {
            let (pool, is_down) = (self.server(lookup, node)?, is_down(lookup, node));
            let server = self.stamped(&pool, lookup, node);
            let may_miss = is_down || self.misses_on_failure;
            match pool.unless_dead(is_down, || server.get(keys, is_down)) {
                // A removal does not wait for this node's fence, so it may still admit writers that skip the copy.
                Ok(values) if is_down => return Ok(values),
                Ok(values) => {
                    let hits = keys
                        .iter()
                        .zip(&values)
                        .filter(|(_, value)| value.is_some());
                    self.warm(lookup, server, hits.map(|(key, _)| *key));
                    return Ok(values);
                }
                Err(Rejected::Unready) => unready = true,
                Err(Rejected::Server(error)) if error.is_loading() => unready = true,
                Err(Rejected::Server(error)) if may_miss && error.is_unreachable() => {}
                Err(Rejected::Server(error)) => failure = Some(error),
                Err(stale) => return Err(explain(lookup, node, stale)),
            }
        }
        if let Some(error) = failure.filter(|_| !unready) {
            return Err(error.into());
        }
        self.ring.refresh(lookup.epoch());
        Ok(vec![None; keys.len()])
    }

    /// Probes the incoming replicas for keys that were hits, and copies those they lack.
    fn warm<'a>(&self, lookup: &Lookup, from: Stamped<'_>, hits: impl Iterator<Item = &'a [u8]>) {
        let mut incoming: BTreeMap<Handle, Vec<&[u8]>> = BTreeMap::new();
        for key in hits {
            let sets = lookup.sets(lookup.slot(key));
            if sets.step == Some(Step::Copying) {
                for node in sets.gainers().filter(|node| !is_down(lookup, *node)) {
                    incoming.entry(node).or_default().push(key);
                }
            }
        }
        for (node, keys) in incoming {
            if let Ok(to) = self.server(lookup, node)
                && let Err(error) = copy_missing(from, self.stamped(&to, lookup, node), &keys)
            {
                tracing::debug!(%error, "cannot write an entry to an incoming replica");
            }
        }
    }

    fn server(&self, lookup: &Lookup, handle: Handle) -> Result<Arc<Server>, CacheError> {
        let node = &member(lookup, handle).node_id;
        if let Some(server) = self.servers.get(node) {
            return Ok(server.clone());
        }
        let Some(address) = lookup.service(node) else {
            return Err(CacheError::UnknownServer { node: node.clone() });
        };
        let mut published = self.published.lock();
        if let Some(server) = published.get(address) {
            return Ok(server.clone());
        }
        let members = &lookup.snapshot().members;
        published.retain(|known, _| {
            members
                .iter()
                .any(|member| lookup.service(&member.node_id) == Some(known))
        });
        let server = Arc::new(Server::new(
            &self.url.replace(SERVICE, address.as_str()),
            &self.tls,
        )?);
        published.insert(address.clone(), server.clone());
        Ok(server)
    }

    fn stamped<'a>(&self, server: &'a Server, lookup: &'a Lookup, node: Handle) -> Stamped<'a> {
        let server = server.at(lookup).of(member(lookup, node));
        server.reporting(self.reports_load)
    }
}

fn copy_missing(from: Stamped<'_>, to: Stamped<'_>, keys: &[&[u8]]) -> Result<(), Rejected> {
    for key in to.lacks(keys)? {
        if let Some(Dumped::Entry(entry)) = from.dump(&[key])?.pop() {
            to.restore(&[(Bytes::copy_from_slice(key), entry)])?;
        }
    }
    Ok(())
}

fn ttl_ms(ttl: Option<Duration>) -> u64 {
    ttl.map_or(0, |ttl| {
        u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX).max(1)
    })
}

fn check_key(key: &[u8]) -> Result<(), CacheError> {
    match key.starts_with(RESERVED_PREFIX) {
        true => Err(CacheError::ReservedKey),
        false => Ok(()),
    }
}

pub(crate) fn member(lookup: &Lookup, handle: Handle) -> &Member {
    lookup
        .member(handle)
        .expect("a checked snapshot has a member for every handle")
}

pub(crate) fn is_down(lookup: &Lookup, handle: Handle) -> bool {
    member(lookup, handle).availability == Availability::Down
}

fn explain(lookup: &Lookup, handle: Handle, rejected: Rejected) -> CacheError {
    let (node, epoch) = (member(lookup, handle).node_id.clone(), lookup.epoch());
    match rejected {
        Rejected::Stale => CacheError::Stale { node, epoch },
        Rejected::Unready => CacheError::Unready { node },
        Rejected::Server(error) => error.into(),
    }
}
