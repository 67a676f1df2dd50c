//! Long-running commands, with their configuration and shutdown.

/// Fills each listed `Option` field of `$flags` that is unset from the same field of `$file`.
macro_rules! fill {
    ($flags:expr, $file:expr; $($field:ident),+) => {
        $($flags.$field = $flags.$field.or($file.$field);)+
    };
}

mod advertise;
pub mod agent;
pub mod closing;
pub mod config;
pub mod copying;
mod flags;
mod gateway;
pub mod haproxy;
mod hold_down;
pub mod host;
mod join;
pub mod keys;
pub mod kv_node;
pub mod memory;
mod metrics;
pub mod mover;
pub mod redis;
mod redis_import;
mod rejoin;
pub mod relay;
pub mod serve;
mod stopping;
pub mod storage;
#[cfg(test)]
pub(crate) mod tests;

use std::{net::SocketAddr, time::Duration};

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

fn cannot_start(error: impl std::fmt::Display) -> Failure {
    Failure::failed(
        format!("cannot start: {error}"),
        "fix the cause and start the process again",
    )
}
