//! Streams the records of owned slots to their replicas under the new hash, in rounds.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use annulus_client::explain;
use annulus_proto::v1::{self, staged_slot::State};
use annulus_ring::{Epoch, Handle, Position, SessionId, Slot};
use futures::StreamExt;
use tokio::time::Instant;
use tracing::warn;

use super::{
    pace::{Pace, RECEIVERS_AT_ONCE, ROUND},
    read::{Outbox, Reader, Want, Wants},
    report,
};
use crate::{
    context::{Shared, intake::Intake},
    guard::{NodeView, SourceStamp},
    peer::message,
    store::{Copy, StoreError, digest::Sum},
};

/// The pause after a failed request.
const RETRY: Duration = Duration::from_millis(500);
/// In a paced ring, how often a sender that is still behind reports its progress to the leader.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);
/// A round that read no more than this is short enough to run while the ring is stopped.
const CURRENT_BYTES: usize = 2 << 20;
/// A batch fills this many requests, at most 32 MiB. Larger batches give the receiver more sequential
/// writes, but more is resent after a crash.
const REQUESTS_PER_BATCH: usize = 64;
const REQUEST_RECORDS: usize = 4_096;

/// The sender's end of the stream to one node.
#[derive(Default)]
struct Stream {
    /// 0 until the receiver has listed its slots, and after a failure.
    revision: u64,
    /// The receiver durably holds each slot's records up to the position.
    slots: BTreeMap<Slot, (Position, State)>,
    /// Whether any slot waits for the receiver's verification.
    verifies: bool,
    /// Whether the receiver's last listing of `slots` has been compared with every owned slot.
    compared: bool,
    /// Slot positions that advanced without a record for this receiver. They go with the next request.
    unsent: BTreeMap<u32, v1::StagedCut>,
    contacted: Option<Instant>,
    error: Option<String>,
}

/// What the outboxes of one delivery hold.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Delivery {
    Poll,
    Batch,
    /// The batch that ends a round.
    LastBatch,
}

pub(super) async fn run(shared: &Arc<Shared>, intake: &Arc<Intake>) {
    let (mut views, mut status) = (shared.guard.changes(), shared.status.subscribe());
    let mut sender = Sender {
        shared,
        intake,
        view: shared.guard.view(),
        owned: Vec::new(),
        settled: Vec::new(),
        streams: BTreeMap::new(),
        pace: Pace::new(0),
    };
    // When this node last reported that it is behind, unless it has caught up since.
    let mut behind: Option<Instant> = None;
    loop {
        views.mark_unchanged();
        // Read the ack before the watermarks, which are final once the ring's stop is acknowledged.
        let acknowledged = status.borrow_and_update().adopted;
        sender.follow(shared.guard.view());
        let (epoch, stopped) = (sender.view.epoch(), sender.view.converting);
        let is_source = |(slot, _): &(Slot, Epoch)| shared.guard.is_trusted(*slot);
        let round = match sender.owned.iter().all(is_source) {
            true => sender.round().await,
            false => Ok(false),
        };
        let (current, error) = match round {
            Ok(current) => (
                current,
                sender
                    .streams
                    .values()
                    .find_map(|stream| stream.error.clone()),
            ),
            Err(error) => (false, Some(error.to_string())),
        };
        let current = current && error.is_none() && (!stopped || acknowledged >= epoch);
        intake.sent(
            if current { epoch } else { Epoch(0) },
            error.unwrap_or_default(),
        );
        // Each report wakes the leader, and only one that starts or ends the cutover is urgent.
        let may_wait = sender.pace.is_paced() && !current && !stopped;
        if !may_wait || behind.is_none_or(|at| at.elapsed() >= REPORT_INTERVAL) {
            report(shared, intake);
            behind = (!current).then(Instant::now);
        }
        tokio::select! {
            biased;
            Ok(()) = views.changed() => {}
            Ok(()) = status.changed() => {}
            () = tokio::time::sleep(ROUND) => {}
        }
    }
}

struct Sender<'a> {
    shared: &'a Arc<Shared>,
    intake: &'a Arc<Intake>,
    view: Arc<NodeView>,
    /// The slots that this node owns, with their ownership terms.
    owned: Vec<(Slot, Epoch)>,
    /// For each owned slot, its last position if no receiver lacked any of it in the previous round.
    /// This keeps a round from comparing every slot with every stream.
    settled: Vec<Option<Position>>,
    streams: BTreeMap<Handle, Stream>,
    pace: Pace,
}

impl Sender<'_> {
    /// Starts all streams again if this node's slots or terms have changed.
    fn follow(&mut self, view: Arc<NodeView>) {
        if view.seq == self.view.seq && !self.streams.is_empty() {
            return;
        }
        let slots = || (0..).map(Slot).take(view.slot_count());
        let owned = slots().filter(|slot| view.owns(*slot));
        let owned = Vec::from_iter(owned.map(|slot| (slot, view.reign(slot))));
        if owned != self.owned {
            let receivers: BTreeSet<&Handle> =
                slots().flat_map(|slot| view.sets(slot).old).collect();
            let streams = receivers.into_iter().filter(|_| !owned.is_empty());
            self.streams = streams.map(|handle| (*handle, Stream::default())).collect();
            self.pace = Pace::new(self.streams.len());
            self.settled = vec![None; owned.len()];
            self.owned = owned;
        }
        self.view = view;
    }

    /// Sends what the receivers lack. Returns whether all of them are verified and current.
    async fn round(&mut self) -> Result<bool, StoreError> {
        let stopped = self.view.converting;
        let polls = self.polls();
        self.deliver(polls, Delivery::Poll).await;
        let (slots, mut current) = self.slots_to_read().await?;
        let mut reader = Reader::new(self.view.clone(), self.intake.clone(), slots);
        let limit = self.shared.throttles.batch_bytes(true) as usize * REQUESTS_PER_BATCH;
        let was_paused = self.shared.directive.borrow().paused;
        // A receiver's revision changes when it restarts or ends a verification. What this round
        // planned to send it is then obsolete.
        let revisions: BTreeMap<Handle, u64> = self
            .streams
            .iter()
            .map(|(handle, stream)| (*handle, stream.revision))
            .collect();
        while !reader.is_done() {
            let read = self.shared.store.call(move |store| {
                let outboxes = reader.batch(store, limit)?;
                Ok((reader, outboxes))
            });
            let mut outboxes;
            (reader, outboxes) = read.await?;
            outboxes.retain(|handle, _| self.streams[handle].revision == revisions[handle]);
            let delivery = match reader.is_done() {
                true => Delivery::LastBatch,
                false => Delivery::Batch,
            };
            self.deliver(outboxes, delivery).await;
            if self.shared.guard.view().epoch() != self.view.epoch()
                || self.shared.directive.borrow().paused != was_paused
            {
                return Ok(false);
            }
        }
        current &=
            (self.streams.iter()).all(|(handle, stream)| stream.revision == revisions[handle]);
        Ok(current && !reader.skipped && (stopped || reader.bytes <= CURRENT_BYTES))
    }

    /// The receivers to ask for their progress: all whose progress is unknown, so that one read of a slot
    /// serves them together, and this round's share of the idle ones, longest idle first.
    fn polls(&mut self) -> BTreeMap<Handle, Outbox> {
        let (pace, now) = (&mut self.pace, Instant::now());
        let (mut unknown, mut idle) = (Vec::new(), Vec::new());
        for (handle, stream) in &self.streams {
            let since = stream.contacted.map_or(Duration::MAX, |at| now - at);
            if stream.revision == 0 {
                unknown.extend((since >= RETRY).then_some(*handle));
            } else if !self.view.converting && since >= pace.poll_interval(stream.verifies) {
                idle.push((stream.contacted, *handle));
            }
        }
        idle.sort_unstable();
        idle.retain(|_| pace.take_poll(now));
        let idle = idle.into_iter().map(|(_, handle)| handle);
        idle.chain(unknown)
            .map(|handle| (handle, Outbox::default()))
            .collect()
    }

    /// The slots to read, and whether nothing but tails is missing.
    async fn slots_to_read(&mut self) -> Result<(Vec<(Slot, Wants)>, bool), StoreError> {
        let slots: Vec<Slot> = self.owned.iter().map(|(slot, _)| *slot).collect();
        let positions = self.shared.store.call(move |store| {
            let of = |slot| {
                Ok((
                    store.last_position(slot)?,
                    store.collected(slot, Copy::Live),
                ))
            };
            slots.into_iter().map(of).collect::<Result<Vec<_>, _>>()
        });
        let positions = positions.await?;
        let copies = !self.shared.directive.borrow().paused && !self.view.converting;
        let mut only_tails =
            (self.streams.values()).all(|stream| stream.revision != 0 && !stream.verifies);
        let listed = Vec::from_iter(
            self.streams
                .iter()
                .filter(|(_, progress)| progress.revision != 0),
        );
        let relisted = Vec::from_iter(
            listed
                .iter()
                .copied()
                .filter(|(_, progress)| !progress.compared),
        );
        let mut to_read = Vec::new();
        for (at, (last, floor)) in positions.into_iter().enumerate() {
            let (slot, term) = self.owned[at];
            let streams = match self.settled[at].take() == Some(last) {
                true => &relisted,
                false => &listed,
            };
            let (mut wants, mut is_settled) = (Wants::new(), true);
            for &(handle, stream) in streams {
                let known = stream.slots.get(&slot).copied();
                let above = known.map(|(through, _)| through);
                let digest = match known.filter(|(through, _)| through.reign == term) {
                    Some((through, _)) if through > last => {
                        return Err(StoreError::Damaged {
                            slot,
                            what: format!(
                                "the replica, which has sent {through} but ends at {last},"
                            ),
                        });
                    }
                    Some((through, State::Verified)) if through == last => continue,
                    Some((_, State::Verified)) if above >= floor => None,
                    Some((_, State::Verifying)) => continue,
                    _ => Some(Sum::new()),
                };
                is_settled = false;
                only_tails &= digest.is_none();
                if digest.is_none() || copies {
                    wants.insert(*handle, Want { above, digest });
                }
            }
            self.settled[at] = is_settled.then_some(last);
            if !wants.is_empty() {
                to_read.push((slot, wants));
            }
        }
        for stream in self.streams.values_mut() {
            stream.compared = true;
        }
        Ok((to_read, only_tails))
    }

    async fn deliver(&mut self, mut outboxes: BTreeMap<Handle, Outbox>, delivery: Delivery) {
        let mut due = Vec::new();
        for (handle, stream) in &mut self.streams {
            if let Some(outbox) = outboxes.remove(handle) {
                due.push((*handle, stream, outbox));
            }
        }
        // Each sender starts at a different receiver, to spread the load.
        let first = self.view.own.map_or(0, |own| own.index()) % due.len().max(1);
        due.rotate_left(first);
        let mut sends = Vec::new();
        for (to, stream, outbox) in due {
            // Pace the first contact and the last digests, which go to every receiver even without data.
            // Tails never wait, because the cutover needs them.
            let is_paced = match delivery {
                Delivery::Poll => stream.revision == 0,
                Delivery::Batch => false,
                Delivery::LastBatch => outbox.cuts.iter().any(|cut| cut.digest.is_some()),
            };
            let route = Route {
                shared: self.shared,
                view: &self.view,
                session: self.intake.session,
                to,
                pace: &self.pace,
                waits: is_paced && self.pace.is_paced() && !self.view.converting,
            };
            sends.push(stream.send(route, outbox, delivery == Delivery::Poll));
        }
        let sends = futures::stream::iter(sends).buffer_unordered(RECEIVERS_AT_ONCE);
        sends.collect::<()>().await;
    }
}

impl Stream {
    /// Sends the records, and then the cuts that they complete.
    async fn send(&mut self, route: Route<'_>, outbox: Outbox, poll: bool) {
        let Outbox { records, cuts } = outbox;
        let is_needed = poll || !records.is_empty() || cuts.iter().any(|cut| cut.digest.is_some());
        // Updating the state before sending is safe, because a failure resets the stream.
        for cut in cuts {
            let state = match cut.digest {
                Some(_) => State::Verifying,
                None => State::Verified,
            };
            self.verifies |= state == State::Verifying;
            let position = cut.position.map(Position::from).unwrap_or_default();
            self.slots.insert(Slot(cut.slot), (position, state));
            self.unsent.insert(cut.slot, cut);
        }
        if !is_needed {
            return;
        }
        if route.waits {
            route.pace.turn().await;
        }
        let limit = route.shared.throttles.batch_bytes(true) as usize;
        let mut records = records.into_iter().peekable();
        loop {
            let mut request = v1::StageRequest {
                revision: self.revision,
                ..v1::StageRequest::default()
            };
            let mut bytes = 0;
            while bytes <= limit
                && request.records.len() < REQUEST_RECORDS
                && let Some(staged) = records.next()
            {
                let size = staged.record.payload_bytes();
                bytes += size;
                request.copy_bytes += if staged.is_copy { size as u64 } else { 0 };
                request.records.push(message(staged.record));
            }
            let is_last = records.peek().is_none();
            if is_last {
                request.cuts = std::mem::take(&mut self.unsent).into_values().collect();
            }
            let (began, is_empty) = (Instant::now(), request.records.is_empty());
            let response = route.call(request).await;
            if is_empty {
                route.pace.observe(began.elapsed());
            }
            route.shared.metrics.served_bytes.inc_by(bytes as u64);
            if !self.take(response) || is_last {
                return;
            }
        }
    }

    /// Returns whether the receiver stored the request.
    fn take(&mut self, response: Result<v1::StageResponse, String>) -> bool {
        let failed_before = self.error.take().is_some();
        self.contacted = Some(Instant::now());
        let response = match response {
            Ok(response) if response.revision == self.revision => return true,
            Ok(response) => response,
            Err(error) => {
                if !failed_before && self.revision != 0 {
                    warn!(error, "repartition stream failed, retrying");
                }
                self.error = Some(error);
                v1::StageResponse::default()
            }
        };
        let known = |staged: &v1::StagedSlot| {
            Some((Slot(staged.slot), (staged.mark?.into(), staged.state())))
        };
        self.revision = response.revision;
        self.slots = response.slots.iter().filter_map(known).collect();
        self.verifies = (self.slots.values()).any(|(_, state)| *state == State::Verifying);
        self.compared = false;
        self.unsent.clear();
        false
    }
}

#[derive(Clone, Copy)]
struct Route<'a> {
    shared: &'a Shared,
    view: &'a NodeView,
    session: SessionId,
    to: Handle,
    pace: &'a Pace,
    /// Whether the first request waits for its turn.
    waits: bool,
}

impl Route<'_> {
    async fn call(self, mut request: v1::StageRequest) -> Result<v1::StageResponse, String> {
        let Self { shared, view, .. } = self;
        let peer = view
            .peer(self.to, None)
            .ok_or("a replica is not a member")?;
        let mut _turn = None;
        if request.copy_bytes > 0 {
            _turn = Some(shared.throttles.stream_permit_out().await);
            shared.throttles.take_out(request.copy_bytes as usize).await;
        }
        request.session = self.session.0;
        let response = if view.own == Some(self.to) {
            let sender = SourceStamp {
                generation: view.generation(),
                epoch: view.epoch(),
                reign: Epoch(0),
                session: None,
                node: view.node.clone(),
                incarnation: view.incarnation.unwrap_or_default(),
                copies: false,
            };
            shared.stage(sender, request).await
        } else {
            request.stamp = Some(shared.stamp(view, Slot(0)));
            let mut client = shared
                .peer(&peer.node_id, &peer.endpoint)
                .map_err(|error| error.to_string())?;
            let response = client.stage(request).await;
            response.map(tonic::Response::into_inner)
        };
        response.map_err(|status| {
            format!(
                "cannot send to {}: {}",
                peer.node_id,
                explain::status(&status)
            )
        })
    }
}
