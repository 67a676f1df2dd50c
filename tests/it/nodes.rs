//! Joins, drains and other membership changes.

mod abort;
mod apply;
mod changed_settings;
mod concurrent_changes;
mod duplicate_id;
pub mod frozen_clients;
mod impossible_drain;
mod join_and_drain;
mod join_digests;
mod join_steps;
mod plans;
mod reachability;
mod single_replica;
mod slow_copy;
