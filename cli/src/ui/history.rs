//! A ring's recent epochs and what changed in each.

use annulus_client::{AdminClient, AdminError, admin::Read};
use annulus_ring::{Epoch, RingName, Snapshot};
use serde::{Deserialize, Serialize};

use crate::{exit::Result, output::changes};

const MAX_EPOCHS: usize = 50;
/// The most changes listed per epoch. A bootstrap has one for every node.
const MAX_CHANGES: usize = 20;

/// One epoch. 64-bit numbers are strings, as in all JSON output.
#[derive(Clone, Serialize, Deserialize)]
pub struct Entry {
    epoch: String,
    checksum: String,
    created_at_ms: String,
    changes: Vec<String>,
}

/// The current generation's epochs, newest first. Reuses `known` entries to save snapshot downloads.
pub async fn fetch(
    admin: &AdminClient,
    ring: &RingName,
    read: Read,
    known: &[Entry],
) -> Result<Vec<Entry>> {
    let mut epochs = admin.epochs(ring, read).await?.epochs;
    let generation = epochs.last().map(|newest| newest.generation);
    epochs.retain(|stored| Some(stored.generation) == generation);
    let mut entries = Vec::new();
    // Epochs are visited newest first, so each downloaded predecessor is reused for the next entry.
    let mut older: Option<Snapshot> = None;
    for (index, stored) in epochs.iter().enumerate().rev().take(MAX_EPOCHS) {
        let mut snapshot = older.take();
        let checksum = hex::encode(&stored.checksum);
        if let Some(entry) = known.iter().find(|entry| entry.checksum == checksum) {
            entries.push(entry.clone());
            continue;
        }
        if snapshot.is_none() {
            snapshot = download(admin, ring, stored.epoch, read).await?;
        }
        let Some(snapshot) = snapshot else { break };
        if let Some(before) = epochs[..index].last() {
            older = download(admin, ring, before.epoch, read).await?;
        }
        entries.push(Entry {
            epoch: stored.epoch.to_string(),
            checksum,
            created_at_ms: snapshot.created_at_ms.to_string(),
            changes: describe(older.as_ref(), &snapshot),
        });
    }
    Ok(entries)
}

/// Returns `None` if the epoch was pruned after it was listed.
async fn download(
    admin: &AdminClient,
    ring: &RingName,
    epoch: u64,
    read: Read,
) -> Result<Option<Snapshot>> {
    match admin.snapshot(ring, Some(Epoch(epoch)), read).await {
        Ok(snapshot) => Ok(Some(snapshot)),
        Err(AdminError::Refused { .. }) => Ok(None),
        Err(error) => Err(error.into()),
    }
}

fn describe(older: Option<&Snapshot>, snapshot: &Snapshot) -> Vec<String> {
    let Some(older) = older else {
        return vec!["oldest stored epoch".to_owned()];
    };
    let changes = changes::between(older, snapshot);
    // Keep the end of the list, which has the ring-wide changes. Member changes come first.
    let omitted = changes.len().saturating_sub(MAX_CHANGES);
    let shown = changes[omitted..].iter().map(ToString::to_string);
    shown
        .chain((omitted > 0).then(|| format!("and {omitted} more")))
        .collect()
}
