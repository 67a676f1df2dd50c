//! Linearizable reads on the owner, and stale reads on any replica.

use std::sync::Arc;

use annulus_agent::{
    guard::{Admission, Intent, Place, Stamp},
    store::{Copy, RangeStore, Record, StoreError},
};
use annulus_ring::{Epoch, Position, Slot};
use futures::{StreamExt, stream::FuturesUnordered};
use tokio::time::Instant;

use crate::{
    refused::{Cause, Refused},
    server::{lane::Lane, node::Node},
};

/// The delay before a read retries a failed ownership confirmation.
const CONFIRM_RETRY_DELAY: std::time::Duration = std::time::Duration::from_millis(20);

/// The result of a read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Answer {
    /// The newest record of the key; tombstones included.
    pub record: Option<Record>,
    /// The position up to which this replica has every write.
    pub watermark: Option<Position>,
    /// The epoch under which the read was admitted.
    pub epoch: Epoch,
}

impl Node {
    /// A linearizable read: it sees every write acknowledged before it arrived, and never returns an
    /// unacknowledged one.
    ///
    /// The owner's replica has every acknowledged write, because the owner starts its term with all
    /// earlier ones and commits new ones locally first. It only has to check that it is still the
    /// owner. If a write quorum of replicas knows no newer term, too few are left for another owner's
    /// quorum.
    pub(crate) async fn read_exact(
        self: &Arc<Self>,
        place: Place,
        stamp: Stamp,
        key: &[u8],
        deadline: Instant,
    ) -> Result<Answer, Refused> {
        let admission = self.guard.admit(place, stamp, Intent::ReadExact).await?;
        let (admission, lane) = self.begin_read(admission, deadline).await?;
        let answer = self.look_up(key, &admission).await?;
        let found = answer.record.as_ref().map(|record| record.version);
        self.finish_read(&admission, &lane, found, deadline).await?;
        if let (Some(shadow), Some(record)) = (&self.settings.shadow, &answer.record) {
            shadow.read(admission.slot, record);
        }
        Ok(answer)
    }

    /// The part of a linearizable read that precedes the store access: confirms the ownership term.
    pub(crate) async fn begin_read(
        self: &Arc<Self>,
        admission: Admission,
        deadline: Instant,
    ) -> Result<(Arc<Admission>, Arc<Lane>), Refused> {
        let admission = Arc::new(admission);
        let lane = self.open_lane(&admission).await?;
        let admission = self
            .wait(deadline, self.confirm(admission))
            .await
            .map_err(|late| {
                let text = format!("too few replicas confirmed ownership {late}");
                Cause::Unavailable(text).at(self.epoch())
            })??;
        Ok((admission, lane))
    }

    /// The part of a linearizable read that follows the store access: waits until the records that it
    /// found are acknowledged.
    pub(crate) async fn finish_read(
        &self,
        admission: &Admission,
        lane: &Lane,
        found: impl IntoIterator<Item = Position>,
        deadline: Instant,
    ) -> Result<(), Refused> {
        let stale = |epoch| Cause::Stale { nodes: Vec::new() }.at(epoch);
        // In a later term the store may hold another owner's writes, which the lane does not track.
        if !lane.is_open(admission.reign)
            || self.guard.view().reign(admission.slot) != admission.reign
        {
            return Err(stale(self.epoch()));
        }
        for version in found {
            let awaited = lane.awaited_by(admission.reign, version);
            for write in awaited.ok_or_else(|| stale(self.epoch()))? {
                self.wait(deadline, write.outcome())
                    .await
                    .map_err(|late| {
                        let text = format!("{version} was not acknowledged {late}");
                        Cause::Unavailable(text).at(self.epoch())
                    })?
                    // The write failed, so the next opening of the slot decides whether it survives.
                    .map_err(|refused| stale(refused.epoch))?;
            }
        }
        Ok(admission.may_answer()?)
    }

    /// A stale read from this node's replica.
    pub(crate) async fn read_any(
        self: &Arc<Self>,
        place: Place,
        stamp: Stamp,
        key: &[u8],
    ) -> Result<Answer, Refused> {
        let admission = self.guard.admit(place, stamp, Intent::ReadAny).await?;
        self.look_up(key, &admission).await
    }

    async fn look_up(&self, key: &[u8], admission: &Admission) -> Result<Answer, Refused> {
        let (slot, epoch) = (admission.slot, admission.epoch);
        let refuse = |error: StoreError| Cause::from(error).at(epoch);
        // Read the watermark first, so that the record is at least as new as the watermark claims.
        let watermark = self.store.watermark(slot, Copy::Live).map_err(refuse)?.held;
        let record = self.store.find_live(slot, key).await.map_err(refuse)?;
        self.check_trusted(slot)?;
        Ok(Answer {
            record,
            watermark,
            epoch,
        })
    }

    /// Call after a read of the store. Damaged records are discarded once the replica counts as old, which may
    /// have begun since the read was admitted.
    pub(crate) fn check_trusted(&self, slot: Slot) -> Result<(), Refused> {
        let text = || format!("this node's replica of slot {slot} is being repaired");
        match self.guard.is_trusted(slot) {
            true => Ok(()),
            false => Err(Cause::Unavailable(text()).at(self.epoch())),
        }
    }

    /// Waits until a write quorum of the replicas that serve reads, including this node, has confirmed
    /// the ownership term. Returns the admission for the epoch under which they did.
    async fn confirm(
        self: &Arc<Self>,
        mut admission: Arc<Admission>,
    ) -> Result<Arc<Admission>, Refused> {
        let mut views = self.guard.changes();
        loop {
            if admission.outdated() {
                admission = Arc::new(admission.restamp()?);
            }
            let Admission {
                slot, reign, epoch, ..
            } = *admission;
            // Check locally first: it is cheap, and this node counts toward the quorum.
            if let Err(refusal) = self.guard.confirm_reign(slot, reign, epoch).await {
                if admission.outdated() {
                    continue;
                }
                return Err(refusal.into());
            }
            let mut confirmed = 1;
            let mut answers: FuturesUnordered<_> = if confirmed < admission.confirmations {
                admission
                    .readers()
                    .map(|peer| self.request_confirmation(&peer.node_id, slot, reign, epoch))
                    .collect()
            } else {
                FuturesUnordered::new()
            };
            while confirmed < admission.confirmations {
                tokio::select! {
                    biased;
                    answer = answers.next() => match answer {
                        Some(Ok(Ok(()))) => confirmed += 1,
                        // The peer rejected the request or was unreachable.
                        Some(Ok(Err(_)) | Err(_)) => {}
                        None => break,
                    },
                    // Peers with the new epoch reject the old one, so start over. Waiting for a hung peer
                    // would also keep this node from acknowledging the epoch.
                    Ok(()) = views.changed() => if admission.outdated() { break },
                }
            }
            if confirmed >= admission.confirmations {
                return Ok(admission);
            }
            if !admission.outdated() {
                let _ = tokio::time::timeout(CONFIRM_RETRY_DELAY, views.changed()).await;
            }
        }
    }
}
