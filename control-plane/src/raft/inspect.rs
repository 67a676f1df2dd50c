//! Asks servers for their version and state hashes.

use std::collections::BTreeMap;
use std::time::Duration;

use annulus_proto::v1;
use futures::future::join_all;
use tonic::Code;

use super::network::{Lane, root_cause};
use super::{Divergence, Node};

const TIMEOUT: Duration = Duration::from_secs(2);

/// Reports by server ID. A server that did not answer is absent.
pub(crate) type Reports = BTreeMap<u64, v1::InspectResponse>;

/// A server's state hash at `index`, if it has one.
pub(crate) fn hash_at(report: &v1::InspectResponse, index: u64) -> Option<&bytes::Bytes> {
    report
        .hashes
        .iter()
        .find(|hash| hash.index == index)
        .map(|hash| &hash.sha256)
}

impl Node {
    /// Asks every server of the group, including this one, concurrently.
    pub(crate) async fn inspect_all(&self) -> Reports {
        let servers = self.standing().servers;
        let calls = servers.iter().map(|(id, server)| async {
            Some((*id, self.inspect(*id, &server.endpoint).await.ok()?))
        });
        join_all(calls).await.into_iter().flatten().collect()
    }

    pub(super) async fn inspect(
        &self,
        id: u64,
        endpoint: &str,
    ) -> Result<v1::InspectResponse, String> {
        self.inspect_within(id, endpoint, TIMEOUT).await
    }

    /// Asks one server. Unless it is this one, it has `timeout` to hash its state.
    pub(crate) async fn inspect_within(
        &self,
        id: u64,
        endpoint: &str,
        timeout: Duration,
    ) -> Result<v1::InspectResponse, String> {
        if id == self.server_id() {
            return Ok(self.report().await);
        }
        self.request_report(id, endpoint, timeout).await
    }

    /// Inspects over the network even if `id` is this server, which proves that `id` listens at
    /// `endpoint`.
    pub(super) async fn inspect_at(
        &self,
        id: u64,
        endpoint: &str,
    ) -> Result<v1::InspectResponse, String> {
        self.request_report(id, endpoint, TIMEOUT).await
    }

    async fn request_report(
        &self,
        id: u64,
        endpoint: &str,
        timeout: Duration,
    ) -> Result<v1::InspectResponse, String> {
        let mut client = self
            .peers()
            .client(endpoint, Lane::Request)
            .map_err(|error| error.to_string())?;
        let request = self.peers().addressed(id, timeout, v1::InspectRequest {});
        match tokio::time::timeout(timeout, client.inspect(request)).await {
            Ok(Ok(response)) => Ok(response.into_inner()),
            // Version 0.1.0 lacks the call. A report without a build counts as the oldest.
            Ok(Err(status)) if status.code() == Code::Unimplemented => {
                Ok(v1::InspectResponse::default())
            }
            Ok(Err(status)) => Err(root_cause(&status)),
            Err(_) => Err("no response".to_owned()),
        }
    }

    pub(super) async fn report(&self) -> v1::InspectResponse {
        let cluster_id = self.log().cluster().id_bytes();
        let identity = v1::InspectResponse {
            build: Some(v1::Build::current()),
            cluster_id: Some(cluster_id.unwrap_or_default()),
            ..v1::InspectResponse::default()
        };
        if self.log().is_pristine() {
            return v1::InspectResponse {
                claimed_by: self.claimed_by().map(|id| id.to_string()),
                ..identity
            };
        }
        let shared = self.shared();
        let retired = shared.read(|state, _| state.retired_servers.clone());
        let members = self.standing().servers;
        let hashes = shared.hashes.recent(shared).await;
        let divergence = shared.divergence();
        v1::InspectResponse {
            has_state: true,
            removed_servers: retired
                .into_iter()
                .filter(|id| !members.contains_key(id))
                .collect(),
            hashes,
            replay_failed: matches!(divergence, Some(Divergence::Replay { .. })),
            divergence: divergence.map(|divergence| divergence.to_string()),
            ..identity
        }
    }
}
