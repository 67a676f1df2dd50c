//! Keeps a long-lived admin client connected while servers are replaced.

use annulus_proto::{convert, v1::RingDetail};

use super::{AdminClient, AdminError, CallMode, Read};
use crate::deadline::Deadline;

impl AdminClient {
    /// Learns the current servers. This client and its clones try them when the configured
    /// endpoints fail, as long as they stay in this cluster. A long-running program should call this
    /// periodically.
    ///
    /// # Errors
    /// As [`Self::check_endpoints`].
    pub async fn sync_servers(&self) -> Result<(), AdminError> {
        let deadline = Deadline::from(self.config.deadline);
        let expected = self.target_cluster(CallMode::Read, deadline).await?;
        let bound = Self {
            expected,
            ..self.clone().with_deadline(deadline.left())
        };
        let status = bound
            .cluster_status_with(Read::Linearizable, RingDetail::Omitted)
            .await?;
        let servers = status.servers.iter().map(|server| server.endpoint.as_str());
        self.learn_servers(&status.cluster_id, servers);
        Ok(())
    }

    pub(super) fn learn_servers<'a>(
        &self,
        cluster_id: &[u8],
        servers: impl Iterator<Item = &'a str>,
    ) {
        let cluster = convert::cluster_id("cluster_id", cluster_id).ok();
        *self.learned_from.lock() = cluster;
        self.endpoints.learn(servers);
    }
}
