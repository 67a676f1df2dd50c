//! The guides, examples and integrations work as documented.

pub mod documentation;
mod examples;
mod grpcurl;
mod redis;
mod relay;
mod sidecar;
