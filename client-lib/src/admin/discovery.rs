//! Keeps a long-lived admin client connected while servers are replaced.

use super::{AdminClient, AdminError, Read};

impl AdminClient {
    /// Learns the current servers. This client and its clones try them when the configured
    /// endpoints fail. A long-running program should call this periodically.
    ///
    /// # Errors
    /// As [`Self::cluster_status`].
    pub async fn sync_servers(&self) -> Result<(), AdminError> {
        let status = self.cluster_status(Read::Linearizable).await?;
        let servers = status.servers.iter().map(|server| server.endpoint.as_str());
        self.endpoints.learn(servers);
        Ok(())
    }
}
