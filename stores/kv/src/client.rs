//! The key-value client, which routes each key to its owner. Results have three classes:
//!
//! ```text
//!   Ok             the request succeeded
//!   Unknown        the write may have been applied; it is retried only if marked idempotent
//!   other errors   the request had no effect
//! ```

pub mod backup;
mod batch;
pub mod load;
mod scan;
mod txn;

use std::time::Duration;

use annulus_client::{
    Addressee, CallError, CallKind, Channels, Client, Deadline, Dial, Reach, Router, RouterConfig,
    Target, explain, security::KeptChannel,
};
use annulus_ring::{Endpoint, Epoch, NodeId, Position};
use bytes::Bytes;
use tonic::{Code, Status};

pub use self::txn::{TxnRequest, TxnResult};
pub(crate) use self::{
    batch::Progress,
    scan::{Piece, Reads, Scan},
};
use crate::{
    limits::{self, LimitError},
    pb::{self, kv_client::KvClient as Stub},
    refused::{Cause, Refused, refused_at_gate},
    wire,
};

/// Why a request failed, or why its outcome is unknown.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The request exceeds a size limit and was not sent.
    #[error(transparent)]
    Limit(#[from] LimitError),
    /// No node served the request before the deadline. It had no effect.
    #[error(transparent)]
    Refused(annulus_client::Error),
    /// A node rejected a write in a batch, and retries did not help. The write had no effect.
    #[error("{node} at {endpoint} rejected the write {refused}")]
    RefusedWrite {
        /// The last node that was tried.
        node: NodeId,
        /// That node's address.
        endpoint: Endpoint,
        /// The node's reason for the rejection.
        refused: Refused,
    },
    /// The owner for a write in a batch was unreachable until the deadline. The write had no effect.
    #[error("{node} at {endpoint} is not reachable: {why}")]
    NotReached {
        /// The last node that was tried.
        node: NodeId,
        /// That node's address.
        endpoint: Endpoint,
        /// The connection error.
        why: String,
    },
    /// No owner is known for the key of a write in a batch. The write had no effect.
    #[error("{0}")]
    NoRoute(String),
    /// The outcome is unknown: the write may have been applied, or may still take effect later.
    #[error("outcome unknown: {0}")]
    Unknown(String),
}

impl Error {
    /// Whether the write may have been applied.
    #[must_use]
    pub fn is_unknown(&self) -> bool {
        matches!(self, Self::Unknown(_))
    }

    /// Whether a retry is safe and may succeed.
    #[must_use]
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::Refused(error) => error.is_retryable(),
            Self::RefusedWrite { refused, .. } => !matches!(refused.cause, Cause::Invalid { .. }),
            Self::NotReached { .. } => true,
            Self::Limit(_) | Self::NoRoute(_) | Self::Unknown(_) => false,
        }
    }
}

impl From<annulus_client::Error> for Error {
    fn from(error: annulus_client::Error) -> Self {
        match error {
            annulus_client::Error::Unknown { .. } => Self::Unknown(error.to_string()),
            error => Self::Refused(error),
        }
    }
}

/// The result of a read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Found {
    /// The value, or `None` if the key does not exist.
    pub value: Option<Bytes>,
    /// The record's version, or `None` if there is no record. Set without a value for a tombstone.
    pub version: Option<Position>,
    /// The position up to which the responding replica has every write.
    pub watermark: Option<Position>,
    /// The epoch of the responding node.
    pub epoch: Epoch,
}

/// An acknowledged write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Written {
    /// The write's position in its slot's order.
    pub version: Position,
    /// The epoch of the responding node.
    pub epoch: Epoch,
}

/// One write of a batch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BatchItem {
    /// The key.
    pub key: Bytes,
    /// The new value, or `None` to delete the key.
    pub value: Option<Bytes>,
}

/// Options of a write.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct WriteOptions {
    /// How long to keep trying. `None` uses the client's deadline.
    pub deadline: Option<Duration>,
    /// Whether the write is safe to apply twice, even with other writes in between. If so, it is retried
    /// after an unknown outcome. Default false.
    pub idempotent: bool,
}

/// Settings of a client.
#[derive(Clone, Debug)]
pub struct KvClientConfig {
    /// How long to keep trying a request. Default 5 s.
    pub deadline: Duration,
    /// Retry limits. The default is 50 attempts within the deadline, with a backoff of up to 200 ms.
    pub router: RouterConfig,
    /// How connections to data nodes are made. The default inherits the ring client's TLS.
    pub dial: Dial,
}

impl Default for KvClientConfig {
    fn default() -> Self {
        let router = RouterConfig {
            max_tries: std::num::NonZeroU32::new(50).expect("50 is not 0"),
            pause: (Duration::from_millis(5), Duration::from_millis(200)),
            ..RouterConfig::default()
        };
        Self {
            deadline: Duration::from_secs(5),
            router,
            dial: Dial::default(),
        }
    }
}

/// A client of one ring's data nodes. Cheap to clone.
#[derive(Clone, Debug)]
pub struct KvClient {
    router: Router,
    channels: Channels,
    deadline: Duration,
}

impl KvClient {
    /// Creates a client with default settings that routes by the ring that `client` watches.
    #[must_use]
    pub fn new(client: Client) -> Self {
        Self::with_config(client, KvClientConfig::default())
    }

    /// Creates a client that routes by the ring that `client` watches.
    #[must_use]
    pub fn with_config(client: Client, config: KvClientConfig) -> Self {
        Self {
            channels: Channels::new(client.node_dial(config.dial)),
            router: Router::new(client, config.router),
            deadline: config.deadline,
        }
    }

    /// The ring client used for routing.
    #[must_use]
    pub fn ring(&self) -> &Client {
        self.router.client()
    }

    /// Counts of requests and attempts.
    #[must_use]
    pub fn stats(&self) -> annulus_client::RouterStats {
        self.router.stats()
    }

    /// How long the client keeps trying a request.
    #[must_use]
    pub fn deadline(&self) -> Duration {
        self.deadline
    }

    /// A linearizable read from the key's owner. It sees every write acknowledged before the call.
    ///
    /// # Errors
    /// [`Error::Limit`], [`Error::Refused`]; never [`Error::Unknown`].
    pub async fn get(&self, key: &[u8]) -> Result<Found, Error> {
        self.read(key, pb::ReadMode::Exact).await
    }

    /// A stale read from any replica of the key. It may miss recent writes.
    ///
    /// # Errors
    /// As [`KvClient::get`].
    pub async fn get_any(&self, key: &[u8]) -> Result<Found, Error> {
        self.read(key, pb::ReadMode::Any).await
    }

    /// Sets a key's value.
    ///
    /// # Errors
    /// After [`Error::Limit`] or [`Error::Refused`], the write had no effect. After [`Error::Unknown`],
    /// it may have been applied.
    pub async fn put(&self, key: &[u8], value: impl Into<Bytes>) -> Result<Written, Error> {
        self.write(key, Some(value.into()), WriteOptions::default())
            .await
    }

    /// Deletes a key. Succeeds even if the key does not exist.
    ///
    /// # Errors
    /// As [`KvClient::put`].
    pub async fn delete(&self, key: &[u8]) -> Result<Written, Error> {
        self.write(key, None, WriteOptions::default()).await
    }

    /// Sets (or with `None` deletes) a key, with options.
    ///
    /// # Errors
    /// As [`KvClient::put`].
    pub async fn write(
        &self,
        key: &[u8],
        value: Option<Bytes>,
        options: WriteOptions,
    ) -> Result<Written, Error> {
        limits::check_write(key, value.as_deref())?;
        let key = Bytes::copy_from_slice(key);
        let kind = CallKind {
            reach: Reach::Owner,
            repeatable: options.idempotent,
        };
        let deadline = Deadline::from(options.deadline.unwrap_or(self.deadline));
        let written = self.router.call_as(kind, &key, deadline, |target| {
            let (key, value) = (key.clone(), value.clone());
            async move { self.write_at(&target, key, value).await }
        });
        Ok(written.await?)
    }

    async fn write_at(
        &self,
        target: &Target,
        key: Bytes,
        value: Option<Bytes>,
    ) -> Result<Written, CallError> {
        let stub = self.stub(target)?;
        let response = wire::send_write(stub, stamp_and_timeout(target), (key, value))
            .await
            .map_err(|status| classify_status(&status))?
            .into_inner();
        let result = response.result.and_then(|result| result.result);
        self.refresh_if_behind(target, response.epoch);
        match result {
            Some(pb::write_result::Result::Written(version)) => Ok(Written {
                version: version.into(),
                epoch: Epoch(response.epoch),
            }),
            Some(pb::write_result::Result::Refused(refused)) => Err(call_error(refused.into())),
            None => Err(CallError::Unknown("the node's response is empty".into())),
        }
    }

    async fn read(&self, key: &[u8], mode: pb::ReadMode) -> Result<Found, Error> {
        limits::check_key(key)?;
        let key = Bytes::copy_from_slice(key);
        let reach = if mode == pb::ReadMode::Any {
            Reach::Any
        } else {
            Reach::Owner
        };
        let kind = CallKind {
            reach,
            repeatable: true,
        };
        let found = self.router.call_as(kind, &key, self.deadline, |target| {
            let key = key.clone();
            async move { self.read_at(&target, key, mode).await }
        });
        // A read has no effect, so its outcome is never reported as unknown.
        found.await.map_err(Error::Refused)
    }

    async fn read_at(
        &self,
        target: &Target,
        key: Bytes,
        mode: pb::ReadMode,
    ) -> Result<Found, CallError> {
        let mut stub = self.stub(target)?;
        let (stamp, timeout_ms) = stamp_and_timeout(target);
        let request = pb::GetRequest {
            stamp,
            key,
            mode: mode.into(),
            timeout_ms,
        };
        let response = stub
            .get(request)
            .await
            .map_err(|status| classify_status(&status))?
            .into_inner();
        self.refresh_if_behind(target, response.epoch);
        match response.result {
            Some(pb::get_response::Result::Found(found)) => Ok(Found {
                value: found.value,
                version: found.version.map(Into::into),
                watermark: found.watermark.map(Into::into),
                epoch: Epoch(response.epoch),
            }),
            Some(pb::get_response::Result::Refused(refused)) => Err(call_error(refused.into())),
            None => Err(CallError::Unknown("the node's response is empty".into())),
        }
    }

    /// The reason not to call `target`, if it publishes a service address. Redis agents and sidecars
    /// do, and key-value nodes never do.
    fn not_a_kv_node(&self, target: &Target) -> Option<Cause> {
        let ring = self.ring().current()?;
        let service = ring.service(&target.node_id)?;
        let message = format!(
            "the node is a Redis agent or a sidecar, and stores no keys itself; send the request \
             to its service at {service}"
        );
        Some(Cause::invalid("NotKvNode", message))
    }

    fn stub(&self, target: &Target) -> Result<Stub<KeptChannel>, CallError> {
        self.channel(target).map(wire::stub)
    }

    fn channel(&self, target: &Target) -> Result<KeptChannel, CallError> {
        if let Some(cause) = self.not_a_kv_node(target) {
            return Err(CallError::Failed(cause.into()));
        }
        let addressee = Addressee::of(self.ring(), target);
        let channel = self.channels.addressed(&target.endpoint, addressee);
        channel.map_err(|error| CallError::Unavailable(error.into()))
    }

    /// Starts a background refresh of the ring if the node responded with a newer epoch.
    fn refresh_if_behind(&self, target: &Target, seen: u64) {
        if Epoch(seen) > target.stamp.epoch {
            self.ring().refresh(target.stamp.epoch);
        }
    }
}

/// A request's stamp and its remaining time in milliseconds.
fn stamp_and_timeout(target: &Target) -> (Option<pb::Stamp>, u32) {
    let stamp = pb::Stamp {
        ring: target.stamp.ring.to_string(),
        generation: target.stamp.generation.0,
        epoch: target.stamp.epoch.0,
        hops: target.stamp.hops.into(),
    };
    (Some(stamp), wire::timeout_ms(target.deadline))
}

/// Classifies a failed gRPC call by whether the node may have executed it.
fn classify_status(status: &Status) -> CallError {
    match refused_at_gate(status) {
        Some(Cause::Unavailable(text)) => return CallError::Unavailable(text.into()),
        Some(denied) => return CallError::Failed(denied.into()),
        None => {}
    }
    if status.code() == Code::Unimplemented {
        // Worth a retry, because a stale DNS record can lead to another program.
        return CallError::Unavailable("the address does not serve the key-value API".into());
    }
    let text = explain::status(status).into();
    if explain::never_sent(status) {
        CallError::Unavailable(text)
    } else {
        CallError::Unknown(text)
    }
}

fn call_error(refused: Refused) -> CallError {
    let Refused { epoch, cause } = refused;
    match cause {
        // Follow the node's redirect, which works even if this client cannot refresh the ring.
        Cause::Stale { nodes } if !nodes.is_empty() => CallError::NotOwner {
            epoch,
            owner: nodes.into_iter().next(),
        },
        Cause::Stale { .. } | Cause::NotMember => CallError::Stale { epoch },
        Cause::Behind => CallError::Behind { epoch },
        Cause::Sealed => CallError::Sealed,
        Cause::NotOwner { owner } => CallError::NotOwner { epoch, owner },
        Cause::Unavailable(text) => CallError::Unavailable(text.into()),
        Cause::Unknown(text) => CallError::Unknown(text.into()),
        invalid @ Cause::Invalid { .. } => CallError::Failed(invalid.at(epoch).into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_write_to_another_grpc_service_had_no_effect() {
        let error = classify_status(&Status::unimplemented(""));
        assert!(matches!(error, CallError::Unavailable(_)), "{error}");
    }
}
