//! Reads every slot from its owner, page by page, and follows slots that move.
//!
//! Slots are read in groups that start on one owner, so that one request covers many small slots. A
//! slot's cursor advances only with a page that was delivered, so a retry repeats no key.

mod tags;

use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
    time::Duration,
};

use annulus_client::{Deadline, Stamp, Target, explain};
use annulus_ring::{Epoch, Lookup, Member, NodeId, Position, Slot};
use annulus_util::Backoff;
use bytes::Bytes;
use futures::future::try_join_all;
use parking_lot::Mutex;
use tokio::{
    sync::mpsc,
    task::JoinSet,
    time::{Instant, sleep, timeout_at},
};
use tonic::Code;

use super::{KvClient, stamp_and_timeout};
use crate::{
    backup::{BackupError, Options},
    limits::{MAX_EXPORT_SLOTS, MAX_MESSAGE_BYTES},
    pb::{self, export_client::ExportClient, page_result},
    refused::{Cause, RENUMBERED, Refused, refused_at_gate},
    tags::PARTLY_IMPORTED,
    wire,
};

/// The initial and maximum backoff after a request that returned no page.
const RETRY_BACKOFF: (Duration, Duration) = (Duration::from_millis(5), Duration::from_millis(500));
/// A node responds by the request's deadline even if a slot times out, so wait only a little longer.
const RESPONSE_GRACE: Duration = Duration::from_secs(1);
/// With several groups for each worker, the workers finish at about the same time.
const GROUPS_PER_WORKER: usize = 4;

type Pages = Result<Piece, BackupError>;

/// What a scan has read.
pub(crate) enum Piece {
    Entries(Vec<pb::Entry>),
    /// Each tag's parts arrive in order. A tag can begin again before its last part.
    Parts(Vec<pb::TagPart>),
    /// This many more slots have been read to their end.
    Ended(usize),
}

/// What a scan reads.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Reads {
    PlainKeys,
    Everything,
    /// An empty entry for each key, also of tags.
    Presence,
}

/// A running read of all slots. Dropping it stops its tasks.
pub(crate) struct Scan {
    /// The ring when the scan began.
    pub ring: Arc<Lookup>,
    /// The number of slots whose last page has not been returned.
    pub slots_left: usize,
    /// With [`Reads::Presence`], each slot's acknowledged position before its first page.
    pub positions: Arc<Mutex<BTreeMap<Slot, Position>>>,
    pages: mpsc::Receiver<Pages>,
    // Workers are tasks, so that their requests do not time out while the consumer is busy.
    _workers: JoinSet<()>,
}

impl Scan {
    pub async fn start(
        client: &KvClient,
        options: Options,
        reads: Reads,
    ) -> Result<Self, BackupError> {
        let ready = client.ring().ready(client.deadline).await;
        ready.map_err(|error| BackupError::Client(Box::new(error.into())))?;
        let ring = client.ring().current().expect("a ready client has a ring");
        let mut by_owner: BTreeMap<NodeId, Vec<Slot>> = BTreeMap::new();
        for slot in ring.snapshot().layout.slots.slots() {
            let owner = Cursor::new(slot).owner(&ring)?.node_id.clone();
            by_owner.entry(owner).or_default().push(slot);
        }
        let slots_left = ring.snapshot().layout.slots.slot_count();
        let concurrency = options.concurrency.get().min(slots_left);
        let size = (slots_left / (concurrency * GROUPS_PER_WORKER)).clamp(1, MAX_EXPORT_SLOTS);
        let (sender, pages) = mpsc::channel(1);
        let shared = Arc::new(Shared {
            client: client.clone(),
            first: ring.clone(),
            stall_timeout: options.stall_timeout,
            reads,
            positions: Arc::default(),
            groups: Mutex::new(interleave(&by_owner, size)),
            pages: sender,
        });
        let probes: Vec<_> = by_owner.values().map(|slots| slots[0]).collect();
        try_join_all(probes.into_iter().map(|slot| shared.clone().probe(slot))).await?;
        let mut workers = JoinSet::new();
        for _ in 0..concurrency {
            workers.spawn(shared.clone().work());
        }
        Ok(Self {
            ring,
            slots_left,
            positions: shared.positions.clone(),
            pages,
            _workers: workers,
        })
    }

    /// `None` once every slot has been read to its end.
    pub async fn next(&mut self) -> Result<Option<Piece>, BackupError> {
        if self.slots_left == 0 {
            return Ok(None);
        }
        let piece = self.pages.recv().await;
        let piece = piece.expect("a worker finishes its slots or reports an error")?;
        if let Piece::Ended(count) = piece {
            self.slots_left -= count;
        }
        Ok(Some(piece))
    }
}

/// Splits each owner's slots into groups, ordered so that consecutive groups load different nodes.
fn interleave(by_owner: &BTreeMap<NodeId, Vec<Slot>>, size: usize) -> VecDeque<Vec<Slot>> {
    let mut groups: Vec<(usize, Vec<Slot>)> = Vec::new();
    for slots in by_owner.values() {
        groups.extend(slots.chunks(size).map(<[Slot]>::to_vec).enumerate());
    }
    groups.sort_by_key(|(round, _)| *round);
    groups.into_iter().map(|(_, group)| group).collect()
}

/// How far one slot has been read.
struct Cursor {
    slot: Slot,
    after: Option<Bytes>,
    /// The owner that a node named, and that node's epoch. Used until the client has the epoch.
    redirect: Option<(Epoch, NodeId)>,
    /// The time spent on failed attempts since the slot's last page.
    stalled: Duration,
    has_tags: bool,
}

impl Cursor {
    fn new(slot: Slot) -> Self {
        Self {
            slot,
            after: None,
            redirect: None,
            stalled: Duration::ZERO,
            has_tags: false,
        }
    }

    fn owner<'a>(&self, ring: &'a Lookup) -> Result<&'a Member, BackupError> {
        let redirect = self.redirect.as_ref();
        redirect
            .filter(|(epoch, _)| *epoch > ring.epoch())
            .and_then(|(_, node)| ring.snapshot().member(node))
            .or_else(|| ring.member(*ring.read_list(self.slot).first()?))
            .ok_or(BackupError::NoOwner { slot: self.slot })
    }
}

/// The result of one attempt at one slot.
enum Attempt {
    Page(pb::Page),
    Skipped,
    /// The attempt may succeed later, or on the node in `redirect`.
    Failed {
        why: String,
        redirect: Option<(Epoch, NodeId)>,
    },
}

impl Attempt {
    fn failed(why: &str) -> Self {
        Self::Failed {
            why: why.to_owned(),
            redirect: None,
        }
    }
}

/// The state of a scan's workers.
struct Shared {
    client: KvClient,
    /// The ring when the scan began, which gives slot numbers their meaning.
    first: Arc<Lookup>,
    stall_timeout: Duration,
    reads: Reads,
    positions: Arc<Mutex<BTreeMap<Slot, Position>>>,
    groups: Mutex<VecDeque<Vec<Slot>>>,
    pages: mpsc::Sender<Pages>,
}

impl Shared {
    /// Sends an empty request to the slot's owner. A node that can never export then fails the scan at
    /// its start, instead of hours later.
    async fn probe(self: Arc<Self>, slot: Slot) -> Result<(), BackupError> {
        let target = self.target(&self.first, &Cursor::new(slot))?;
        self.request(&target, &[]).await.map(drop)
    }

    async fn work(self: Arc<Self>) {
        while let Some(group) = self.next_group() {
            if let Err(error) = self.read_group(group).await {
                // Sending fails only if the scan was dropped, which also aborts this task.
                drop(self.pages.send(Err(error)).await);
                return;
            }
        }
    }

    fn next_group(&self) -> Option<Vec<Slot>> {
        self.groups.lock().pop_front()
    }

    async fn read_group(&self, group: Vec<Slot>) -> Result<(), BackupError> {
        let mut left: Vec<Cursor> = group.into_iter().map(Cursor::new).collect();
        let mut backoff = Backoff::new(RETRY_BACKOFF.0, RETRY_BACKOFF.1);
        let mut width = MAX_EXPORT_SLOTS;
        while !left.is_empty() {
            let ring = self.current_ring()?;
            let target = self.target(&ring, &left[0])?;
            let (mut asked, mut others) = (Vec::new(), Vec::new());
            for cursor in std::mem::take(&mut left) {
                if asked.len() < width && cursor.owner(&ring)?.node_id == target.node_id {
                    asked.push(cursor);
                } else {
                    others.push(cursor);
                }
            }
            let started = Instant::now();
            let attempts = self.request(&target, &asked).await?;
            if attempts
                .iter()
                .any(|attempt| matches!(attempt, Attempt::Page(_)))
            {
                backoff.reset();
            } else {
                sleep(backoff.next_delay()).await;
            }
            let (mut entries, mut ended, mut tried) = (Vec::new(), Vec::new(), 0);
            for (mut cursor, attempt) in asked.into_iter().zip(attempts) {
                tried += usize::from(!matches!(attempt, Attempt::Skipped));
                match attempt {
                    Attempt::Page(page) => {
                        if let (Reads::Presence, Some(position)) = (self.reads, page.position) {
                            let mut positions = self.positions.lock();
                            positions.entry(cursor.slot).or_insert(position.into());
                        }
                        (cursor.after, cursor.stalled) = (page.next, Duration::ZERO);
                        cursor.has_tags |= page.has_tags && self.reads != Reads::PlainKeys;
                        entries.extend(page.entries);
                        if cursor.after.is_none() {
                            ended.push(cursor);
                            continue;
                        }
                    }
                    Attempt::Skipped => {}
                    Attempt::Failed { why, redirect } => {
                        cursor.redirect = redirect;
                        cursor.stalled += started.elapsed();
                        if cursor.stalled >= self.stall_timeout {
                            return Err(BackupError::Unreadable {
                                slot: cursor.slot,
                                node: target.node_id,
                                why,
                            });
                        }
                    }
                }
                left.push(cursor);
            }
            left.append(&mut others);
            // The owner confirms its term for every slot in a request, so ask for few if few fit.
            width = (2 * tried).clamp(1, MAX_EXPORT_SLOTS);
            if !entries.is_empty() {
                self.deliver(Piece::Entries(entries)).await;
            }
            let count = ended.len();
            for cursor in ended.into_iter().filter(|cursor| cursor.has_tags) {
                self.read_tags(cursor).await?;
            }
            self.deliver(Piece::Ended(count)).await;
        }
        Ok(())
    }

    async fn deliver(&self, piece: Piece) {
        // Sending fails only if the scan was dropped, which also aborts this task.
        drop(self.pages.send(Ok(piece)).await);
    }

    /// The newest ring, provided that its slots still hold the same keys.
    fn current_ring(&self) -> Result<Arc<Lookup>, BackupError> {
        let identity = |ring: &Lookup| {
            let snapshot = ring.snapshot();
            let numbering = wire::numbering(&snapshot.layout);
            (snapshot.cluster_id, snapshot.generation, numbering)
        };
        let ring = self.client.ring().current();
        let ring = ring.unwrap_or_else(|| self.first.clone());
        if identity(&ring) != identity(&self.first) {
            return Err(BackupError::Renumbered);
        }
        Ok(ring)
    }

    fn target(&self, ring: &Lookup, cursor: &Cursor) -> Result<Target, BackupError> {
        let (owner, snapshot) = (cursor.owner(ring)?, ring.snapshot());
        Ok(Target {
            node_id: owner.node_id.clone(),
            endpoint: owner.endpoint.clone(),
            slot: cursor.slot,
            stamp: Stamp {
                ring: snapshot.ring.clone(),
                generation: snapshot.generation,
                epoch: snapshot.epoch,
                hops: 1,
            },
            deadline: Deadline::from(self.client.deadline).at(),
        })
    }

    /// Makes one request, and returns an attempt for each cursor. A retry cannot fix an error.
    async fn request(
        &self,
        target: &Target,
        cursors: &[Cursor],
    ) -> Result<Vec<Attempt>, BackupError> {
        let all_failed =
            |why: &str| -> Vec<Attempt> { cursors.iter().map(|_| Attempt::failed(why)).collect() };
        if let Some(cause) = self.client.not_a_kv_node(target) {
            return Err(rejected(target, cause));
        }
        let mut stub = match self.client.channel(target) {
            Ok(channel) => ExportClient::new(channel).max_decoding_message_size(MAX_MESSAGE_BYTES),
            Err(error) => return Ok(all_failed(&error.to_string())),
        };
        let mut slots = Vec::with_capacity(cursors.len());
        for cursor in cursors {
            slots.push(pb::SlotCursor {
                slot: cursor.slot.0,
                after: cursor.after.clone(),
            });
        }
        let (stamp, timeout_ms) = stamp_and_timeout(target);
        let call = stub.read_pages(pb::ReadPagesRequest {
            stamp,
            numbering: Some(wire::numbering(&self.first.snapshot().layout)),
            slots,
            timeout_ms,
            reads_tags: true,
            omits_data: self.reads == Reads::Presence,
        });
        let response = match timeout_at(target.deadline + RESPONSE_GRACE, call).await {
            Ok(Ok(response)) => response.into_inner(),
            Ok(Err(status)) if status.code() == Code::Unimplemented => {
                let node = target.node_id.clone();
                return Err(BackupError::Unsupported { node });
            }
            Ok(Err(status)) => {
                return match refused_at_gate(&status) {
                    Some(denied @ Cause::Invalid { .. }) => Err(rejected(target, denied)),
                    _ => Ok(all_failed(&explain::status(&status))),
                };
            }
            Err(_) => return Ok(all_failed("no response before the deadline")),
        };
        self.client.refresh_if_behind(target, response.epoch);
        if response.results.len() != cursors.len() {
            let (found, expected) = (response.results.len(), cursors.len());
            let why = format!("received {found} results for {expected} slots");
            return Ok(all_failed(&why));
        }
        let results = response.results.into_iter();
        results
            .map(|result| self.classify(target, result))
            .collect()
    }

    fn classify(&self, target: &Target, result: pb::PageResult) -> Result<Attempt, BackupError> {
        let refused = match result.result {
            Some(page_result::Result::Page(page)) => return Ok(Attempt::Page(page)),
            Some(page_result::Result::Skipped(_)) => return Ok(Attempt::Skipped),
            Some(page_result::Result::Refused(refused)) => refused,
            None => return Ok(Attempt::failed("the node's response is empty")),
        };
        self.refused(target, refused)
    }

    fn refused(&self, target: &Target, refused: pb::Refused) -> Result<Attempt, BackupError> {
        let Refused { epoch, cause } = refused.into();
        match &cause {
            Cause::Invalid { name, .. } if name == RENUMBERED => Err(BackupError::Renumbered),
            // The import may still be running. For a search for any key, the tag is the answer.
            Cause::Invalid { name, message }
                if name == PARTLY_IMPORTED && self.reads != Reads::Presence =>
            {
                Ok(Attempt::failed(message))
            }
            Cause::Invalid { .. } if !cause.is_misdirected() => Err(rejected(target, cause)),
            _ => Ok(Attempt::Failed {
                why: cause.to_string(),
                redirect: cause.owner().map(|owner| (epoch, owner.clone())),
            }),
        }
    }
}

fn rejected(target: &Target, cause: Cause) -> BackupError {
    let node = target.node_id.clone();
    BackupError::Rejected { node, cause }
}
