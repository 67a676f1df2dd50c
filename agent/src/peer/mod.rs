//! The gRPC service through which other nodes read this node's copies, tails and digests.
//!
//! Only the owner in the requested ownership term serves them, because any other replica may lack an
//! acknowledged write. Chunks have a bounded size, and a slow reader applies backpressure.

use std::{collections::BTreeSet, sync::Arc};

use annulus_proto::{
    convert::{self, PeerStamp},
    v1::{self, peer_server},
};
use annulus_ring::{Epoch, Handle, NodeId, Position, SessionId, Slot};
use futures::{StreamExt as _, stream::BoxStream};
use tokio::sync::{mpsc, oneshot};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Request, Response, Status};

use crate::{
    context::{
        CatchUp, NumberingGuard, Shared, board::LIVE, read_back::Subject, throttle::StreamPermit,
    },
    guard::{NodeView, Refusal, SourceStamp},
    peer::interrupt::Interrupt,
    store::{
        Copy, DigestAt, RangeStore, Record, StoreError, exchange,
        tree::{Leaves, MAX_DEPTH, RecordSummary},
    },
    types::simulated,
};

mod batch;
mod chunks;
mod clocks;
pub(crate) mod detour;
pub(crate) mod fetch;
mod full_repair;
pub(crate) mod inherit;
pub(crate) mod interrupt;
mod merge;
mod pages;
pub(crate) mod probe;
mod sender;
pub(crate) mod shadow;
mod source;
mod stage;
mod statement;
pub(crate) mod unconfirmed;
mod witness;

/// The maximum payload of one chunk in bytes, unless a single record is larger.
pub const CHUNK_BYTES: usize = 256 << 10;
/// The maximum number of records in one chunk.
pub const CHUNK_RECORDS: usize = 1_000;
/// The maximum number of slots in one `Collect` request.
pub(crate) const COLLECT_SLOTS: usize = 256;

/// Implements the gRPC service between nodes. See [`crate::Agent::peer_service`].
#[derive(Clone, Debug)]
pub struct PeerService {
    shared: Arc<Shared>,
}

type Chunks = BoxStream<'static, Result<v1::RecordChunk, Status>>;

/// How much of a slot a read covers.
#[derive(Clone, Copy)]
enum Extent {
    Whole,
    Part,
}

impl Shared {
    /// Must precede every read of an owned slot by a peer, so that no record in doubt leaves at its old position. Blocks.
    fn open_term(&self, store: &dyn RangeStore, slot: Slot, term: Epoch) -> Result<(), StoreError> {
        if self.guard.terms().may_lose_entries() {
            return Ok(());
        }
        store.open_term(slot, term, self.guard.may_rewrite())
    }
}

impl PeerService {
    /// Admits a peer's read from this node as the slot's owner, waiting for the peer's epoch if needed.
    /// Returns the peer's ID and a guard that keeps the slots from being renumbered.
    async fn admit_read(
        &self,
        stamp: Option<v1::PeerStamp>,
        slot: u32,
        session: u64,
        copies: bool,
    ) -> Result<(NodeId, NumberingGuard), Status> {
        let source = self.source_stamp(stamp, session, copies)?;
        let node = source.node.clone();
        loop {
            let admitted = self.shared.guard.admit_source(Slot(slot), source.clone());
            admitted.await.map_err(|refusal| refused(&refusal))?;
            // Lock the slot numbering only now, because admission may wait for an epoch that changes it.
            let held = self.shared.numbering.hold().await;
            if self.shared.guard.serves_reign(Slot(slot), source.reign) {
                let (shared, term) = (self.shared.clone(), source.reign);
                let open = move |store: &dyn RangeStore| shared.open_term(store, Slot(slot), term);
                let opened = self.shared.store.call(open).await;
                opened.map_err(|error| broken(&error))?;
                return Ok((node, held));
            }
        }
    }

    /// Admits a read of this replica's tail by the successor in a failover, or by a cache's owner.
    async fn admit_fenced(
        &self,
        slot: Slot,
        source: SourceStamp,
        batch: u64,
    ) -> Result<(), Status> {
        if batch == inherit::NO_BATCH {
            // A caller of 0.6.0 takes `FailedPrecondition` to mean that this node lacks the call.
            let admitted = self.shared.guard.admit_heir(slot, &source).await;
            return admitted.map_err(|refusal| Status::unavailable(refusal.to_string()));
        }
        let admitted = self.shared.guard.admit_fenced(slot, source).await;
        admitted.map_err(|refusal| refused(&refusal))?;
        // The seal is already durable, but the tail is complete only once earlier requests have finished.
        if !self.shared.board.has_fenced(batch) {
            let message = format!(
                "this node has not fenced and drained handover batch {batch}; retry shortly"
            );
            return Err(Status::unavailable(message));
        }
        Ok(())
    }

    fn source_stamp(
        &self,
        stamp: Option<v1::PeerStamp>,
        session: u64,
        copies: bool,
    ) -> Result<SourceStamp, Status> {
        let invalid = |error: convert::ConvertError| Status::invalid_argument(error.to_string());
        let stamp = convert::required("stamp", stamp).map_err(invalid)?;
        if let (Some(caller), Some(own)) = (&stamp.cluster_id, self.shared.cluster_id())
            && *caller != own
        {
            let caller = convert::cluster_id("stamp.cluster_id", caller).map_err(invalid)?;
            let message = format!("this node belongs to cluster {own:x}, not {caller}");
            return Err(Status::failed_precondition(message));
        }
        let stamp = PeerStamp::try_from(stamp).map_err(invalid)?;
        if stamp.ring != self.shared.config.ring {
            let own = &self.shared.config.ring;
            let message = format!("this node serves ring {own}, not {}", stamp.ring);
            return Err(Status::failed_precondition(message));
        }
        Ok(SourceStamp {
            generation: stamp.generation,
            epoch: stamp.epoch,
            reign: stamp.reign,
            session: (session != 0).then_some(SessionId(session)),
            node: stamp.node_id,
            incarnation: stamp.incarnation,
            copies,
        })
    }

    /// Streams the records that `open` reads. A full copy passes its concurrency permit as `copy`, and
    /// is throttled.
    async fn stream(
        &self,
        held: NumberingGuard,
        extent: Extent,
        copy: Option<StreamPermit>,
        open: impl FnOnce(&dyn RangeStore) -> exchange::Opened + Send + 'static,
    ) -> Result<Response<Chunks>, Status> {
        let meter = self.meter(copy);
        self.answer(held, extent, move |store, out| {
            let (cut, header) = open(store)?;
            chunks::send_chunks(cut, |chunk: Vec<Record>, cut: Option<Position>| {
                meter.pass(chunk.iter().map(Record::payload_bytes).sum());
                out(source::chunk(header, chunk, cut))
            })
        })
        .await
        .map(|response| response.map(|chunks| chunks.boxed()))
    }

    fn meter(&self, copy: Option<StreamPermit>) -> Meter {
        Meter {
            shared: self.shared.clone(),
            runtime: tokio::runtime::Handle::current(),
            copy,
        }
    }

    /// Runs `work` on a blocking thread and streams its output. `work` sends each message through a
    /// callback, which returns false once the reader is gone.
    async fn answer<T: Send + 'static>(
        &self,
        held: NumberingGuard,
        extent: Extent,
        work: impl FnOnce(&dyn RangeStore, &dyn Fn(T) -> bool) -> Result<(), StoreError>
        + Send
        + 'static,
    ) -> Result<Response<ReceiverStream<Result<T, Status>>>, Status> {
        let limit = match extent {
            Extent::Whole => &self.shared.serving_whole,
            Extent::Part => &self.shared.serving,
        };
        let permit = limit.clone().acquire_owned().await;
        let permit = permit.map_err(|_| Status::unavailable("this node is shutting down"))?;
        let (store, running) = self.shared.store.borrow().await;
        let runtime = tokio::runtime::Handle::current();
        // Two buffered chunks are enough to overlap reading and sending.
        let (chunks, stream) = mpsc::channel(simulated::room(2));
        simulated::spawn_blocking(move || {
            let _permit = permit;
            let over = held.over.clone();
            let out = |message| {
                let sent = over.run_until_cancelled(chunks.send(Ok(message)));
                simulated::wait(&runtime, sent)
                    .flatten()
                    .is_some_and(|sent| sent.is_ok())
            };
            let end = match work(&*store, &out) {
                Err(error) => Err(broken(&error)),
                // Fail explicitly, because a truncated stream would look complete to the reader.
                Ok(()) if over.is_cancelled() => Err(Status::aborted(
                    "the ring was converted during the request; retry",
                )),
                Ok(()) => Ok(()),
            };
            drop((held, running));
            if let Err(status) = end {
                // This fails only if the reader is gone.
                let _gone = simulated::wait(&runtime, chunks.send(Err(status)));
            }
        });
        Ok(Response::new(ReceiverStream::new(stream)))
    }
}

/// Counts the bytes sent, and throttles full copies. Used on a blocking thread.
struct Meter {
    shared: Arc<Shared>,
    runtime: tokio::runtime::Handle,
    copy: Option<StreamPermit>,
}

impl Meter {
    fn pass(&self, bytes: usize) {
        self.shared.metrics.served_bytes.inc_by(bytes as u64);
        if self.copy.is_some() {
            let pass = self.shared.throttles.take_out(bytes);
            // Shutdown must not wait for the throttle.
            let pass = self.shared.stop.run_until_cancelled(pass);
            let _stopped = simulated::wait(&self.runtime, pass);
        }
    }
}

pub(crate) fn summary_message(summary: &RecordSummary) -> v1::HeldRecord {
    v1::HeldRecord {
        key: summary.key.clone(),
        version: Some(summary.version.into()),
        hash: summary.hash,
    }
}

fn summary(held: v1::HeldRecord) -> Result<RecordSummary, convert::ConvertError> {
    Ok(RecordSummary {
        version: convert::required("held.version", held.version)?.into(),
        key: held.key,
        hash: held.hash,
    })
}

/// Reports a digest begun under the epoch `adopted` to the leader, and builds the peer's response.
fn report_digest(
    shared: &Shared,
    session: u64,
    slot: Slot,
    asker: NodeId,
    adopted: Epoch,
    at: DigestAt,
) -> Result<v1::DigestResponse, Status> {
    // Requests about a live replica carry session 0, which is `LIVE`.
    let session = SessionId(session);
    // The report would date a live replica's digest to the new epoch, for which it proves nothing. Fail
    // the call, so that the peer retries instead of waiting for evidence that is never reported.
    if session == LIVE && shared.board.adopted_epoch() != adopted {
        let overtaken = "the epoch changed while the digest was computed; retry";
        return Err(Status::out_of_range(overtaken));
    }
    // The source reports the digest too, because the leader needs matching evidence from both nodes.
    shared.board.source_digest(session, slot, asker, at);
    let digest = bytes::Bytes::copy_from_slice(&at.digest);
    Ok(v1::DigestResponse {
        digest,
        records: at.records,
    })
}

fn required_cut(cut: Option<v1::Position>) -> Result<Position, Status> {
    let cut = convert::required("cut", cut).map(Position::from);
    cut.map_err(|error| Status::invalid_argument(error.to_string()))
}

fn checked_session(session: u64) -> Result<u64, Status> {
    if session == 0 {
        return Err(Status::invalid_argument(
            "field session is 0, expected a session ID",
        ));
    }
    Ok(session)
}

fn checked_depth(depth: u32) -> Result<u32, Status> {
    if depth > MAX_DEPTH {
        let message = format!("field depth is {depth}, expected at most {MAX_DEPTH}");
        return Err(Status::invalid_argument(message));
    }
    Ok(depth)
}

pub(crate) fn message(record: Record) -> v1::Record {
    v1::Record {
        key: record.key,
        version: Some(record.version.into()),
        value: record.value,
    }
}

/// The handle of the member that sent a request.
fn member(view: &NodeView, sender: &SourceStamp) -> Result<Handle, Status> {
    let member = (view.lookup.as_ref()).and_then(|lookup| lookup.snapshot().member(&sender.node));
    let member = member.filter(|member| member.incarnation == sender.incarnation);
    member.map(|member| member.handle).ok_or_else(|| {
        Status::failed_precondition(format!("{} is not a member of the ring", sender.node))
    })
}

fn refused(refusal: &Refusal) -> Status {
    let code = match refusal {
        Refusal::Behind { .. } => Code::Unavailable,
        _ => Code::FailedPrecondition,
    };
    Status::new(code, refusal.to_string())
}

fn broken(error: &StoreError) -> Status {
    let code = match error {
        // The caller should retry at another watermark.
        StoreError::CutTrimmed { .. }
        | StoreError::NotThere { .. }
        | StoreError::Pending { .. } => Code::OutOfRange,
        StoreError::Missing { .. } => Code::FailedPrecondition,
        StoreError::Damaged { .. } => Code::DataLoss,
        StoreError::NoSpace { .. } => Code::ResourceExhausted,
        StoreError::Backend { .. } => Code::Internal,
    };
    Status::new(code, error.to_string())
}

#[tonic::async_trait]
impl peer_server::Peer for PeerService {
    type PullStream = Chunks;
    type TailStream = Chunks;
    type FencedTailStream = Chunks;
    type SiftStream = ReceiverStream<Result<v1::SiftChunk, Status>>;
    type CompareStream = ReceiverStream<Result<v1::CompareChunk, Status>>;

    async fn identify(
        &self,
        _request: Request<v1::IdentifyRequest>,
    ) -> Result<Response<v1::IdentifyResponse>, Status> {
        Ok(self.shared.with_time(probe::identity(&self.shared)))
    }

    async fn witness(
        &self,
        request: Request<v1::WitnessRequest>,
    ) -> Result<Response<v1::WitnessResponse>, Status> {
        sender::check(&self.shared, &request, request.get_ref().stamp.as_ref())?;
        let mut request = request.into_inner();
        let caller = self.source_stamp(request.stamp.take(), 0, false)?;
        witness::answer(&self.shared, caller, request)
            .await
            .map(Response::new)
    }

    async fn fetch_view(
        &self,
        request: Request<v1::FetchViewRequest>,
    ) -> Result<Response<v1::FetchViewResponse>, Status> {
        sender::check(&self.shared, &request, request.get_ref().stamp.as_ref())?;
        self.source_stamp(request.into_inner().stamp, 0, false)?;
        statement::pass_on(&self.shared).map(Response::new)
    }

    async fn pull(&self, request: Request<v1::PullRequest>) -> Result<Response<Chunks>, Status> {
        sender::check(&self.shared, &request, request.get_ref().stamp.as_ref())?;
        let request = request.into_inner();
        let (stamp, slot) = (request.stamp, request.slot);
        let session = checked_session(request.session)?;
        // Wait for the stream permit first, because an admission could become outdated during the wait.
        let turn = self.shared.throttles.stream_permit_out().await;
        let from = request.cursor.map(pages::cursor).transpose();
        let from = from.map_err(|error| Status::invalid_argument(error.to_string()))?;
        drop(self.admit_read(stamp.clone(), slot, session, true).await?);
        let pages = pages::Pages {
            shared: self.shared.clone(),
            slot: Slot(slot),
            term: Epoch(stamp.as_ref().map_or(0, |stamp| stamp.reign)),
            turn: turn.clone(),
        };
        if let Some(chunks) = pages.open(from).await? {
            return Ok(Response::new(chunks));
        }
        let (_, held) = self.admit_read(stamp, slot, session, true).await?;
        self.stream(held, Extent::Whole, Some(turn), move |store| {
            exchange::whole(store, Slot(slot))
        })
        .await
    }

    async fn tail(&self, request: Request<v1::TailRequest>) -> Result<Response<Chunks>, Status> {
        sender::check(&self.shared, &request, request.get_ref().stamp.as_ref())?;
        let mut request = request.into_inner();
        let stamp = request.stamp.take();
        let (_, held) = self
            .admit_read(stamp, request.slot, request.session, false)
            .await?;
        let floor = self
            .shared
            .store
            .inner()
            .collected(Slot(request.slot), Copy::Live);
        let extent = match request.from.map(Position::from) {
            Some(from) if Some(from) >= floor => Extent::Part,
            _ => Extent::Whole,
        };
        self.stream(held, extent, None, move |store| {
            source::tail(store, &request)
        })
        .await
    }

    async fn fenced_tail(
        &self,
        request: Request<v1::FencedTailRequest>,
    ) -> Result<Response<Chunks>, Status> {
        sender::check(&self.shared, &request, request.get_ref().stamp.as_ref())?;
        let request = request.into_inner();
        let slot = Slot(request.slot);
        let source = self.source_stamp(request.stamp.clone(), 0, false)?;
        // Locking before admission is safe here, because slots are never renumbered during a failover.
        let held = self.shared.numbering.hold().await;
        self.admit_fenced(slot, source, request.wave).await?;
        self.stream(held, Extent::Part, None, move |store| {
            source::fenced_tail(store, &request)
        })
        .await
    }

    async fn sift(
        &self,
        request: Request<v1::SiftRequest>,
    ) -> Result<Response<Self::SiftStream>, Status> {
        sender::check(&self.shared, &request, request.get_ref().stamp.as_ref())?;
        let request = request.into_inner();
        let (stamp, slot, held) = (request.stamp, request.slot, request.held);
        if held.len() > CHUNK_RECORDS {
            let message = format!(
                "the request has {} records, expected at most {CHUNK_RECORDS}",
                held.len()
            );
            return Err(Status::invalid_argument(message));
        }
        let (_, numbering) = self.admit_read(stamp, slot, request.session, false).await?;
        self.answer(numbering, Extent::Part, move |store, out| {
            chunks::sift(store, Slot(slot), held, |strays| {
                out(v1::SiftChunk { strays })
            })
        })
        .await
    }

    async fn shadow(
        &self,
        request: Request<v1::ShadowRequest>,
    ) -> Result<Response<v1::ShadowResponse>, Status> {
        sender::check(&self.shared, &request, request.get_ref().stamp.as_ref())?;
        let request = request.into_inner();
        let (slot, read) = (request.slot, request.read);
        let source = self.source_stamp(request.stamp, request.session, false)?;
        let read = convert::required("read", read)
            .map_err(|error| Status::invalid_argument(error.to_string()))?;
        let same = self.shared.matches_owner(&source, Slot(slot), read).await;
        let same = same.map_err(|error| broken(&error))?;
        Ok(Response::new(v1::ShadowResponse { same }))
    }

    async fn leaves(
        &self,
        request: Request<v1::LeavesRequest>,
    ) -> Result<Response<v1::LeavesResponse>, Status> {
        sender::check(&self.shared, &request, request.get_ref().stamp.as_ref())?;
        let request = request.into_inner();
        let (stamp, slot, session) = (request.stamp, request.slot, request.session);
        let depth = checked_depth(request.depth)?;
        let (_, held) = self.admit_read(stamp, slot, session, session != 0).await?;
        let (interrupt, _running) = Interrupt::on_drop(&held.over);
        let scan = self.shared.scans.acquire().await;
        let _scan = scan.map_err(|_| Status::unavailable("this node is shutting down"))?;
        let shared = self.shared.clone();
        let leaves = move |store: &dyn RangeStore| {
            // The caller will take this replica's side in every difference.
            shared.read_back(store, Subject::live(Slot(slot), SessionId(session)))?;
            let (cut, header) = exchange::whole(store, Slot(slot))?;
            Ok(v1::LeavesResponse {
                sums: Leaves::of(interrupt.scan(cut.records), depth)?.to_bytes(),
                cut: Some(cut.position.into()),
                collected: header.collected.map(Into::into),
            })
        };
        let answered = self.shared.store.call(leaves).await;
        answered.map(Response::new).map_err(|error| broken(&error))
    }

    async fn compare(
        &self,
        request: Request<v1::CompareRequest>,
    ) -> Result<Response<Self::CompareStream>, Status> {
        sender::check(&self.shared, &request, request.get_ref().stamp.as_ref())?;
        let v1::CompareRequest {
            stamp,
            session,
            slot,
            depth,
            leaves,
            held,
        } = request.into_inner();
        let depth = checked_depth(depth)?;
        let summaries = held.into_iter().map(summary).collect::<Result<Vec<_>, _>>();
        let summaries = summaries.map_err(|error| Status::invalid_argument(error.to_string()))?;
        let copy = match session {
            0 => None,
            _ => Some(self.shared.throttles.stream_permit_out().await),
        };
        let (_, numbering) = self
            .admit_read(stamp, slot, session, copy.is_some())
            .await?;
        let leaves = BTreeSet::from_iter(leaves);
        let meter = self.meter(copy);
        let interrupt = Interrupt::by(&numbering.over);
        self.answer(numbering, Extent::Whole, move |store, out| {
            let mut cut = store.read_cut(Slot(slot))?;
            cut.records = interrupt.scan(cut.records);
            chunks::compare(cut, depth, &leaves, summaries, |bytes, chunk| {
                meter.pass(bytes);
                out(chunk)
            })
        })
        .await
    }

    async fn digest(
        &self,
        request: Request<v1::DigestRequest>,
    ) -> Result<Response<v1::DigestResponse>, Status> {
        sender::check(&self.shared, &request, request.get_ref().stamp.as_ref())?;
        let request = request.into_inner();
        let (stamp, slot, session) = (request.stamp, request.slot, request.session);
        let (asker, _held) = self.admit_read(stamp, slot, session, false).await?;
        let (slot, cut) = (Slot(slot), required_cut(request.cut)?);
        let adopted = self.shared.board.adopted_epoch();
        let subject = Subject::live(slot, SessionId(session));
        let _scan = self.shared.scan_permit(subject).await;
        let at = self.shared.digest(subject, Some(cut)).await;
        let at = at.map_err(|error| broken(&error))?;
        report_digest(&self.shared, session, slot, asker, adopted, at).map(Response::new)
    }

    async fn stage(
        &self,
        request: Request<v1::StageRequest>,
    ) -> Result<Response<v1::StageResponse>, Status> {
        sender::check(&self.shared, &request, request.get_ref().stamp.as_ref())?;
        let mut request = request.into_inner();
        let sender = self.source_stamp(request.stamp.take(), 0, false)?;
        self.shared.stage(sender, request).await.map(Response::new)
    }

    async fn collect(
        &self,
        request: Request<v1::CollectRequest>,
    ) -> Result<Response<v1::CollectResponse>, Status> {
        sender::check(&self.shared, &request, request.get_ref().stamp.as_ref())?;
        let request = request.into_inner();
        let (slots, verify, mut ages) = (request.slots, request.verify, request.ages);
        let sender = self.source_stamp(request.stamp, 0, false)?;
        let count = slots.len().max(ages.len());
        if count > COLLECT_SLOTS {
            return Err(Status::invalid_argument(format!(
                "the request has {count} slots, expected at most {COLLECT_SLOTS}"
            )));
        }
        if !self.shared.store.inner().can_collect() {
            return Err(Status::unimplemented(
                "this store does not collect tombstones",
            ));
        }
        let awaited = self.shared.guard.await_epoch(&sender).await;
        awaited.map_err(|refusal| refused(&refusal))?;
        let view = self.shared.guard.view();
        let owner = member(&view, &sender)?;
        let is_owned = |slot: &Slot| {
            view.sets(*slot).owner() == Some(owner) && view.last_change(*slot) <= sender.epoch
        };
        ages.retain(|age| is_owned(&Slot(age.slot)));
        self.shared
            .tombstone_ages
            .lock()
            .adopt(&view, &ages, self.shared.floors());
        let known =
            |age: &v1::TombstoneAge| self.shared.tombstone_ages.lock().message(Slot(age.slot));
        let ages = ages.iter().filter_map(known).collect();
        if slots.is_empty() {
            return Ok(Response::new(v1::CollectResponse { slots, ages }));
        }
        let (done, caught_up) = oneshot::channel();
        let catch_up = CatchUp {
            slots: slots.into_iter().map(Slot).filter(is_owned).collect(),
            verify,
            done,
        };
        // If the task has ended, the request is dropped and the next line reports that.
        drop(self.shared.catch_ups.send(catch_up).await);
        let slots = caught_up.await;
        let slots = slots.map_err(|_| Status::unavailable("this node is shutting down"))?;
        let slots = slots.into_iter().map(|slot| slot.0).collect();
        Ok(Response::new(v1::CollectResponse { slots, ages }))
    }

    async fn read_batch(
        &self,
        request: Request<v1::ReadBatchRequest>,
    ) -> Result<Response<v1::ReadBatchResponse>, Status> {
        for read in request
            .get_ref()
            .reads
            .iter()
            .flat_map(|slot_read| &slot_read.read)
        {
            sender::check(&self.shared, &request, batch::stamp(read))?;
        }
        self.serve_batch(request.into_inner())
            .await
            .map(Response::new)
    }
}
