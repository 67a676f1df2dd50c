//! Fetches copies, tails and digests from a slot's owner: the client side of [`crate::peer`].

use std::{pin::pin, sync::Arc};

use annulus_client::explain;
use annulus_proto::{
    convert::{ConvertError, digest, required},
    v1::{self, slot_read::Read, slot_result::Outcome},
};
use annulus_ring::{Endpoint, Epoch, NodeId, Position, SessionId, Slot, Zone};
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use tonic::{Code, Response, Status, Streaming};
use tracing::info;

use crate::{
    context::{
        Shared,
        fetches::{Permit, Supplier, Ticket},
        space::Margin,
    },
    guard::NodeView,
    peer::{
        CHUNK_BYTES, CHUNK_RECORDS, Chunks,
        interrupt::Interrupt,
        merge::{End, Merge, Purpose},
        pages,
    },
    store::{Copy, CopyCursor, DigestAt, Finish, Record, StoreError, Stray, Versions, exchange},
};

/// Why a fetch failed. Every error can be retried, though some only under a newer view.
#[derive(Debug, thiserror::Error)]
pub(crate) enum FetchError {
    #[error("slot {slot} has no owner to fetch from")]
    NoOwner { slot: Slot },
    #[error("cannot fetch slot {slot}: this node is its owner")]
    OwnOwner { slot: Slot },
    #[error("the owner of slot {slot} changed; retrying with the new owner")]
    OwnerGone { slot: Slot },
    #[error("slot {slot} is failing over; retrying afterward")]
    FailingOver { slot: Slot },
    #[error(transparent)]
    Dial(#[from] annulus_client::DialError),
    #[error("{source_node} returned {code:?}: {message}")]
    Answer {
        source_node: NodeId,
        code: Code,
        message: String,
    },
    #[error("{source_node} is unreachable: {message}")]
    Unreached {
        source_node: NodeId,
        message: String,
    },
    #[error("{source_node} closed the stream before sending its final position")]
    Incomplete { source_node: NodeId },
    #[error("{source_node} sent position {found}, expected one in ownership term {expected}")]
    Reign {
        source_node: NodeId,
        found: Position,
        expected: annulus_ring::Epoch,
    },
    #[error("invalid message from {source_node}: {error}")]
    Message {
        source_node: NodeId,
        error: ConvertError,
    },
    #[error(transparent)]
    Store(#[from] StoreError),
}

impl FetchError {
    /// Whether records merged so far may be invalid, so that the copy must restart with empty staging.
    pub(crate) fn spoils_attempt(&self) -> bool {
        match self {
            // Records received before a connection broke are from the same term, so the copy can resume.
            Self::NoOwner { .. }
            | Self::OwnOwner { .. }
            | Self::FailingOver { .. }
            | Self::Dial(_)
            | Self::Unreached { .. }
            | Self::Store(StoreError::NoSpace { .. }) => false,
            Self::Answer { code, .. } => {
                !matches!(code, Code::Unavailable | Code::FailedPrecondition)
            }
            Self::OwnerGone { .. }
            | Self::Incomplete { .. }
            | Self::Reign { .. }
            | Self::Message { .. }
            | Self::Store(_) => true,
        }
    }

    /// Whether the owner has no digest at the requested cut, but may have one at a newer cut.
    pub(crate) fn asks_for_another_cut(&self) -> bool {
        matches!(self, Self::Answer { code, .. } if *code == Code::OutOfRange)
    }
}

/// What has been stored of one attempt's copy.
#[derive(Debug, Default)]
pub(crate) enum Progress {
    #[default]
    Nothing,
    /// Some records, from a source that cannot continue after them.
    Unordered,
    UpTo(CopyCursor),
}

/// A scan for the records that precede `term`, and so may be divergent.
struct Suspects {
    versions: Versions,
    term: Epoch,
    chunk: Vec<(Bytes, Position)>,
    is_last: bool,
}

impl Suspects {
    /// Fills `chunk` for one `Sift` request. Blocks.
    fn read_chunk(mut self) -> Result<Self, StoreError> {
        let mut bytes = 0;
        // Half of the limit leaves room for the key that passes it.
        while self.chunk.len() < CHUNK_RECORDS && bytes < CHUNK_BYTES / 2 {
            let Some((key, version)) = self.versions.next().transpose()? else {
                self.is_last = true;
                break;
            };
            if version.reign < self.term {
                bytes += key.len();
                self.chunk.push((key, version));
            }
        }
        Ok(self)
    }
}

/// The `session` field of a request on behalf of this replica: 0 unless it is a staging replica.
pub(crate) fn session_of(copy: Copy) -> u64 {
    match copy {
        Copy::Staging(session) => session.0,
        Copy::Live | Copy::Retained(_) => 0,
    }
}

/// The node to fetch a slot from: its owner in the current view, or a sealed replica in a failover.
pub(crate) struct Source {
    pub node: NodeId,
    /// The member that proxies requests, if the source is not directly reachable.
    pub through: Option<NodeId>,
    /// The address to connect to: the source's, or the proxy's.
    pub endpoint: Endpoint,
    /// The source's zone, if it differs from this node's.
    pub other_zone: Option<Zone>,
    pub stamp: v1::PeerStamp,
    /// Set for a fetch into a live replica.
    ticket: Option<Ticket>,
}

impl Source {
    /// Permission for one store call with this source's data. Move it into the call.
    pub(crate) async fn permit(&self) -> Result<Option<Permit>, FetchError> {
        let Some(ticket) = &self.ticket else {
            return Ok(None);
        };
        let slot = ticket.slot();
        let permit = ticket.permit().await;
        permit.map(Some).ok_or(FetchError::FailingOver { slot })
    }

    /// The ownership term that the source is expected to be in.
    pub(crate) fn term(&self) -> Epoch {
        Epoch(self.stamp.reign)
    }

    /// The records of a batched read.
    fn chunk(&self, outcome: Outcome) -> Result<Chunks, FetchError> {
        match outcome {
            Outcome::Records(chunk) => Ok(stream::iter([Ok(chunk)]).boxed()),
            Outcome::Digest(_) | Outcome::Error(_) => Err(self.incomplete()),
        }
    }

    /// The records of a per-slot RPC.
    fn chunks(
        &self,
        response: Result<Response<Streaming<v1::RecordChunk>>, Status>,
    ) -> Result<Chunks, FetchError> {
        Ok(self.received(response)?.into_inner().boxed())
    }

    /// Converts the error of a call to this source.
    pub(crate) fn received<T>(&self, result: Result<T, Status>) -> Result<T, FetchError> {
        result.map_err(|status| self.answered(&status))
    }

    /// The error for an invalid message from this source.
    pub(crate) fn invalid_message(&self, error: ConvertError) -> FetchError {
        FetchError::Message {
            source_node: self.node.clone(),
            error,
        }
    }

    /// The error for an incomplete response from this source.
    pub(crate) fn incomplete(&self) -> FetchError {
        FetchError::Incomplete {
            source_node: self.node.clone(),
        }
    }

    /// Returns `cut` if it is in the requested ownership term.
    pub(crate) fn check_term(&self, cut: Position) -> Result<Position, FetchError> {
        if cut.reign == self.term() {
            return Ok(cut);
        }
        Err(FetchError::Reign {
            source_node: self.node.clone(),
            found: cut,
            expected: self.term(),
        })
    }

    fn answered(&self, status: &Status) -> FetchError {
        let source_node = self.node.clone();
        // Only a transport failure has an underlying error. A status sent by the server has none.
        let broke = std::error::Error::source(status).is_some();
        if let Some(through) = self.through.as_ref().filter(|_| !broke)
            && status.code() == Code::Unavailable
        {
            let message = format!("via {through}: {}", status.message());
            return FetchError::Unreached {
                source_node,
                message,
            };
        }
        let cause = annulus_proto::grpc::cause(status);
        if broke || cause.is_some_and(|cause| cause.name == crate::guard::grpc::MISDIRECTED) {
            let message = explain::status(status);
            return FetchError::Unreached {
                source_node,
                message,
            };
        }
        FetchError::Answer {
            source_node,
            code: status.code(),
            message: status.message().to_owned(),
        }
    }
}

impl Shared {
    pub(crate) fn source(&self, slot: Slot) -> Result<Source, FetchError> {
        let view = self.guard.view();
        let owner = view
            .sets(slot)
            .owner()
            .ok_or(FetchError::NoOwner { slot })?;
        if view.own == Some(owner) {
            return Err(FetchError::OwnOwner { slot });
        }
        let peer = view.peer(owner, None).ok_or(FetchError::NoOwner { slot })?;
        let through = self.detours.through(&view, slot, &peer.node_id);
        let between = through.as_ref().and_then(|node| view.endpoint(node));
        Ok(Source {
            endpoint: between.cloned().unwrap_or(peer.endpoint),
            through,
            node: peer.node_id,
            other_zone: view.other_zone(owner),
            stamp: self.stamp(&view, slot),
            ticket: None,
        })
    }

    /// As [`Self::source`], for a repair of this replica.
    pub(crate) async fn repair_source(&self, slot: Slot, copy: Copy) -> Result<Source, FetchError> {
        let mut source = self.source(slot)?;
        if copy == Copy::Live {
            // A replica that counts in a failover may be its successor. An old one needs the repair first.
            let check = || {
                let is_sealed = self.guard.view().seals.get(&slot) == Some(&source.term());
                if is_sealed && self.guard.is_trusted(slot) {
                    return Err(FetchError::FailingOver { slot });
                }
                Ok(())
            };
            check()?;
            let ticket = self.fetches.join(slot, Supplier::Owner).await;
            check()?;
            source.ticket = Some(ticket);
        }
        Ok(source)
    }

    /// Runs a request to the slot's owner, and cancels it when the ownership term changes. A frozen owner
    /// keeps its connections open, so the request could otherwise hang long after a failover.
    pub(crate) async fn until_owner_changes<T>(
        &self,
        slot: Slot,
        asked: impl Future<Output = Result<T, FetchError>>,
    ) -> Result<T, FetchError> {
        let mut views = self.guard.changes();
        let term = views.borrow_and_update().reign(slot);
        let gone = async {
            while views.changed().await.is_ok() {
                if views.borrow_and_update().reign(slot) != term {
                    return;
                }
            }
            // The guard was dropped, so the agent is shutting down.
            std::future::pending().await
        };
        let answer = tokio::select! {
            biased;
            answer = asked => answer,
            () = gone => Err(FetchError::OwnerGone { slot }),
        };
        self.learn(slot, &answer);
        answer
    }

    pub(crate) fn stamp(&self, view: &NodeView, slot: Slot) -> v1::PeerStamp {
        v1::PeerStamp {
            cluster_id: self.cluster_id(),
            ring: self.config.ring.to_string(),
            generation: view.generation().0,
            epoch: view.epoch().0,
            reign: view.reign(slot).0,
            node_id: self.config.node_id.to_string(),
            incarnation: view.incarnation.unwrap_or_default().0,
        }
    }

    /// Copies the whole slot into the session's staging replica, marks it complete and returns the cut.
    /// Subject to the copy limits. Continues from `progress`, and keeps it current.
    pub(crate) async fn pull(
        self: &Arc<Self>,
        slot: Slot,
        session: SessionId,
        attempt: u32,
        progress: &mut Progress,
    ) -> Result<Position, FetchError> {
        let copied = self.pull_from_owner(slot, session, attempt, progress);
        self.until_owner_changes(slot, pin!(copied)).await
    }

    async fn pull_from_owner(
        self: &Arc<Self>,
        slot: Slot,
        session: SessionId,
        attempt: u32,
        progress: &mut Progress,
    ) -> Result<Position, FetchError> {
        let cursor = match progress {
            Progress::UpTo(cursor) => Some(pages::cursor_message(cursor.clone())),
            Progress::Nothing | Progress::Unordered => None,
        };
        let request = |source: &Source| v1::PullRequest {
            stamp: Some(source.stamp.clone()),
            session: session.0,
            attempt,
            slot: slot.0,
            cursor: cursor.clone(),
        };
        let mut source = self.source(slot)?;
        let (stream, turn) = match self.batched(&source, Read::Pull(request(&source))).await? {
            Some((outcome, turn)) => (source.chunk(outcome)?, turn),
            None => {
                let turn = self.throttles.stream_permit_in(&source.node).await;
                // The view may have changed during the wait.
                source = self.source(slot)?;
                let mut peer = self.asked(&source)?;
                let response = Box::pin(async {
                    self.read_clock(&source.node, &mut peer).await?;
                    peer.pull(request(&source)).await
                });
                let response = response.await;
                (source.chunks(response)?, Some(turn))
            }
        };
        let copy = Copy::Staging(session);
        let merge = Merge {
            shared: self,
            source: &source,
            slot,
            copy,
            purpose: Purpose::Copy,
        };
        let mut end = merge.run(stream, progress).await?;
        let (cut, _claim) = (end.cut, end.claim.take());
        if end.acknowledged.is_none() {
            end.acknowledged = self.acknowledged_for_copy(slot, session, cut).await?;
        }
        let finish = end.finish(slot, copy, true);
        let permits = (turn, self.restore_permit().await);
        self.store.finish(finish, permits).await?;
        Ok(cut)
    }

    /// Fills a replica's gaps with the owner's records above `from`, and returns the owner's cut. A
    /// replica in an older term also receives what the owner held when its term began, and discards its
    /// divergent records ([`Self::discard_divergent`]), which would otherwise keep the digests unequal
    /// forever.
    pub(crate) async fn repair(
        self: &Arc<Self>,
        slot: Slot,
        copy: Copy,
        from: Option<Position>,
    ) -> Result<Position, FetchError> {
        let repaired = self.repair_from_owner(slot, copy, from);
        self.until_owner_changes(slot, repaired).await
    }

    async fn repair_from_owner(
        self: &Arc<Self>,
        slot: Slot,
        copy: Copy,
        from: Option<Position>,
    ) -> Result<Position, FetchError> {
        let source = self.repair_source(slot, copy).await?;
        self.space.check(Margin::Floor)?;
        let term = source.term();
        let start = self
            .store
            .call(move |store| exchange::repair_start(store, slot, copy, from, term))
            .await?;
        let stream = self.tail(&source, slot, copy, start).await?;
        let merge = Merge {
            shared: self,
            source: &source,
            slot,
            copy,
            purpose: Purpose::Repair(start),
        };
        let end = merge.run(stream, &mut Progress::Nothing).await?;
        let (cut, fork) = (end.cut, end.fork);
        if from.is_none_or(|held| held.reign < cut.reign) {
            // A write of the old term that is still on its way to the disk would escape the check.
            self.guard.drained(vec![slot], self.guard.view().seq).await;
            let above = exchange::sift_start(&*self.store.inner(), slot, copy, from, fork);
            self.discard_divergent(&source, slot, copy, above, cut)
                .await?;
        }
        // Advance the watermark last: a watermark in the new term promises that no earlier write is
        // missing and no divergent record remains.
        let finish = end.finish(slot, copy, false);
        self.store.finish(finish, source.permit().await?).await?;
        Ok(cut)
    }

    async fn tail(
        self: &Arc<Self>,
        source: &Source,
        slot: Slot,
        copy: Copy,
        from: Option<Position>,
    ) -> Result<Chunks, FetchError> {
        let request = v1::TailRequest {
            stamp: Some(source.stamp.clone()),
            session: session_of(copy),
            slot: slot.0,
            from: from.map(Into::into),
            collected: self.store.inner().collected(slot, copy).map(Into::into),
        };
        match self.batched(source, Read::Tail(request.clone())).await? {
            Some((outcome, _)) => source.chunk(outcome),
            None if self.rebuilds(slot, copy, from) => {
                let turn = self.throttles.stream_permit_in(&source.node).await;
                let chunks = source.chunks(self.asked(source)?.tail(request).await)?;
                Ok(chunks.inspect(move |_| _ = &turn).boxed())
            }
            None => source.chunks(self.asked(source)?.tail(request).await),
        }
    }

    /// Whether a tail from `from` refills a replica that was lost with its disk. That is as large as a
    /// copy, so the copy limits apply.
    pub(super) fn rebuilds(&self, slot: Slot, copy: Copy, from: Option<Position>) -> bool {
        let trust = self.guard.trust();
        copy == Copy::Live
            && from.is_none()
            && (trust.repairs_cache || trust.is_old(&self.guard.view(), slot))
    }

    /// Fetches the owner's collection floor for a slot that is moving to this node.
    pub(crate) async fn floor_of_owner(
        self: &Arc<Self>,
        slot: Slot,
        session: SessionId,
    ) -> Result<Option<Position>, FetchError> {
        let header = self.header_of_owner(slot, session).await?;
        Ok(header.collected.map(Into::into))
    }

    /// The position above which a copy that ends at `cut` may hold unacknowledged writes.
    pub(crate) async fn acknowledged_for_copy(
        self: &Arc<Self>,
        slot: Slot,
        session: SessionId,
        cut: Position,
    ) -> Result<Option<Position>, FetchError> {
        if !self.guard.repairs_replicas() {
            return Ok(None);
        }
        let header = Box::pin(self.header_of_owner(slot, session)).await?;
        match self.source(slot)?.term() == cut.reign {
            true => Ok(header.acknowledged.map(Into::into)),
            false => Err(FetchError::OwnerGone { slot }),
        }
    }

    /// Fetches a tail from a future term, which has no records.
    async fn header_of_owner(
        self: &Arc<Self>,
        slot: Slot,
        session: SessionId,
    ) -> Result<v1::RecordChunk, FetchError> {
        let source = self.source(slot)?;
        let from = Some(Position::new(source.term().next(), 0));
        let asked = async {
            let copy = Copy::Staging(session);
            let mut stream = self.tail(&source, slot, copy, from).await?;
            let chunk = source.received(stream.try_next().await)?;
            chunk.ok_or_else(|| source.incomplete())
        };
        self.until_owner_changes(slot, asked).await
    }

    /// Discards the divergent records: those of older terms, above `above`, that differ from the owner's.
    /// Scans the versions above `above` and sends their keys to the owner, one chunk at a time. The replica
    /// must already have the owner's records up to `cut`.
    async fn discard_divergent(
        self: &Arc<Self>,
        source: &Source,
        slot: Slot,
        copy: Copy,
        above: Option<Position>,
        cut: Position,
    ) -> Result<(), FetchError> {
        let term = source.term();
        if !self.guard.trust().is_durable {
            // A cache's replica can differ in any number of records.
            return self.sift(source, slot, copy, above, term).await;
        }
        // The old watermark covers these records, so it must go with them. Otherwise a failover to this node
        // would neither fetch them from the replicas that still have them, nor have those discard them.
        let (mut strays, mut suspects) = (Vec::new(), SuspectScan::new(slot, copy, above, term));
        let (interrupt, _running) = Interrupt::on_drop(&self.stop);
        while let Some(asked) = suspects.next_chunk(self, &interrupt).await? {
            strays.extend(self.find_divergent(source, slot, copy, asked).await?);
        }
        if !strays.is_empty() {
            let permit = source.permit().await?;
            let discard = self.store.call(move |store| {
                let _permit = permit;
                store.give_up_through(slot, copy, strays, cut)
            });
            discard.await?;
        }
        Ok(())
    }

    /// Replaces the records above `above` and before `term` with the owner's, where they differ.
    pub(crate) async fn sift(
        self: &Arc<Self>,
        source: &Source,
        slot: Slot,
        copy: Copy,
        above: Option<Position>,
        term: Epoch,
    ) -> Result<(), FetchError> {
        let (interrupt, _running) = Interrupt::on_drop(&self.stop);
        let mut suspects = SuspectScan::new(slot, copy, above, term);
        while let Some(asked) = suspects.next_chunk(self, &interrupt).await? {
            let strays = self.find_divergent(source, slot, copy, asked).await?;
            if !strays.is_empty() {
                let permit = source.permit().await?;
                let discard = self.store.call(move |store| {
                    let _permit = permit;
                    store.give_up(slot, copy, strays)
                });
                discard.await?;
            }
        }
        Ok(())
    }

    /// Those of the `asked` records that differ from the owner's.
    async fn find_divergent(
        self: &Arc<Self>,
        source: &Source,
        slot: Slot,
        copy: Copy,
        asked: Vec<(Bytes, Position)>,
    ) -> Result<Vec<Stray>, FetchError> {
        let wrong = |error| source.invalid_message(error);
        let held = asked.iter().map(|(key, version)| v1::KeyVersion {
            key: key.clone(),
            version: Some((*version).into()),
        });
        let request = v1::SiftRequest {
            stamp: Some(source.stamp.clone()),
            session: session_of(copy),
            slot: slot.0,
            held: held.collect(),
        };
        let answer = self.asked(source)?.sift(request).await;
        let mut stream = source.received(answer)?.into_inner();
        let mut strays = Vec::new();
        while let Some(chunk) = source.received(stream.message().await)? {
            for stray in chunk.strays {
                let at = usize::try_from(stray.at).unwrap_or(usize::MAX);
                let (key, version) = asked.get(at).ok_or_else(|| source.incomplete())?;
                strays.push(Stray {
                    key: key.clone(),
                    version: *version,
                    instead: stray.instead.map(record).transpose().map_err(wrong)?,
                });
            }
        }
        let count = strays.len();
        if count > 0 {
            info!(%slot, %copy, count, owner = %source.node, reign = %source.term(),
                "discarded divergent records from a previous owner");
            self.metrics.strays.inc_by(count as u64);
        }
        Ok(strays)
    }

    /// Opens the records above `from` of a replica that takes no more writes from the previous owner.
    pub(super) async fn replica_tail(
        self: &Arc<Self>,
        view: &NodeView,
        batch: u64,
        node: &NodeId,
        slot: Slot,
        from: Option<Position>,
    ) -> Result<(Source, Chunks), FetchError> {
        let endpoint = view.endpoint(node).ok_or(FetchError::NoOwner { slot })?;
        let source = Source {
            node: node.clone(),
            through: None,
            endpoint: endpoint.clone(),
            other_zone: None,
            stamp: self.stamp(view, slot),
            ticket: None,
        };
        let request = v1::FencedTailRequest {
            stamp: Some(source.stamp.clone()),
            wave: batch,
            slot: slot.0,
            from: from.map(Into::into),
        };
        let read = Read::FencedTail(request.clone());
        let stream = match self.batched(&source, read).await? {
            Some((outcome, _)) => source.chunk(outcome)?,
            None => source.chunks(self.asked(&source)?.fenced_tail(request).await)?,
        };
        Ok((source, stream))
    }

    /// As successor in a failover, merges the tail of a replica that has sealed the slot.
    pub(crate) async fn fenced_tail(
        self: &Arc<Self>,
        batch: u64,
        node: &NodeId,
        slot: Slot,
    ) -> Result<(), FetchError> {
        let ticket = self.fetches.join(slot, Supplier::SealedReplicas).await;
        let watermark = self.store.watermark(slot, Copy::Live).await?;
        // This node already has every write up to its own watermark, unless it has lost some to damage.
        let from = watermark
            .held
            .filter(|_| !self.damaged_slots().contains(&slot));
        let view = self.guard.view();
        let (mut source, stream) = self.replica_tail(&view, batch, node, slot, from).await?;
        source.ticket = Some(ticket);
        let merge = Merge {
            shared: self,
            source: &source,
            slot,
            copy: Copy::Live,
            purpose: Purpose::Fenced(from),
        };
        let End { collected, .. } = merge.run(stream, &mut Progress::Nothing).await?;
        if let Some(floor) = collected.filter(|_| collected > from) {
            // After a full repair, the replica holds everything up to the floor.
            let finish = Finish {
                collected,
                ..Finish::new(slot, Copy::Live, floor)
            };
            self.store.finish(finish, source.permit().await?).await?;
        }
        Ok(())
    }

    /// The owner's digest at a cut.
    pub(crate) async fn digest_of_owner(
        self: &Arc<Self>,
        slot: Slot,
        session: SessionId,
        attempt: u32,
        cut: Position,
    ) -> Result<DigestAt, FetchError> {
        let source = self.source(slot)?;
        let request = v1::DigestRequest {
            stamp: Some(source.stamp.clone()),
            session: session.0,
            attempt,
            slot: slot.0,
            cut: Some(cut.into()),
        };
        let answer = async {
            match self.batched(&source, Read::Digest(request.clone())).await? {
                Some((Outcome::Digest(digest), _)) => Ok(digest),
                Some(_) => Err(source.incomplete()),
                None => {
                    let answer = Box::pin(self.asked(&source)?.digest(request)).await;
                    source.received(answer).map(Response::into_inner)
                }
            }
        };
        let answer = self.until_owner_changes(slot, pin!(answer)).await?;
        let digest =
            digest("digest", &answer.digest).map_err(|error| source.invalid_message(error))?;
        Ok(DigestAt {
            cut,
            digest,
            records: answer.records,
        })
    }
}

/// Reads a replica's [`Suspects`] on the store's threads, a chunk at a time.
struct SuspectScan {
    slot: Slot,
    copy: Copy,
    above: Option<Position>,
    term: Epoch,
    open: Option<Suspects>,
    has_ended: bool,
}

impl SuspectScan {
    fn new(slot: Slot, copy: Copy, above: Option<Position>, term: Epoch) -> Self {
        Self {
            slot,
            copy,
            above,
            term,
            open: None,
            has_ended: false,
        }
    }

    async fn next_chunk(
        &mut self,
        shared: &Shared,
        interrupt: &Interrupt,
    ) -> Result<Option<Vec<(Bytes, Position)>>, StoreError> {
        let (slot, copy, above, term) = (self.slot, self.copy, self.above, self.term);
        while !self.has_ended {
            let (open, interrupt) = (self.open.take(), interrupt.clone());
            let read = shared.store.call(move |store| {
                let suspects = match open {
                    Some(suspects) => suspects,
                    None => Suspects {
                        versions: interrupt.scan(store.versions(slot, copy, above)?),
                        term,
                        chunk: Vec::new(),
                        is_last: false,
                    },
                };
                suspects.read_chunk()
            });
            let mut suspects = read.await?;
            let chunk = std::mem::take(&mut suspects.chunk);
            self.has_ended = suspects.is_last;
            self.open = (!suspects.is_last).then_some(suspects);
            if !chunk.is_empty() {
                return Ok(Some(chunk));
            }
        }
        Ok(None)
    }
}

pub(crate) fn record(message: v1::Record) -> Result<Record, ConvertError> {
    let version = required("record.version", message.version)?.into();
    Ok(Record {
        key: message.key,
        version,
        value: message.value,
    })
}
