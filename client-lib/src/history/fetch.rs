//! Reads stored snapshots from a client's servers.

use std::sync::OnceLock;

use annulus_ring::{Epoch, Generation};

use super::HistoryError;
use crate::{AdminClient, AdminError, Client, RingSnapshot, admin::Read};

/// Why a fetch did not show whether a snapshot is stored.
pub(super) enum FetchError {
    /// The client has no endpoints, or only a relay responded.
    NoServer,
    /// The same request may succeed later.
    Transient(AdminError),
    Failed(HistoryError),
}

pub(super) struct Fetcher {
    client: Client,
    /// Created on first use, when the watch has learned the cluster's ID.
    admin: OnceLock<Option<AdminClient>>,
}

impl Fetcher {
    pub(super) fn new(client: Client) -> Self {
        Self {
            client,
            admin: OnceLock::new(),
        }
    }

    /// Returns the verified snapshot of an epoch, or `None` if the cluster does not store it. It may come as a delta
    /// from `base`.
    pub(super) async fn get(
        &self,
        generation: Generation,
        epoch: Epoch,
        base: Option<&RingSnapshot>,
    ) -> Result<Option<RingSnapshot>, FetchError> {
        // A snapshot never changes, so any server's copy will do, even without a quorum. Only a
        // linearizable read shows that it is gone, because a server may lag.
        match self.read(generation, epoch, Read::Local, base).await? {
            Some(snapshot) => Ok(Some(snapshot)),
            None => self.read(generation, epoch, Read::Linearizable, base).await,
        }
    }

    /// Returns the oldest stored snapshot after `missing` in the generation of `newest`, or else `newest`.
    ///
    /// Servers trim the oldest epochs first, so a binary search finds it. `ListEpochs` would take one
    /// request, but some roles that may watch a ring may not call it.
    pub(super) async fn oldest_after(
        &self,
        mut missing: Epoch,
        newest: &RingSnapshot,
    ) -> Result<RingSnapshot, FetchError> {
        let mut oldest = newest.clone();
        while oldest.epoch().0.saturating_sub(missing.0) > 1 {
            let middle = Epoch(missing.0.midpoint(oldest.epoch().0));
            match self.get(newest.id().generation, middle, None).await? {
                Some(stored) => oldest = stored,
                None => missing = middle,
            }
        }
        Ok(oldest)
    }

    async fn read(
        &self,
        generation: Generation,
        epoch: Epoch,
        read: Read,
        base: Option<&RingSnapshot>,
    ) -> Result<Option<RingSnapshot>, FetchError> {
        let admin = self.admin.get_or_init(|| self.client.admin());
        let admin = admin.as_ref().ok_or(FetchError::NoServer)?;
        let ring = self.client.ring();
        let held = base.map(RingSnapshot::held);
        match admin.snapshot_after(ring, Some(epoch), read, held).await {
            // The request cannot name a generation. A server returns the newest one that has this epoch.
            Ok((decoded, _)) if decoded.generation != generation => Ok(None),
            Ok((decoded, bytes)) => RingSnapshot::compile(bytes, decoded, base)
                .map(Some)
                .map_err(|refused| FetchError::Failed(refused.into())),
            Err(AdminError::Refused { name, .. })
                if matches!(name.as_str(), "UnknownEpoch" | "UnknownRing") =>
            {
                Ok(None)
            }
            // The endpoints that did not respond may be relays too, so waiting for them might never end.
            Err(error) if error.is_unsupported_by_any() => Err(FetchError::NoServer),
            Err(error) if error.is_transient() => Err(FetchError::Transient(error)),
            Err(error) => Err(FetchError::Failed(error.into())),
        }
    }
}
