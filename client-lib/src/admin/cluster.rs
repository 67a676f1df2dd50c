//! Bootstrapping the cluster, and reading its status.

use annulus_proto::v1;
use annulus_ring::{ClusterId, Endpoint, FeatureLevel};

use super::{AdminClient, AdminError, Read, failover::CallMode, wire};

impl AdminClient {
    /// Bootstraps the control plane, with `servers` as the voters of one Raft group. This call has no
    /// request ID, so it is not retried once it may have reached a server.
    ///
    /// # Errors
    /// [`AdminError`]. After [`AdminError::Unknown`], check the cluster status before retrying.
    pub async fn init_cluster(
        &self,
        servers: impl IntoIterator<Item = (u64, Endpoint)>,
    ) -> Result<ClusterId, AdminError> {
        self.init_cluster_at(servers, None).await
    }

    /// [`Self::init_cluster`] at the given feature level; by default the highest that all the
    /// servers support. Level 7 admits agents of 0.6.0.
    ///
    /// # Errors
    /// As [`Self::init_cluster`]; `FeatureLevelDiffers` if the cluster runs at another level.
    pub async fn init_cluster_at(
        &self,
        servers: impl IntoIterator<Item = (u64, Endpoint)>,
        level: Option<FeatureLevel>,
    ) -> Result<ClusterId, AdminError> {
        let servers = servers
            .into_iter()
            .map(|(id, endpoint)| v1::init_cluster_request::Server {
                id,
                endpoint: endpoint.to_string(),
            });
        let request = v1::InitClusterRequest {
            servers: servers.collect(),
            feature_level: level.map_or(0, |level| level.0),
        };
        let (endpoint, answer) = self
            .ask(CallMode::Once, request, wire::init_cluster)
            .await?;
        let found = FeatureLevel(answer.feature_level);
        if let Some(requested) = level.filter(|requested| *requested != found) {
            return Err(AdminError::refused(
                "FeatureLevelDiffers",
                format!(
                    "the cluster is running at feature level {found}, not {requested}: it already existed. A level cannot be lowered; `annulus cluster upgrade finalize` raises it"
                ),
            ));
        }
        annulus_proto::convert::cluster_id("cluster_id", &answer.cluster_id).map_err(|error| {
            AdminError::Broken {
                endpoint,
                what: error.to_string(),
            }
        })
    }

    /// Returns the cluster's servers, leader and rings.
    ///
    /// # Errors
    /// [`AdminError::Unavailable`] when no server answers; a linearizable read needs a majority.
    pub async fn cluster_status(&self, read: Read) -> Result<v1::ClusterStatus, AdminError> {
        self.cluster_status_with(read, v1::RingDetail::Unspecified)
            .await
    }

    /// Like [`Self::cluster_status`], but returns a summary of each ring, or no ring.
    ///
    /// # Errors
    /// As [`Self::cluster_status`].
    pub async fn cluster_status_with(
        &self,
        read: Read,
        rings: v1::RingDetail,
    ) -> Result<v1::ClusterStatus, AdminError> {
        let request = v1::ClusterStatusRequest {
            mode: read.into(),
            rings: rings.into(),
        };
        self.read(request, wire::get_cluster_status).await
    }
}
