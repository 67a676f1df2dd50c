//! An import's settings and results.

use std::{num::NonZeroU32, time::Duration};

use crate::RedisTls;

/// The settings of an import. An address is `host:port`, or a `redis://` or `rediss://` URL.
#[derive(Clone)]
#[non_exhaustive]
pub struct ImportConfig {
    /// The old proxy, which supplies the values.
    pub via: String,
    /// All servers behind that proxy, which supply the names.
    pub servers: Vec<String>,
    /// A gateway of the new ring.
    pub target: String,
    /// Certificates for the old proxy and its servers.
    pub source_tls: RedisTls,
    /// Certificates for the target.
    pub target_tls: RedisTls,
    /// Whether the target may have keys. They are replaced, or deleted if the source lacks them.
    pub overwrite: bool,
    /// Whether to trust that `servers` is complete when the old servers run no scripts, so that it cannot be checked.
    pub accept_unchecked: bool,
    /// The most names to scan per second, until the import is told to finish.
    pub scan_rate: Option<NonZeroU32>,
    /// The bytes that waiting names may take. Beyond that, both sides are scanned again.
    pub max_backlog: usize,
    /// The longest wait for a reply, and for progress while finishing.
    pub timeout: Duration,
}

impl ImportConfig {
    /// The defaults: an empty target, no rate limit, a backlog of 32 MiB and a timeout of 10 s.
    pub fn new(via: String, servers: Vec<String>, target: String) -> Self {
        Self {
            via,
            servers,
            target,
            source_tls: RedisTls::default(),
            target_tls: RedisTls::default(),
            overwrite: false,
            accept_unchecked: false,
            scan_rate: None,
            max_backlog: 32 << 20,
            timeout: Duration::from_secs(10),
        }
    }
}

/// What an import is doing besides copying its backlog.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum Phase {
    /// It tracks no changes yet, or has lost track of them.
    #[default]
    Connecting,
    /// It looks for keys that the source may no longer have.
    ScanningTarget,
    /// It reads the names on the old servers.
    ScanningSource,
    /// Every key is copied or in the backlog.
    Following,
    /// It waits for the last changes.
    Finishing,
}

impl std::fmt::Display for Phase {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Connecting => "connecting",
            Self::ScanningTarget => "scanning the target",
            Self::ScanningSource => "scanning the old servers",
            Self::Following => "following",
            Self::Finishing => "finishing",
        })
    }
}

/// The figures of an import.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Progress {
    /// The current phase.
    pub phase: Phase,
    /// How often a scan of both sides has begun.
    pub passes: u64,
    /// The names that the current scan of one side has found.
    pub scanned: u64,
    /// About how many names the old servers have, including outdated copies and other databases.
    pub source_names: u64,
    /// The copies made. A key that changes counts again.
    pub copied: u64,
    /// The keys deleted from the target because the source no longer has them.
    pub deleted: u64,
    /// The lookups that found a name on neither side, as for outdated copies and expired keys.
    pub absent: u64,
    /// The keys that the target's servers have evicted since the start.
    pub evicted: u64,
    /// The keys that wait for a copy, or are being copied.
    pub backlog: u64,
    /// Those of them whose last copy failed.
    pub failing: u64,
    /// Up to ten of those, each as its escaped name and the error.
    pub failures: Vec<(String, String)>,
    /// The most by which a copy may outlive its original.
    pub deadline_error: Duration,
}

/// Why an import failed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ImportError {
    /// A setting is invalid.
    #[error("{0}")]
    Invalid(String),
    /// A server or proxy could not be used. An import returns this only before its first copy.
    #[error("{0}")]
    Unavailable(String),
    /// The target is something other than a gateway.
    #[error("the target is not an Annulus gateway")]
    NotGateway,
    /// One server cannot supply the values of several.
    #[error("several old servers are listed, but the old proxy is a single Redis server")]
    NotProxy,
    /// The target has keys, and overwriting them is not allowed.
    #[error("the target already has keys")]
    TargetHasKeys,
    /// Another client has written to the target, or may have done so unnoticed, so further copies could replace newer values.
    #[error(
        "another client has written to the target, or one of its servers has restarted or taken over \
         slots, so the import has stopped to keep any new writes"
    )]
    TargetInUse,
    /// Both sides use one server. Tracking covers all its databases, so each copy would cause another.
    #[error("the target and the source share a Redis server")]
    TargetIsSource,
    /// The changes on one of the proxy's servers would be missed.
    #[error("the old proxy uses a server that is not listed, with port {port} and run_id {run_id}")]
    UnlistedServer {
        /// Its `tcp_port` in `INFO`.
        port: u16,
        /// Its `run_id` in `INFO`.
        run_id: String,
    },
    /// The old servers run no scripts, for this reason, so the keys of an unlisted server would be missed unnoticed.
    #[error(
        "cannot check that every old server is listed, because the old proxy runs no scripts: {0}"
    )]
    Unchecked(String),
    /// The target rejected the dump of a key other than a string.
    #[error("the target's servers cannot read the old servers' dump format")]
    DumpFormat,
    /// Every key was copied, but the target has evicted this many.
    #[error("the target's servers evicted {0} key(s) during the import; the others are up to date")]
    Evicted(u64),
    /// The import could not finish, for this reason.
    #[error("keys may be missing or outdated in the target: {0}")]
    Incomplete(String),
}
