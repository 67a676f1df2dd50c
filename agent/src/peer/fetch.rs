//! What this node takes from a range's owner: the other end of [`crate::peer`].

use std::{pin::pin, sync::Arc};

use annulus_client::explain;
use annulus_proto::{
    convert::{ConvertError, digest, required},
    v1::{self, slot_read::Read, slot_result::Outcome},
};
use annulus_ring::{Endpoint, Epoch, NodeId, Position, SessionId, Slot, Zone};
use bytes::Bytes;
use futures::{
    StreamExt as _, TryStreamExt as _,
    stream::{self, BoxStream},
};
use tonic::{Code, Response, Status, Streaming};
use tracing::info;

use crate::{
    context::Shared,
    guard::NodeView,
    peer::{CHUNK_BYTES, CHUNK_RECORDS, rebuild::Rebuild},
    store::{Copy, DigestAt, Finish, Record, StoreError, Stray},
};

/// Why nothing (more) came. Everything here is worth another try, some only under another view.
#[derive(Debug, thiserror::Error)]
pub(crate) enum FetchError {
    #[error("slot {slot} has no owner to fetch from")]
    NoOwner { slot: Slot },
    #[error("cannot fetch slot {slot}: this node is its owner")]
    OwnOwner { slot: Slot },
    #[error("the owner of slot {slot} changed; retrying with the new owner")]
    OwnerGone { slot: Slot },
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
    Torn { source_node: NodeId },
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
    /// Records may have been merged already; otherwise there is nothing to begin anew.
    pub(crate) fn spoils_attempt(&self) -> bool {
        match self {
            // What came before a connection broke is of the same reign: the rest follows.
            Self::NoOwner { .. }
            | Self::OwnOwner { .. }
            | Self::Dial(_)
            | Self::Unreached { .. } => false,
            Self::Answer { code, .. } => {
                !matches!(code, Code::Unavailable | Code::FailedPrecondition)
            }
            Self::OwnerGone { .. }
            | Self::Torn { .. }
            | Self::Reign { .. }
            | Self::Message { .. }
            | Self::Store(_) => true,
        }
    }

    /// The owner cannot say what it was at that cut, but may at a newer one.
    pub(crate) fn asks_for_another_cut(&self) -> bool {
        matches!(
            self,
            Self::Answer {
                code: Code::OutOfRange,
                ..
            }
        )
    }
}

/// What a stream of records is for.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Purpose {
    /// A whole copy: throttled, and complete only with its marker.
    Copy,
    /// A tail from this position: everything up to its cut is then held.
    Repair(Option<Position>),
    /// What a member holds of a reign that is refused: nothing follows about holes.
    Fenced(Option<Position>),
}

/// How a stream of records ended.
struct End {
    cut: Position,
    /// Where the source's copy stood when its reign began.
    fork: Option<Position>,
    /// The last chunk of a whole copy, not yet merged.
    records: Vec<Record>,
    /// The source's collection floor.
    collected: Option<Position>,
}

type Chunks = BoxStream<'static, Result<v1::RecordChunk, Status>>;

/// A slot's owner, as the present view names it.
pub(crate) struct Source {
    pub node: NodeId,
    /// The member that passes requests on to it, where it is not reached itself.
    pub through: Option<NodeId>,
    /// Where to connect: of the owner, or of who is between.
    pub endpoint: Endpoint,
    /// Its zone, where that is not this node's.
    pub other_zone: Option<Zone>,
    pub stamp: v1::PeerStamp,
}

impl Source {
    /// The ownership term that the source is expected to be in.
    pub(crate) fn term(&self) -> Epoch {
        Epoch(self.stamp.reign)
    }

    /// The records of a batched read.
    fn chunk(&self, outcome: Outcome) -> Result<Chunks, FetchError> {
        match outcome {
            Outcome::Records(chunk) => Ok(stream::iter([Ok(chunk)]).boxed()),
            Outcome::Digest(_) | Outcome::Error(_) => Err(self.torn()),
        }
    }

    /// The records of a per-slot RPC.
    fn chunks(
        &self,
        response: Result<Response<Streaming<v1::RecordChunk>>, Status>,
    ) -> Result<Chunks, FetchError> {
        let response = response.map_err(|status| self.answered(&status))?;
        Ok(response.into_inner().boxed())
    }

    /// A message of it that makes no sense.
    pub(crate) fn misspoke(&self, error: ConvertError) -> FetchError {
        FetchError::Message {
            source_node: self.node.clone(),
            error,
        }
    }

    /// An answer of it that is not whole.
    pub(crate) fn torn(&self) -> FetchError {
        FetchError::Torn {
            source_node: self.node.clone(),
        }
    }

    /// The cut, if it is of the reign that was asked for.
    pub(crate) fn of_its_reign(&self, cut: Position) -> Result<Position, FetchError> {
        if cut.reign == self.term() {
            return Ok(cut);
        }
        Err(FetchError::Reign {
            source_node: self.node.clone(),
            found: cut,
            expected: self.term(),
        })
    }

    pub(crate) fn answered(&self, status: &Status) -> FetchError {
        let source_node = self.node.clone();
        // What a server said has no source; what befell the connection has one.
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
        })
    }

    /// Asks a slot's owner for as long as it reigns. One that is frozen keeps its connections, and
    /// would be waited for long after another took its place.
    pub(crate) async fn of_its_owner<T>(
        &self,
        slot: Slot,
        asked: impl Future<Output = Result<T, FetchError>>,
    ) -> Result<T, FetchError> {
        let mut views = self.guard.changes();
        let reign = views.borrow_and_update().reign(slot);
        let gone = async {
            while views.changed().await.is_ok() {
                if views.borrow_and_update().reign(slot) != reign {
                    return;
                }
            }
            // The guard is gone, and with it everybody who asks.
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

    /// Copies the whole range into the session's staging copy and marks it complete. Throttled,
    /// and limited per source. The cut. Says in `begun` when records begin to come.
    pub(crate) async fn pull(
        self: &Arc<Self>,
        slot: Slot,
        session: SessionId,
        attempt: u32,
        begun: &mut bool,
    ) -> Result<Position, FetchError> {
        let copied = self.pull_from_owner(slot, session, attempt, begun);
        self.of_its_owner(slot, pin!(copied)).await
    }

    async fn pull_from_owner(
        self: &Arc<Self>,
        slot: Slot,
        session: SessionId,
        attempt: u32,
        begun: &mut bool,
    ) -> Result<Position, FetchError> {
        let request = |source: &Source| v1::PullRequest {
            stamp: Some(source.stamp.clone()),
            session: session.0,
            attempt,
            slot: slot.0,
        };
        let mut source = self.source(slot)?;
        let (stream, turn) = match self.batched(&source, Read::Pull(request(&source))).await? {
            Some((outcome, turn)) => (source.chunk(outcome)?, turn),
            None => {
                let turn = self.throttles.turn_in(&source.node).await;
                // The view may have changed during the wait.
                source = self.source(slot)?;
                let response = Box::pin(self.asked(&source)?.pull(request(&source))).await;
                (source.chunks(response)?, Some(turn))
            }
        };
        *begun = true;
        let copy = Copy::Staging(session);
        let End {
            cut,
            records,
            collected,
            ..
        } = self
            .drink(&source, stream, slot, copy, Purpose::Copy)
            .await?;
        let finish = Finish {
            slot,
            copy,
            records,
            through: cut,
            completes: true,
            collected,
        };
        self.store.finish(finish, turn).await?;
        Ok(cut)
    }

    /// Closes the holes of a copy: everything the owner has above the copy's watermark. Where the
    /// copy is of an older reign this brings the base of the owner's, and takes out what the owner
    /// lacks ([`Self::sift`]), or a deposed owner's strays would keep digests apart for ever (story
    /// F10). The owner's cut.
    pub(crate) async fn repair(
        self: &Arc<Self>,
        slot: Slot,
        copy: Copy,
        from: Option<Position>,
    ) -> Result<Position, FetchError> {
        let repaired = self.repair_from_owner(slot, copy, from);
        self.of_its_owner(slot, repaired).await
    }

    async fn repair_from_owner(
        self: &Arc<Self>,
        slot: Slot,
        copy: Copy,
        from: Option<Position>,
    ) -> Result<Position, FetchError> {
        let source = self.source(slot)?;
        let session = match copy {
            Copy::Staging(session) => session.0,
            Copy::Live | Copy::Retained(_) => 0,
        };
        let mut start = from;
        if copy == Copy::Live
            && from.is_some_and(|held| held.seq == 0 && held.reign < source.term())
        {
            // A restored directory begins the terms that the view assigns to it without holding
            // their base. It never gets to write in them, and its fork shows what it really holds.
            let own_fork = self.store.call(move |store| store.fork(slot)).await?;
            start = own_fork.or(from);
        }
        let stream = self.tail(&source, slot, copy, session, start).await?;
        let End {
            cut,
            fork,
            records,
            collected,
        } = self
            .drink(&source, stream, slot, copy, Purpose::Repair(start))
            .await?;
        let joins = from.is_none_or(|held| held.reign < cut.reign);
        if joins {
            // The fork speaks of the reign before; who comes from an older one compares all.
            let above = fork.filter(|fork| from.is_some_and(|held| held.reign == fork.reign));
            self.sift(&source, slot, copy, session, above).await?;
        }
        // Only now: a watermark in a reign says that its base is held, and nothing else of before.
        let finish = Finish {
            slot,
            copy,
            records,
            through: cut,
            completes: false,
            collected,
        };
        self.store.finish(finish, None).await?;
        Ok(cut)
    }

    async fn tail(
        self: &Arc<Self>,
        source: &Source,
        slot: Slot,
        copy: Copy,
        session: u64,
        from: Option<Position>,
    ) -> Result<Chunks, FetchError> {
        let request = v1::TailRequest {
            stamp: Some(source.stamp.clone()),
            session,
            slot: slot.0,
            from: from.map(Into::into),
            collected: self.store.inner().collected(slot, copy).map(Into::into),
        };
        match self.batched(source, Read::Tail(request.clone())).await? {
            Some((outcome, _)) => source.chunk(outcome),
            None => source.chunks(self.asked(source)?.tail(request).await),
        }
    }

    /// The collection floor of the owner of a slot that this node gains.
    pub(crate) async fn floor_of_owner(
        self: &Arc<Self>,
        slot: Slot,
        session: SessionId,
    ) -> Result<Option<Position>, FetchError> {
        let source = self.source(slot)?;
        // A tail from a later term is empty.
        let from = Some(Position::new(source.term().next(), 0));
        let asked = async {
            let copy = Copy::Staging(session);
            let mut stream = self.tail(&source, slot, copy, session.0, from).await?;
            let chunk = stream.try_next().await;
            let chunk = chunk.map_err(|status| source.answered(&status))?;
            Ok(chunk
                .ok_or_else(|| source.torn())?
                .collected
                .map(Into::into))
        };
        self.of_its_owner(slot, asked).await
    }

    /// Gives up every record of an older reign above `above` that the owner does not hold so. Costs
    /// a pass over the versions above `above`, and their keys over the wire.
    async fn sift(
        self: &Arc<Self>,
        source: &Source,
        slot: Slot,
        copy: Copy,
        session: u64,
        above: Option<Position>,
    ) -> Result<(), FetchError> {
        let reign = source.term();
        let suspects = move |store: &dyn crate::store::RangeStore| {
            let of_before = |held: &Result<(Bytes, Position), StoreError>| match held {
                Ok((_, version)) => version.reign < reign,
                Err(_) => true,
            };
            let versions = store.versions(slot, copy, above)?;
            versions.filter(of_before).collect::<Result<Vec<_>, _>>()
        };
        let mut suspects = self.store.call(suspects).await?;
        while !suspects.is_empty() {
            let mut bytes = 0;
            let fits = |(key, _): &&(Bytes, Position)| {
                bytes += key.len();
                bytes <= CHUNK_BYTES
            };
            let count = suspects.iter().take(CHUNK_RECORDS).take_while(fits).count();
            let rest = suspects.split_off(count.max(1));
            let asked = std::mem::replace(&mut suspects, rest);
            self.sift_some(source, slot, copy, session, asked).await?;
        }
        Ok(())
    }

    async fn sift_some(
        self: &Arc<Self>,
        source: &Source,
        slot: Slot,
        copy: Copy,
        session: u64,
        asked: Vec<(Bytes, Position)>,
    ) -> Result<(), FetchError> {
        let wrong = |error| source.misspoke(error);
        let held = asked.iter().map(|(key, version)| v1::KeyVersion {
            key: key.clone(),
            version: Some((*version).into()),
        });
        let request = v1::SiftRequest {
            stamp: Some(source.stamp.clone()),
            session,
            slot: slot.0,
            held: held.collect(),
        };
        let answer = self.asked(source)?.sift(request).await;
        let mut stream = answer
            .map_err(|status| source.answered(&status))?
            .into_inner();
        while let Some(chunk) = stream
            .message()
            .await
            .map_err(|status| source.answered(&status))?
        {
            let mut strays = Vec::with_capacity(chunk.strays.len());
            for stray in chunk.strays {
                let at = usize::try_from(stray.at).unwrap_or(usize::MAX);
                let (key, version) = asked.get(at).ok_or_else(|| source.torn())?;
                strays.push(Stray {
                    key: key.clone(),
                    version: *version,
                    instead: stray.instead.map(record).transpose().map_err(wrong)?,
                });
            }
            let count = strays.len();
            info!(%slot, %copy, count, owner = %source.node, reign = %source.term(),
                "discarded divergent records from a previous owner");
            self.metrics.strays.inc_by(count as u64);
            self.store
                .call(move |store| store.give_up(slot, copy, strays))
                .await?;
        }
        Ok(())
    }

    /// As successor of a failover: takes in what a member that refuses the silent owner holds above
    /// `from`.
    pub(crate) async fn fenced_tail(
        self: &Arc<Self>,
        wave: u64,
        node: &NodeId,
        slot: Slot,
        from: Option<Position>,
    ) -> Result<(), FetchError> {
        let view = self.guard.view();
        let endpoint = view.endpoint(node).ok_or(FetchError::NoOwner { slot })?;
        let source = Source {
            node: node.clone(),
            through: None,
            endpoint: endpoint.clone(),
            other_zone: None,
            stamp: self.stamp(&view, slot),
        };
        let request = v1::FencedTailRequest {
            stamp: Some(source.stamp.clone()),
            wave,
            slot: slot.0,
            from: from.map(Into::into),
        };
        let read = Read::FencedTail(request.clone());
        let stream = match self.batched(&source, read).await? {
            Some((outcome, _)) => source.chunk(outcome)?,
            None => source.chunks(self.asked(&source)?.fenced_tail(request).await)?,
        };
        let End { collected, .. } = self
            .drink(&source, stream, slot, Copy::Live, Purpose::Fenced(from))
            .await?;
        if let Some(floor) = collected.filter(|_| collected > from) {
            // The replica was rebuilt, so it now holds everything up to the floor.
            let finish = Finish {
                slot,
                copy: Copy::Live,
                records: Vec::new(),
                through: floor,
                completes: false,
                collected,
            };
            self.store.finish(finish, None).await?;
        }
        Ok(())
    }

    /// Merges a stream chunk by chunk, up to the chunk that carries the cut.
    async fn drink(
        self: &Arc<Self>,
        source: &Source,
        mut stream: Chunks,
        slot: Slot,
        copy: Copy,
        purpose: Purpose,
    ) -> Result<End, FetchError> {
        let wrong = |error| source.misspoke(error);
        let mut rebuild = None;
        loop {
            let chunk = stream
                .try_next()
                .await
                .map_err(|status| source.answered(&status))?;
            let chunk = chunk.ok_or_else(|| source.torn())?;
            let cut = chunk.cut.map(Position::from);
            if let Some(cut) = cut
                && !matches!(purpose, Purpose::Fenced(_))
            {
                source.of_its_reign(cut)?;
            }
            let records = chunk
                .records
                .into_iter()
                .map(record)
                .collect::<Result<Vec<_>, _>>()
                .map_err(wrong)?;
            let bytes: usize = records.iter().map(Record::payload_bytes).sum();
            if purpose == Purpose::Copy {
                let zone = source.other_zone.as_ref();
                self.throttles.take_in(zone, bytes).await;
            }
            let collected = chunk.collected.map(Position::from);
            if let Purpose::Repair(from) | Purpose::Fenced(from) = purpose
                && let Some(floor) = collected.filter(|_| collected > from && rebuild.is_none())
            {
                rebuild = Some(Rebuild::begin(self, slot, copy, floor).await?);
            }
            if let Some(rebuild) = &mut rebuild {
                rebuild.compare(&records);
            }
            let mut last = Vec::new();
            if purpose == Purpose::Copy && cut.is_some() {
                last = records;
            } else if !records.is_empty() {
                self.store
                    .call(move |store| store.merge(slot, copy, records, None))
                    .await?;
            }
            if matches!(copy, Copy::Staging(_)) && bytes > 0 {
                self.board.copied(bytes as u64);
                self.metrics.copied_bytes.inc_by(bytes as u64);
            }
            if let Some(cut) = cut {
                if let Some(rebuild) = rebuild {
                    rebuild.end(self).await?;
                }
                let fork = chunk.fork.map(Position::from);
                return Ok(End {
                    cut,
                    collected,
                    fork,
                    records: last,
                });
            }
        }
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
                Some(_) => Err(source.torn()),
                None => {
                    let answer = Box::pin(self.asked(&source)?.digest(request)).await;
                    answer
                        .map(Response::into_inner)
                        .map_err(|status| source.answered(&status))
                }
            }
        };
        let answer = self.of_its_owner(slot, pin!(answer)).await?;
        let digest = digest("digest", &answer.digest).map_err(|error| source.misspoke(error))?;
        Ok(DigestAt {
            cut,
            digest,
            records: answer.records,
        })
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
