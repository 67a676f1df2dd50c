//! Reading a ring's stored epochs.

use annulus_proto::{
    delta::{self, Held},
    snapshot::{DecodeError, Expect, verify_and_decode},
    v1,
};
use annulus_ring::{Epoch, RingName, Snapshot};

use super::{AdminClient, AdminError, Read, failover::CallMode, wire};

impl AdminClient {
    /// Lists a ring's stored epochs with their checksums, oldest first.
    ///
    /// # Errors
    /// As [`Self::ring`].
    pub async fn epochs(
        &self,
        ring: &RingName,
        read: Read,
    ) -> Result<v1::ListEpochsResponse, AdminError> {
        let request = v1::ListEpochsRequest {
            ring: ring.to_string(),
            mode: read.into(),
        };
        self.read(request, wire::list_epochs).await
    }

    /// Fetches and verifies the snapshot of `epoch`, or the latest one if `epoch` is `None`.
    ///
    /// # Errors
    /// As [`Self::ring`]; [`AdminError::Broken`] if verification fails.
    pub async fn snapshot(
        &self,
        ring: &RingName,
        epoch: Option<Epoch>,
        read: Read,
    ) -> Result<Snapshot, AdminError> {
        let (snapshot, _) = self.snapshot_bytes(ring, epoch, read).await?;
        Ok(snapshot)
    }

    /// Like [`Self::snapshot`], but also returns the encoded bytes.
    ///
    /// # Errors
    /// As [`Self::snapshot`].
    pub async fn snapshot_bytes(
        &self,
        ring: &RingName,
        epoch: Option<Epoch>,
        read: Read,
    ) -> Result<(Snapshot, v1::SnapshotBytes), AdminError> {
        self.snapshot_after(ring, epoch, read, None).await
    }

    /// Like [`Self::snapshot_bytes`], but lets the server send a delta from `base`.
    pub(crate) async fn snapshot_after(
        &self,
        ring: &RingName,
        epoch: Option<Epoch>,
        read: Read,
        base: Option<Held<'_>>,
    ) -> Result<(Snapshot, v1::SnapshotBytes), AdminError> {
        let requested = epoch.map_or(0, |epoch| epoch.0);
        let request = v1::GetSnapshotRequest {
            ring: ring.to_string(),
            mode: read.into(),
            epoch: requested,
            have: base.map(|base| v1::EpochRef {
                generation: base.snapshot.generation.0,
                epoch: base.snapshot.epoch.0,
                checksum: base.bytes.checksum.clone(),
            }),
        };
        let (endpoint, answer) = self
            .ask(CallMode::Read, request, wire::get_snapshot)
            .await?;
        let broken = |what: String| AdminError::Broken {
            endpoint: endpoint.clone(),
            what,
        };
        let expect = Expect {
            cluster_id: self.expected,
            ring,
            held: None,
        };
        let (bytes, snapshot) = match (answer.snapshot, answer.delta.zip(base)) {
            (Some(bytes), _) => {
                let snapshot = verify_and_decode(&bytes, expect)
                    .map_err(|error: DecodeError| broken(error.to_string()))?;
                (bytes, snapshot)
            }
            (None, Some((delta, base))) => {
                delta::apply(base, &delta, expect).map_err(|error| broken(error.to_string()))?
            }
            (None, None) => return Err(broken("it has no snapshot".to_owned())),
        };
        if requested != 0 && snapshot.epoch.0 != requested {
            let found = snapshot.epoch;
            return Err(broken(format!(
                "it has epoch {found}, expected {requested}"
            )));
        }
        Ok((snapshot, bytes))
    }
}
