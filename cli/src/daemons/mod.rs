//! Long-running commands, with their configuration and shutdown.

pub mod agent;
mod gateway;
pub mod haproxy;
mod hold_down;
pub mod keys;
mod metrics;
pub mod mover;
pub mod redis;
mod redis_import;
pub mod relay;
pub mod serve;
#[cfg(test)]
pub(crate) mod tests;

use std::{net::SocketAddr, time::Duration};

use annulus_cli_base::daemon::{advertise, cannot_start, flags, stopping};
pub use annulus_cli_base::daemon::{closing, config};
use annulus_node::{copying, join, rejoin};
use annulus_ring::Endpoint;
use tokio::net::TcpListener;

use crate::exit::Failure;

const DNS_TIMEOUT: Duration = Duration::from_secs(2);

/// The lowest address of `endpoint`, which prefers IPv4 and is stable when DNS rotates its answers.
async fn resolve(endpoint: &Endpoint) -> Result<SocketAddr, String> {
    tokio::time::timeout(DNS_TIMEOUT, tokio::net::lookup_host(endpoint.as_str()))
        .await
        .unwrap_or_else(|elapsed| Err(elapsed.into()))
        .map_err(|error| format!("cannot resolve {endpoint}: {error}"))?
        .min()
        .ok_or_else(|| format!("{endpoint} has no address"))
}

async fn bind(address: SocketAddr) -> Result<TcpListener, Failure> {
    let bound = TcpListener::bind(address).await;
    bound.map_err(|error| cannot_start(format!("cannot listen on {address}: {error}")))
}
