//! TLS, roles, revocation and limits on real processes. `nodes::join_and_drain` rotates the CA during a
//! rebalance.

mod cert_commands;
pub mod deployment;
mod expiry;
mod http2;
mod limits;
mod matrix;
mod migration;
mod relay;
mod revocation;
mod rpcs;
mod self_service;
pub mod traffic;
mod wire;

pub const RING: &str = "orders";
