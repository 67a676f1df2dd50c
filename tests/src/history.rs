//! Reads the epochs that each server stores, and compares them across servers.

use std::{collections::BTreeMap, sync::Arc};

use annulus_proto::{
    MAX_MESSAGE_BYTES,
    snapshot::{Expect, verify_and_decode},
    v1::{self, admin_client::AdminClient},
};
use annulus_ring::{Checksum, Epoch, Generation, RingName, Snapshot};
use tonic::transport::Channel;

use crate::judge::{Kept, LayoutDiffer, Observation, Recorder, Stamp, assert_valid};

/// A client for one server's snapshot store.
#[derive(Debug)]
pub struct SnapshotStore {
    admin: AdminClient<Channel>,
    ring: RingName,
}

impl SnapshotStore {
    /// Connects lazily to the server at `endpoint`, to read the snapshots of `ring`.
    ///
    /// # Panics
    /// If the endpoint or the ring name is invalid.
    #[must_use]
    pub fn at(endpoint: &str, ring: &str) -> Self {
        let admin = AdminClient::new(crate::dial::channel(endpoint))
            .max_decoding_message_size(MAX_MESSAGE_BYTES)
            .max_encoding_message_size(MAX_MESSAGE_BYTES);
        Self {
            admin,
            ring: RingName::new(ring).expect("a ring's name"),
        }
    }

    /// Lists the stored epochs and their checksums from the server's local state.
    ///
    /// # Errors
    /// If the call fails or a checksum is malformed.
    pub async fn epochs(&mut self) -> Result<BTreeMap<(Generation, Epoch), Checksum>, String> {
        let request = v1::ListEpochsRequest {
            ring: self.ring.to_string(),
            mode: v1::ReadMode::Local.into(),
        };
        let answer = self
            .admin
            .list_epochs(request)
            .await
            .map_err(|status| status.to_string())?;
        let epochs = answer.into_inner().epochs.into_iter();
        epochs
            .map(|at| {
                let checksum = <[u8; 32]>::try_from(at.checksum.as_ref())
                    .map_err(|_| format!("checksum of epoch {} is no SHA-256", at.epoch))?;
                Ok((
                    (Generation(at.generation), Epoch(at.epoch)),
                    Checksum(checksum),
                ))
            })
            .collect()
    }

    /// Fetches and verifies a stored snapshot.
    ///
    /// # Errors
    /// If the call fails or the snapshot does not verify.
    pub async fn snapshot(&mut self, epoch: Epoch) -> Result<Snapshot, String> {
        let request = v1::GetSnapshotRequest {
            ring: self.ring.to_string(),
            mode: v1::ReadMode::Local.into(),
            epoch: epoch.0,
            have: None,
        };
        let answer = self
            .admin
            .get_snapshot(request)
            .await
            .map_err(|status| status.to_string())?;
        let bytes = answer
            .into_inner()
            .snapshot
            .ok_or("no snapshot in the answer")?;
        let expect = Expect {
            cluster_id: None,
            ring: &self.ring,
            held: None,
        };
        verify_and_decode(&bytes, expect).map_err(|error| error.to_string())
    }

    /// Fetches all stored snapshots, oldest first.
    ///
    /// # Panics
    /// If a snapshot cannot be fetched.
    pub async fn all(&mut self) -> Vec<Arc<Snapshot>> {
        let epochs = self
            .epochs()
            .await
            .unwrap_or_else(|error| panic!("{error}"));
        let mut snapshots = Vec::new();
        for (_, epoch) in epochs.into_keys() {
            let snapshot = self.snapshot(epoch).await;
            snapshots.push(Arc::new(snapshot.unwrap_or_else(|error| panic!("{error}"))));
        }
        snapshots
    }
}

/// Checks that all servers store the same checksum for each epoch and that the epochs form an unbroken
/// chain (EPOCH-UNIQUE, EPOCH-CHAIN and REPLICAS-EQUAL). Returns the number of epochs compared.
///
/// # Panics
/// If two servers differ, or the chain is broken.
pub async fn servers_agree(endpoints: &[String], ring: &str) -> usize {
    use crate::{cluster::STARTUP_TIMEOUT, wait::until};
    let stores = until(
        STARTUP_TIMEOUT,
        "all servers to have applied the same epochs",
        || async {
            let mut stores = Vec::new();
            for endpoint in endpoints {
                stores.push(SnapshotStore::at(endpoint, ring).epochs().await?);
            }
            let newest: Vec<_> = stores
                .iter()
                .map(|store| store.keys().last().copied())
                .collect();
            if newest.iter().all(|at| *at == newest[0]) {
                Ok(stores)
            } else {
                Err(format!("{newest:?}"))
            }
        },
    )
    .await;
    let seen = Recorder::default();
    record_stored_epochs(endpoints, ring, &seen).await;
    assert_valid("servers", &seen.so_far());
    stores[0].len()
}

/// Records every epoch that these servers store, with its members and replica sets.
///
/// # Panics
/// If a server does not respond.
pub async fn record_stored_epochs(endpoints: &[String], ring: &str, seen: &Recorder) {
    // Layouts and previous checksums come from the first server's verified snapshots.
    let snapshots = SnapshotStore::at(&endpoints[0], ring).all().await;
    let mut meanings = LayoutDiffer::default();
    for snapshot in &snapshots {
        seen.note(meanings.next(snapshot));
    }
    let previous = |at: (Generation, Epoch)| {
        let snapshot = snapshots
            .iter()
            .find(|one| (one.generation, one.epoch) == at)?;
        Some(snapshot.previous_checksum)
    };
    for endpoint in endpoints {
        let kept = SnapshotStore::at(endpoint, ring).epochs().await;
        let at = seen.now();
        for ((generation, epoch), checksum) in kept.unwrap_or_else(|error| panic!("{error}")) {
            seen.note(Observation::Kept(Kept {
                server: endpoint.clone(),
                at,
                stamp: Stamp {
                    generation,
                    epoch,
                    checksum,
                },
                previous: previous((generation, epoch)),
            }));
        }
    }
}
