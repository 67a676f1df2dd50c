//! Repairs a replica by fetching only the records that differ, using [`crate::store::tree`].

use std::{collections::BTreeSet, sync::Arc};

use annulus_proto::{convert::required, v1};
use annulus_ring::{Position, SessionId, Slot};

use crate::{
    context::{Shared, space::Margin},
    peer::{
        CHUNK_BYTES, CHUNK_RECORDS,
        fetch::{FetchError, Source, record, session_of},
        interrupt::Interrupt,
        summary_message,
        unconfirmed::Unconfirmed,
    },
    store::{
        Copy, Finish, Record, StoreError, Stray,
        tree::{Leaves, MAX_DEPTH, RecordSummary, leaf_of},
    },
};

pub(super) mod queue;

/// The most `Compare` requests with summaries in one repair. Each costs both nodes a scan, so beyond this
/// it is cheaper to fetch the differing leaves whole.
const MAX_COMPARES: usize = 4;
/// A seed merges this many chunks' worth of records per store call.
const SEED_CHUNKS: usize = 4;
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

/// The size of the records that these corrections store.
fn payload_bytes(missing: &[Record], strays: &[Stray]) -> usize {
    let replacements = strays.iter().filter_map(|stray| stray.instead.as_ref());
    let records = missing.iter().chain(replacements);
    records.map(Record::payload_bytes).sum()
}

impl Shared {
    /// Compares a replica's Merkle leaves with the owner's, and repairs the differences. Does nothing and
    /// returns `None` if the store cannot list the replica's records. Costs one scan on each node, and
    /// up to four more if any leaves differ.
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
        let source = self.repair_source(slot, copy).await?;
        let scan = self.scans.acquire().await;
        let (interrupt, _running) = Interrupt::on_drop(&self.stop);
        let here = self
            .store
            .call(move |store| {
                let records = store.records(slot, copy)?;
                records
                    .map(|records| Leaves::of(interrupt.scan(records), MAX_DEPTH))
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
        let mut batches = here.batches(differing);
        if batches.len() > MAX_COMPARES {
            let leaves = BTreeSet::from_iter(std::mem::take(&mut batches).into_iter().flatten());
            self.fetch_leaves(&source, slot, copy, here.depth(), leaves, &mut outcome)
                .await?;
        }
        for leaves in batches {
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
        let (interrupt, _running) = Interrupt::on_drop(&self.stop);
        self.store
            .call(move |store| {
                let mut summaries = Vec::new();
                for record in interrupt.scan(store.records(slot, copy)?.into_iter().flatten()) {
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
            let bytes = payload_bytes(&missing, &strays);
            if matches!(copy, Copy::Staging(_)) {
                self.pace_fetched(source, copy, bytes).await;
            }
            self.correct(source, slot, copy, missing, strays, outcome)
                .await?;
        }
        Ok(())
    }

    /// Fetches all the owner's records in these leaves, and compares them here. Costs one scan on each
    /// node, however many leaves there are.
    async fn fetch_leaves(
        self: &Arc<Self>,
        source: &Source,
        slot: Slot,
        copy: Copy,
        depth: u32,
        leaves: BTreeSet<u32>,
        outcome: &mut RepairOutcome,
    ) -> Result<(), FetchError> {
        let request = v1::CompareRequest {
            stamp: Some(source.stamp.clone()),
            session: session_of(copy),
            slot: slot.0,
            depth,
            leaves: leaves.iter().copied().collect(),
            held: Vec::new(),
        };
        // List the keys before the owner reads, so that none is from a write after its cut. Keep the
        // records of a newer term, which this source cannot know about.
        let (term, scan) = (source.term(), self.scans.acquire().await);
        let keys = Unconfirmed::of(self, slot, copy, move |key, version| {
            version.reign <= term && leaves.contains(&leaf_of(key, depth))
        });
        let mut keys = keys.await?;
        drop(scan);
        let answer = self.asked(source)?.compare(request).await;
        let mut stream = source.received(answer)?.into_inner();
        while let Some(chunk) = source.received(stream.message().await)? {
            let cut = required("cut", chunk.cut).map_err(|error| source.invalid_message(error))?;
            let cut = source.check_term(cut.into())?;
            let records = chunk.missing.into_iter().map(record);
            let records = records
                .collect::<Result<Vec<Record>, _>>()
                .map_err(|error| source.invalid_message(error))?;
            let bytes = payload_bytes(&records, &[]);
            self.pace_fetched(source, copy, bytes).await;
            let compared = self.store.call(move |store| {
                let (mut missing, mut strays) = (Vec::new(), Vec::new());
                for record in records {
                    keys.confirm(&record.key)?;
                    match store.find(slot, copy, &record.key)? {
                        // A record above the cut was written after the owner's read.
                        Some(held) if held == record || held.version > cut => {}
                        Some(held) if held.version >= record.version => strays.push(Stray {
                            key: held.key,
                            version: held.version,
                            instead: Some(record),
                        }),
                        Some(_) | None => missing.push(record),
                    }
                }
                Ok((keys, missing, strays))
            });
            let (missing, strays);
            (keys, missing, strays) = compared.await?;
            self.correct(source, slot, copy, missing, strays, outcome)
                .await?;
        }
        outcome.given_up += keys.discard(self, slot, copy).await?;
        Ok(())
    }

    /// Applies the copy limits to fetched bytes, and counts those for a staging replica as progress.
    async fn pace_fetched(&self, source: &Source, copy: Copy, bytes: usize) {
        if bytes == 0 {
            return;
        }
        let zone = source.other_zone.as_ref();
        self.throttles.take_in(zone, bytes).await;
        if matches!(copy, Copy::Staging(_)) {
            self.board.copied(bytes as u64);
            self.metrics.copied_bytes.inc_by(bytes as u64);
        }
    }

    /// Stores the missing records, and discards the divergent ones.
    async fn correct(
        &self,
        source: &Source,
        slot: Slot,
        copy: Copy,
        missing: Vec<Record>,
        strays: Vec<Stray>,
        outcome: &mut RepairOutcome,
    ) -> Result<(), FetchError> {
        missing.iter().for_each(|record| outcome.name(&record.key));
        strays.iter().for_each(|stray| outcome.name(&stray.key));
        outcome.fetched += missing.len() as u64;
        outcome.given_up += strays.len() as u64;
        let margin = match copy {
            Copy::Staging(_) => Margin::Reserve,
            Copy::Live | Copy::Retained(_) => Margin::Floor,
        };
        let bytes = payload_bytes(&missing, &strays);
        let _claim = self.claim_space(bytes, margin).await?;
        let permit = source.permit().await?;
        let corrected = self.store.call(move |store| {
            let _permit = permit;
            if !missing.is_empty() {
                store.restore(slot, copy, missing)?;
            }
            if !strays.is_empty() {
                store.give_up(slot, copy, strays)?;
            }
            Ok(())
        });
        Ok(corrected.await?)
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
        let shared = self.clone();
        let (interrupt, _running) = Interrupt::on_drop(&self.stop);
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
                    let _claim = shared.space.claim(store.space(), bytes, Margin::Reserve)?;
                    // Without this progress, a long seed would be reported as a stuck change.
                    let merged = store.merge(slot, copy, records, None);
                    merged.map(|()| shared.board.copied(bytes as u64))
                };
                let (mut some, mut bytes) = (Vec::new(), 0);
                for record in interrupt.scan(records) {
                    let record = record?;
                    bytes += record.payload_bytes();
                    some.push(record);
                    if some.len() == SEED_CHUNKS * CHUNK_RECORDS
                        || bytes >= SEED_CHUNKS * CHUNK_BYTES
                    {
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
            acknowledged: self
                .acknowledged_for_copy(slot, session, outcome.cut)
                .await?,
        };
        self.store.finish(finish, ()).await?;
        Ok(Some(outcome))
    }
}
