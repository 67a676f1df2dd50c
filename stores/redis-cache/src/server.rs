//! One Redis-protocol server: its connections, and the commands that need no epoch check. Calls block.

use std::{
    net::ToSocketAddrs as _,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use annulus_agent::cache::Clock;
use redis::{
    Client, Connection, ConnectionAddr, ConnectionInfo, ConnectionLike as _, InfoDict,
    IntoConnectionInfo as _, RedisError, RedisResult, cmd, io::tcp::TcpSettings,
};

use parking_lot::{Mutex, MutexGuard};
use tracing::warn;

use crate::{
    fence::COPY_KEY,
    load::Tally,
    outage::Outage,
    plaintext,
    session::{Identity, Session, former_replid},
    tls::RedisTls,
    usage,
};

/// The prefix of the keys that this crate reserves in every server.
pub(crate) const RESERVED_PREFIX: &[u8] = b"annulus:";
/// The `COUNT` of one `SCAN` call.
const BATCH: usize = 500;
const TIMEOUT: Duration = Duration::from_secs(5);
/// The most idle connections kept in the pool.
const MAX_IDLE_CONNECTIONS: usize = 8;
/// The minimum interval at which [`Server::reconnect`] takes effect.
const REDIAL_INTERVAL: Duration = Duration::from_secs(1);
/// How long a server must lack a valid fence before a client warns. A restart takes less.
const UNFENCED_WARNING_DELAY: Duration = Duration::from_secs(5);
/// How long reads use the script after the server refused a transaction.
const FALLBACK_DURATION: Duration = Duration::from_secs(5);

/// A failed call to a Redis server.
#[derive(Debug, thiserror::Error)]
#[error(
    "redis server {url}: cannot {doing}: {source}{}{}",
    if .source.is_timeout() { "; it did not answer in time" } else { "" },
    if *.unanswered { "; the write may still be applied" } else { "" }
)]
pub struct ServerError {
    url: String,
    doing: &'static str,
    source: RedisError,
    unanswered: bool,
    /// Whether a retry is pointless, although the connection failed.
    is_final: bool,
}

impl ServerError {
    /// Whether a write was sent and got no reply. It can still arrive, even after a later write.
    pub(crate) fn is_unanswered(&self) -> bool {
        self.unanswered
    }

    pub(crate) fn is_loading(&self) -> bool {
        self.source.code() == Some("LOADING")
    }

    /// Whether the server runs, but a password, an ACL, a certificate or its client limit keeps the caller out.
    pub(crate) fn is_access_denied(&self) -> bool {
        // These errors of Redis and rustls arrive without a code of their own.
        const UNCODED: [&str; 5] = [
            "ACL failure in script",
            "The user executing the script",
            "max number of clients",
            "invalid peer certificate",
            "received fatal alert",
        ];
        let text = self.source.to_string();
        self.source.kind() == redis::ErrorKind::AuthenticationFailed
            || matches!(
                self.source.code(),
                Some("NOAUTH" | "WRONGPASS" | "NOPERM" | "DENIED")
            )
            || UNCODED.iter().any(|part| text.contains(part))
    }

    /// Whether a script has run for so long that the server refuses other commands.
    pub(crate) fn is_busy(&self) -> bool {
        self.source.code() == Some("BUSY")
    }

    pub(crate) fn is_disconnect(&self) -> bool {
        self.source.is_io_error()
            || self
                .source
                .detail()
                .is_some_and(|text| text.starts_with("Protocol error"))
    }

    pub(crate) fn is_transient(&self) -> bool {
        self.is_loading() || self.is_busy() || (self.is_unreachable() && !self.is_final)
    }

    /// Whether the connection failed or timed out.
    pub(crate) fn is_unreachable(&self) -> bool {
        self.source.is_io_error()
    }

    pub(crate) fn give_up(&mut self) {
        self.is_final = true;
    }
}

/// A connection pool for one Redis server.
pub(crate) struct Server {
    /// The URL for messages, without credentials.
    url: String,
    info: ConnectionInfo,
    tls: RedisTls,
    /// Has the last certificates that worked.
    client: Mutex<Client>,
    idle: Mutex<Vec<Session>>,
    history: Mutex<History>,
    tally: Mutex<Tally>,
    pub outage: Outage,
    /// Needs [`Self::read_clock`] before a translation.
    pub clock: Clock,
    /// Script calls that moved entries, which are not client load.
    transfer_calls: Arc<AtomicU64>,
}

#[derive(Default)]
struct History {
    reconnected: Option<Instant>,
    fell_back: Option<Instant>,
    /// Since when every request has found no valid fence, and whether that was logged.
    unfenced: Option<(Instant, bool)>,
}

/// What the agent reads from `INFO` at each check.
#[derive(Clone, Debug)]
pub(crate) struct Inspection {
    pub identity: Identity,
    /// Set after a promotion, or a start from a file with an ID. Redis forgets it when it frees its replication backlog.
    pub former_replid: Option<String>,
    /// Whether this process has received data from a primary. Redis tells from version 7.0.
    pub has_replicated: Option<bool>,
    pub eviction_policy: String,
    /// Commands refused for lack of memory since the server started.
    pub oom_errors: u64,
    /// Keys evicted from all databases since the server started.
    pub evicted_keys: u64,
    /// The `maxmemory` in bytes, or `u64::MAX` without one.
    pub memory_limit: u64,
    /// Whether the server evicts every key at once.
    pub is_starved: bool,
}

impl std::fmt::Debug for Server {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Server").field(&self.url).finish()
    }
}

impl Server {
    /// Accepts `host:port`, or a `redis://` or `rediss://` URL. Connects on first use.
    pub(crate) fn new(address: &str, tls: &RedisTls) -> Result<Self, ServerError> {
        let url = match address.contains("://") {
            true => address.to_owned(),
            false => format!("redis://{address}"),
        };
        let shown = redact(&url);
        let error = |doing, source| ServerError {
            url: shown.clone(),
            doing,
            source,
            unanswered: false,
            is_final: false,
        };
        let unparsed = |source| error("parse its address", source);
        let info = url.into_connection_info().map_err(unparsed)?;
        let info = info.set_tcp_settings(TcpSettings::default().set_nodelay(true));
        let client = tls
            .client(info)
            .map_err(|source| error("set up TLS", source))?;
        Ok(Self {
            url: shown,
            info: client.get_connection_info().clone(),
            tls: tls.clone(),
            client: Mutex::new(client),
            idle: Mutex::default(),
            history: Mutex::default(),
            tally: Mutex::default(),
            outage: Outage::default(),
            clock: Clock::default(),
            transfer_calls: Arc::default(),
        })
    }

    /// Another pool of connections to the same server.
    pub(crate) fn second_pool(&self) -> Self {
        Self {
            url: self.url.clone(),
            info: self.info.clone(),
            tls: self.tls.clone(),
            client: Mutex::new(self.client.lock().clone()),
            idle: Mutex::default(),
            history: Mutex::default(),
            tally: Mutex::default(),
            outage: Outage::default(),
            clock: Clock::default(),
            transfer_calls: self.transfer_calls.clone(),
        }
    }

    /// Opens a connection outside the pool.
    pub(crate) fn connect(&self) -> RedisResult<Session> {
        // The library's own `SELECT` would drop an error's code, such as `BUSY`.
        let settings = self.info.redis_settings().clone().set_db(0);
        let info = self.info.clone().set_redis_settings(settings);
        let mut connection = match plaintext::confined(&info, &self.tls) {
            Some(place) => connect_on_this_host(&info, place)?,
            None => self.connect_anywhere(info)?,
        };
        connection.set_read_timeout(Some(TIMEOUT))?;
        connection.set_write_timeout(Some(TIMEOUT))?;
        if self.database() != 0 {
            cmd("SELECT").arg(self.database()).exec(&mut connection)?;
        }
        Ok(Session::new(connection))
    }

    fn connect_anywhere(&self, info: ConnectionInfo) -> RedisResult<Connection> {
        let connect = |client: &Client| client.get_connection_with_timeout(TIMEOUT);
        let renewed = self.tls.client(info).and_then(|client| {
            let connection = connect(&client)?;
            *self.client.lock() = client;
            Ok(connection)
        });
        match renewed {
            // An issuer may be halfway through replacing the files.
            Err(error) if self.tls.has_files() && !error.is_timeout() => {
                let last = self.client.lock().clone();
                connect(&last).map_err(|_| error)
            }
            result => result,
        }
    }

    /// Opens and closes a connection. That fails if a certificate has expired or `maxclients` is reached.
    pub(crate) fn dial(&self) -> Result<(), ServerError> {
        let dialed = self.connect().and_then(|mut session| session.refresh());
        dialed.map_err(|source| self.error("open a new connection", source))
    }

    /// Drops the idle connections, which may lead to another server, so that the name is resolved again.
    pub(crate) fn reconnect(&self) {
        let last = &mut self.history.lock().reconnected;
        if last.is_none_or(|last| last.elapsed() >= REDIAL_INTERVAL) {
            *last = Some(Instant::now());
            self.idle.lock().clear();
        }
    }

    /// Records whether a request found a valid fence. Reads without one only miss, so this logs the cause.
    pub(crate) fn note_fence(&self, found: bool) {
        if found {
            self.history.lock().unfenced = None;
            return;
        }
        self.reconnect();
        let mut history = self.history.lock();
        let (since, logged) = history.unfenced.get_or_insert((Instant::now(), false));
        if !*logged && since.elapsed() >= UNFENCED_WARNING_DELAY {
            *logged = true;
            warn!(
                server = self.url,
                "the Redis server has no fence of its node, so reads miss; check the node's agent, \
                 and the server's address, database and role"
            );
        }
    }

    /// Makes reads use the script for a while.
    pub(crate) fn fall_back(&self) {
        self.history.lock().fell_back = Some(Instant::now());
    }

    pub(crate) fn has_fallen_back(&self) -> bool {
        let fell_back = self.history.lock().fell_back;
        fell_back.is_some_and(|at| at.elapsed() < FALLBACK_DURATION)
    }

    pub(crate) fn tally(&self) -> MutexGuard<'_, Tally> {
        self.tally.lock()
    }

    pub(crate) fn count_transfer_call(&self) {
        self.transfer_calls.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn take_transfer_calls(&self) -> u64 {
        self.transfer_calls.swap(0, Ordering::Relaxed)
    }

    /// The URL, without credentials.
    pub(crate) fn url(&self) -> &str {
        &self.url
    }

    /// The parsed address, with its credentials.
    pub(crate) fn info(&self) -> &ConnectionInfo {
        &self.info
    }

    pub(crate) fn database(&self) -> i64 {
        self.info.redis_settings().db()
    }

    pub(crate) fn uses_tls(&self) -> bool {
        let address = self.info.addr();
        matches!(address, ConnectionAddr::TcpTls { .. })
    }

    /// The server's TCP address, or `None` for a Unix socket.
    pub(crate) fn host_and_port(&self) -> Option<(&str, u16)> {
        match self.info.addr() {
            ConnectionAddr::Tcp(host, port) | ConnectionAddr::TcpTls { host, port, .. } => {
                Some((host, *port))
            }
            _ => None,
        }
    }

    /// Runs `call` on a pooled connection, and again on a new one if the pooled one was closed.
    pub(crate) fn with<T>(
        &self,
        doing: &'static str,
        call: impl Fn(&mut Connection) -> RedisResult<T>,
    ) -> Result<T, ServerError> {
        self.with_session(doing, |session| call(&mut session.connection))
    }

    /// As [`Self::with`], for calls that need pipelines or the server's identity.
    pub(crate) fn with_session<T>(
        &self,
        doing: &'static str,
        call: impl Fn(&mut Session) -> RedisResult<T>,
    ) -> Result<T, ServerError> {
        let kept = self.idle.lock().pop();
        // A restart or the server's idle timeout closes pooled connections unnoticed.
        kept.map(|session| self.run(session, &call))
            .filter(|result| !result.as_ref().is_err_and(is_closed))
            .unwrap_or_else(|| self.run(self.connect()?, &call))
            .map_err(|source| self.error(doing, source))
    }

    /// Runs `call` at most once. A repeat could succeed while the first request is still in the
    /// network, and that request would then undo a later write.
    pub(crate) fn once<T>(
        &self,
        doing: &'static str,
        call: impl Fn(&mut Session) -> RedisResult<T>,
    ) -> Result<T, ServerError> {
        let session = self.live().map_err(|source| self.error(doing, source))?;
        self.run(session, call).map_err(|source| {
            if is_closed(&source) {
                self.idle.lock().clear();
            }
            ServerError {
                unanswered: source.is_io_error(),
                ..self.error(doing, source)
            }
        })
    }

    /// A connection that is new or was checked just now.
    fn live(&self) -> RedisResult<Session> {
        let refresh = |mut session: Session| session.refresh().map(|()| session);
        let kept = self.idle.lock().pop();
        kept.map(refresh)
            .filter(|result| !result.as_ref().is_err_and(is_closed))
            .unwrap_or_else(|| refresh(self.connect()?))
    }

    /// Drops the connection after an error, or the next call could read this call's responses.
    fn run<T>(
        &self,
        mut session: Session,
        call: impl Fn(&mut Session) -> RedisResult<T>,
    ) -> RedisResult<T> {
        let done = call(&mut session)?;
        let mut idle = self.idle.lock();
        if idle.len() < MAX_IDLE_CONNECTIONS && session.connection.is_open() {
            idle.push(session);
        }
        Ok(done)
    }

    pub(crate) fn error(&self, doing: &'static str, source: RedisError) -> ServerError {
        ServerError {
            url: self.url.clone(),
            doing,
            source,
            unanswered: false,
            is_final: false,
        }
    }

    /// Reads the server's clock if that is due. An agent's ACL forbids `TIME`.
    pub(crate) fn read_clock(&self) -> Result<(), ServerError> {
        for _ in (0..Clock::MAX_READINGS).take_while(|_| self.clock.is_due()) {
            self.with("read its clock", |connection| {
                let asked = Clock::now();
                let info: InfoDict = cmd("INFO").arg("server").query(connection)?;
                let micros = info.get::<i64>("server_time_usec");
                self.clock
                    .observe(asked, micros.map_or(asked, |micros| micros / 1_000));
                Ok(())
            })?;
        }
        Ok(())
    }

    /// Fails unless the server is a standalone primary.
    pub(crate) fn inspect(&self) -> Result<Inspection, ServerError> {
        self.with("use it", |connection| {
            let info: InfoDict = cmd("INFO").query(connection)?;
            let field = |name| info.get::<String>(name).unwrap_or_default();
            let problem = if field("cluster_enabled") == "1" {
                "it runs in cluster mode, expected a standalone server"
            } else if field("run_id").is_empty() {
                "INFO has no run_id, so restarts cannot be detected"
            } else if let Some(identity) = Identity::of(field("run_id"), &info) {
                return Ok(Ok(Inspection {
                    identity,
                    former_replid: former_replid(&info),
                    has_replicated: info
                        .get::<u64>("total_net_repl_input_bytes")
                        .map(|bytes| bytes > 0),
                    eviction_policy: field("maxmemory_policy"),
                    oom_errors: usage::count(&info, "errorstat_OOM", "count=").unwrap_or(0),
                    is_starved: usage::is_starved(&info),
                    evicted_keys: info.get("evicted_keys").unwrap_or(0),
                    memory_limit: info
                        .get::<u64>("maxmemory")
                        .filter(|limit| *limit > 0)
                        .unwrap_or(u64::MAX),
                }));
            } else {
                "it is not a primary; promote it with REPLICAOF NO ONE, or remove its node"
            };
            Ok(Err(problem))
        })?
        .map_err(|problem| self.error("use it", std::io::Error::other(problem).into()))
    }

    /// Tries the commands that moving entries needs. Returns the first one that the server rejects, and
    /// its error.
    pub(crate) fn preflight(&self) -> Result<Option<(String, String)>, ServerError> {
        let args = (include_str!("../lua/preflight.lua"), 1, "annulus:check");
        self.with("run a script", |connection| {
            cmd("EVAL").arg(args).query(connection)
        })
    }

    /// One page of the keys that are not reserved, and the cursor of the next, which is 0 at the end. A whole
    /// scan starts at 0, and returns each key at least once.
    pub(crate) fn scan(&self, cursor: u64) -> Result<(u64, Vec<Vec<u8>>), ServerError> {
        let (next, mut keys): (u64, Vec<Vec<u8>>) = self.with("scan its keys", |connection| {
            cmd("SCAN").arg((cursor, "COUNT", BATCH)).query(connection)
        })?;
        keys.retain(|key| !key.starts_with(RESERVED_PREFIX));
        Ok((next, keys))
    }

    /// Deletes the matching keys of one page. Returns the next cursor, and their number.
    pub(crate) fn purge_page(
        &self,
        cursor: u64,
        matches: impl Fn(&[u8]) -> bool,
    ) -> Result<(u64, usize), ServerError> {
        let (next, mut keys) = self.scan(cursor)?;
        keys.retain(|key| matches(key));
        if keys.is_empty() {
            return Ok((next, 0));
        }
        let unlink = |connection: &mut Connection| cmd("UNLINK").arg(&keys).query(connection);
        Ok((next, self.with("delete entries", unlink)?))
    }

    /// Deletes the matching keys in one scan, without pauses, and returns their number.
    pub(crate) fn purge(&self, matches: impl Fn(&[u8]) -> bool) -> Result<usize, ServerError> {
        let (mut cursor, mut count) = (0, 0);
        loop {
            let (next, deleted) = self.purge_page(cursor, &matches)?;
            (cursor, count) = (next, count + deleted);
            if cursor == 0 {
                return Ok(count);
            }
        }
    }

    /// The hits and misses of lookups in incoming slots during this transition.
    pub(crate) fn probes(&self) -> Result<(u64, u64), ServerError> {
        let (hits, misses): (Option<u64>, Option<u64>) =
            self.with("read the hit ratio", |connection| {
                cmd("HMGET")
                    .arg((COPY_KEY, "hits", "misses"))
                    .query(connection)
            })?;
        Ok((hits.unwrap_or(0), misses.unwrap_or(0)))
    }
}

/// Tries each address of `place` that belongs to this host.
fn connect_on_this_host(info: &ConnectionInfo, place: (&str, u16)) -> RedisResult<Connection> {
    let refused = |reason: plaintext::ExposedPassword| {
        let kind = redis::ErrorKind::InvalidClientConfig;
        RedisError::from((kind, "not connecting", reason.to_string()))
    };
    let mut result = Err(refused(plaintext::ExposedPassword));
    for address in plaintext::own_addresses(place.to_socket_addrs()?).map_err(refused)? {
        let address = ConnectionAddr::Tcp(address.ip().to_string(), address.port());
        result = Client::open(info.clone().set_addr(address))?.get_connection_with_timeout(TIMEOUT);
        if !result.as_ref().is_err_and(RedisError::is_io_error) {
            break;
        }
    }
    result
}

fn is_closed(error: &RedisError) -> bool {
    error.is_io_error() && !error.is_timeout()
}

/// A Redis address without the parts that can hold a password, even if it is malformed.
pub(crate) fn redact(address: &str) -> String {
    let (scheme, rest) = address
        .split_once("://")
        .filter(|(scheme, _)| !scheme.contains(':'))
        .unwrap_or(("redis", address));
    let (rest, query) = rest.split_once(['?', '#']).unwrap_or((rest, ""));
    let place = rest.rsplit_once('@').map_or(rest, |(_, place)| place);
    let after_host = place
        .rsplit(']')
        .next()
        .and_then(|rest| rest.split_once(':'));
    let has_bad_port =
        after_host.is_some_and(|(_, port)| !port.chars().all(|c| c.is_ascii_digit() || c == '/'));
    if has_bad_port || query.contains('@') {
        return format!("{scheme}://(hidden)");
    }
    format!("{scheme}://{place}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_password_is_never_shown() {
        for address in [
            "user:secret@host:1",
            "redis://:secret@host:x",
            "redis://:secret?secret@host",
            "redis://user:secret",
            ":secret://secret@host",
            "unix:///redis.sock?pass=secret@secret",
            "unix:///redis.sock?pass=secret",
        ] {
            let shown = format!("{:?}", Server::new(address, &RedisTls::default()));
            assert!(!shown.contains("secret"), "{shown}");
        }
        assert_eq!(redact("u:secret@[::1]:6379/0"), "redis://[::1]:6379/0");
    }
}
