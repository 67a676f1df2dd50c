//! Sends queued reads in batches and hands each result to its caller.

use std::sync::Arc;

use annulus_proto::v1::{self, slot_read::Read, slot_result::Outcome};
use tokio::sync::oneshot;
use tonic::Status;

use super::{MAX_READS, kind};
use crate::{
    context::{
        Shared,
        throttle::{
            StreamPermit,
            reads::{Kind, Queued, Route},
        },
    },
    peer::{
        detour::Peer,
        fetch::{FetchError, Source},
    },
};

/// Batches of tails, or of digests, in flight to one peer.
const IN_FLIGHT: usize = 2;

impl Shared {
    /// Runs `read` in a batch. `None` means that the caller must use the per-slot RPC.
    ///
    /// A batch of copies counts as one stream. Each caller holds the stream permit until the store has
    /// accepted its records, which bounds memory.
    pub(crate) async fn batched(
        self: &Arc<Self>,
        source: &Source,
        read: Read,
    ) -> Result<Option<(Outcome, Option<StreamPermit>)>, FetchError> {
        let route = Route {
            node: source.node.clone(),
            endpoint: source.endpoint.clone(),
            kind: kind(&read),
        };
        let senders = match route.kind {
            Kind::Copy => self.config.copy_limits.streams_per_source.get(),
            Kind::Tail | Kind::Digest => IN_FLIGHT,
        };
        let peer = self.asked(source)?;
        let (reply, result) = oneshot::channel();
        let queued = Queued { read, reply };
        if self.throttles.reads.push(&route, queued, senders) {
            tokio::spawn(send_queued(self.clone(), peer, route));
        }
        source.received(result.await.ok().transpose())
    }
}

/// Sends one batch after another until no caller waits on the route.
async fn send_queued(shared: Arc<Shared>, mut peer: Peer, route: Route) {
    let throttles = &shared.throttles;
    let mut batch = Vec::new();
    loop {
        let turn = match route.kind {
            Kind::Copy => Some(throttles.stream_permit_in(&route.node).await),
            Kind::Tail | Kind::Digest => None,
        };
        throttles.reads.fill(&route, &mut batch, MAX_READS);
        if batch.is_empty() {
            return;
        }
        let reads = batch.iter().map(|queued| v1::SlotRead {
            read: Some(queued.read.clone()),
        });
        let request = v1::ReadBatchRequest {
            reads: reads.collect(),
            max_bytes: throttles.batch_bytes(turn.is_some()),
        };
        let read = async {
            if route.kind == Kind::Copy {
                shared.read_clock(&route.node, &mut peer).await?;
            }
            peer.read_batch(request).await
        };
        let response = tokio::select! {
            biased;
            response = read => response,
            // A frozen peer must not hold the stream permit after its slots have failed over.
            () = abandoned(&mut batch) => continue,
        };
        match response.and_then(|response| results(response.into_inner(), batch.len())) {
            Ok(results) => {
                for (queued, result) in batch.drain(..results.len()).zip(results) {
                    let _gone = queued.reply.send(match result.outcome {
                        None => continue,
                        Some(Outcome::Error(error)) => {
                            Err(Status::new(error.code.into(), error.message))
                        }
                        Some(outcome) => Ok((outcome, turn.clone())),
                    });
                }
            }
            Err(status) => {
                for queued in batch.drain(..) {
                    let _gone = queued.reply.send(Err(status.clone()));
                }
                // Send the queued reads to the per-slot RPC instead of failing them batch by batch.
                throttles.reads.clear(&route);
            }
        }
    }
}

async fn abandoned(batch: &mut [Queued]) {
    for queued in batch {
        queued.reply.closed().await;
    }
}

fn results(response: v1::ReadBatchResponse, reads: usize) -> Result<Vec<v1::SlotResult>, Status> {
    let count = response.results.len();
    if !(1..=reads).contains(&count) {
        let message = format!("the response has {count} results, expected 1 to {reads}");
        return Err(Status::internal(message));
    }
    Ok(response.results)
}
