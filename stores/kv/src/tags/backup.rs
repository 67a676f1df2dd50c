//! The owner's side of exporting and importing tags.
//!
//! An import is a series of ordinary transactions, each of which replaces a range of keys. Until the last one, the head
//! names the import, and the tag refuses other transactions.

use std::{collections::BTreeSet, num::NonZeroU64, sync::Arc, time::Duration};

use annulus_agent::{guard::Place, simulated};
use annulus_daemon::budget::{Charge, Connection, current_connection};
use annulus_ring::Position;
use bytes::Bytes;
use futures::{Stream, stream};
use tokio::{sync::mpsc, time::timeout};
use tonic::Status;

use super::{Caller, Txn};
use crate::{
    engine::successor,
    limits::{self, MAX_PART_KEYS, PART_BYTES},
    pb,
    refused::{CHANGED, Cause, Refused},
    server::{
        full_peers::Kind, import::check_remembers_deletions, node::Node, service::RequestMeta,
    },
};

/// How many tags an export lists at a time, and how many it reads at once, so that they share confirmations.
const LISTED_TAGS: usize = 1_024;
const TAGS_AT_ONCE: usize = 32;
/// A slot with many plain keys can take long to show its next tag. Empty responses tell the caller that the node lives.
const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(500);
/// How often an export that has no memory asks again.
const MEMORY_POLL_INTERVAL: Duration = Duration::from_millis(50);

type Responses = mpsc::Sender<pb::ReadTagsResponse>;

/// The part of the tag that begins at `from`.
fn read_part(txn: &Txn, from: &[u8]) -> Result<pb::TagPart, Status> {
    let mut part = pb::TagPart {
        tag: txn.tag.clone(),
        entries: Vec::new(),
        is_first: from.is_empty(),
        is_last: true,
    };
    let (mut bytes, max_keys) = (0, simulated::page_records(MAX_PART_KEYS));
    txn.visit(b"", from, |key, value| {
        part.is_last = bytes < PART_BYTES && part.entries.len() < max_keys;
        if part.is_last {
            bytes += limits::counted_bytes(key, Some(value));
            let (key, value) = (Bytes::copy_from_slice(key), Bytes::copy_from_slice(value));
            part.entries.push(pb::Entry { key, value });
        }
        part.is_last
    })?;
    Ok(part)
}

impl Node {
    /// The tags of a slot that follow `after` and with `repeats_after` that one too, or the refusal of `place`.
    pub(crate) fn export_tags(
        self: &Arc<Self>,
        place: Result<Place, Refused>,
        after: Option<Bytes>,
        repeats_after: bool,
    ) -> impl Stream<Item = Result<pb::ReadTagsResponse, Status>> + use<> {
        let (node, (sender, receiver)) = (self.clone(), mpsc::channel(1));
        let connection = current_connection();
        self.spawn(async move {
            let sent = tokio::select! {
                biased;
                () = sender.closed() => return,
                sent = async { node.send_tags(place?, after, repeats_after, (&sender, connection)).await } => sent,
            };
            let last = pb::ReadTagsResponse {
                parts: Vec::new(),
                is_end: sent.is_ok(),
                refused: sent.err().map(Into::into),
            };
            drop(sender.send(last).await);
        });
        stream::unfold(receiver, async |mut receiver| {
            let response = timeout(HEARTBEAT_INTERVAL, receiver.recv()).await;
            Some((
                Ok(response.unwrap_or_else(|_| Some(Default::default()))?),
                receiver,
            ))
        })
    }

    async fn send_tags(
        self: &Arc<Self>,
        place: Place,
        mut after: Option<Bytes>,
        repeats_after: bool,
        (responses, connection): (&Responses, Connection),
    ) -> Result<(), Refused> {
        let (caller, mut response, mut bytes) =
            (Caller::default(), pb::ReadTagsResponse::default(), 0);
        let mut repeated = after.clone().filter(|_| repeats_after);
        loop {
            let mut tags = self.list_tags(place, after, LISTED_TAGS, caller).await?;
            after = tags.get(LISTED_TAGS - 1).cloned();
            tags.splice(..0, repeated.take());
            for tags in tags.chunks(TAGS_AT_ONCE) {
                let _memory = self.memory_for_parts(connection, tags.len()).await;
                // Each read ends before a response waits for the caller, so that it holds no admission meanwhile.
                let reads = tags
                    .iter()
                    .map(|tag| self.read_tag((place, tag), caller, |txn| read_part(txn, b"")));
                for read in futures::future::join_all(reads).await {
                    let (txn, part) = read?;
                    let (txn, mut part) = (
                        Arc::new(txn),
                        part.map_err(|status| self.internal(&status))?,
                    );
                    loop {
                        let rest = part
                            .entries
                            .last()
                            .filter(|_| !part.is_last)
                            .map(|last| successor(&last.key));
                        bytes += prost::Message::encoded_len(&part);
                        response.parts.push(part);
                        if bytes >= PART_BYTES || rest.is_some() {
                            bytes = 0;
                            drop(responses.send(std::mem::take(&mut response)).await);
                        }
                        let Some(from) = rest else { break };
                        part = self.next_part(txn.clone(), from).await?;
                    }
                }
            }
            if after.is_none() {
                drop(responses.send(response).await);
                return Ok(());
            }
        }
    }

    /// An export waits instead of being refused, because it would have to read a large tag again.
    async fn memory_for_parts(&self, connection: Connection, count: usize) -> Charge {
        let mut charge = self.budget.charge(connection);
        while !charge.try_add(count * PART_BYTES) {
            tokio::time::sleep(MEMORY_POLL_INTERVAL).await;
        }
        charge
    }

    async fn next_part(&self, txn: Arc<Txn>, from: Bytes) -> Result<pb::TagPart, Refused> {
        let part = self.store.read(move |_| Ok(read_part(&txn, &from))).await;
        let part = part.map_err(|error| Cause::from(error).at(self.epoch()))?;
        part.map_err(|status| Cause::Unavailable(status.message().to_owned()).at(self.epoch()))
    }

    /// Returns where to continue, if the range had too many keys to delete at once.
    pub(crate) async fn import_tag(
        self: &Arc<Self>,
        meta: &RequestMeta,
        request: pb::ImportTagRequest,
    ) -> Result<Option<Bytes>, Refused> {
        let (part, from) = (request.part.unwrap_or_default(), request.from);
        if request.dry_run {
            return self.place_of_tag(&part.tag).map(|_| None);
        }
        let empty_at = request.empty_at.map(Position::from);
        let checked = limits::check_part(&part, &from)
            .map_err(Cause::from)
            .and_then(|()| {
                NonZeroU64::new(request.import_id)
                    .ok_or_else(|| Cause::invalid("NoImportId", "the import_id is 0"))
            });
        let id = checked.map_err(|cause| cause.at(self.epoch()))?;
        let (tag, caller) = (
            part.tag.clone(),
            Caller {
                imports: true,
                ..meta.caller()
            },
        );
        let is_last = part.is_last;
        let work = move |txn: &mut Txn| {
            if let Some(empty_at) = empty_at.filter(|_| part.is_first) {
                check_unchanged(txn, id, &part, empty_at)?;
            }
            import_part(txn, id, part, &from)
        };
        let next = self
            .write_tag((self.place_of_tag(&tag)?, &tag), caller, work)
            .await?;
        let next = next.map_err(|status| self.internal(&status))?;
        match is_last && next.is_none() {
            true => self.notices.note_whole(&tag),
            false => self.notices.note_partial(&tag, true),
        }
        Ok(next)
    }
}

/// Fails if anything but this import has written the tag since its slot was `empty_at`. Later parts need no check,
/// because the tag refuses transactions until the last one.
fn check_unchanged(
    txn: &Txn,
    id: NonZeroU64,
    first: &pb::TagPart,
    empty_at: Position,
) -> Result<(), Status> {
    if txn.head.import == Some(id) {
        return Ok(());
    }
    check_remembers_deletions(txn.records.snapshot.collected(), empty_at)
        .map_err(|cause| txn.fail(cause))?;
    let (mut keys, mut are_own) = (0, true);
    txn.visit(b"", b"", |key, value| {
        let own = first.entries.get(keys);
        are_own = own.is_some_and(|own| own.key == key && own.value == value);
        keys += 1;
        are_own
    })?;
    let is_unchanged = if keys > 0 {
        // An earlier attempt may have written the whole tag.
        are_own && first.is_last && keys == first.entries.len()
    } else {
        // A head that was spilled or emptied has left a tombstone.
        let stored = txn
            .records
            .head(&txn.tag)
            .map_err(|error| txn.fail(error))?;
        txn.head_version.max(stored.map(|head| head.version)) <= Some(empty_at)
    };
    match is_unchanged && txn.head.import.is_none() {
        true => Ok(()),
        false => Err(txn.fail(Cause::invalid(
            CHANGED,
            "the tag was written after the import began",
        ))),
    }
}

/// Safe to repeat, because the result depends only on the part.
fn import_part(
    txn: &mut Txn,
    id: NonZeroU64,
    part: pb::TagPart,
    from: &[u8],
) -> Result<Option<Bytes>, Status> {
    if !part.is_first && txn.head.import != Some(id) {
        // The last request is being repeated. Its head may not be acknowledged, so write it again.
        if txn.head.import.is_none() && part.is_last {
            txn.kind = Some(Kind::Delete);
            return Ok(None);
        }
        let message = format!(
            "another import of tag \"{}\" has begun; run one at a time",
            txn.tag.escape_ascii()
        );
        return Err(txn.fail(Cause::invalid("OtherImport", message)));
    }
    let kept: BTreeSet<&[u8]> = part.entries.iter().map(|entry| &entry.key[..]).collect();
    let (mut stale, mut bytes, mut next) = (Vec::new(), 0, None);
    txn.visit(b"", from, |key, _| {
        if !part.is_last && Some(&key) > kept.last() {
            return false;
        }
        if bytes >= PART_BYTES {
            next = Some(Bytes::copy_from_slice(key));
        } else if !kept.contains(key) {
            bytes += limits::counted_bytes(key, None);
            stale.push(Bytes::copy_from_slice(key));
        }
        next.is_none()
    })?;
    stale.into_iter().for_each(|key| txn.change(key, None));
    for entry in part
        .entries
        .into_iter()
        .take_while(|entry| next.as_ref().is_none_or(|next| entry.key < next))
    {
        txn.change(entry.key, Some(entry.value));
    }
    txn.head.import = (!part.is_last || next.is_some()).then_some(id);
    txn.kind.get_or_insert(Kind::Delete);
    Ok(next)
}
