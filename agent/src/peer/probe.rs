//! Checks, for the leader, that a peer answers at its advertised address.

use std::time::Duration;

use annulus_client::explain;
use annulus_proto::v1::{self, peer_client::PeerClient};
use annulus_ring::Endpoint;
use tokio::time::{Instant, timeout};
use tracing::warn;

use crate::context::Shared;

/// Time allowed for the response, on top of the connect timeout.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);
/// A timer that fires this late shows that this process was stalled.
pub(crate) const STALL: Duration = Duration::from_secs(1);

pub(super) fn identity(shared: &Shared) -> v1::IdentifyResponse {
    v1::IdentifyResponse {
        cluster_id: shared.cluster_id(),
        ring: shared.config.ring.to_string(),
        node_id: shared.config.node_id.to_string(),
    }
}

/// Runs one probe. There is no result if a stall of this process may have caused the failure.
pub(crate) async fn run(shared: &Shared, probe: v1::Probe) -> Option<v1::ProbeResult> {
    let target = probe.target?;
    let limit = shared.config.dial.settings().connect_timeout + RESPONSE_TIMEOUT;
    let started = Instant::now();
    let error = dial(shared, &target, limit).await.err();
    let mut reached_control = false;
    if let Some(error) = &error {
        if started.elapsed() > limit + STALL {
            return None;
        }
        if let Some(control) = &probe.control {
            reached_control = dial(shared, control, limit).await.is_ok();
        }
        warn!(peer = %target.node_id, endpoint = %target.endpoint, %error,
            "this node cannot reach a peer at its advertised address");
    }
    Some(v1::ProbeResult {
        target: Some(target),
        error,
        reached_control,
    })
}

async fn dial(shared: &Shared, target: &v1::ProbeTarget, limit: Duration) -> Result<(), String> {
    let endpoint = Endpoint::new(&target.endpoint).map_err(|error| error.to_string())?;
    // A new connection each time: an established one can outlive the listener.
    let dial = shared.config.dial.for_nodes(&shared.config.ring);
    let channel = dial.channel(&endpoint);
    let mut client = PeerClient::new(channel.map_err(|error| error.to_string())?);
    let found = timeout(limit, client.identify(v1::IdentifyRequest {}))
        .await
        .map_err(|_| format!("no response within {limit:?}"))?
        .map_err(|status| match status.code() {
            tonic::Code::Unimplemented => "another service answers there".to_owned(),
            _ => explain::status(&status),
        })?
        .into_inner();
    let own = identity(shared);
    if found.ring != own.ring || found.node_id != target.node_id {
        return Err(format!(
            "node {} of ring {} answers there",
            found.node_id, found.ring
        ));
    }
    match found.cluster_id.zip(own.cluster_id) {
        Some((found, own)) if found != own => {
            Err("a node of another cluster answers there".to_owned())
        }
        _ => Ok(()),
    }
}
