//! The `Export` gRPC service, which reads the slots that this node owns page by page, and restores keys and tags.

use std::sync::Arc;

use annulus_agent::{
    guard::{Intent, Place, Refusal},
    simulated,
    store::Page,
};
use annulus_daemon::budget::current_connection;
use annulus_ring::{Position, Slot};
use annulus_security::{Caller, Role};
use bytes::Bytes;
use futures::{TryStreamExt as _, future::join_all, stream::BoxStream};
use tokio::sync::Mutex;
use tonic::{Request, Response, Status};

use crate::{
    limits::{MAX_EXPORT_SLOTS, check_tag},
    pb::{self, export_server::Export, page_result},
    refused::{Cause, RENUMBERED, Refused, exhausted},
    server::{
        node::Node,
        service::{KvService, RequestMeta, result_label},
    },
    store::Store,
    tags::records::is_reserved,
    wire,
};

/// The size at which a response is full. Its last record may exceed this.
const RESPONSE_BYTES: usize = 2 << 20;
/// What a record counts in addition to its key and value. This limits the number of small records.
const RECORD_OVERHEAD: usize = 64;

/// The `Export` gRPC service of a node.
#[derive(Clone)]
pub(crate) struct ExportService(pub Arc<Node>);

impl ExportService {
    /// Checks that the caller's slot number means the same keys on this node.
    fn place(
        &self,
        stamp: &pb::Stamp,
        numbering: Option<&pb::Numbering>,
        slot: Slot,
    ) -> Result<Place, Refused> {
        let (view, stamp) = (self.0.guard.view(), wire::stamp(stamp));
        // A node that is behind the caller may still have the numbering that preceded the caller's.
        view.await_epoch(stamp.generation, stamp.epoch)
            .map_err(Refusal::from)?;
        let lookup = view.lookup.as_ref();
        let own = lookup.map(|lookup| wire::numbering(&lookup.snapshot().layout));
        if own.as_ref() != numbering || view.generation() != stamp.generation {
            let message = "the ring's hash, slot count or generation differs from the request's; \
                           start the export again";
            return Err(Cause::invalid(RENUMBERED, message).at(view.epoch()));
        }
        if slot.index() >= view.slot_count() {
            let count = view.slot_count();
            let message = format!("slot {slot} does not exist; the ring has {count} slots");
            return Err(Cause::invalid("NoSuchSlot", message).at(view.epoch()));
        }
        Ok(view.place(slot))
    }

    /// A linearizable read of one page, with the slot's acknowledged position before it. `None` if other slots have used up `room`, the bytes that are
    /// left in the response.
    async fn read(
        &self,
        meta: &RequestMeta,
        place: Place,
        after: Option<Bytes>,
        room: &Mutex<usize>,
    ) -> Result<Option<(Page, Position)>, Refused> {
        let (node, stamp) = (&self.0, wire::stamp(&meta.stamp));
        // An export says nothing about which slots are busy, so it does not count as load.
        let admitted = node.guard.admit_internal(place, stamp, Intent::ReadExact);
        let (admission, lane) = node.begin_read(admitted.await?, meta.deadline).await?;
        let closed = || Cause::Stale { nodes: Vec::new() }.at(node.epoch());
        let position = lane.acknowledged(admission.reign).ok_or_else(closed)?;
        let page = {
            let mut room = room.lock().await;
            if *room == 0 {
                return Ok(None);
            }
            let page = self.read_store(place.slot, after, *room).await;
            let page = page.map_err(|cause| cause.at(node.epoch()))?;
            node.check_trusted(place.slot)?;
            let payload: usize = page
                .records
                .iter()
                .map(|record| record.payload_bytes())
                .sum();
            *room = match page.next {
                Some(_) => 0,
                None => room.saturating_sub(payload + page.records.len() * RECORD_OVERHEAD),
            };
            page
        };
        // The page shows no tombstones, but an unacknowledged one hides an acknowledged value.
        let pending = lane.pending();
        let found: Vec<_> = pending.iter().map(|write| write.record.version).collect();
        node.finish_read(&admission, &lane, found, meta.deadline)
            .await?;
        node.guard
            .view()
            .judge_place(place)
            .map_err(Refusal::from)?;
        Ok(Some((page, position)))
    }

    async fn read_store(
        &self,
        slot: Slot,
        after: Option<Bytes>,
        max_bytes: usize,
    ) -> Result<Page, Cause> {
        let max_records = simulated::page_records(max_bytes.div_ceil(RECORD_OVERHEAD));
        let read = move |store: &Store| {
            let snapshot = store.snapshot(slot)?;
            snapshot.page(after.as_deref(), max_records, max_bytes)
        };
        Ok(self.0.store.read(read).await?)
    }
}

fn has_tags(page: &Page) -> bool {
    page.records.iter().any(|record| is_reserved(&record.key))
}

/// An operator may find out whether a ring is empty, which an import needs, but may not read its data.
fn check_reader<T>(request: &Request<T>, omits_data: bool) -> Result<(), Status> {
    let caller = Caller::of(request);
    let role = caller.identity().map(|identity| identity.role());
    match role {
        Some(Role::Operator | Role::Admin) if !omits_data => {
            Err(caller.deny(&format!("{caller} may not export: it needs role backup")))
        }
        _ => Ok(()),
    }
}

fn page_result(
    read: Result<Option<(Page, Position)>, Refused>,
    omits_data: bool,
) -> pb::PageResult {
    let result = match read {
        Ok(Some((mut page, position))) => {
            let has_tags = has_tags(&page);
            page.records.retain(|record| !is_reserved(&record.key));
            let entries = page.records.into_iter().filter_map(|record| {
                let key = record.key;
                record.value.map(|value| match omits_data {
                    true => pb::Entry::default(),
                    false => pb::Entry { key, value },
                })
            });
            page_result::Result::Page(pb::Page {
                entries: entries.collect(),
                next: page.next,
                has_tags,
                position: Some(position.into()),
            })
        }
        Ok(None) => page_result::Result::Skipped(pb::Skipped {}),
        Err(refused) => page_result::Result::Refused(refused.into()),
    };
    pb::PageResult {
        result: Some(result),
    }
}

#[tonic::async_trait]
impl Export for ExportService {
    type ReadTagsStream = BoxStream<'static, Result<pb::ReadTagsResponse, Status>>;

    async fn read_tags(
        &self,
        request: Request<pb::ReadTagsRequest>,
    ) -> Result<Response<Self::ReadTagsStream>, Status> {
        let omits_data = request.get_ref().omits_data;
        check_reader(&request, omits_data)?;
        let request = request.into_inner();
        let after = Some(request.after).filter(|tag| !tag.is_empty());
        let place = RequestMeta::new(&self.0, request.stamp, 0).and_then(|meta| {
            let checked = after.as_deref().map_or(Ok(()), check_tag);
            checked.map_err(|error| Cause::from(error).at(self.0.epoch()))?;
            self.place(&meta.stamp, request.numbering.as_ref(), Slot(request.slot))
        });
        let responses = self.0.export_tags(place, after, request.repeats_after);
        Ok(Response::new(Box::pin(responses.map_ok(
            move |mut response| {
                for part in response.parts.iter_mut().filter(|_| omits_data) {
                    part.entries.fill(pb::Entry::default());
                }
                response
            },
        ))))
    }

    async fn import_keys(
        &self,
        request: Request<pb::ImportKeysRequest>,
    ) -> Result<Response<pb::BatchResponse>, Status> {
        let pb::ImportKeysRequest { batch, empty_at } = request.into_inner();
        let batch = batch.unwrap_or_default();
        let (found, expected) = (empty_at.len(), batch.items.len());
        if found != 0 && found != expected {
            return Err(Status::invalid_argument(format!(
                "empty_at has {found} positions, expected none or {expected}"
            )));
        }
        let service = KvService(self.0.clone());
        Ok(Response::new(service.write_batch(batch, &empty_at).await))
    }

    async fn import_tag(
        &self,
        request: Request<pb::ImportTagRequest>,
    ) -> Result<Response<pb::ImportTagResponse>, Status> {
        let request = request.into_inner();
        let imported = match RequestMeta::new(&self.0, request.stamp.clone(), request.timeout_ms) {
            Ok(meta) => self.0.import_tag(&meta, request).await,
            Err(refused) => Err(refused),
        };
        self.0.metrics.count("import", result_label(&imported));
        let (next, refused) = match imported {
            Ok(next) => (next, None),
            Err(refused) => (None, Some(refused.into())),
        };
        let epoch = self.0.epoch().0;
        Ok(Response::new(pb::ImportTagResponse {
            epoch,
            refused,
            next,
        }))
    }

    async fn read_pages(
        &self,
        request: Request<pb::ReadPagesRequest>,
    ) -> Result<Response<pb::ReadPagesResponse>, Status> {
        check_reader(&request, request.get_ref().omits_data)?;
        let request = request.into_inner();
        let count = request.slots.len();
        if count > MAX_EXPORT_SLOTS {
            return Err(Status::invalid_argument(format!(
                "the request has {count} slots, at most {MAX_EXPORT_SLOTS} are allowed; split it"
            )));
        }
        let mut memory = self.0.budget.charge(current_connection());
        if count > 0 && !memory.try_add(RESPONSE_BYTES) {
            return Err(exhausted());
        }
        let meta = &RequestMeta::new(&self.0, request.stamp, request.timeout_ms);
        let (numbering, room) = (request.numbering.as_ref(), &Mutex::new(RESPONSE_BYTES));
        // The slots run concurrently, so that their confirmations share one call to each replica.
        let mut reads = Vec::with_capacity(count);
        for cursor in request.slots {
            reads.push(async move {
                let meta = meta.as_ref().map_err(Refused::clone)?;
                let place = self.place(&meta.stamp, numbering, Slot(cursor.slot))?;
                let page = self.read(meta, place, cursor.after, room).await?;
                if !request.reads_tags && page.as_ref().is_some_and(|(page, _)| has_tags(page)) {
                    let message = "the ring has tags, which this client would leave out of its export; upgrade it";
                    return Err(Cause::invalid("HasTags", message).at(self.0.epoch()));
                }
                Ok(page)
            });
        }
        let mut results = Vec::with_capacity(count);
        for read in join_all(reads).await {
            if !matches!(read, Ok(None)) {
                self.0.metrics.count("export", result_label(&read));
            }
            results.push(page_result(read, request.omits_data));
        }
        Ok(Response::new(pb::ReadPagesResponse {
            epoch: self.0.epoch().0,
            results,
        }))
    }
}
