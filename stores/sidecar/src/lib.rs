//! Makes a service a member of a cache ring, through the methods of [`Service`].
//!
//! On an exclusive ring, [`middleware`] lets one service at a time serve a key, and moves lose nothing.
//! Other cache rings give key affinity and a warm handover, but no fencing: updates between
//! [`Service::prepare`] and the switch may be lost. [`Remote`] implements the trait for another
//! process, and is what `annulus agent` runs.
//!
//! ```no_run
//! use annulus_ring::Endpoint;
//! use annulus_sidecar::{AgentConfig, Batch, Error, Service, Sidecar};
//! use std::{collections::HashMap, sync::Mutex};
//!
//! struct Sessions(Endpoint, Mutex<HashMap<Vec<u8>, String>>);
//!
//! impl Service for Sessions {
//!     fn address(&self) -> Endpoint {
//!         self.0.clone()
//!     }
//!
//!     async fn lost(&self, batch: &Batch) -> Result<(), Error> {
//!         self.1.lock().unwrap().retain(|key, _| !batch.contains(key));
//!         Ok(())
//!     }
//! }
//!
//! async fn run(config: AgentConfig, sessions: Sessions) -> Result<(), Error> {
//!     let listener = tokio::net::TcpListener::bind(config.endpoint.as_str()).await?;
//!     let sidecar = Sidecar::start(config, listener, sessions)?;
//!     Err(sidecar.ended().await.into())
//! }
//! ```

mod exclusive;
mod home;
mod hooks;
mod host;
mod load;
mod monitor;
mod node;
mod probe;
mod remote;
mod restarts;
mod self_drain;
mod service;
mod shared;
mod stops;
mod store;
mod warm_up;
mod warning;

pub use annulus_agent::{AgentConfig, Usage};
pub use annulus_middleware::protocol::{self, Source};
use annulus_middleware::secret;
pub use node::{Sidecar, StartError};
pub use remote::{Check, Remote, RemoteError};
pub use service::{Batch, Error, Service, SlotRates};
pub use stops::StopRequests;
pub use warning::ShownWarning;

/// The middleware for exclusive rings. A service whose sidecar is another process needs only
/// [`annulus_middleware`], which builds faster. Both crates offer the same types:
///
/// ```
/// # use annulus_sidecar::{Source, protocol::Call};
/// # use annulus_sidecar::middleware::{
/// #     Admission, Origin, Ownership, OwnershipLayer, OwnershipService, Peers, Permit, State, Token, Worker, rustls,
/// # };
/// let options: annulus_sidecar::middleware::Options = annulus_middleware::Options::default();
/// ```
pub mod middleware {
    pub use annulus_middleware::{
        Admission, Options, Origin, Ownership, OwnershipLayer, OwnershipService, Peers, Permit,
        State, Token, Worker, rustls,
    };
}
