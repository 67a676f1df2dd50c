//! Batched writes, grouped into requests by owner.

use std::{collections::BTreeMap, time::Duration};

use annulus_client::{Deadline, Stamp, Target};
use annulus_ring::{
    Endpoint, Epoch, NodeId, Slot,
    forward::{Hint, MAX_HOPS},
};
use annulus_util::Backoff;
use futures::{StreamExt, stream};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout_at};

use super::{
    BatchItem, Error, KvClient, WriteOptions, Written, classify_status, stamp_and_timeout,
};
use crate::{
    backup::EmptyRing,
    limits::{self, MAX_BATCH_BYTES, MAX_BATCH_ITEMS, MAX_MESSAGE_BYTES},
    pb::{self, export_client::ExportClient},
    refused::{Cause, Refused, refused_at_gate},
};

/// The limit on concurrent requests of one batch.
const MAX_CONCURRENT_REQUESTS: usize = 12;
/// The initial and maximum backoff before rejected writes are retried.
const RETRY_BACKOFF: (Duration, Duration) = (Duration::from_millis(5), Duration::from_millis(200));

/// The call that carries the writes.
#[derive(Clone, Copy)]
pub(crate) enum Via<'a> {
    Batch,
    /// An import's, which replaces no key that has changed since the ring was empty, if it was.
    Import(Option<&'a EmptyRing>),
}

/// The writes for one request to one owner, as indexes into the caller's list.
struct OwnerBatch {
    target: Target,
    indexes: Vec<usize>,
}

/// Redirects by write index: the epoch of the node that rejected the write, and the owner that it named.
/// They are used until the client has that epoch itself.
type Hints = BTreeMap<usize, (Epoch, NodeId)>;

/// The outcome of one attempt at one write.
type Outcome = Result<Written, Error>;

/// When a write was last acknowledged. The concurrent calls of a bulk load share one, so that a call
/// does not give up while it is queued behind the others.
#[derive(Default)]
pub(crate) struct Progress(Mutex<Option<Instant>>);

impl Progress {
    fn record(&self) {
        *self.0.lock() = Some(Instant::now());
    }

    fn idle_since(&self, started: Instant) -> Instant {
        let last = *self.0.lock();
        last.map_or(started, |last| last.max(started))
    }
}

impl KvClient {
    /// Applies many writes and returns one result for each, in order. The batch is not atomic. Do not
    /// list a key twice, because retries can reorder its writes.
    ///
    /// Rejected writes are retried until the deadline. Writes with an unknown outcome are retried only if
    /// [`WriteOptions::idempotent`] is set.
    pub async fn batch(
        &self,
        items: &[BatchItem],
        options: WriteOptions,
    ) -> Vec<Result<Written, Error>> {
        self.batch_while(
            items,
            Via::Batch,
            options,
            None,
            &Progress::default(),
            &|_| {},
        )
        .await
    }

    /// As [`Self::batch`], but also gives up when no write was acknowledged for `idle_timeout`. Calls
    /// `on_written` with the number of writes that each response acknowledged.
    pub(crate) async fn batch_while(
        &self,
        items: &[BatchItem],
        via: Via<'_>,
        options: WriteOptions,
        idle_timeout: Option<Duration>,
        progress: &Progress,
        on_written: &(dyn Fn(usize) + Sync),
    ) -> Vec<Result<Written, Error>> {
        let last = Deadline::from(options.deadline.unwrap_or(self.deadline)).at();
        let started = Instant::now();
        let next_deadline = &|| {
            idle_timeout.map_or(last, |idle_timeout| {
                last.min(progress.idle_since(started) + idle_timeout)
            })
        };
        // Attempts that may have been applied; a later rejection does not undo them.
        let mut unknown = BTreeMap::new();
        let mut results: Vec<Option<Outcome>> = items
            .iter()
            .map(|item| limits::check_write(&item.key, item.value.as_deref()).err())
            .map(|limit| limit.map(|limit| Err(limit.into())))
            .collect();
        let mut backoff = Backoff::new(RETRY_BACKOFF.0, RETRY_BACKOFF.1);
        let mut hints = Hints::new();
        loop {
            let deadline = next_deadline();
            let left: Vec<usize> = (0..items.len())
                .filter(|index| results[*index].is_none())
                .collect();
            if left.is_empty() {
                break;
            }
            let groups = match self.groups(items, &left, &hints, deadline).await {
                Ok(groups) => groups,
                Err(text) => {
                    for index in left {
                        results[index] = Some(Err(Error::NoRoute(text.clone())));
                    }
                    break;
                }
            };
            let mut rounds = stream::iter(groups)
                .map(|mut group| async move {
                    group.target.deadline = next_deadline();
                    let outcomes = self.send_group(items, via, &group).await;
                    (group, outcomes)
                })
                .buffer_unordered(MAX_CONCURRENT_REQUESTS);
            let mut behind = None;
            hints.clear();
            while let Some((group, outcomes)) = rounds.next().await {
                let written = outcomes.iter().flatten().count();
                if written > 0 {
                    progress.record();
                    on_written(written);
                }
                let OwnerBatch { target, indexes } = group;
                for (index, result) in indexes.into_iter().zip(outcomes) {
                    if let Err(Error::RefusedWrite { refused, .. }) = &result
                        && refused.epoch > target.stamp.epoch
                    {
                        behind = behind.max(Some(refused.epoch));
                        let hint = self.hint(&target, refused);
                        hints.extend(hint.map(|node| (index, (refused.epoch, node))));
                    }
                    results[index] = Some(result);
                }
            }
            let again = results
                .iter()
                .any(|result| should_retry(result.as_ref(), options.idempotent));
            let deadline = next_deadline();
            let pause = backoff.next_ceiling();
            if !again || Instant::now() + pause >= deadline {
                break;
            }
            if let Some(epoch) = behind {
                // A node has a newer epoch, so wait for it. Use at most half of the remaining time, to
                // leave some for following the node's redirect.
                let now = Instant::now();
                let until = now + RETRY_BACKOFF.1.min((deadline - now) / 2);
                drop(self.ring().wait_newer_than(Epoch(epoch.0 - 1), until).await);
            }
            sleep(pause.mul_f64(0.5 + fastrand::f64() / 2.0)).await;
            if Instant::now() >= deadline {
                // A request sent now would time out, and turn a rejection into an unknown outcome.
                break;
            }
            for (index, result) in results.iter_mut().enumerate() {
                if should_retry(result.as_ref(), options.idempotent)
                    && let Some(Err(Error::Unknown(text))) = result.take()
                {
                    unknown.insert(index, text);
                }
            }
        }
        for (index, text) in unknown {
            if let Some(Err(error)) = &mut results[index] {
                *error = Error::Unknown(text);
            }
        }
        results
            .into_iter()
            .map(|result| result.expect("the loop ends when every write has a result"))
            .collect()
    }

    /// The owner that a rejection names, if it is another member and the write has a redirect left.
    fn hint(&self, asked: &Target, refused: &Refused) -> Option<NodeId> {
        let named = refused.cause.owner()?;
        let ring = self.ring().current();
        let ring = ring.as_ref().map(|lookup| &**lookup.snapshot());
        let hint = Hint::of(Some(named), std::slice::from_ref(&asked.node_id), ring);
        let worth_it = asked.stamp.hops < MAX_HOPS && hint == Hint::Member;
        worth_it.then(|| named.clone())
    }

    /// Sort key for bulk writes. A node stores a slot's records together, so writes that are grouped
    /// by slot rewrite far fewer pages.
    pub(crate) fn write_order(&self, key: &[u8]) -> Option<Slot> {
        self.ring().lookup(key).ok().map(|route| route.slot)
    }

    /// Groups the pending writes by owner, into requests within the batch limits.
    async fn groups(
        &self,
        items: &[BatchItem],
        indexes: &[usize],
        hints: &Hints,
        deadline: Instant,
    ) -> Result<Vec<OwnerBatch>, String> {
        self.ring()
            .ready(deadline)
            .await
            .map_err(|error| error.to_string())?;
        let mut groups: Vec<OwnerBatch> = Vec::new();
        let mut open: BTreeMap<(NodeId, Endpoint, u8), (usize, usize)> = BTreeMap::new();
        let mut indexes = indexes.to_vec();
        indexes.sort_by_cached_key(|index| self.write_order(&items[*index].key));
        for index in &indexes {
            let item = &items[*index];
            let route = self
                .ring()
                .lookup(&item.key)
                .map_err(|error| error.to_string())?;
            let snapshot = route.lookup().snapshot();
            let newer = hints.get(index).filter(|(epoch, _)| *epoch > route.epoch());
            let hinted = newer.and_then(|(_, node)| snapshot.member(node));
            let (owner, hops) = hinted.map_or_else(|| (route.owner(), 1), |member| (member, 2));
            let bytes = item.key.len() + item.value.as_ref().map_or(0, bytes::Bytes::len);
            let of = (owner.node_id.clone(), owner.endpoint.clone(), hops);
            let fits = open.get(&of).copied().filter(|(group, filled)| {
                groups[*group].indexes.len() < MAX_BATCH_ITEMS && filled + bytes <= MAX_BATCH_BYTES
            });
            let (group, filled) = fits.unwrap_or_else(|| {
                let stamp = Stamp {
                    ring: self.ring().ring().clone(),
                    generation: route.generation(),
                    epoch: route.epoch(),
                    hops,
                };
                let (node_id, endpoint, _) = of.clone();
                let target = Target {
                    node_id,
                    endpoint,
                    slot: route.slot,
                    stamp,
                    deadline,
                };
                groups.push(OwnerBatch {
                    target,
                    indexes: Vec::new(),
                });
                (groups.len() - 1, 0)
            });
            groups[group].indexes.push(*index);
            open.insert(of, (group, filled + bytes));
        }
        Ok(groups)
    }

    async fn send_group(
        &self,
        items: &[BatchItem],
        via: Via<'_>,
        group: &OwnerBatch,
    ) -> Vec<Outcome> {
        let count = group.indexes.len();
        if let Some(cause) = self.not_a_kv_node(&group.target) {
            let refused = cause.at(group.target.stamp.epoch);
            return all(count, || rejected(group, refused.clone()));
        }
        let (stamp, timeout_ms) = stamp_and_timeout(&group.target);
        let items = group.indexes.iter().map(|index| &items[*index]);
        let items = items.map(|item| pb::BatchItem {
            key: item.key.clone(),
            value: item.value.clone(),
        });
        let request = pb::BatchRequest {
            stamp,
            items: items.collect(),
            timeout_ms,
        };
        let channel = match self.channel(&group.target) {
            Ok(channel) => channel,
            Err(error) => return all(count, || not_reached(group, error.to_string())),
        };
        let call = async {
            let Via::Import(empty) = via else {
                return crate::wire::stub(channel).batch(request).await;
            };
            let positions = request
                .items
                .iter()
                .filter_map(|item| Some(empty?.position_of(&item.key)));
            let request = pb::ImportKeysRequest {
                empty_at: positions.collect(),
                batch: Some(request),
            };
            let mut stub = ExportClient::new(channel).max_encoding_message_size(MAX_MESSAGE_BYTES);
            stub.import_keys(request).await
        };
        let response = match timeout_at(group.target.deadline, call).await {
            Ok(Err(status))
                if status.code() == tonic::Code::Unimplemented && matches!(via, Via::Import(_)) =>
            {
                let cause = Cause::invalid("NodeTooOld", "the node cannot import keys; upgrade it");
                return all(count, || {
                    rejected(group, cause.clone().at(group.target.stamp.epoch))
                });
            }
            Ok(Ok(response)) => response.into_inner(),
            Ok(Err(status)) => {
                if let Some(denied @ Cause::Invalid { .. }) = refused_at_gate(&status) {
                    let refused = denied.at(group.target.stamp.epoch);
                    return all(count, || rejected(group, refused.clone()));
                }
                return match classify_status(&status) {
                    annulus_client::CallError::Unavailable(text) => {
                        all(count, || not_reached(group, text.to_string()))
                    }
                    error => all(count, || unknown_outcome(group, &error.to_string())),
                };
            }
            Err(_) => {
                let what = "no response before the deadline";
                return all(count, || unknown_outcome(group, what));
            }
        };
        self.refresh_if_behind(&group.target, response.epoch);
        if response.results.len() != count {
            let found = response.results.len();
            let what = format!("received {found} results for {count} writes");
            return all(count, || unknown_outcome(group, &what));
        }
        let epoch = Epoch(response.epoch);
        response
            .results
            .into_iter()
            .map(|result| outcome(group, result, epoch))
            .collect()
    }
}

/// Whether a write with this result is retried.
fn should_retry(result: Option<&Outcome>, idempotent: bool) -> bool {
    match result {
        Some(Err(error @ (Error::RefusedWrite { .. } | Error::NotReached { .. }))) => {
            error.is_retryable()
        }
        Some(Err(Error::Unknown(_))) => idempotent,
        Some(Ok(_) | Err(_)) | None => false,
    }
}

fn outcome(group: &OwnerBatch, result: pb::WriteResult, epoch: Epoch) -> Outcome {
    match result.result {
        Some(pb::write_result::Result::Written(version)) => Ok(Written {
            version: version.into(),
            epoch,
        }),
        Some(pb::write_result::Result::Refused(refused)) => rejected(group, refused.into()),
        None => Err(Error::Unknown("the node's response is empty".to_owned())),
    }
}

fn rejected(group: &OwnerBatch, refused: Refused) -> Outcome {
    if let Cause::Unknown(text) = &refused.cause {
        return unknown_outcome(group, text);
    }
    Err(Error::RefusedWrite {
        node: group.target.node_id.clone(),
        endpoint: group.target.endpoint.clone(),
        refused,
    })
}

fn not_reached(group: &OwnerBatch, why: String) -> Outcome {
    Err(Error::NotReached {
        node: group.target.node_id.clone(),
        endpoint: group.target.endpoint.clone(),
        why,
    })
}

fn unknown_outcome(group: &OwnerBatch, what: &str) -> Outcome {
    let (node, endpoint) = (&group.target.node_id, &group.target.endpoint);
    Err(Error::Unknown(format!("{node} at {endpoint}: {what}")))
}

fn all(count: usize, outcome: impl Fn() -> Outcome) -> Vec<Outcome> {
    (0..count).map(|_| outcome()).collect()
}
