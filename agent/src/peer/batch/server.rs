//! Answers a batch of reads with one call to the store.

use std::time::Duration;

use annulus_proto::v1::{self, PullRequest, slot_read::Read, slot_result::Outcome};
use annulus_ring::{Epoch, Slot};
use futures::future::join_all;
use tokio::time::Instant;
use tonic::Status;

use super::{MAX_READS, kind};
use crate::{
    context::{Shared, board::LIVE, read_back::Subject, throttle::reads::Kind},
    guard::SourceStamp,
    peer::{
        CHUNK_BYTES, CHUNK_RECORDS, PeerService, broken, checked_session, chunks::send_chunks,
        refused, report_digest, required_cut, source,
    },
    store::{Cut, RangeStore, Record, StoreError, exchange},
};

/// Upper bound on a record's encoded size beyond its key and value.
const RECORD_OVERHEAD: usize = 40;
/// A batch ends early after this time, so that results do not wait for the scans of large slots.
const MAX_BATCH_TIME: Duration = Duration::from_secs(1);

struct Admitted {
    slot: Slot,
    caller: SourceStamp,
    read: Read,
}

/// Byte counts for the batch so far.
#[derive(Default)]
struct Tally {
    /// Bytes read, including record overhead and slots that proved too large to batch.
    read: u64,
    /// Bytes of keys and values in the response.
    sent: usize,
}

impl PeerService {
    pub(in crate::peer) async fn serve_batch(
        &self,
        request: v1::ReadBatchRequest,
    ) -> Result<v1::ReadBatchResponse, Status> {
        let shared = &self.shared;
        let (kind, reads) = checked_reads(request.reads)?;
        // Wait for the stream permit first, because an admission could become outdated during the wait.
        let turn = match kind {
            Kind::Copy => Some(shared.throttles.stream_permit_out().await),
            Kind::Tail | Kind::Digest => None,
        };
        let reads = join_all(reads.into_iter().map(|read| self.admit(read))).await;
        // Lock the slot numbering only now, because admission may wait for an epoch that changes it.
        let numbering = shared.numbering.hold().await;
        let adopted = shared.board.adopted_epoch();
        let scans = kind == Kind::Digest
            && reads
                .iter()
                .flatten()
                .any(|read| !shared.is_read_back(read.subject()));
        let permit = match kind {
            Kind::Digest if scans => shared.scans.acquire().await,
            Kind::Copy | Kind::Tail | Kind::Digest => shared.serving.acquire().await,
        };
        let permit = permit.map_err(|_| Status::unavailable("this node is shutting down"))?;
        let max_bytes = shared.throttles.batch_bytes(turn.is_some());
        let max_bytes = request.max_bytes.min(max_bytes);
        let agent = shared.clone();
        let served = shared.store.call(move |store| {
            let _numbering = numbering;
            let (mut results, mut tally) = (Vec::new(), Tally::default());
            let began = Instant::now();
            for read in reads {
                let outcome = read.and_then(|read| read.run(&agent, store, adopted, &mut tally));
                let outcome = outcome.unwrap_or_else(|status| {
                    Some(Outcome::Error(v1::SlotError {
                        code: status.code().into(),
                        message: status.message().to_owned(),
                    }))
                });
                results.push(v1::SlotResult { outcome });
                if tally.read > max_bytes || began.elapsed() > MAX_BATCH_TIME {
                    break;
                }
            }
            Ok((results, tally.sent))
        });
        let (results, bytes) = served.await.map_err(|error| broken(&error))?;
        drop(permit);
        shared.metrics.served_bytes.inc_by(bytes as u64);
        if turn.is_some() && bytes > 0 {
            let paced = shared.throttles.take_out(bytes);
            shared.stop.run_until_cancelled(paced).await;
        }
        Ok(v1::ReadBatchResponse { results })
    }

    /// Applies the checks of the per-slot RPC.
    async fn admit(&self, mut read: Read) -> Result<Admitted, Status> {
        let (stamp, slot, session) = match &mut read {
            Read::Pull(pull) => (pull.stamp.take(), pull.slot, checked_session(pull.session)?),
            Read::Tail(tail) => (tail.stamp.take(), tail.slot, tail.session),
            Read::FencedTail(tail) => (tail.stamp.take(), tail.slot, 0),
            Read::Digest(digest) => (digest.stamp.take(), digest.slot, digest.session),
        };
        let slot = Slot(slot);
        let caller = self.source_stamp(stamp, session, kind(&read) == Kind::Copy)?;
        if let Read::FencedTail(tail) = &read {
            self.admit_fenced(slot, caller.clone(), tail.wave).await?;
        } else {
            let admitted = self.shared.guard.admit_source(slot, caller.clone()).await;
            admitted.map_err(|refusal| refused(&refusal))?;
        }
        Ok(Admitted { slot, caller, read })
    }
}

fn checked_reads(reads: Vec<v1::SlotRead>) -> Result<(Kind, Vec<Read>), Status> {
    let count = reads.len();
    if !(1..=MAX_READS).contains(&count) {
        let message = format!("the request has {count} reads, expected 1 to {MAX_READS}");
        return Err(Status::invalid_argument(message));
    }
    let reads: Option<Vec<_>> = reads.into_iter().map(|slot_read| slot_read.read).collect();
    let reads = reads.ok_or_else(|| Status::invalid_argument("field reads.read is missing"))?;
    let first = kind(&reads[0]);
    if reads.iter().any(|read| kind(read) != first) {
        let message = "the request mixes reads, expected only pulls, only tails or only digests";
        return Err(Status::invalid_argument(message));
    }
    Ok((first, reads))
}

impl Admitted {
    fn subject(&self) -> Subject {
        Subject::live(self.slot, self.caller.session.unwrap_or(LIVE))
    }

    /// Runs the read. `None` tells the caller to use the per-slot RPC.
    fn run(
        self,
        shared: &Shared,
        store: &dyn RangeStore,
        adopted: Epoch,
        tally: &mut Tally,
    ) -> Result<Option<Outcome>, Status> {
        let subject = self.subject();
        let Self { slot, caller, read } = self;
        if !shared.guard.serves_reign(slot, caller.reign) {
            return Ok(None);
        }
        let failed = |error| broken(&error);
        if !matches!(read, Read::FencedTail(_)) {
            let opened = shared.open_term(store, slot, caller.reign);
            opened.map_err(failed)?;
        }
        let opened = match read {
            Read::Pull(PullRequest {
                cursor: Some(_), ..
            }) => return Ok(None),
            Read::Pull(_) => match exchange::whole(store, slot) {
                // A batch would discard the first chunk, and the per-slot RPC read it again.
                Ok((cut, _)) if cut.records.size_hint().1 > Some(CHUNK_RECORDS) => return Ok(None),
                opened => opened,
            },
            Read::Tail(request) => source::tail(store, &request),
            Read::FencedTail(request) => source::fenced_tail(store, &request),
            Read::Digest(request) => {
                let at = shared.digest_now(store, subject, Some(required_cut(request.cut)?));
                let at = at.map_err(failed)?;
                let digest =
                    report_digest(shared, request.session, slot, caller.node, adopted, at)?;
                return Ok(Some(Outcome::Digest(digest)));
            }
        };
        let chunk = opened.and_then(|(cut, header)| only_chunk(cut, header, tally));
        Ok(chunk.map_err(failed)?.map(Outcome::Records))
    }
}

/// All records of `cut`, if they fit in one chunk.
fn only_chunk(
    cut: Cut,
    header: exchange::Header,
    tally: &mut Tally,
) -> Result<Option<v1::RecordChunk>, StoreError> {
    let mut only = None;
    send_chunks(cut, |records, end| {
        let bytes: usize = records.iter().map(Record::payload_bytes).sum();
        tally.read += (bytes + records.len() * RECORD_OVERHEAD) as u64;
        if end.is_some() && bytes <= CHUNK_BYTES {
            tally.sent += bytes;
            only = Some(source::chunk(header, records, end));
        }
        false
    })?;
    Ok(only)
}
