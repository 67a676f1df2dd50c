//! Nodes on loopback with in-memory storage, driven by tasks that the tests issue in place of the servers.

#![allow(clippy::unwrap_used)]

mod calls;
mod conformance;
mod fan_out;
mod filing;
mod history;
mod memory;
mod moves;
mod overload;
mod readiness;
mod reflection;
mod restores;
mod rig;
mod tls;
mod unnamed;
