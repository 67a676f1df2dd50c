//! The receiving end of a repartition's streams.

use std::time::Duration;

use annulus_proto::{
    convert::{self, ConvertError},
    v1,
};
use annulus_ring::{Position, SessionId, Slot};
use tonic::Status;

use super::{broken, fetch::record, refused};
use crate::{
    context::{Shared, space::Margin},
    guard::SourceStamp,
    store::{DigestAt, Record},
};

/// How long a request waits for this node to open its staging replicas.
const OPEN_TIMEOUT: Duration = Duration::from_secs(2);

type StagedCut = (Slot, Position, Option<DigestAt>);

fn cut(message: v1::StagedCut) -> Result<StagedCut, ConvertError> {
    let position = convert::required("cuts.position", message.position)?.into();
    let digest = message.digest.map(|sum| {
        Ok::<_, ConvertError>(DigestAt {
            cut: position,
            digest: convert::digest("cuts.digest", &sum.digest)?,
            records: sum.records,
        })
    });
    Ok((Slot(message.slot), position, digest.transpose()?))
}

impl Shared {
    /// Stores one request of `sender`, which may be this node.
    pub(crate) async fn stage(
        &self,
        sender: SourceStamp,
        request: v1::StageRequest,
    ) -> Result<v1::StageResponse, Status> {
        let invalid = |error: ConvertError| Status::invalid_argument(error.to_string());
        let records = request.records.into_iter().map(record);
        let records: Vec<Record> = records.collect::<Result<_, _>>().map_err(invalid)?;
        let cuts = request.cuts.into_iter().map(cut);
        let cuts: Vec<StagedCut> = cuts.collect::<Result<_, _>>().map_err(invalid)?;
        let bytes: usize = records.iter().map(Record::payload_bytes).sum();

        let awaited = self.guard.await_epoch(&sender).await;
        awaited.map_err(|refusal| refused(&refusal))?;
        let session = SessionId(request.session);
        if self.intake.load().is_none() {
            // Staging opens just after the view is adopted. Wait for that, because a rejection would
            // make the sender read its slots again.
            let mut status = self.status.subscribe();
            let adopted = status.wait_for(|status| status.adopted >= sender.epoch);
            drop(tokio::time::timeout(OPEN_TIMEOUT, adopted).await);
        }
        let intake = self
            .intake
            .load_full()
            .filter(|intake| intake.session == session);
        let intake = intake.ok_or_else(|| {
            Status::failed_precondition(format!("repartition {session} is not open on this node"))
        })?;
        let handle = super::member(&self.guard.view(), &sender)?;
        // Reject polls too, or the sender would read its slots again and again in vain.
        let room = self.space.check(Margin::Reserve);
        room.map_err(|error| broken(&error))?;
        let mut _turn = None;
        if request.copy_bytes > 0 {
            _turn = Some(self.throttles.stream_permit_in(&sender.node).await);
            let zone = self.guard.view().other_zone(handle);
            let counted =
                usize::try_from(request.copy_bytes).map_or(bytes, |limit| limit.min(bytes));
            self.throttles.take_in(zone.as_ref(), counted).await;
        }

        let claim = self.claim_space(bytes, Margin::Reserve).await;
        let claim = claim.map_err(|error| broken(&error))?;

        let writing = intake.writes.clone().read_owned().await;
        let view = self.guard.view();
        if let Some(news) = intake.news(&view, handle, request.revision) {
            return Ok(news);
        }
        let old_slots = records.iter().filter_map(|record| view.slot(&record.key));
        let mut old_slots = old_slots.chain(cuts.iter().map(|(slot, ..)| *slot));
        let is_deposed = |slot: &Slot| {
            view.sets(*slot).owner() != Some(handle) || view.reign(*slot) > sender.epoch
        };
        if let Some(slot) = old_slots.find(is_deposed) {
            return Err(Status::failed_precondition(format!(
                "the owner of slot {slot} has changed since epoch {}",
                sender.epoch
            )));
        }
        if !records.is_empty() {
            let target = intake.clone();
            let stored = self.store.call(move |store| {
                // Moved here, because the call outlives a request that is canceled.
                let _held = (writing, claim);
                let place = |record: Record| (target.target.slot(&record.key), record);
                store.stage(session, records.into_iter().map(place).collect())
            });
            stored.await.map_err(|error| broken(&error))?;
            self.metrics.copied_bytes.inc_by(bytes as u64);
        }
        intake.stored(request.revision, bytes as u64, cuts);
        let unchanged = v1::StageResponse {
            revision: request.revision,
            slots: Vec::new(),
        };
        Ok(intake
            .news(&view, handle, request.revision)
            .unwrap_or(unchanged))
    }
}
