//! One control-plane server: Raft on sled, the gRPC services, the publisher and the reconciler.
//!
//! This crate does the I/O around `annulus-membership`, which makes all decisions. A server appends
//! requests to the log, returns their outcomes, and carries out the steps that the state calls for. It
//! never decides by its own clock, and never responds from uncommitted state.
//!
//! ```text
//!   operators --> api/admin ---------------------+
//!                                                v
//!   agents <----> api/agent --> leader --> raft: propose, replicate, apply
//!                     ^                          |
//!                     |                          v
//!   watchers <--- api/publish <------- state and snapshot store
//! ```
//!
//! For example, to create a ring of three nodes, start three servers and call `InitCluster` once.
//! `CreateRing` publishes epoch 1, without members. Three agents connect to the leader, which registers
//! them. `FoundRing` then bootstraps the ring with them as members and publishes epoch 2. Each server
//! sends its watchers the same snapshot bytes as soon as it has applied that entry.
//!
//! Each of these modules imports only those after it: `server` (startup, health, metrics), `api` (the
//! gRPC services), [`health`] (severities), `leader` (handshakes and reconciliation), `context` (shared in-memory state),
//! [`config`] and [`raft`] (the log).

mod api;
pub mod config;
mod context;
pub mod health;
pub mod hints;
mod leader;
pub mod raft;
mod ring_signals;
mod server;

pub use annulus_membership::{DEFAULT_WEIGHT, SLOT_BITS, names};
pub use config::{Config, ConfigError};
pub use server::{Ended, Server, StartError, Wiring};
