//! Integration tests that run real servers in one process.
//!
//! They share one binary to save link time. Tests that need their own process (to measure CPU time, or to
//! simulate the network or the disk) are in the parent directory.

#![allow(clippy::unwrap_used, reason = "a test that cannot go on should fail")]

mod api;
mod audit;
mod busy;
mod changes;
mod cluster;
mod cluster_id;
mod conventions;
mod damage;
mod decoded_snapshots;
mod deltas;
mod divergence;
mod earlier;
mod external;
mod foreign_keys;
mod full_reports;
mod health;
mod initialization;
mod json;
mod kinds;
mod largest_ring;
mod lineage;
mod monitoring;
mod old_voters;
mod plans;
mod reconfigure;
mod renewals;
mod services;
mod tasks;
mod tls;
mod upgrade;
mod watching;
