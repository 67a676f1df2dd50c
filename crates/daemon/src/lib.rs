//! Health checks, task supervision and listeners shared by the server, the relay and the data nodes.

mod accept;
pub mod budget;
pub mod capacity;
pub mod descriptors;
mod exposition;
mod grpc;
mod health;
pub mod http;
pub mod listener;
mod metadata;
pub mod upload;

pub use accept::{Listener, limited};
pub use health::{Health, Readiness};
pub use tonic_health::pb::health_server::SERVICE_NAME as HEALTH_SERVICE;
