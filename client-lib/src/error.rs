//! The library's errors, classified by how the caller should react.

use annulus_ring::{Endpoint, Epoch, NameError, NodeId, RingName};

use crate::dial::DialError;

/// An error from the application's own protocol, which the router passes through.
pub type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// Why a client could not be created.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ConfigError {
    /// A ring name or endpoint is malformed.
    #[error(transparent)]
    Name(#[from] NameError),
    /// An endpoint has the form `host:port` but is not a valid address.
    #[error(transparent)]
    Endpoint(#[from] DialError),
    /// No endpoint is configured.
    #[error("no control-plane endpoint is configured; give at least one as host:port")]
    NoEndpoints,
    /// The configured snapshot file cannot be loaded.
    #[error("{0}")]
    File(String),
    /// A setting is out of range or conflicts with another.
    #[error("{setting}: {why}")]
    Setting {
        /// The setting's name.
        setting: &'static str,
        /// What is wrong, and what is allowed.
        why: &'static str,
    },
    /// The client was started outside a tokio runtime.
    #[error("the client must be started inside a tokio runtime")]
    NoRuntime,
}

/// Why a key has no route.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum LookupError {
    /// The client has no snapshot yet. Wait with `Client::ready`.
    #[error("no snapshot yet; wait for the first one with `ready`")]
    NoSnapshot,
    /// The snapshot is older than the configured `max_age`.
    #[error("the current snapshot is older than `max_age`; no server has confirmed it since")]
    TooOld,
    /// The key's slot has no owner at this epoch.
    #[error(transparent)]
    NoOwner(#[from] annulus_ring::LookupError),
    /// `Client::slot_key` was given a slot that the ring does not have.
    #[error("the ring has slots 0 to {last}, not {slot}")]
    NoSuchSlot {
        /// The requested slot.
        slot: annulus_ring::Slot,
        /// The ring's highest slot.
        last: annulus_ring::Slot,
    },
}

/// Why a wait or a routed request failed.
///
/// Routing errors carry the epoch by which the request was routed (`held`) and, if the node reported it,
/// the node's epoch (`seen`).
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// No server sent a snapshot before the deadline, and none was cached on disk.
    #[error("ring {ring}: no snapshot before the deadline; last error: {last_error}")]
    NoSnapshot {
        /// The ring's name.
        ring: RingName,
        /// The watch's last error, or `none`.
        last_error: String,
    },
    /// No newer epoch arrived before the deadline.
    #[error("ring {ring}: still at epoch {held} at the deadline, waited for one after {after}")]
    NoNewer {
        /// The ring's name.
        ring: RingName,
        /// The client's epoch, or 0 if it has no snapshot.
        held: Epoch,
        /// The epoch that the caller wanted to get past.
        after: Epoch,
    },
    /// The key could not be looked up.
    #[error(transparent)]
    Lookup(#[from] LookupError),
    /// Nodes kept responding that they do not serve the key or that the client's epoch is stale.
    #[error(
        "{node} rejected the request: it was routed by epoch {held}, and the node is at epoch {seen} ({tries} attempts)"
    )]
    Stale {
        /// The last node that rejected the request.
        node: NodeId,
        /// The client's epoch.
        held: Epoch,
        /// The node's epoch.
        seen: Epoch,
        /// Attempts made.
        tries: u32,
    },
    /// The node is at an older epoch and did not catch up in time.
    #[error(
        "{node} is still at epoch {seen}, but the request needs epoch {held} ({tries} attempts)"
    )]
    Behind {
        /// The lagging node.
        node: NodeId,
        /// The client's epoch.
        held: Epoch,
        /// The node's epoch.
        seen: Epoch,
        /// Attempts made.
        tries: u32,
    },
    /// The slot stayed sealed, because a handover did not finish in time.
    #[error(
        "{node} rejected the request: the slot is sealed for a handover at epoch {held} ({tries} attempts)"
    )]
    Sealed {
        /// The node that rejected the request.
        node: NodeId,
        /// The client's epoch.
        held: Epoch,
        /// Attempts made.
        tries: u32,
    },
    /// No eligible replica was reachable. The request was not applied.
    #[error("{node} at {endpoint} is unavailable at epoch {held} ({tries} attempts): {source}")]
    Unavailable {
        /// The last node tried.
        node: NodeId,
        /// The node's address.
        endpoint: Endpoint,
        /// The client's epoch.
        held: Epoch,
        /// Attempts made.
        tries: u32,
        /// The last attempt's error.
        source: BoxError,
    },
    /// An attempt may have been applied. Check before retrying.
    #[error(
        "{node} did not respond at epoch {held} and may have applied the request ({tries} attempts): {source}"
    )]
    Unknown {
        /// The last node tried.
        node: NodeId,
        /// The client's epoch.
        held: Epoch,
        /// Attempts made.
        tries: u32,
        /// The error of the attempt whose outcome is unknown.
        source: BoxError,
    },
    /// The key exceeded the request limit of the router's [`crate::Heat`]. Nothing was sent.
    #[error("the key exceeded the hot-key limit with {requests} requests in one window")]
    TooHot {
        /// Requests for the key in the current window.
        requests: u64,
    },
    /// The node returned an error that a retry will not fix.
    #[error("{node} at epoch {held}: {source}")]
    Failed {
        /// The node that returned the error.
        node: NodeId,
        /// The client's epoch.
        held: Epoch,
        /// The node's error.
        source: BoxError,
    },
}

impl Error {
    /// Whether a retry is safe and may succeed.
    ///
    /// False for [`Error::Unknown`], because the request may have been applied.
    #[must_use]
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::NoSnapshot { .. }
            | Self::NoNewer { .. }
            | Self::Stale { .. }
            | Self::Behind { .. }
            | Self::Sealed { .. }
            | Self::TooHot { .. }
            | Self::Unavailable { .. } => true,
            Self::Lookup(LookupError::NoSnapshot | LookupError::TooOld) => true,
            Self::Lookup(LookupError::NoOwner(_) | LookupError::NoSuchSlot { .. })
            | Self::Unknown { .. }
            | Self::Failed { .. } => false,
        }
    }
}
