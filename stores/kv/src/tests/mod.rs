//! Tests with several nodes in one process, whose views the test controls.

mod addresses;
pub(crate) mod cluster;
mod generations;
mod older;
mod overload;
mod paths;
mod stories;
mod tls;
