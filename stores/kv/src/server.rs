//! A data node's services and background tasks.
//!
//! `write` is the owner's write path. `sequencer` and `lane` order a slot's writes, and `recover` settles unacknowledged
//! ones in a new term or after a restart. `peers` sends replicated writes, `idle` sends acknowledged positions, and
//! `replica` receives both. `read` and `service` hold the gRPC API and forwarding, and `export` reads whole slots.

pub mod config;
pub mod metrics;

pub(crate) mod backpressure;
pub(crate) mod export;
pub(crate) mod full_peers;
pub(crate) mod idle;
pub(crate) mod import;
pub(crate) mod lane;
pub(crate) mod node;
pub(crate) mod overload;
pub(crate) mod peer_queue;
pub(crate) mod peers;
pub(crate) mod read;
pub(crate) mod recover;
pub(crate) mod replica;
pub(crate) mod sequencer;
pub(crate) mod serve;
pub(crate) mod service;
pub(crate) mod window;
pub(crate) mod write;
