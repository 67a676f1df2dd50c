//! The gRPC service through which movers and other nodes reach this node.

use std::sync::Arc;

use tonic::{Request, Response, Status};
use tracing::{debug, warn};

use super::{Node, Order};
use crate::{
    error::{StepResult, storage_failed},
    transfer,
    wire::{self, Step, shard_server},
};

/// A batch of changes and a page of rows can each end with a value of the greatest size, and a digest can list
/// every tracked key.
pub(crate) const MAX_MESSAGE_BYTES: usize = 256 << 20;

pub(crate) struct Service(pub(crate) Arc<Node>);

impl Service {
    async fn perform(&self, request: wire::StepRequest) -> StepResult<Option<wire::Records>> {
        let order = Arc::new(Order::try_from(request)?);
        let (step, token, slots) = (order.step.as_str_name(), order.token, order.slots.len());
        if let Err(error) = Box::pin(self.0.step(&order)).await {
            warn!(step, %token, slots, %error, "a step failed");
            return Err(error);
        }
        debug!(step, %token, slots, "a step is done");
        let records = self.0.records();
        if matches!(order.step, Step::Survey | Step::Track) {
            order.check_token(&records)?;
            return Ok(Some(records.message(order.scope.iter().copied())));
        }
        Ok(None)
    }

    fn check_identity(&self, address: &wire::Address) -> Result<(), Status> {
        let checked = self.0.records().check_identity(address);
        checked.map_err(|error| Status::failed_precondition(error.message))
    }
}

#[tonic::async_trait]
impl shard_server::Shard for Service {
    async fn step(
        &self,
        request: Request<wire::StepRequest>,
    ) -> Result<Response<wire::StepResponse>, Status> {
        let mut response = wire::StepResponse::default();
        match self.perform(request.into_inner()).await {
            Ok(records) => response.records = records,
            Err(error) => response.failure = Some(error.into()),
        }
        Ok(Response::new(response))
    }

    async fn inspect(
        &self,
        request: Request<wire::Address>,
    ) -> Result<Response<wire::Records>, Status> {
        self.check_identity(request.get_ref())?;
        let records = self.0.records();
        Ok(Response::new(wire::Records {
            awaits_map: self.0.awaits_map(),
            ..records.message(records.all_slots())
        }))
    }

    async fn measure(
        &self,
        request: Request<wire::Address>,
    ) -> Result<Response<wire::Sizes>, Status> {
        self.check_identity(request.get_ref())?;
        let measured = async {
            let (records, mut sizes) = (self.0.records(), wire::Sizes::default());
            // One call per slot, so that the work stops when the mover gives up.
            for slot in records
                .all_slots()
                .filter(|slot| records.get(*slot).is_serving())
            {
                let bytes =
                    move |node: &Node| node.storage.slot_bytes(slot).map_err(storage_failed);
                sizes
                    .slots
                    .insert(slot.0, self.0.without_priority(bytes).await?);
            }
            sizes.room_bytes = self
                .0
                .blocking(|node| Ok(node.storage.room_bytes()))
                .await?;
            StepResult::Ok(sizes)
        };
        let sizes = measured
            .await
            .map_err(|error| Status::internal(error.message))?;
        Ok(Response::new(sizes))
    }

    async fn probe(
        &self,
        request: Request<wire::ProbeRequest>,
    ) -> Result<Response<wire::ProbeResponse>, Status> {
        self.0.probe(request.into_inner()).await.map(Response::new)
    }

    async fn read(
        &self,
        request: Request<wire::ReadRequest>,
    ) -> Result<Response<wire::ReadResponse>, Status> {
        let response = transfer::serve(&self.0, request.into_inner()).await;
        Ok(Response::new(response.unwrap_or_else(|error| {
            wire::ReadResponse {
                failure: Some(error.into()),
                ..Default::default()
            }
        })))
    }
}
