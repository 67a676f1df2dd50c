//! Watch streams: whoever has verified snapshots of rings serves them, byte for byte, to any number of
//! readers.
//!
//! ```text
//!   a server's applied state --\                 frames made once        reader
//!                               > Hub (newest) --> per epoch and base --> reader
//!   a relay's own watches -----/                                          reader
//! ```
//!
//! A [`Source`] says what it has; [`Watch`] is the gRPC service over it. What streams share is in
//! [`Publisher`]: the newest bytes of each ring, who watches, and counters.

use std::{future::Future, sync::Arc, time::Duration};

use annulus_proto::{
    MAX_MESSAGE_BYTES,
    convert::{ConvertError, EpochRef},
    v1::{self, watch_server::WatchServer},
};
use annulus_ring::{Checksum, Epoch, Generation, RingName};
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use tonic::{Status, metadata::MetadataMap};

mod deltas;
mod frames;
mod hub;
mod listener;
mod metrics;
pub mod metrics_page;
mod shared_body;
mod stream;
mod watchers;

pub use hub::{Hub, Published};
pub use listener::{KEEPALIVE_INTERVAL, KEEPALIVE_TIMEOUT, incoming, serve, serve_gated};
pub use metrics::Metrics;
pub use shared_body::Shared;
pub use stream::Watch;
pub use watchers::{Adoption, Fork, TooManyStreams, WatcherStatus, Watchers};

/// Bounds of streams.
#[derive(Clone, Copy, Debug)]
pub struct Settings {
    /// Between two signs of life.
    pub progress: Duration,
    /// How long the source may not know that it is up to date before it sends its readers elsewhere.
    pub behind: Duration,
    /// How long a reader that is ahead is kept waiting.
    pub ahead: Duration,
    /// Streams open at once.
    pub streams: u32,
    /// Of these, from one address; 0 = as many as all together.
    pub streams_per_address: u32,
}

/// What all streams of one process share.
#[derive(Debug)]
pub struct Publisher {
    /// The newest bytes of every ring.
    pub hub: Hub,
    /// Who watches.
    pub watchers: Arc<Watchers>,
    /// Counters.
    pub metrics: Metrics,
    /// Bounds.
    pub settings: Settings,
    /// The process ends.
    pub stop: CancellationToken,
}

impl Publisher {
    /// Nothing to publish yet.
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

/// Why a stream is refused.
#[derive(Clone, Debug, thiserror::Error)]
pub enum Refusal {
    /// A field breaks its rules.
    #[error(transparent)]
    Convert(#[from] ConvertError),
    /// A field cannot be as it is.
    #[error("{field}: {reason}")]
    Field {
        /// As in the .proto file.
        field: &'static str,
        /// What was found and what was expected.
        reason: String,
    },
    /// As many are open as may be.
    #[error(transparent)]
    TooMany(#[from] TooManyStreams),
    /// Nobody here knows it.
    #[error("ring {0} does not exist")]
    UnknownRing(RingName),
}

/// Who has snapshots to serve.
pub trait Source: Send + Sync + Sized + 'static {
    /// What its streams share.
    fn publisher(&self) -> &Publisher;

    /// The bytes of an older snapshot, while they are kept: what a delta starts from.
    fn kept(&self, ring: &RingName, at: EpochRef) -> Option<v1::SnapshotBytes>;

    /// What is kept here under this epoch, to notice a fork.
    fn checksum(&self, ring: &RingName, at: (Generation, Epoch)) -> Option<Checksum>;

    /// For how long it has not known that what it has is the newest.
    fn behind(&self, ring: &RingName) -> Duration;

    /// Why the source must serve nothing for now. New streams fail with this status, and open
    /// ones end instead of reporting progress.
    fn unavailable(&self) -> Option<Status> {
        None
    }

    /// What to tell the readers of a ring that [`Hub::retain`] removed.
    fn withdrawn(&self, _ring: &RingName) -> v1::bye::Reason {
        v1::bye::Reason::UnknownRing
    }

    /// Where else its readers may go.
    fn others(&self) -> Vec<String>;

    /// Looks for a ring that is not in the hub, and puts it there if it exists. `metadata` has the caller's
    /// deadline.
    fn find(
        &self,
        ring: &RingName,
        metadata: &MetadataMap,
    ) -> impl Future<Output = Result<(), Status>> + Send;

    /// A refusal in the form that its callers know.
    fn refuse(&self, refusal: Refusal) -> Status;

    /// Where work goes that takes long: [`tokio::task::spawn_blocking`], unless a simulation must know
    /// what comes first.
    fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> JoinHandle<T> {
        tokio::task::spawn_blocking(work)
    }
}

/// The service over `source`, to be added to a tonic server.
pub fn service<S: Source>(source: Arc<S>) -> Shared<WatchServer<Watch<S>>> {
    let server = WatchServer::new(Watch::new(source))
        .max_decoding_message_size(MAX_MESSAGE_BYTES)
        .max_encoding_message_size(MAX_MESSAGE_BYTES);
    Shared::new(server)
}
