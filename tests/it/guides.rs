//! The guides, examples and integrations work as documented.

pub mod documentation;
pub mod examples;
mod findings;
mod grpcurl;
pub mod redis;
mod relay;
mod scripting;
pub mod sidecar;
mod store;
