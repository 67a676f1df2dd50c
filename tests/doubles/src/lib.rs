//! Servers in one process, stub agents, an in-memory store and an HTTP client. They are apart from `annulus-test-support`, so
//! that the tests of lower crates do not depend on the agent and the control plane.

#![allow(
    missing_docs,
    clippy::unwrap_used,
    clippy::new_without_default,
    reason = "helpers of tests"
)]

pub mod agent;
pub mod http1;
pub mod memory;
pub mod raft_nodes;
pub mod servers;
