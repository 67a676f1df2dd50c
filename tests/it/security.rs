//! TLS, roles, revocation and limits on real processes. `main_job` rotates the CA during a rebalance.

mod c58_expiry;
mod c60_limits;
mod deployment;
mod http2;
mod matrix;
mod migration;
mod revocation;
mod rpcs;
pub mod traffic;
mod wire;

const RING: &str = "orders";
