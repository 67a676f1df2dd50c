//! Watch streams, through which servers and relays send verified ring snapshots to their readers.
//!
//! ```text
//!   a server's applied state --\                 frames made once        reader
//!                               > Hub (newest) --> per epoch and base --> reader
//!   a relay's own watches -----/                                          reader
//! ```
//!
//! A [`Source`] supplies the snapshots, and [`Watch`] is the gRPC service over it. [`Publisher`] holds
//! the state that streams share: each ring's newest snapshot, the watchers and the metrics. [`Lookup`]
//! routes single keys by the same snapshots.

use std::{future::Future, sync::Arc, time::Duration};

use annulus_proto::{
    MAX_MESSAGE_BYTES,
    convert::{ConvertError, EpochRef},
    v1::{self, lookup_server::LookupServer, watch_server::WatchServer},
};
use annulus_ring::{Checksum, Epoch, Generation, RingName};
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use tonic::{Status, metadata::MetadataMap};

mod connection;
mod deltas;
mod frames;
mod hub;
mod listener;
mod lookup;
mod metrics;
mod shared_body;
mod silence;
mod stream;
mod watchers;

pub use connection::{ConnectionRuntime, Http, Services};
pub use hub::{Hub, Published};
pub use listener::{incoming, serve, serve_gated};
pub use lookup::{Lookup, MAX_LOOKUP_KEYS};
pub use metrics::Metrics;
pub use shared_body::Shared;
pub use stream::Watch;
pub use watchers::{Adoption, Fork, TooManyStreams, WatcherStatus, Watchers};

/// Timeouts and limits of watch streams.
#[derive(Clone, Copy, Debug)]
pub struct Settings {
    /// The interval between `Progress` events, which show that a stream is alive.
    pub progress: Duration,
    /// How long the source may go without confirming that it is current before it redirects its readers.
    pub behind: Duration,
    /// How long a reader with a newer epoch than the source's waits before it is redirected.
    pub ahead: Duration,
    /// The limit on open streams.
    pub streams: u32,
    /// The limit on open streams from one IP address; 0 means no separate limit.
    pub streams_per_address: u32,
}

/// The state shared by all watch streams of one process.
#[derive(Debug)]
pub struct Publisher {
    /// The newest encoded snapshot of every ring.
    pub hub: Hub,
    /// The open streams and the epochs that their watchers report.
    pub watchers: Arc<Watchers>,
    /// Prometheus metrics of the streams.
    pub metrics: Metrics,
    /// Timeouts and limits of the streams.
    pub settings: Settings,
    /// Cancelled at shutdown, which ends all streams.
    pub stop: CancellationToken,
}

impl Publisher {
    /// Creates a publisher without any ring.
    #[must_use]
    pub fn new(settings: Settings, stop: CancellationToken) -> Self {
        Self {
            hub: Hub::default(),
            watchers: Arc::default(),
            metrics: Metrics::default(),
            settings,
            stop,
        }
    }
}

/// Why a stream or a lookup is refused.
#[derive(Clone, Debug, thiserror::Error)]
pub enum Refusal {
    /// A request field is malformed.
    #[error(transparent)]
    Convert(#[from] ConvertError),
    /// A request field has an unacceptable value.
    #[error("{field}: {reason}")]
    Field {
        /// The field's name in the `.proto` file.
        field: &'static str,
        /// What was found and what was expected.
        reason: String,
    },
    /// A limit on open streams was reached.
    #[error(transparent)]
    TooMany(#[from] TooManyStreams),
    /// The source does not know the ring.
    #[error("ring {0} does not exist")]
    UnknownRing(RingName),
}

/// A provider of snapshots: a control-plane server or a relay.
pub trait Source: Send + Sync + Sized + 'static {
    /// The state shared by this source's streams.
    fn publisher(&self) -> &Publisher;

    /// An older encoded snapshot, if it is still stored. Used as the base of a delta.
    fn kept(&self, ring: &RingName, at: EpochRef) -> Option<v1::SnapshotBytes>;

    /// The checksum of the snapshot stored for this epoch, used to detect a fork.
    fn checksum(&self, ring: &RingName, at: (Generation, Epoch)) -> Option<Checksum>;

    /// The time since the source last confirmed that its snapshot of `ring` is current.
    fn behind(&self, ring: &RingName) -> Duration;

    /// Why the source must serve nothing for now. New streams fail with this status, and open
    /// ones end instead of reporting progress.
    fn unavailable(&self) -> Option<Status> {
        None
    }

    /// The reason sent to the readers of a ring that [`Hub::retain`] removed.
    fn withdrawn(&self, _ring: &RingName) -> v1::bye::Reason {
        v1::bye::Reason::UnknownRing
    }

    /// Other endpoints that readers can be redirected to.
    fn others(&self) -> Vec<String>;

    /// Publishes a ring that is not in the hub yet, if it exists. `metadata` has the caller's deadline.
    fn find(
        &self,
        ring: &RingName,
        metadata: &MetadataMap,
    ) -> impl Future<Output = Result<(), Status>> + Send;

    /// Whether [`Self::find`] fails because this source's upstream says that the ring does not exist.
    fn is_unknown_upstream(&self, _ring: &RingName) -> bool {
        false
    }

    /// Converts a refusal to the gRPC status that this source's clients expect.
    fn refuse(&self, refusal: Refusal) -> Status;

    /// Runs CPU-heavy work on a blocking thread. Simulations override this to stay deterministic.
    fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> JoinHandle<T> {
        tokio::task::spawn_blocking(work)
    }
}

/// The `Watch` service over `source`, to be added to a tonic server.
pub fn service<S: Source>(source: Arc<S>) -> Shared<WatchServer<Watch<S>>> {
    let server = WatchServer::new(Watch::new(source))
        .max_decoding_message_size(MAX_MESSAGE_BYTES)
        .max_encoding_message_size(MAX_MESSAGE_BYTES);
    Shared::new(server)
}

/// The `Lookup` service over `source`, to be added to a tonic server.
pub fn lookup_service<S: Source>(source: Arc<S>) -> LookupServer<Lookup<S>> {
    LookupServer::new(Lookup::new(source)).max_decoding_message_size(lookup::MAX_REQUEST_BYTES)
}
