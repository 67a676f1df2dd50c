//! A server's settings, with their defaults and validation.

mod initial_cluster;

use std::{
    net::SocketAddr,
    num::{NonZeroU32, NonZeroU64},
    path::PathBuf,
    time::Duration,
};

use annulus_ring::{Endpoint, NameError};
use annulus_security::{Limits, Mode, TlsFiles};
use serde::{Deserialize, Serialize};

pub use self::initial_cluster::InitialCluster;
use crate::raft::Timing;

/// The settings of one control-plane server, in the form of its TOML file.
///
/// Only `server_id`, `listen` and `data_dir` have no default:
///
/// ```
/// let config = annulus_control_plane::Config::from_toml(
///     "server_id = 1\nlisten = '127.0.0.1:7101'\ndata_dir = '/var/lib/annulus'",
/// )?;
/// assert_eq!(config.watch.progress_ms.get(), 5_000);
/// config.validate()?;
/// # Ok::<_, annulus_control_plane::ConfigError>(())
/// ```
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Config {
    /// This server's ID, 1 or more. IDs are never reused: a server that loses its data directory must
    /// rejoin with a new one.
    pub server_id: NonZeroU64,
    /// The address to listen on. Port 0 picks a free port, which `Server::local_addr` returns.
    pub listen: SocketAddr,
    /// The `host:port` at which others reach this server; default: the listen address. Required if the
    /// listen address cannot be dialed, such as `0.0.0.0`.
    #[serde(default)]
    pub advertise: Option<Endpoint>,
    /// The directory for the Raft log, vote and log snapshots. Each server needs its own.
    pub data_dir: PathBuf,
    /// Initialize a cluster of these servers once all of them are running and empty. Has no effect
    /// on a server that belongs to a cluster or is not listed.
    #[serde(default)]
    pub initial_cluster: Option<InitialCluster>,
    /// Allow listening on a non-loopback address without TLS. Anyone who can reach the port can then
    /// change every ring. Default false.
    #[serde(default)]
    pub insecure: bool,
    /// Serve JSON calls in plaintext on a non-loopback address, where every HTTP client on the network can make
    /// them. Default false.
    #[serde(default)]
    pub insecure_json: bool,
    /// The trusted CA certificates, in PEM. Set all three TLS files or none.
    #[serde(default)]
    pub tls_ca: Option<PathBuf>,
    /// This server's certificate. It must have role `server` and cover the advertised host.
    #[serde(default)]
    pub tls_cert: Option<PathBuf>,
    /// The certificate's private key.
    #[serde(default)]
    pub tls_key: Option<PathBuf>,
    /// Whether plaintext is still accepted during a migration to TLS; default `require`.
    #[serde(default, with = "mode_name")]
    pub tls_mode: Option<Mode>,
    /// The address at which to serve `/metrics` over plain HTTP; by default it is not served.
    #[serde(default)]
    pub metrics_listen: Option<SocketAddr>,
    /// Settings of Raft log compaction.
    #[serde(default)]
    pub log: LogConfig,
    /// Settings of watch streams.
    #[serde(default)]
    pub watch: WatchConfig,
    /// Settings of agents' control streams.
    #[serde(default)]
    pub link: LinkConfig,
    /// Limits on the resources that callers may use.
    #[serde(default)]
    pub limits: LimitConfig,
    /// Raft's timers.
    #[serde(default)]
    pub raft: RaftConfig,
}

/// Raft's timers. Use the same values on every server.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct RaftConfig {
    /// Time between the leader's heartbeats, in ms; default 100, at least 10.
    pub heartbeat_ms: NonZeroU32,
    /// The shortest election timeout, in ms; default 300. At least two heartbeat intervals and
    /// two round trips between servers. Failover time grows in proportion.
    pub election_timeout_ms: NonZeroU32,
}

impl RaftConfig {
    pub(crate) fn timing(&self) -> Timing {
        Timing {
            heartbeat_ms: self.heartbeat_ms.get(),
            election_timeout_ms: self.election_timeout_ms.get(),
        }
    }
}

/// Settings of Raft log compaction.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct LogConfig {
    /// Entries between two log snapshots; default 5,000. A lower value saves disk space and startup time,
    /// but writes the whole state more often.
    pub snapshot_every: NonZeroU64,
    /// Entries kept from before the newest log snapshot, so that a server can catch up from the log after
    /// a short outage; default and minimum 10,000.
    pub keep_entries: NonZeroU64,
}

/// Settings of watch streams.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct WatchConfig {
    /// Time between keepalive messages on a watch stream, in ms; default 5,000. At most 10,000, because
    /// watchers time out after 15 s without a message.
    pub progress_ms: NonZeroU32,
    /// How long this server may have no contact with a leader before it redirects its watchers, in ms;
    /// default 5,000. At least 1,200, so that an election (about 600) does not disconnect them.
    pub behind_ms: NonZeroU32,
    /// How long a watcher with a newer epoch waits for this server to catch up, in ms; default 5,000.
    pub ahead_ms: NonZeroU32,
}

/// Settings of agents' control streams.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct LinkConfig {
    /// While a stream's last heartbeat is at most this many ms old, a second process with the same node
    /// ID is rejected; default 3,000. Agents send a heartbeat every second.
    pub fresh_ms: NonZeroU32,
    /// A stream without a message for this many ms is closed; default 15,000. At least `fresh_ms`.
    pub silent_ms: NonZeroU32,
}

/// Limits on the resources that callers may use. A caller that exceeds them is throttled before other
/// callers are.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct LimitConfig {
    /// Most watch streams open on this server; default 20,000.
    pub watch_streams: NonZeroU32,
    /// Most watch streams from one address; default 0, which means no separate limit.
    pub watch_streams_per_address: u32,
    /// Most calls and streams open on one connection; default 1,000.
    pub streams_per_connection: NonZeroU32,
    /// The timeout of an admin call, in ms; default 10,000. The caller's deadline applies if it is
    /// shorter.
    pub call_ms: NonZeroU32,
    /// The shortest time between two epochs that the leader starts by itself on one ring, in ms; default 250.
    /// A lower value finishes changes sooner, but sends every watcher more snapshots.
    pub epoch_interval_ms: NonZeroU32,
    /// With TLS or JSON: time from accepting a connection to its first call, in ms; default 10,000.
    pub handshake_timeout_ms: NonZeroU32,
    /// With TLS: connections that have not yet made an authenticated call; default 4,096.
    pub pending_connections: NonZeroU32,
    /// With TLS: established connections; default 50,000. Servers, nodes and admins may exceed it.
    pub connections: NonZeroU32,
    /// With TLS: established connections of one identity; default 20,000.
    pub connections_per_identity: NonZeroU32,
    /// With TLS: open calls of one identity; default 50,000.
    pub streams_per_identity: NonZeroU32,
    /// With TLS or JSON: size of an admin or watch request, in bytes; default 8 MiB.
    pub request_bytes: NonZeroU32,
    /// With TLS: sustained rate of one identity's changes; default 100.
    pub mutations_per_second: NonZeroU32,
    /// With TLS: changes that one identity may make before that rate applies; default 1,000.
    pub mutation_burst: NonZeroU32,
}

impl LimitConfig {
    pub(crate) fn gate(&self) -> Limits {
        Limits {
            handshake_timeout: ms(self.handshake_timeout_ms),
            pending_connections: self.pending_connections.get(),
            connections: self.connections.get(),
            connections_per_identity: self.connections_per_identity.get(),
            streams_per_identity: self.streams_per_identity.get(),
            request_bytes: self.request_bytes.get(),
            mutations_per_second: self.mutations_per_second.get(),
            mutation_burst: self.mutation_burst.get(),
        }
    }
}

const fn nz32(value: u32) -> NonZeroU32 {
    NonZeroU32::new(value).expect("defaults are not zero")
}
const fn nz64(value: u64) -> NonZeroU64 {
    NonZeroU64::new(value).expect("defaults are not zero")
}

impl Default for RaftConfig {
    fn default() -> Self {
        Self {
            heartbeat_ms: nz32(Timing::DEFAULT.heartbeat_ms),
            election_timeout_ms: nz32(Timing::DEFAULT.election_timeout_ms),
        }
    }
}
impl Default for LogConfig {
    fn default() -> Self {
        Self {
            snapshot_every: nz64(5_000),
            keep_entries: nz64(MIN_KEEP_ENTRIES),
        }
    }
}
impl Default for WatchConfig {
    fn default() -> Self {
        Self {
            progress_ms: nz32(5_000),
            behind_ms: nz32(5_000),
            ahead_ms: nz32(5_000),
        }
    }
}
impl Default for LinkConfig {
    fn default() -> Self {
        Self {
            fresh_ms: nz32(3_000),
            silent_ms: nz32(15_000),
        }
    }
}
impl Default for LimitConfig {
    fn default() -> Self {
        let gate = Limits::default();
        Self {
            watch_streams: nz32(20_000),
            watch_streams_per_address: 0,
            streams_per_connection: nz32(1_000),
            call_ms: nz32(10_000),
            epoch_interval_ms: nz32(250),
            handshake_timeout_ms: nz32(gate.handshake_timeout.as_millis() as u32),
            pending_connections: nz32(gate.pending_connections),
            connections: nz32(gate.connections),
            connections_per_identity: nz32(gate.connections_per_identity),
            streams_per_identity: nz32(gate.streams_per_identity),
            request_bytes: nz32(gate.request_bytes),
            mutations_per_second: nz32(gate.mutations_per_second),
            mutation_burst: nz32(gate.mutation_burst),
        }
    }
}

/// The minimum of `log.keep_entries`. With fewer, the leader may purge entries that it is about to apply or
/// send.
const MIN_KEEP_ENTRIES: u64 = 10_000;
/// The minimum of `raft.heartbeat_ms`. Raft ticks about five times per heartbeat, and timers have a
/// resolution of 1 ms.
const MIN_HEARTBEAT_MS: u32 = 10;
/// The minimum of `watch.behind_ms`. It covers the longest Raft election plus one failed round.
const MIN_BEHIND_MS: u32 = 1_200;
/// The maximum of `watch.progress_ms`. It leaves a margin below the 15 s after which watchers time out.
const MAX_PROGRESS_MS: u32 = 10_000;

/// Every key that a configuration file may hold; tables as `table.key`.
pub const KEYS: &[&str] = &[
    "server_id",
    "listen",
    "advertise",
    "data_dir",
    "initial_cluster",
    "insecure",
    "insecure_json",
    "tls_ca",
    "tls_cert",
    "tls_key",
    "tls_mode",
    "metrics_listen",
    "log",
    "log.snapshot_every",
    "log.keep_entries",
    "watch",
    "watch.progress_ms",
    "watch.behind_ms",
    "watch.ahead_ms",
    "link",
    "link.fresh_ms",
    "link.silent_ms",
    "limits",
    "limits.watch_streams",
    "limits.watch_streams_per_address",
    "limits.streams_per_connection",
    "limits.call_ms",
    "limits.epoch_interval_ms",
    "limits.handshake_timeout_ms",
    "limits.pending_connections",
    "limits.connections",
    "limits.connections_per_identity",
    "limits.streams_per_identity",
    "limits.request_bytes",
    "limits.mutations_per_second",
    "limits.mutation_burst",
    "raft",
    "raft.heartbeat_ms",
    "raft.election_timeout_ms",
];

/// Why a configuration was rejected.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ConfigError {
    /// An unknown key. Ignoring it would let a typo silently select the default.
    #[error("unknown key `{found}`; did you mean `{nearest}`?")]
    UnknownKey {
        /// The key as written, prefixed with its table.
        found: String,
        /// The most similar known key.
        nearest: &'static str,
    },
    /// The text is not valid TOML, lacks a required key, or has a value of the wrong type.
    #[error("{0}")]
    Toml(#[from] toml::de::Error),
    /// Two settings conflict.
    #[error("{first} = {first_value} and {second} = {second_value}: {rule}")]
    Conflict {
        /// The name of the first setting.
        first: &'static str,
        /// The value of the first setting.
        first_value: String,
        /// The name of the second setting.
        second: &'static str,
        /// The value of the second setting.
        second_value: String,
        /// The rule that the two values break.
        rule: &'static str,
    },
    /// A setting is outside its allowed range.
    #[error("{field} = {value}: {rule}")]
    OutOfBounds {
        /// The name of the setting.
        field: &'static str,
        /// The rejected value.
        value: String,
        /// The rule that the value breaks.
        rule: String,
    },
    /// The address to advertise is not a valid endpoint.
    #[error("advertise: {0}")]
    Advertise(#[from] NameError),
    /// TLS is partly configured: the named file setting is missing.
    #[error("{0} is not set: TLS needs tls_ca, tls_cert and tls_key")]
    MissingTlsFile(&'static str),
}

impl Config {
    /// Settings with every default, for a server that listens on `listen`.
    #[must_use]
    pub fn new(server_id: NonZeroU64, listen: SocketAddr, data_dir: impl Into<PathBuf>) -> Self {
        Self {
            server_id,
            listen,
            advertise: None,
            data_dir: data_dir.into(),
            initial_cluster: None,
            insecure: false,
            insecure_json: false,
            tls_ca: None,
            tls_cert: None,
            tls_key: None,
            tls_mode: None,
            metrics_listen: None,
            log: LogConfig::default(),
            watch: WatchConfig::default(),
            link: LinkConfig::default(),
            limits: LimitConfig::default(),
            raft: RaftConfig::default(),
        }
    }

    /// Parses a configuration file's text. Does not validate it, because flags may still override values.
    ///
    /// # Errors
    /// [`ConfigError::UnknownKey`] suggests the nearest known key, and [`ConfigError::Toml`] names the
    /// line.
    pub fn from_toml(text: &str) -> Result<Self, ConfigError> {
        let table: toml::Table = toml::from_str(text)?;
        refuse_unknown(&table, "")?;
        Ok(toml::from_str(text)?)
    }

    /// Turns TLS on with these files.
    pub fn set_tls(&mut self, files: TlsFiles) {
        self.tls_ca = Some(files.ca);
        self.tls_cert = Some(files.cert);
        self.tls_key = Some(files.key);
    }

    /// The TLS files, unless TLS is off.
    pub(crate) fn tls_files(&self) -> Result<Option<TlsFiles>, ConfigError> {
        match (
            self.tls_ca.clone(),
            self.tls_cert.clone(),
            self.tls_key.clone(),
        ) {
            (Some(ca), Some(cert), Some(key)) => Ok(Some(TlsFiles { ca, cert, key })),
            (None, None, None) if self.tls_mode.is_none() => Ok(None),
            (None, _, _) => Err(ConfigError::MissingTlsFile("tls_ca")),
            (_, None, _) => Err(ConfigError::MissingTlsFile("tls_cert")),
            (_, _, None) => Err(ConfigError::MissingTlsFile("tls_key")),
        }
    }

    /// The timers and limits of watch streams.
    pub(crate) fn publishing(&self) -> annulus_publish::Settings {
        annulus_publish::Settings {
            progress: ms(self.watch.progress_ms),
            behind: ms(self.watch.behind_ms),
            ahead: ms(self.watch.ahead_ms),
            streams: self.limits.watch_streams.get(),
            streams_per_address: self.limits.watch_streams_per_address,
        }
    }

    /// Checks that each setting is in range and that no two conflict.
    ///
    /// # Errors
    /// [`ConfigError::Conflict`], [`ConfigError::OutOfBounds`] or [`ConfigError::MissingTlsFile`].
    pub fn validate(&self) -> Result<(), ConfigError> {
        self.validate_addresses()?;
        at_least(
            ("link.silent_ms", self.link.silent_ms.get()),
            ("link.fresh_ms", self.link.fresh_ms.get()),
            "a control stream must not time out while its last heartbeat still counts as fresh",
            self.link.fresh_ms.get(),
        )?;
        if self.log.keep_entries.get() < MIN_KEEP_ENTRIES {
            return Err(ConfigError::OutOfBounds {
                field: "log.keep_entries",
                value: self.log.keep_entries.to_string(),
                rule: format!("must be at least {MIN_KEEP_ENTRIES}"),
            });
        }
        if self.watch.behind_ms.get() < MIN_BEHIND_MS {
            return Err(ConfigError::OutOfBounds {
                field: "watch.behind_ms",
                value: self.watch.behind_ms.to_string(),
                rule: format!(
                    "must be at least {MIN_BEHIND_MS}, so that an election does not disconnect \
                 watchers"
                ),
            });
        }
        if self.watch.progress_ms.get() > MAX_PROGRESS_MS {
            return Err(ConfigError::OutOfBounds {
                field: "watch.progress_ms",
                value: self.watch.progress_ms.to_string(),
                rule: format!(
                    "must be at most {MAX_PROGRESS_MS}, because watchers time out after 15,000 ms \
                 without a message"
                ),
            });
        }
        self.validate_timing()
    }

    fn validate_timing(&self) -> Result<(), ConfigError> {
        let Timing {
            heartbeat_ms,
            election_timeout_ms,
        } = self.raft.timing();
        if heartbeat_ms < MIN_HEARTBEAT_MS {
            return Err(ConfigError::OutOfBounds {
                field: "raft.heartbeat_ms",
                value: heartbeat_ms.to_string(),
                rule: format!("must be at least {MIN_HEARTBEAT_MS}"),
            });
        }
        at_least(
            ("raft.election_timeout_ms", election_timeout_ms),
            ("raft.heartbeat_ms", heartbeat_ms.saturating_mul(2)),
            "the election timeout must be at least two heartbeat intervals",
            heartbeat_ms,
        )?;
        at_least(
            ("watch.behind_ms", self.watch.behind_ms.get()),
            (
                "raft.election_timeout_ms",
                election_timeout_ms.saturating_mul(4),
            ),
            "watchers must be kept for at least four election timeouts, the length of a failover",
            election_timeout_ms,
        )
    }

    fn validate_addresses(&self) -> Result<(), ConfigError> {
        let open = [
            ("listen", Some(self.listen)),
            ("metrics_listen", self.metrics_listen),
        ]
        .into_iter()
        .find_map(|(field, address)| {
            address
                .filter(|address| !address.ip().is_loopback())
                .map(|found| (field, found))
        });
        let mode = self.tls_files()?.map(|_| self.tls_mode.unwrap_or_default());
        if let Some((first, address)) = open
            && !self.insecure
            && mode != Some(Mode::Require)
        {
            return Err(ConfigError::Conflict {
                first,
                first_value: address.to_string(),
                second: "insecure",
                second_value: "false".to_owned(),
                rule: if mode.is_some() {
                    "only loopback addresses are allowed while `tls_mode` admits plaintext; keep \
                     `insecure = true` until the mode is `require`"
                } else if first == "listen" {
                    "only loopback addresses are allowed without TLS; `insecure = true` allows \
                     others, and lets anyone who can reach the port change every ring"
                } else {
                    "only loopback addresses are allowed because metrics are unauthenticated; \
                     `insecure = true` allows others, and lets anyone who can reach the port \
                     read all metrics"
                },
            });
        }
        if self.listen.ip().is_unspecified() && self.advertise.is_none() {
            return Err(ConfigError::Conflict {
                first: "listen",
                first_value: self.listen.to_string(),
                second: "advertise",
                second_value: "nothing".to_owned(),
                rule: "other hosts cannot connect to this address; set `advertise` to one they can \
                 reach",
            });
        }
        if self
            .metrics_listen
            .is_some_and(|at| at == self.listen && at.port() != 0)
        {
            return Err(ConfigError::Conflict {
                first: "metrics_listen",
                first_value: self.listen.to_string(),
                second: "listen",
                second_value: self.listen.to_string(),
                rule: "the addresses must differ",
            });
        }
        Ok(())
    }

    /// Refuses an `initial_cluster` that lists this server at an address it does not advertise.
    pub(crate) fn check_initial_address(&self, advertised: &Endpoint) -> Result<(), ConfigError> {
        let Some(servers) = &self.initial_cluster else {
            return Ok(());
        };
        match servers.0.get(&self.server_id.get()) {
            Some(listed) if listed != advertised.as_str() => Err(ConfigError::Conflict {
                first: "initial_cluster",
                first_value: servers.clone().into(),
                second: "advertise",
                second_value: advertised.to_string(),
                rule: "this server must be listed at the address that it advertises",
            }),
            _ => Ok(()),
        }
    }

    /// The endpoint to advertise, given the address that the listener is bound to.
    pub(crate) fn endpoint(&self, local: SocketAddr) -> Result<Endpoint, ConfigError> {
        match &self.advertise {
            Some(endpoint) => Ok(endpoint.clone()),
            None => Ok(Endpoint::new(local.to_string())?),
        }
    }
}

/// Checks that the value in `what` is at least the one in `bound`. The error names both settings.
fn at_least(
    what: (&'static str, u32),
    bound: (&'static str, u32),
    rule: &'static str,
    other_value: u32,
) -> Result<(), ConfigError> {
    if what.1 >= bound.1 {
        return Ok(());
    }
    Err(ConfigError::Conflict {
        first: what.0,
        first_value: what.1.to_string(),
        second: bound.0,
        second_value: other_value.to_string(),
        rule,
    })
}

fn refuse_unknown(table: &toml::Table, prefix: &str) -> Result<(), ConfigError> {
    for (key, value) in table {
        let path = if prefix.is_empty() {
            key.clone()
        } else {
            format!("{prefix}.{key}")
        };
        if !KEYS.contains(&path.as_str()) {
            return Err(ConfigError::UnknownKey {
                nearest: nearest(&path),
                found: path,
            });
        }
        if let toml::Value::Table(inner) = value {
            refuse_unknown(inner, &path)?;
        }
    }
    Ok(())
}

/// The known key most similar to `path`. A key without a table is also compared with keys inside tables.
fn nearest(path: &str) -> &'static str {
    annulus_util::nearest_key(path, KEYS)
        .expect("there are known keys")
        .0
}

/// Converts a setting in ms to a duration.
pub(crate) fn ms(value: NonZeroU32) -> Duration {
    Duration::from_millis(u64::from(value.get()))
}

/// Serializes an optional TLS mode by its name.
mod mode_name {
    use annulus_security::Mode;
    use serde::{Deserialize, Deserializer, Serialize, Serializer, de::Error};

    pub(super) fn serialize<S: Serializer>(
        mode: &Option<Mode>,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        mode.map(|mode| mode.to_string()).serialize(serializer)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<Option<Mode>, D::Error> {
        Option::<String>::deserialize(deserializer)?
            .map(|name| name.parse().map_err(Error::custom))
            .transpose()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BASE: &str = "server_id = 1\nlisten = '127.0.0.1:7101'\ndata_dir = 'data'\n";

    fn config(more: &str) -> Result<Config, ConfigError> {
        Config::from_toml(&format!("{BASE}{more}"))
    }

    #[test]
    fn minimal_config_file_gets_all_defaults() {
        let config = config("").unwrap();
        assert_eq!(
            config,
            Config::new(nz64(1), "127.0.0.1:7101".parse().unwrap(), "data")
        );
        config.validate().unwrap();
    }

    #[test]
    fn known_config_keys_match_the_serialized_fields() {
        let mut whole = config("").unwrap();
        whole.set_tls(TlsFiles::in_dir("certs", "s1"));
        whole.tls_mode = Some(Mode::Prefer);
        whole.advertise = Some(Endpoint::new("a:1").unwrap());
        whole.initial_cluster = Some("1=a:1".parse().unwrap());
        whole.metrics_listen = Some("127.0.0.1:9000".parse().unwrap());
        let table: toml::Table = toml::from_str(&toml::to_string(&whole).unwrap()).unwrap();
        let mut found = Vec::new();
        for (key, value) in &table {
            found.push(key.clone());
            if let toml::Value::Table(inner) = value {
                found.extend(inner.keys().map(|inner| format!("{key}.{inner}")));
            }
        }
        found.sort();
        let mut known: Vec<String> = KEYS.iter().map(|&key| key.to_owned()).collect();
        known.sort();
        assert_eq!(found, known);
    }

    #[test]
    fn unknown_config_key_error_suggests_the_nearest_key() {
        for (line, expected) in [
            ("data_dri = 'x'", "data_dir"),
            ("keep_entrys = 5", "log.keep_entries"),
            ("[watch]\nprogres_ms = 5", "watch.progress_ms"),
            ("[lgo]\nkeep_entries = 5", "log"),
        ] {
            let Err(ConfigError::UnknownKey { nearest, .. }) = config(line) else {
                panic!("{line} was taken");
            };
            assert_eq!(nearest, expected, "{line}");
        }
    }

    #[test]
    fn conflicting_settings_are_rejected_naming_both() {
        for (lines, first, second) in [
            ("[link]\nsilent_ms = 10", "link.silent_ms", "link.fresh_ms"),
            (
                "[raft]\nheartbeat_ms = 1",
                "raft.heartbeat_ms",
                "at least 10",
            ),
            (
                "[raft]\nheartbeat_ms = 200",
                "raft.heartbeat_ms",
                "raft.election_timeout_ms",
            ),
            (
                "[raft]\nelection_timeout_ms = 2000",
                "watch.behind_ms",
                "raft.election_timeout_ms",
            ),
            (
                "metrics_listen = '127.0.0.1:7101'",
                "metrics_listen",
                "listen",
            ),
            (
                "metrics_listen = '0.0.0.0:9000'",
                "metrics_listen",
                "insecure",
            ),
        ] {
            let message = config(lines).unwrap().validate().unwrap_err().to_string();
            assert!(
                message.contains(first) && message.contains(second),
                "{lines}: {message}"
            );
        }
        assert!(
            config("[watch]\nbehind_ms = 5")
                .unwrap()
                .validate()
                .is_err()
        );
        assert!(
            config("[log]\nkeep_entries = 5")
                .unwrap()
                .validate()
                .is_err()
        );
        assert!(config("[link]\nfresh_ms = 0").is_err());
    }

    #[test]
    fn public_address_without_insecure_needs_tls_mode_require() {
        for (mode, allowed) in [("accept", false), ("prefer", false), ("require", true)] {
            let mut open = config(&format!("tls_mode = '{mode}'")).unwrap();
            open.listen = "192.0.2.1:7101".parse().unwrap();
            open.set_tls(TlsFiles::in_dir("certs", "s1"));
            assert_eq!(open.validate().is_ok(), allowed, "{mode}");
        }
    }

    #[test]
    fn incomplete_tls_settings_are_rejected() {
        for (lines, expected) in [
            ("tls_mode = 'require'", "tls_ca is not set"),
            ("tls_ca = 'a'\ntls_key = 'k'", "tls_cert is not set"),
            ("tls_ca = 'a'\ntls_cert = 'c'", "tls_key is not set"),
            ("tls_mode = 'on'", "accept, prefer or require"),
        ] {
            let error = config(lines)
                .and_then(|config| config.validate())
                .unwrap_err();
            assert!(error.to_string().contains(expected), "{error}");
        }
    }

    #[test]
    fn wildcard_listen_address_needs_insecure_and_advertise() {
        let mut open = config("").unwrap();
        open.listen = "0.0.0.0:7101".parse().unwrap();
        let message = open.validate().unwrap_err().to_string();
        assert!(message.contains("insecure"), "{message}");
        open.insecure = true;
        let message = open.validate().unwrap_err().to_string();
        assert!(message.contains("advertise"), "{message}");
        open.advertise = Some(Endpoint::new("server-1.example:7101").unwrap());
        open.validate().unwrap();
    }
}
