//! Tests with several nodes in one process, whose views the test controls.

mod addresses;
mod backup;
pub(crate) mod cluster;
mod fencing;
mod former_peers;
mod full_disk;
mod generations;
mod overload;
mod paths;
mod restored_owner;
mod rewriting;
mod tags;
mod tls;
