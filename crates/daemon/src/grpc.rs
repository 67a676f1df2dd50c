//! `grpc.health.v1`, served from the same state as the HTTP probes.

use futures::{StreamExt, stream::BoxStream};
use tonic::{Request, Response, Status};
use tonic_health::pb::{
    HealthCheckRequest, HealthCheckResponse,
    health_check_response::ServingStatus,
    health_server::{self, HealthServer},
};

use crate::health::{Health, Probe, State};

impl Health {
    /// The gRPC health service. It knows `liveness` and `readiness`; the empty name means readiness.
    #[must_use]
    pub fn service(&self) -> HealthServer<Self> {
        HealthServer::new(self.clone())
    }
}

fn probe(request: &HealthCheckRequest) -> Result<Probe, Status> {
    match request.service.as_str() {
        "" | "readiness" => Ok(State::readiness),
        "liveness" => Ok(State::liveness),
        _ => Err(Status::not_found(
            "unknown service; use liveness or readiness",
        )),
    }
}

fn response(probe: Probe, state: &State) -> HealthCheckResponse {
    let status = probe(state).map_or(ServingStatus::NotServing, |()| ServingStatus::Serving);
    HealthCheckResponse {
        status: status.into(),
    }
}

#[tonic::async_trait]
impl health_server::Health for Health {
    type WatchStream = BoxStream<'static, Result<HealthCheckResponse, Status>>;

    async fn check(
        &self,
        request: Request<HealthCheckRequest>,
    ) -> Result<Response<HealthCheckResponse>, Status> {
        let probe = probe(request.get_ref())?;
        Ok(Response::new(response(probe, &self.state.borrow())))
    }

    async fn watch(
        &self,
        request: Request<HealthCheckRequest>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        let probe = probe(request.get_ref())?;
        let start = (self.state.subscribe(), None);
        let changes = futures::stream::unfold(start, move |(mut states, sent)| async move {
            let changed =
                states.wait_for(|state| state.stopping || sent != Some(response(probe, state)));
            let next = response(probe, &*changed.await.ok()?);
            (sent != Some(next)).then_some((Ok(next), (states, Some(next))))
        });
        Ok(Response::new(changes.boxed()))
    }
}
