//! The `Kv` gRPC service. It validates each request, and executes it or forwards it to the owner.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use annulus_agent::{
    guard::{NodeView, Place},
    store::Record,
};
use annulus_client::{Addressee, explain, security::KeptChannel};
use annulus_daemon::budget::{EXHAUSTED, SMALL_BYTES, current_connection};
use annulus_ring::{NodeId, Position, Slot};
use futures::future::join_all;
use tokio::time::Instant;
use tonic::{Request, Response, Status};

use crate::{
    limits,
    pb::{self, kv_client::KvClient, kv_server::Kv},
    refused::{Cause, Refused, WRONG_RING, refused_at_gate},
    server::{node::Node, read::Answer, write::Item},
    tags::records::check_unreserved,
    wire,
};

/// The timeout of a request that sets none, and the upper limit for one that does.
pub(crate) const DEFAULT_TIMEOUT: Duration = Duration::from_secs(5);
const MAX_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a request waits for a handover to finish. This node learns the new owner before most clients
/// do, so forwarding the request is faster than a client's retry.
const HANDOVER_WAIT: Duration = Duration::from_millis(50);
/// A request with this hop count is not forwarded: it went from a client to a node, and on to this one.
const MAX_HOPS: u32 = 2;

/// The `Kv` gRPC service of a node.
#[derive(Clone)]
pub(crate) struct KvService(pub Arc<Node>);

/// A request's validated stamp and its deadline.
pub(crate) struct RequestMeta {
    pub stamp: pb::Stamp,
    pub deadline: Instant,
}

impl RequestMeta {
    pub fn new(node: &Node, stamp: Option<pb::Stamp>, timeout_ms: u32) -> Result<Self, Refused> {
        let view = node.guard.view();
        let invalid = |name: &str, message: &str| Cause::invalid(name, message).at(view.epoch());
        let Some(stamp) = stamp else {
            let message = "the request has no stamp; set ring, generation and epoch";
            return Err(invalid("NoStamp", message));
        };
        if stamp.ring != view.ring.as_str() {
            let message = format!(
                "this node serves ring {}, but the request is for {:?}; check the client's ring name",
                view.ring, stamp.ring
            );
            return Err(invalid(WRONG_RING, &message));
        }
        if stamp.hops > MAX_HOPS {
            let message = format!(
                "the request took {} hops, at most {MAX_HOPS} are allowed",
                stamp.hops
            );
            return Err(invalid("TooManyHops", &message));
        }
        let timeout = match timeout_ms {
            0 => DEFAULT_TIMEOUT,
            ms => Duration::from_millis(ms.into()).min(MAX_TIMEOUT),
        };
        Ok(Self {
            stamp,
            deadline: Instant::now() + timeout,
        })
    }

    /// The stamp and remaining timeout for forwarding the request, with this node's epoch.
    fn forwarded(&self, view: &NodeView) -> (Option<pb::Stamp>, u32) {
        let stamp = pb::Stamp {
            ring: self.stamp.ring.clone(),
            generation: view.generation().0,
            epoch: view.epoch().0,
            hops: self.stamp.hops.max(1) + 1,
        };
        (Some(stamp), wire::timeout_ms(self.deadline))
    }
}

/// The owner to forward a rejected request to. A request is forwarded at most once.
fn next_hop(refused: &Refused, hops: u32, view: &NodeView) -> Option<NodeId> {
    let owner = refused.cause.owner()?.clone();
    (hops < MAX_HOPS && owner != view.node).then_some(owner)
}

/// Whether the slot's current ownership term is sealed.
pub(crate) fn is_sealed(view: &NodeView, slot: Slot) -> bool {
    view.seals.get(&slot) == Some(&view.reign(slot))
}

impl KvService {
    /// Finds the slot of a validated key. All nodes of a ring hash keys alike.
    fn place(&self, key: &[u8]) -> Result<Place, Refused> {
        let view = self.0.guard.view();
        check_unreserved(key).map_err(|error| Cause::from(error).at(view.epoch()))?;
        view.locate(key).ok_or_else(|| {
            let text =
                "this node has not received the ring's replica sets yet; retry shortly".to_owned();
            Cause::Unavailable(text).at(view.epoch())
        })
    }

    fn client(&self, view: &NodeView, node: &NodeId) -> Result<KvClient<KeptChannel>, String> {
        let endpoint = view
            .endpoint(node)
            .ok_or_else(|| format!("{node} is not a member"))?;
        let channel = self
            .0
            .channels
            .addressed(endpoint, Addressee::peer(view, Some(node)))
            .map_err(|error| error.to_string())?;
        self.0.guard.count_forwarded();
        Ok(wire::stub(channel))
    }

    async fn write(&self, meta: &RequestMeta, item: Item) -> Result<Position, Refused> {
        let epoch = self.0.epoch();
        limits::check_write(&item.0, item.1.as_deref())
            .map_err(|error| Cause::from(error).at(epoch))?;
        let place = self.place(&item.0)?;
        let stamp = wire::stamp(&meta.stamp);
        let mut results = self
            .0
            .write(place, stamp, vec![item], meta.deadline)
            .await?;
        results.pop().expect("one result for one write")
    }

    /// Runs `attempt`, and retries it once if the slot of `key` was sealed and its handover ends shortly.
    async fn retry_after_handover<T, F: Future<Output = Result<T, Refused>>>(
        &self,
        meta: &RequestMeta,
        key: &[u8],
        attempt: impl Fn() -> F,
    ) -> Result<T, Refused> {
        let answer = attempt().await;
        if self.wait_for_handover(meta, key, &answer).await {
            return attempt().await;
        }
        answer
    }

    /// If the slot was sealed, waits briefly for an epoch in which it is not. Returns whether one arrived.
    async fn wait_for_handover<T>(
        &self,
        meta: &RequestMeta,
        key: &[u8],
        answer: &Result<T, Refused>,
    ) -> bool {
        let epoch = match answer {
            Err(refused) if refused.cause == Cause::Sealed => refused.epoch,
            Err(_) | Ok(_) => return false,
        };
        let mut views = self.0.guard.changes();
        // An epoch may commit only other batches, and leave this slot sealed.
        let has_ended = |view: &Arc<NodeView>| {
            view.epoch() > epoch && !view.slot(key).is_some_and(|slot| is_sealed(view, slot))
        };
        let ended = async { views.wait_for(has_ended).await.is_ok() };
        let wait_limit = self.0.settings.handover_wait.unwrap_or(HANDOVER_WAIT);
        let until = meta.deadline.min(Instant::now() + wait_limit);
        self.0.wait(until, ended).await.unwrap_or(false)
    }

    /// Executes a write locally or forwards it to the owner. The response has the handling node's epoch.
    async fn write_or_forward(
        &self,
        op: &'static str,
        meta: Result<RequestMeta, Refused>,
        item: Item,
    ) -> pb::WriteResponse {
        let written = match &meta {
            Ok(meta) => {
                self.retry_after_handover(meta, &item.0, || self.write(meta, item.clone()))
                    .await
            }
            Err(refused) => Err(refused.clone()),
        };
        if let (Ok(meta), Err(refused)) = (&meta, &written) {
            let view = self.0.guard.view();
            if let Some(owner) = next_hop(refused, meta.stamp.hops, &view)
                && let Some(response) = self.forward_write(meta, &view, &owner, item).await
            {
                self.0.metrics.count(op, "forwarded");
                return response;
            }
        }
        self.0.metrics.count(op, result_label(&written));
        write_response(self.0.epoch().0, written)
    }

    /// Forwards a write. Returns `None` if the owner certainly did not execute it.
    async fn forward_write(
        &self,
        meta: &RequestMeta,
        view: &NodeView,
        owner: &NodeId,
        item: Item,
    ) -> Option<pb::WriteResponse> {
        let client = self.client(view, owner).ok()?;
        let answer = wire::send_write(client, meta.forwarded(view), item);
        let response = match forwarded(meta, view, owner, answer).await? {
            Ok(response) => response,
            Err(unknown) => return Some(write_response(view.epoch().0, Err(unknown))),
        };
        Some(response)
    }

    /// As [`Self::forward_write`], for a transaction.
    async fn forward_txn(
        &self,
        meta: &RequestMeta,
        view: &NodeView,
        owner: &NodeId,
        mut request: pb::TxnRequest,
    ) -> Option<pb::TxnResponse> {
        (request.stamp, request.timeout_ms) = meta.forwarded(view);
        let (mut client, is_read) = (self.client(view, owner).ok()?, request.writes.is_empty());
        let response = match forwarded(meta, view, owner, client.txn(request)).await? {
            Ok(response) => response,
            Err(unknown) => return (!is_read).then(|| txn_response(view.epoch().0, Err(unknown))),
        };
        Some(response)
    }

    async fn read(
        &self,
        meta: &RequestMeta,
        key: &[u8],
        mode: pb::ReadMode,
    ) -> Result<Answer, Refused> {
        let epoch = self.0.epoch();
        limits::check_key(key).map_err(|error| Cause::from(error).at(epoch))?;
        let place = self.place(key)?;
        let stamp = wire::stamp(&meta.stamp);
        let answer = match mode {
            pb::ReadMode::Exact => self.0.read_exact(place, stamp, key, meta.deadline).await,
            pb::ReadMode::Any => self.0.read_any(place, stamp, key).await,
            pb::ReadMode::Unspecified => {
                let message = "the request has no read mode; set it to exact or any";
                Err(Cause::invalid("NoMode", message).at(epoch))
            }
        }?;
        // Calls that arrived together would otherwise all produce their responses, read or not.
        let bytes = answer.record.as_ref().map_or(0, Record::payload_bytes);
        if bytes > SMALL_BYTES && !self.0.budget.charge(current_connection()).try_add(bytes) {
            return Err(Cause::Unavailable(EXHAUSTED.to_owned()).at(epoch));
        }
        Ok(answer)
    }

    async fn forward_read(
        &self,
        meta: &RequestMeta,
        view: &NodeView,
        owner: &NodeId,
        mut request: pb::GetRequest,
    ) -> Option<pb::GetResponse> {
        (request.stamp, request.timeout_ms) = meta.forwarded(view);
        let mut client = self.client(view, owner).ok()?;
        // If forwarding fails, the client gets the original rejection. A read is safe to retry.
        let answer = tokio::time::timeout_at(meta.deadline, client.get(request)).await;
        let response = answer.ok()?.ok()?.into_inner();
        Some(response)
    }

    /// Executes a batch. With `empty_at`, which has a position for each item, it replaces no key that has changed since.
    pub(crate) async fn write_batch(
        &self,
        request: pb::BatchRequest,
        empty_at: &[pb::Version],
    ) -> pb::BatchResponse {
        let pb::BatchRequest {
            stamp,
            items,
            timeout_ms,
        } = request;
        let epoch = self.0.epoch();
        let meta = RequestMeta::new(&self.0, stamp, timeout_ms).and_then(|meta| {
            let sizes = items.iter().map(|item| (&item.key, item.value.as_ref()));
            limits::check_batch(sizes).map_err(|error| Cause::from(error).at(epoch))?;
            Ok(meta)
        });
        let mut results = vec![None; items.len()];
        let admitted = async {
            let meta = meta?;
            let permit = self.0.admit_batch(&items, meta.deadline).await?;
            Ok::<_, Refused>((meta, permit))
        }
        .await;
        match admitted {
            Err(refused) => results.fill(Some(Err(refused))),
            Ok((meta, _permit)) => {
                let mut by_slot: BTreeMap<Place, Vec<(usize, Item)>> = BTreeMap::new();
                for (ordinal, item) in items.into_iter().enumerate() {
                    let checked = limits::check_write(&item.key, item.value.as_deref())
                        .map_err(|error| Cause::from(error).at(epoch));
                    match checked.and_then(|()| self.place(&item.key)) {
                        Ok(place) => {
                            by_slot
                                .entry(place)
                                .or_default()
                                .push((ordinal, (item.key, item.value)));
                        }
                        Err(refused) => results[ordinal] = Some(Err(refused)),
                    }
                }
                let meta = &meta;
                let written = join_all(
                    by_slot
                        .into_iter()
                        .map(|(place, items)| self.write_slot(meta, place, items, empty_at)),
                );
                for (ordinal, result) in written.await.into_iter().flatten() {
                    results[ordinal] = Some(result);
                }
            }
        }
        let results = results.into_iter().map(|result| {
            let result = result.expect("every item was refused or written");
            self.0.metrics.count("batch", result_label(&result));
            write_result(result)
        });
        let results = results.collect();
        pb::BatchResponse {
            epoch: self.0.epoch().0,
            results,
        }
    }

    /// Executes the writes of a batch that belong to one slot.
    async fn write_slot(
        &self,
        meta: &RequestMeta,
        place: Place,
        items: Vec<(usize, Item)>,
        empty_at: &[pb::Version],
    ) -> Vec<(usize, Result<Position, Refused>)> {
        let (ordinals, items): (Vec<_>, Vec<_>) = items.into_iter().unzip();
        let stamp = wire::stamp(&meta.stamp);
        let written = if empty_at.is_empty() {
            self.0.write(place, stamp, items, meta.deadline).await
        } else {
            let positions = ordinals.iter().map(|ordinal| empty_at[*ordinal].into());
            let items = items.into_iter().zip(positions).collect();
            self.0
                .write_unless_changed(place, stamp, items, meta.deadline)
                .await
        };
        match written {
            Ok(results) => ordinals.into_iter().zip(results).collect(),
            Err(refused) => ordinals
                .into_iter()
                .map(|ordinal| (ordinal, Err(refused.clone())))
                .collect(),
        }
    }
}

/// Waits for the owner's response to a forwarded write. Returns `None` if the owner certainly did not execute it.
async fn forwarded<T>(
    meta: &RequestMeta,
    view: &NodeView,
    owner: &NodeId,
    answer: impl Future<Output = Result<Response<T>, Status>>,
) -> Option<Result<T, Refused>> {
    // The owner responds by the deadline even if the write times out, so wait only a little longer.
    let wait_limit = meta.deadline + Duration::from_secs(1);
    let why = match tokio::time::timeout_at(wait_limit, answer).await {
        Ok(Ok(response)) => return Some(Ok(response.into_inner())),
        Ok(Err(status)) if explain::never_sent(&status) => return None,
        Ok(Err(status)) if refused_at_gate(&status).is_some() => return None,
        Ok(Err(status)) => explain::status(&status),
        Err(_) => "no response".to_owned(),
    };
    Some(Err(
        Cause::Unknown(format!("forwarded to {owner}: {why}")).at(view.epoch())
    ))
}

fn txn_response(epoch: u64, done: Result<pb::TxnResult, Refused>) -> pb::TxnResponse {
    let result = match done {
        Ok(result) => pb::txn_response::Result::Done(result),
        Err(refused) => pb::txn_response::Result::Refused(refused.into()),
    };
    pb::TxnResponse {
        epoch,
        result: Some(result),
    }
}

/// The `result` label of the request counter.
pub(crate) fn result_label<T>(result: &Result<T, Refused>) -> &'static str {
    match result {
        Ok(_) => "ok",
        Err(refused) => refused.cause.kind(),
    }
}

fn write_result(written: Result<Position, Refused>) -> pb::WriteResult {
    let result = match written {
        Ok(version) => pb::write_result::Result::Written(version.into()),
        Err(refused) => pb::write_result::Result::Refused(refused.into()),
    };
    pb::WriteResult {
        result: Some(result),
    }
}

fn write_response(epoch: u64, written: Result<Position, Refused>) -> pb::WriteResponse {
    pb::WriteResponse {
        epoch,
        result: Some(write_result(written)),
    }
}

#[tonic::async_trait]
impl Kv for KvService {
    async fn get(
        &self,
        request: Request<pb::GetRequest>,
    ) -> Result<Response<pb::GetResponse>, Status> {
        let request = request.into_inner();
        let mode = request.mode();
        let meta = RequestMeta::new(&self.0, request.stamp.clone(), request.timeout_ms);
        let found = match &meta {
            Ok(meta) => {
                let read = || self.read(meta, &request.key, mode);
                self.retry_after_handover(meta, &request.key, read).await
            }
            Err(refused) => Err(refused.clone()),
        };
        if let (Ok(meta), Err(refused)) = (&meta, &found) {
            let view = self.0.guard.view();
            if let Some(owner) = next_hop(refused, meta.stamp.hops, &view)
                && let Some(response) = self.forward_read(meta, &view, &owner, request).await
            {
                self.0.metrics.count("get", "forwarded");
                return Ok(Response::new(response));
            }
        }
        self.0.metrics.count("get", result_label(&found));
        // A stale read reports the epoch under which it ran. The node may have adopted a newer one
        // since, in which it no longer serves the slot.
        let epoch = match &found {
            Ok(answer) if mode == pb::ReadMode::Any => answer.epoch.0,
            _ => self.0.epoch().0,
        };
        let result = match found {
            Ok(Answer {
                record, watermark, ..
            }) => pb::get_response::Result::Found(pb::Found {
                version: record.as_ref().map(|record| record.version.into()),
                value: record.and_then(|record| record.value),
                watermark: watermark.map(Into::into),
            }),
            Err(refused) => pb::get_response::Result::Refused(refused.into()),
        };
        Ok(Response::new(pb::GetResponse {
            epoch,
            result: Some(result),
        }))
    }

    async fn put(
        &self,
        request: Request<pb::PutRequest>,
    ) -> Result<Response<pb::WriteResponse>, Status> {
        let request = request.into_inner();
        let meta = RequestMeta::new(&self.0, request.stamp, request.timeout_ms);
        let written = self.write_or_forward("put", meta, (request.key, Some(request.value)));
        Ok(Response::new(written.await))
    }

    async fn delete(
        &self,
        request: Request<pb::DeleteRequest>,
    ) -> Result<Response<pb::WriteResponse>, Status> {
        let request = request.into_inner();
        let meta = RequestMeta::new(&self.0, request.stamp, request.timeout_ms);
        let written = self.write_or_forward("delete", meta, (request.key, None));
        Ok(Response::new(written.await))
    }

    async fn txn(
        &self,
        request: Request<pb::TxnRequest>,
    ) -> Result<Response<pb::TxnResponse>, Status> {
        let request = Arc::new(request.into_inner());
        let meta = RequestMeta::new(&self.0, request.stamp.clone(), request.timeout_ms);
        let done = match &meta {
            Ok(meta) => {
                let run = || self.0.txn(meta, request.clone());
                self.retry_after_handover(meta, &request.tag, run).await
            }
            Err(refused) => Err(refused.clone()),
        };
        if let (Ok(meta), Err(refused)) = (&meta, &done) {
            let view = self.0.guard.view();
            if let Some(owner) = next_hop(refused, meta.stamp.hops, &view)
                && let Some(response) = self
                    .forward_txn(meta, &view, &owner, Arc::unwrap_or_clone(request))
                    .await
            {
                self.0.metrics.count("txn", "forwarded");
                return Ok(Response::new(response));
            }
        }
        self.0.metrics.count("txn", result_label(&done));
        Ok(Response::new(txn_response(self.0.epoch().0, done)))
    }

    async fn batch(
        &self,
        request: Request<pb::BatchRequest>,
    ) -> Result<Response<pb::BatchResponse>, Status> {
        Ok(Response::new(
            self.write_batch(request.into_inner(), &[]).await,
        ))
    }
}
