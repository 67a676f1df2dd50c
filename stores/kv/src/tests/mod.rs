//! Three nodes and more in one process, under views that the test gives them.

mod addresses;
pub(crate) mod cluster;
mod generations;
mod older;
mod overload;
mod paths;
mod stories;
mod tls;
