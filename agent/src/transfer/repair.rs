//! Repairs a replica by fetching only the records that differ, using [`crate::store::tree`].

use std::{collections::BTreeSet, sync::Arc};

use annulus_proto::{convert::required, v1};
use annulus_ring::{Position, SessionId, Slot};

use crate::{
    context::{Shared, space::Margin},
    peer::{
        CHUNK_BYTES, CHUNK_RECORDS,
        fetch::{FetchError, Source, record, session_of},
        summary_message,
    },
    store::{
        Copy, Finish, Record, StoreError, Stray,
        tree::{Leaves, MAX_DEPTH, RecordSummary, leaf_of},
    },
};

/// How many of the differing keys are logged.
const LOGGED_KEYS: usize = 5;

/// The result of a repair.
#[derive(Debug)]
pub(crate) struct RepairOutcome {
    /// The replica now has every write up to this position.
    pub cut: Position,
    /// The number of records that were missing or outdated.
    pub fetched: u64,
    /// The number of divergent records that were discarded or replaced.
    pub given_up: u64,
    /// A sample of the differing keys, for the log.
    pub named: Vec<String>,
    /// The owner's collection floor.
    collected: Option<Position>,
}

impl RepairOutcome {
    fn name(&mut self, key: &[u8]) {
        if self.named.len() < LOGGED_KEYS {
            self.named.push(key.escape_ascii().to_string());
        }
    }
}

impl Shared {
    /// Compares a replica's Merkle leaves with the owner's, and repairs the differences. Does nothing and
    /// returns `None` if the store cannot list the replica's records. Costs one scan on each node, plus
    /// one more on each for every 16,384 records in differing leaves.
    pub(crate) async fn repair_differences(
        self: &Arc<Self>,
        slot: Slot,
        copy: Copy,
    ) -> Result<Option<RepairOutcome>, FetchError> {
        self.until_owner_changes(slot, self.repair_differences_from_owner(slot, copy))
            .await
    }

    async fn repair_differences_from_owner(
        self: &Arc<Self>,
        slot: Slot,
        copy: Copy,
    ) -> Result<Option<RepairOutcome>, FetchError> {
        let source = self.source(slot)?;
        let scan = self.scans.acquire().await;
        let here = self
            .store
            .call(move |store| {
                let records = store.records(slot, copy)?;
                records
                    .map(|records| Leaves::of(records, MAX_DEPTH))
                    .transpose()
            })
            .await?;
        drop(scan);
        let Some(here) = here.map(Leaves::fitted) else {
            return Ok(None);
        };
        let request = v1::LeavesRequest {
            stamp: Some(source.stamp.clone()),
            session: session_of(copy),
            slot: slot.0,
            depth: here.depth(),
        };
        let there = self.asked(&source)?.leaves(request).await;
        let there = source.received(there)?.into_inner();
        let cut = required("cut", there.cut).map_err(|error| source.invalid_message(error))?;
        let cut = source.check_term(cut.into())?;
        let differing = here
            .differing(&there.sums)
            .ok_or_else(|| source.incomplete())?;
        let mut outcome = RepairOutcome {
            cut,
            fetched: 0,
            given_up: 0,
            named: Vec::new(),
            collected: there.collected.map(Into::into),
        };
        for leaves in here.batches(differing) {
            let summaries = self
                .summarize(slot, copy, here.depth(), leaves.clone())
                .await?;
            let batch = v1::CompareRequest {
                stamp: Some(source.stamp.clone()),
                session: session_of(copy),
                slot: slot.0,
                depth: here.depth(),
                leaves: leaves.into_iter().collect(),
                held: summaries.iter().map(summary_message).collect(),
            };
            self.ask(&source, slot, copy, batch, &summaries, &mut outcome)
                .await?;
        }
        if let Some(floor) = outcome.collected {
            let collect = self
                .store
                .call(move |store| store.collect(copy, &[(slot, floor)]));
            collect.await?;
        }
        self.read_backs.forget(slot);
        self.metrics
            .mended
            .inc_by(outcome.fetched + outcome.given_up);
        Ok(Some(outcome))
    }

    /// Summarizes the replica's records in these leaves.
    async fn summarize(
        &self,
        slot: Slot,
        copy: Copy,
        depth: u32,
        leaves: BTreeSet<u32>,
    ) -> Result<Vec<RecordSummary>, StoreError> {
        self.store
            .call(move |store| {
                let mut summaries = Vec::new();
                for record in store.records(slot, copy)?.into_iter().flatten() {
                    let record = record?;
                    if leaves.contains(&leaf_of(&record.key, depth)) {
                        summaries.push(RecordSummary::of(&record));
                    }
                }
                Ok(summaries)
            })
            .await
    }

    async fn ask(
        self: &Arc<Self>,
        source: &Source,
        slot: Slot,
        copy: Copy,
        batch: v1::CompareRequest,
        summaries: &[RecordSummary],
        outcome: &mut RepairOutcome,
    ) -> Result<(), FetchError> {
        let answer = self.asked(source)?.compare(batch).await;
        let mut stream = source.received(answer)?.into_inner();
        while let Some(chunk) = source.received(stream.message().await)? {
            let cut = required("cut", chunk.cut).map_err(|error| source.invalid_message(error))?;
            source.check_term(cut.into())?;
            let missing = chunk.missing.into_iter().map(record);
            let missing = missing
                .collect::<Result<Vec<Record>, _>>()
                .map_err(|error| source.invalid_message(error))?;
            let mut strays = Vec::new();
            for stray in chunk.strays {
                let at = usize::try_from(stray.at).unwrap_or(usize::MAX);
                let summary = summaries.get(at).ok_or_else(|| source.incomplete())?;
                let instead = stray.instead.map(record).transpose();
                let instead = instead.map_err(|error| source.invalid_message(error))?;
                // Keep a record from a newer term, which this source cannot know about.
                if summary.version.reign <= source.term() {
                    strays.push(Stray {
                        key: summary.key.clone(),
                        version: summary.version,
                        instead,
                    });
                }
            }
            missing.iter().for_each(|record| outcome.name(&record.key));
            strays.iter().for_each(|stray| outcome.name(&stray.key));
            outcome.fetched += missing.len() as u64;
            outcome.given_up += strays.len() as u64;
            let replacements = strays.iter().filter_map(|stray| stray.instead.as_ref());
            let bytes = missing
                .iter()
                .chain(replacements)
                .map(Record::payload_bytes);
            let bytes: usize = bytes.sum();
            if matches!(copy, Copy::Staging(_)) && bytes > 0 {
                let zone = source.other_zone.as_ref();
                self.throttles.take_in(zone, bytes).await;
                self.board.copied(bytes as u64);
                self.metrics.copied_bytes.inc_by(bytes as u64);
            }
            let margin = match copy {
                Copy::Staging(_) => Margin::Reserve,
                Copy::Live | Copy::Retained(_) => Margin::Floor,
            };
            let _claim = self.claim_space(bytes, margin).await?;
            self.store
                .call(move |store| {
                    if !missing.is_empty() {
                        store.restore(slot, copy, missing)?;
                    }
                    if !strays.is_empty() {
                        store.give_up(slot, copy, strays)?;
                    }
                    Ok(())
                })
                .await?;
        }
        Ok(())
    }

    /// Seeds an empty staging replica from a retained one, repairs it from the owner and marks it
    /// complete. Returns the repair's result. Does nothing and returns `None` if the store
    /// cannot list the retained replica, or if that replica predates a tombstone collection.
    pub(crate) async fn seed(
        self: &Arc<Self>,
        slot: Slot,
        session: SessionId,
        kept: SessionId,
    ) -> Result<Option<RepairOutcome>, FetchError> {
        let copy = Copy::Staging(session);
        let source = self.source(slot)?;
        let floor = match self.store.inner().can_collect() {
            true => self.floor_of_owner(slot, session).await?,
            false => None,
        };
        let _turn = self.throttles.stream_permit_in(&source.node).await;
        let space = self.space.clone();
        let begun = self
            .store
            .call(move |store| {
                if floor.is_some() && store.watermark(slot, Copy::Retained(kept))?.held < floor {
                    return Ok(false);
                }
                let Some(records) = store.records(slot, Copy::Retained(kept))? else {
                    return Ok(false);
                };
                let merge = |records: Vec<Record>, bytes: usize| {
                    let _claim = space.claim(store.space(), bytes, Margin::Reserve)?;
                    store.merge(slot, copy, records, None)
                };
                let (mut some, mut bytes) = (Vec::new(), 0);
                for record in records {
                    let record = record?;
                    bytes += record.payload_bytes();
                    some.push(record);
                    if some.len() == CHUNK_RECORDS || bytes >= CHUNK_BYTES {
                        merge(std::mem::take(&mut some), std::mem::take(&mut bytes))?;
                    }
                }
                merge(some, bytes)?;
                Ok(true)
            })
            .await?;
        if !begun {
            return Ok(None);
        }
        let seeded = self.complete(slot, session).await?;
        self.metrics.seeded.inc_by(u64::from(seeded.is_some()));
        Ok(seeded)
    }

    /// Resumes a copy that was interrupted in the current ownership term, marks it complete and returns
    /// the cut. Does nothing and returns `None` if the store cannot list the staged records.
    pub(crate) async fn resume_copy(
        self: &Arc<Self>,
        slot: Slot,
        session: SessionId,
    ) -> Result<Option<Position>, FetchError> {
        let source = self.source(slot)?;
        let _turn = self.throttles.stream_permit_in(&source.node).await;
        let completed = self.complete(slot, session).await?;
        Ok(completed.map(|outcome| outcome.cut))
    }

    async fn complete(
        self: &Arc<Self>,
        slot: Slot,
        session: SessionId,
    ) -> Result<Option<RepairOutcome>, FetchError> {
        let copy = Copy::Staging(session);
        let Some(outcome) = self.repair_differences(slot, copy).await? else {
            return Ok(None);
        };
        let finish = Finish {
            slot,
            copy,
            records: Vec::new(),
            through: outcome.cut,
            completes: true,
            collected: outcome.collected,
        };
        self.store.finish(finish, None).await?;
        Ok(Some(outcome))
    }
}
