//! Shards a service's own storage, and moves its slots without losing a write.
//!
//! You implement [`Storage`], and your handlers reach it through [`Shard::read`] and [`Shard::write`]. This
//! crate implements the store's side of the mover protocol for an external ring with one replica, and
//! forwards the requests of outdated clients.
//!
//! ```no_run
//! # use annulus_shard::{BoxError, Config, Shard, Storage, client::{Client, v1::watch_server::*}};
//! # async fn run<S: Storage, W: Watch>(storage: S, service: fn(Shard<S>) -> WatchServer<W>) -> Result<(), BoxError> {
//! let client = Client::builder("users").endpoints(["127.0.0.1:7001"]).connect_lazy()?;
//! let shard = Shard::open(storage, client, Config::new("n1".parse()?)).await?;
//! let listener = tokio::net::TcpListener::bind("127.0.0.1:9001").await?;
//! let server = shard.server().add_service(service(shard.clone()));
//! server.serve(listener, std::future::pending()).await?;
//! # Ok(())
//! # }
//! ```
//!
//! `annulus mover` performs the moves. To do that in your own program, give a [`ShardMover`] to
//! [`mover::Mover`]. [`conformance`] tests a storage, and [`testing`] moves a service between two nodes.
//!
//! ```text
//!   mover --Step--> target --Read--> source <--read, write-- handlers <-- layer <-- clients
//! ```

pub mod conformance;
pub mod testing;

mod config;
mod driver;
mod error;
mod locks;
mod metrics;
mod node;
mod records;
mod server;
mod shard;
mod storage;
mod transfer;

mod wire {
    #![allow(missing_docs, clippy::all, clippy::unwrap_used)]
    include!("generated/annulus.shard.v1.rs");
}

pub use annulus_client::{self as client, BoxError};
pub use annulus_mover as mover;
pub use annulus_ring::Slot;
pub use bytes::Bytes;
pub use config::Config;
pub use driver::ShardMover;
pub use error::{Error, StartError};
pub use server::Server;
pub use shard::Shard;
pub use storage::{Change, MAX_KEY_BYTES, MAX_VALUE_BYTES, Storage, Visitor};
