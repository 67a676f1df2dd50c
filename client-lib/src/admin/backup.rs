//! Downloads a backup of the control plane.

use annulus_proto::{MAX_BACKUP_BYTES, v1};
use tokio::time::timeout;

use super::{AdminClient, AdminError, CallMode, Read, wire};
use crate::explain;

impl AdminClient {
    /// The bytes of a backup file, which `annulus backup verify` checks. Holds them all in memory.
    /// The client's deadline applies to each chunk, so a slow download can finish.
    ///
    /// # Errors
    /// As [`Self::cluster_status`]; [`AdminError::Unavailable`] if the download is interrupted.
    pub async fn save_backup(&self, read: Read) -> Result<Vec<u8>, AdminError> {
        let request = v1::SaveBackupRequest { mode: read.into() };
        let (endpoint, mut chunks) = self
            .ask(CallMode::Read, request, |channel, request| {
                Box::pin(async move { wire::admin(channel).save_backup(request).await })
            })
            .await?;
        let mut bytes = Vec::new();
        let reason = loop {
            match timeout(self.config.deadline, chunks.message()).await {
                Ok(Ok(Some(_))) if bytes.len() as u64 > MAX_BACKUP_BYTES => {
                    break format!("a backup has at most {MAX_BACKUP_BYTES} bytes");
                }
                Ok(Ok(Some(chunk))) => bytes.extend_from_slice(&chunk.data),
                Ok(Ok(None)) => return Ok(bytes),
                Ok(Err(status)) => break explain::status(&status),
                Err(_) => break format!("sent nothing for {:?}", self.config.deadline),
            }
        };
        self.endpoints.record_failure(&endpoint);
        let reason = format!("the backup stopped after {} bytes: {reason}", bytes.len());
        Err(AdminError::Unavailable {
            tried: vec![(endpoint, reason)],
            details: Box::default(),
        })
    }
}
