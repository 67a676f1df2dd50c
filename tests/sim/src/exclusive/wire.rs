//! Calls to a service over the simulated network. Each is one datagram, so that it can arrive long after
//! its caller gave up, and after later calls.

use std::{net::Ipv4Addr, time::Duration};

use annulus_ring::Endpoint;
use annulus_sidecar::{Error, middleware::Origin};
use serde::{Deserialize, Serialize};
use tokio::time::timeout;
use turmoil::net::UdpSocket;

use crate::net;

pub(super) const MAX_DATAGRAM_BYTES: usize = 16 << 10;
const CALL_TIMEOUT: Duration = Duration::from_secs(5);
/// Longer than a service holds a request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);

#[derive(Serialize, Deserialize)]
pub(super) enum Message {
    Check,
    Hook {
        name: String,
        body: String,
    },
    Export(Vec<u8>),
    Increment {
        key: String,
        generation: u64,
        epoch: u64,
        hops: u32,
    },
}

pub(super) type Response = Result<Vec<u8>, String>;

impl Message {
    pub(super) fn increment(key: String, origin: Origin) -> Self {
        let Origin {
            generation,
            epoch,
            hops,
        } = origin;
        Self::Increment {
            key,
            generation,
            epoch,
            hops,
        }
    }
}

/// The host of a node's service. The sidecar's host has the node's name.
pub(super) fn service_host(node: &str) -> String {
    format!("{node}-service")
}

pub(super) async fn call(to: &Endpoint, message: Message) -> Result<Vec<u8>, Error> {
    let limit = match message {
        Message::Increment { .. } => REQUEST_TIMEOUT,
        _ => CALL_TIMEOUT,
    };
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0_u16)).await?;
    let host = to.as_str().split(':').next().unwrap_or_default();
    let request = serde_json::to_vec(&message)?;
    socket.send_to(&request, (host, net::PORT)).await?;
    let mut buffer = vec![0; MAX_DATAGRAM_BYTES];
    let received = timeout(limit, socket.recv_from(&mut buffer)).await;
    let (length, _) = received.map_err(|_| format!("no response from {to} within {limit:?}"))??;
    let response: Response = serde_json::from_slice(&buffer[..length])?;
    response.map_err(Error::from)
}
