//! Stores a stream of records. Chunks keep arriving while the store syncs, and those that have arrived
//! share the next store call, so a stream is not limited to one chunk per sync.

use annulus_ring::{Position, Slot};
use futures::{TryStreamExt as _, future::try_join};
use tokio::sync::{OwnedSemaphorePermit, mpsc};

use super::{
    Chunks,
    fetch::{FetchError, Progress, Source, record},
    full_repair::FullRepair,
    pages,
};
use crate::{
    context::{
        Shared,
        space::{Claim, Margin},
    },
    store::{Copy, CopyCursor, Finish, Record, SealedTail, StoreError},
};

/// The most chunks in one store call, and the most that wait for the next. Clients' writes may queue
/// behind such a call, so it stays at about 2 MiB.
const CHUNKS_PER_CALL: usize = 8;

/// What a stream of records is for.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Purpose {
    /// A full copy. It is throttled, and complete only once its completion marker is stored.
    Copy,
    /// The owner's tail from this position. The replica then has every write up to the cut.
    Repair(Option<Position>),
    /// A sealed replica's tail from this position, in a failover. It may have gaps.
    Fenced(Option<Position>),
}

/// How a stream of records ended.
pub(super) struct End {
    pub cut: Position,
    /// The source's watermark when its ownership term began.
    pub fork: Option<Position>,
    /// The source's collection floor.
    pub collected: Option<Position>,
    /// The position up to which a write quorum has the source's records.
    pub acknowledged: Option<Position>,
    /// The last chunk of a whole copy, not yet merged.
    records: Vec<Record>,
    /// The disk space for `records`.
    pub claim: Option<Claim>,
}

impl End {
    /// The store call that ends the transfer into this replica.
    pub(super) fn finish(self, slot: Slot, copy: Copy, completes: bool) -> Finish {
        Finish {
            slot,
            copy,
            records: self.records,
            through: self.cut,
            completes,
            collected: self.collected,
            acknowledged: self.acknowledged,
        }
    }
}

/// A chunk that waits to be stored.
struct Arrived {
    records: Vec<Record>,
    bytes: usize,
    cursor: Option<CopyCursor>,
    acknowledged: Option<Position>,
    memory: Option<OwnedSemaphorePermit>,
}

/// One stream from `source` into a local replica.
#[derive(Clone, Copy)]
pub(super) struct Merge<'a> {
    pub shared: &'a Shared,
    pub source: &'a Source,
    pub slot: Slot,
    pub copy: Copy,
    pub purpose: Purpose,
}

impl Merge<'_> {
    /// Merges `stream` up to the chunk that carries the cut, and keeps `progress` current.
    pub(super) async fn run(
        self,
        mut stream: Chunks,
        progress: &mut Progress,
    ) -> Result<End, FetchError> {
        let (sender, arrived) = mpsc::channel(CHUNKS_PER_CALL);
        // If the stream breaks, the chunks that arrived before are still stored.
        let receive = async { Ok::<_, FetchError>(self.receive(&mut stream, sender).await) };
        let (received, ()) = try_join(receive, self.store_all(arrived, progress)).await?;
        let (mut end, full_repair) = received?;
        if let Some(full_repair) = full_repair {
            full_repair.end(self.shared).await?;
        }
        let bytes = end.records.iter().map(Record::payload_bytes).sum();
        end.claim = self.claim(bytes).await?;
        self.count(bytes);
        Ok(end)
    }

    /// Checks and throttles each chunk, and passes it on.
    async fn receive(
        self,
        stream: &mut Chunks,
        sender: mpsc::Sender<Arrived>,
    ) -> Result<(End, Option<FullRepair>), FetchError> {
        let Self {
            shared,
            source,
            slot,
            copy,
            purpose,
        } = self;
        let wrong = |error| source.invalid_message(error);
        let mut full_repair: Option<FullRepair> = None;
        loop {
            let chunk = source.received(stream.try_next().await)?;
            let chunk = chunk.ok_or_else(|| source.incomplete())?;
            let cut = chunk.cut.map(Position::from);
            if let Some(cut) = cut
                && !matches!(purpose, Purpose::Fenced(_))
            {
                source.check_term(cut)?;
            }
            let cursor = chunk.cursor.map(pages::cursor).transpose().map_err(wrong)?;
            if let Some(cursor) = &cursor {
                source.check_term(cursor.cut)?;
            }
            let records = chunk.records.into_iter().map(record);
            let mut records = records.collect::<Result<Vec<_>, _>>().map_err(wrong)?;
            shared.translate_deadlines(&source.node, &mut records);
            let bytes: usize = records.iter().map(Record::payload_bytes).sum();
            if purpose == Purpose::Copy
                || matches!(purpose, Purpose::Repair(from) if shared.rebuilds(slot, copy, from))
            {
                let zone = source.other_zone.as_ref();
                shared.throttles.take_in(zone, bytes).await;
            }
            let collected = chunk.collected.map(Position::from);
            let acknowledged = chunk.acknowledged.map(Position::from);
            if let Purpose::Repair(from) | Purpose::Fenced(from) = purpose
                && let Some(floor) = collected.filter(|_| collected > from && full_repair.is_none())
            {
                full_repair = Some(FullRepair::begin(shared, slot, copy, floor).await?);
            }
            if let Some(running) = full_repair.take() {
                let permit = source.permit().await?;
                full_repair = Some(running.compare(shared, records.clone(), permit).await?);
            }
            let completes_copy = purpose == Purpose::Copy && cut.is_some();
            if !completes_copy && (cursor.is_some() || !records.is_empty()) {
                // Most tails are a single chunk, and must not queue behind copies.
                let memory = match cut {
                    Some(_) => None,
                    None => shared.throttles.unstored(bytes, records.len()).await,
                };
                let arrived = Arrived {
                    records: std::mem::take(&mut records),
                    bytes,
                    cursor,
                    acknowledged,
                    memory,
                };
                // The receiver ends early only with an error, which also ends this future.
                drop(sender.send(arrived).await);
            }
            if let Some(cut) = cut {
                let end = End {
                    cut,
                    fork: chunk.fork.map(Position::from),
                    collected,
                    acknowledged,
                    records,
                    claim: None,
                };
                return Ok((end, full_repair));
            }
        }
    }

    async fn store_all(
        self,
        mut arrived: mpsc::Receiver<Arrived>,
        progress: &mut Progress,
    ) -> Result<(), FetchError> {
        let mut waiting: Vec<Arrived> = Vec::new();
        while !waiting.is_empty() || arrived.recv_many(&mut waiting, CHUNKS_PER_CALL).await > 0 {
            // Claim chunk by chunk, so that a nearly full disk shortens the call instead of failing it.
            let mut claims = Vec::new();
            for chunk in &waiting {
                match self.claim(chunk.bytes).await {
                    Ok(claim) => claims.push(claim),
                    Err(error) if claims.is_empty() => return Err(error.into()),
                    Err(_) => break,
                }
            }
            let rest = waiting.split_off(claims.len());
            let chunks = std::mem::replace(&mut waiting, rest);
            self.store(chunks, claims, progress).await?;
        }
        Ok(())
    }

    /// Stores consecutive chunks in one call, with the cursor of the last.
    async fn store(
        self,
        chunks: Vec<Arrived>,
        claims: Vec<Option<Claim>>,
        progress: &mut Progress,
    ) -> Result<(), FetchError> {
        let (slot, copy) = (self.slot, self.copy);
        let (mut records, mut memory, mut bytes, mut cursor) = (Vec::new(), Vec::new(), 0, None);
        let acknowledged = chunks
            .iter()
            .map(|chunk| chunk.acknowledged)
            .min()
            .flatten();
        for chunk in chunks {
            records.extend(chunk.records);
            memory.push(chunk.memory);
            bytes += chunk.bytes;
            cursor = chunk.cursor;
        }
        let page = match (copy, cursor) {
            (Copy::Staging(session), Some(cursor)) => Some((session, cursor)),
            _ => {
                *progress = Progress::Unordered;
                None
            }
        };
        let saved = page.clone();
        let permit = match self.purpose {
            Purpose::Copy => self.shared.restore_permit().await,
            Purpose::Repair(_) | Purpose::Fenced(_) => None,
        };
        let round = self.source.permit().await?;
        let term = self.source.term();
        let is_sealed = matches!(self.purpose, Purpose::Fenced(_))
            && !self.shared.guard.terms().may_lose_entries();
        let stored = self.shared.store.call_for(copy, move |store| {
            // Moved here, because the call outlives a transfer that is canceled.
            let _held = (memory, claims, permit, round);
            match saved {
                Some((session, cursor)) => store.merge_page(slot, session, records, cursor),
                None if is_sealed => {
                    store.merge_sealed(SealedTail::new(slot, term, records, acknowledged))
                }
                None => store.merge(slot, copy, records, None),
            }
        });
        stored.await?;
        if let Some((_, cursor)) = page {
            *progress = Progress::UpTo(cursor);
        }
        self.count(bytes);
        Ok(())
    }

    async fn claim(self, bytes: usize) -> Result<Option<Claim>, StoreError> {
        let margin = match self.purpose {
            Purpose::Copy => Margin::Reserve,
            Purpose::Repair(_) => Margin::Floor,
            // The slot serves nothing until this tail is stored.
            Purpose::Fenced(_) => return Ok(None),
        };
        self.shared.claim_space(bytes, margin).await
    }

    fn count(self, bytes: usize) {
        if matches!(self.copy, Copy::Staging(_)) && bytes > 0 {
            self.shared.board.copied(bytes as u64);
            self.shared.metrics.copied_bytes.inc_by(bytes as u64);
        }
    }
}
