//! TLS, roles, revocation and limits on real processes. `nodes::join_and_drain` rotates the CA during a
//! rebalance.

mod c58_expiry;
mod c60_limits;
pub mod deployment;
mod http2;
mod matrix;
mod migration;
mod revocation;
mod rpcs;
pub mod traffic;
mod wire;

pub const RING: &str = "orders";
