//! The admin client against slow, dead and misbehaving servers.

use std::{
    sync::{
        Arc, Mutex,
        atomic::{AtomicUsize, Ordering},
    },
    time::{Duration, Instant},
};

use annulus_client::{AdminClient, AdminConfig, AdminError, Dial, DialSettings, admin::Read};
use annulus_proto::v1;
use annulus_ring::{ClusterId, Epoch, RingName};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpListener,
    task::JoinHandle,
};
use tokio_stream::wrappers::TcpListenerStream;
use tonic::{Code, Request, Response, Status, service::Routes};

use crate::{
    rings::{RING, bytes, damaged},
    stub::{CLOSED_ENDPOINT, black_hole, closed_port, until},
};

mod clusters;

/// The cluster of a new stub server.
const OURS: ClusterId = ClusterId(7);

type Join = dyn Fn(usize) -> Result<v1::MutationResponse, Status> + Send + Sync;
type Snapshots = dyn Fn(v1::GetSnapshotRequest) -> Result<v1::SnapshotBytes, Status> + Send + Sync;

/// An admin service that answers `GetSnapshot` through `snapshots`.
pub fn snapshot_service(snapshots: Arc<Snapshots>) -> Routes {
    Routes::new(v1::admin_server::AdminServer::new(Admin::new(
        Arc::new(done),
        snapshots,
    )))
}

/// A stub admin server that responds through a closure, which receives the call's number.
#[derive(Clone)]
struct Admin {
    calls: Arc<AtomicUsize>,
    ids: Arc<Mutex<Vec<bytes::Bytes>>>,
    join: Arc<Join>,
    snapshots: Arc<Snapshots>,
    /// `None` makes a status read fail as it does on an uninitialized server.
    cluster: Arc<Mutex<Option<ClusterId>>>,
    /// The endpoints in a linearizable status. Without any, that read fails.
    servers: Arc<Mutex<Vec<String>>>,
    /// What each status read has asked to learn about the rings.
    details: Arc<Mutex<Vec<v1::RingDetail>>>,
}

impl Admin {
    fn new(join: Arc<Join>, snapshots: Arc<Snapshots>) -> Self {
        Self {
            calls: Arc::default(),
            ids: Arc::default(),
            join,
            snapshots,
            cluster: Arc::new(Mutex::new(Some(OURS))),
            servers: Arc::default(),
            details: Arc::default(),
        }
    }

    async fn start(
        join: impl Fn(usize) -> Result<v1::MutationResponse, Status> + Send + Sync + 'static,
    ) -> (Self, String, JoinHandle<()>) {
        Self::serve(Arc::new(join), bytes(3)).await
    }

    async fn serve(join: Arc<Join>, snapshot: v1::SnapshotBytes) -> (Self, String, JoinHandle<()>) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let admin = Self::new(join, Arc::new(move |_| Ok(snapshot.clone())));
        let serving = tonic::transport::Server::builder()
            .add_service(v1::admin_server::AdminServer::new(admin.clone()))
            .serve_with_incoming(TcpListenerStream::new(listener));
        (
            admin,
            address,
            tokio::spawn(async move { serving.await.unwrap() }),
        )
    }

    fn calls(&self) -> usize {
        self.calls.load(Ordering::Relaxed)
    }

    fn mutate(&self, id: bytes::Bytes) -> Result<Response<v1::MutationResponse>, Status> {
        self.ids.lock().unwrap().push(id);
        let call = self.calls.fetch_add(1, Ordering::Relaxed);
        Ok(Response::new((self.join)(call)?))
    }
}

type Answer<T> = Result<Response<T>, Status>;

#[tonic::async_trait]
impl v1::admin_server::Admin for Admin {
    async fn init_cluster(
        &self,
        _: Request<v1::InitClusterRequest>,
    ) -> Answer<v1::InitClusterResponse> {
        self.mutate(bytes::Bytes::new())?;
        Ok(Response::new(v1::InitClusterResponse {
            feature_level: 0,
            cluster_id: vec![7; 16].into(),
        }))
    }
    async fn get_cluster_status(
        &self,
        request: Request<v1::ClusterStatusRequest>,
    ) -> Answer<v1::ClusterStatus> {
        self.details.lock().unwrap().push(request.get_ref().rings());
        let cluster = *self.cluster.lock().unwrap();
        let servers = self.servers.lock().unwrap().clone();
        if request.into_inner().mode() != v1::ReadMode::Local && servers.is_empty() {
            return Err(match cluster {
                Some(_) => Status::unavailable("no leader: 1 of 3 servers reachable"),
                None => annulus_proto::grpc::error(
                    Code::Unavailable,
                    "NotInitialised",
                    "no cluster",
                    [].into(),
                ),
            });
        }
        let servers = servers
            .into_iter()
            .map(|endpoint| v1::cluster_status::Server {
                endpoint,
                ..Default::default()
            });
        let cluster_id = cluster.map(|id| annulus_proto::convert::id128_bytes(id.0));
        Ok(Response::new(v1::ClusterStatus {
            leader_id: 1,
            cluster_id: cluster_id.unwrap_or_default(),
            servers: servers.collect(),
            ..v1::ClusterStatus::default()
        }))
    }
    async fn get_upgrade_status(
        &self,
        _: Request<v1::UpgradeStatusRequest>,
    ) -> Answer<v1::UpgradeStatus> {
        Err(Status::unimplemented(""))
    }
    async fn finalize_upgrade(
        &self,
        _: Request<v1::FinalizeUpgradeRequest>,
    ) -> Answer<v1::FinalizeUpgradeResponse> {
        Err(Status::unimplemented(""))
    }
    async fn verify_state(
        &self,
        _: Request<v1::VerifyStateRequest>,
    ) -> Answer<v1::VerifyStateResponse> {
        Err(Status::unimplemented(""))
    }
    async fn get_slots_at_risk(
        &self,
        _: Request<v1::SlotsAtRiskRequest>,
    ) -> Answer<v1::SlotsAtRisk> {
        Err(Status::unimplemented(""))
    }
    async fn list_changes(
        &self,
        _: Request<v1::ListChangesRequest>,
    ) -> Answer<v1::ListChangesResponse> {
        Err(Status::unimplemented(""))
    }
    async fn wait_change(&self, _: Request<v1::WaitChangeRequest>) -> Answer<v1::ChangeStatus> {
        Err(Status::unimplemented(""))
    }
    async fn create_ring(
        &self,
        request: Request<v1::CreateRingRequest>,
    ) -> Answer<v1::MutationResponse> {
        self.mutate(request.into_inner().request_id)
    }
    async fn found_ring(
        &self,
        request: Request<v1::FoundRingRequest>,
    ) -> Answer<v1::MutationResponse> {
        self.mutate(request.into_inner().request_id)
    }
    async fn list_rings(&self, _: Request<v1::ListRingsRequest>) -> Answer<v1::ListRingsResponse> {
        self.mutate(bytes::Bytes::new())?;
        Ok(Response::new(v1::ListRingsResponse::default()))
    }
    async fn get_ring(&self, request: Request<v1::GetRingRequest>) -> Answer<v1::RingStatus> {
        let ring = request.into_inner().ring;
        Ok(Response::new(v1::RingStatus {
            ring,
            ..v1::RingStatus::default()
        }))
    }
    async fn join_node(
        &self,
        request: Request<v1::JoinNodeRequest>,
    ) -> Answer<v1::MutationResponse> {
        self.mutate(request.into_inner().request_id)
    }
    async fn drain_node(
        &self,
        request: Request<v1::DrainNodeRequest>,
    ) -> Answer<v1::MutationResponse> {
        self.mutate(request.into_inner().request_id)
    }
    async fn replace_node(
        &self,
        request: Request<v1::ReplaceNodeRequest>,
    ) -> Answer<v1::MutationResponse> {
        self.mutate(request.into_inner().request_id)
    }
    async fn remove_node(
        &self,
        request: Request<v1::RemoveNodeRequest>,
    ) -> Answer<v1::MutationResponse> {
        self.mutate(request.into_inner().request_id)
    }
    async fn set_zone(&self, request: Request<v1::SetZoneRequest>) -> Answer<v1::MutationResponse> {
        self.mutate(request.into_inner().request_id)
    }
    async fn drain_zone(
        &self,
        request: Request<v1::DrainZoneRequest>,
    ) -> Answer<v1::MutationResponse> {
        self.mutate(request.into_inner().request_id)
    }
    async fn set_replication(
        &self,
        request: Request<v1::SetReplicationRequest>,
    ) -> Answer<v1::MutationResponse> {
        self.mutate(request.into_inner().request_id)
    }
    async fn pin_ranges(&self, request: Request<v1::PinRequest>) -> Answer<v1::MutationResponse> {
        self.mutate(request.into_inner().request_id)
    }
    async fn unpin_ranges(
        &self,
        request: Request<v1::UnpinRequest>,
    ) -> Answer<v1::MutationResponse> {
        self.mutate(request.into_inner().request_id)
    }
    async fn maintain_node(
        &self,
        request: Request<v1::MaintainRequest>,
    ) -> Answer<v1::MutationResponse> {
        self.mutate(request.into_inner().request_id)
    }
    async fn ok_to_restart(
        &self,
        _request: Request<v1::OkToRestartRequest>,
    ) -> Answer<v1::OkToRestartResponse> {
        Err(Status::unimplemented("not asked here"))
    }
    async fn discard_retained(
        &self,
        request: Request<v1::DiscardRetainedRequest>,
    ) -> Answer<v1::MutationResponse> {
        self.mutate(request.into_inner().request_id)
    }
    async fn set_balance(
        &self,
        request: Request<v1::SetBalanceRequest>,
    ) -> Answer<v1::MutationResponse> {
        self.mutate(request.into_inner().request_id)
    }
    async fn get_balance(&self, _: Request<v1::GetBalanceRequest>) -> Answer<v1::BalanceStatus> {
        Err(Status::unimplemented("not asked here"))
    }
    async fn declare_node(
        &self,
        request: Request<v1::DeclareNodeRequest>,
    ) -> Answer<v1::MutationResponse> {
        self.mutate(request.into_inner().request_id)
    }
    async fn set_availability(
        &self,
        request: Request<v1::SetAvailabilityRequest>,
    ) -> Answer<v1::MutationResponse> {
        self.mutate(request.into_inner().request_id)
    }
    async fn set_owner(
        &self,
        request: Request<v1::SetOwnerRequest>,
    ) -> Answer<v1::MutationResponse> {
        self.mutate(request.into_inner().request_id)
    }
    async fn set_move_limit(
        &self,
        request: Request<v1::SetMoveLimitRequest>,
    ) -> Answer<v1::MutationResponse> {
        self.mutate(request.into_inner().request_id)
    }
    async fn even_owners(
        &self,
        request: Request<v1::EvenOwnersRequest>,
    ) -> Answer<v1::MutationResponse> {
        self.mutate(request.into_inner().request_id)
    }
    async fn begin_recovery(
        &self,
        request: Request<v1::BeginRecoveryRequest>,
    ) -> Answer<v1::MutationResponse> {
        self.mutate(request.into_inner().request_id)
    }
    async fn set_self_service(
        &self,
        request: Request<v1::SetSelfServiceRequest>,
    ) -> Answer<v1::MutationResponse> {
        self.mutate(request.into_inner().request_id)
    }
    async fn set_auto_remove(
        &self,
        request: Request<v1::AutoRemoveRequest>,
    ) -> Answer<v1::MutationResponse> {
        self.mutate(request.into_inner().request_id)
    }

    async fn set_liveness(
        &self,
        request: Request<v1::SetLivenessRequest>,
    ) -> Answer<v1::MutationResponse> {
        self.mutate(request.into_inner().request_id)
    }
    async fn add_server(
        &self,
        _request: Request<v1::AddServerRequest>,
    ) -> Answer<v1::ServerChangeResponse> {
        Err(Status::unimplemented("not asked here"))
    }
    async fn remove_server(
        &self,
        _request: Request<v1::RemoveServerRequest>,
    ) -> Answer<v1::ServerChangeResponse> {
        Err(Status::unimplemented("not asked here"))
    }
    async fn replace_server(
        &self,
        _request: Request<v1::ReplaceServerRequest>,
    ) -> Answer<v1::ServerChangeResponse> {
        Err(Status::unimplemented("not asked here"))
    }
    async fn set_server_address(
        &self,
        _request: Request<v1::SetServerAddressRequest>,
    ) -> Answer<v1::ServerChangeResponse> {
        Err(Status::unimplemented("not asked here"))
    }
    async fn transfer_leadership(
        &self,
        _request: Request<v1::TransferLeadershipRequest>,
    ) -> Answer<v1::ServerChangeResponse> {
        Err(Status::unimplemented("not asked here"))
    }
    async fn revoke_identity(
        &self,
        _request: Request<v1::IdentityRequest>,
    ) -> Answer<v1::MutationResponse> {
        Err(Status::unimplemented("not asked here"))
    }
    async fn restore_identity(
        &self,
        _request: Request<v1::IdentityRequest>,
    ) -> Answer<v1::MutationResponse> {
        Err(Status::unimplemented("not asked here"))
    }
    async fn list_revoked(
        &self,
        _request: Request<v1::ListRevokedRequest>,
    ) -> Answer<v1::ListRevokedResponse> {
        Err(Status::unimplemented("not asked here"))
    }
    async fn list_audit(
        &self,
        _request: Request<v1::ListAuditRequest>,
    ) -> Answer<v1::ListAuditResponse> {
        Err(Status::unimplemented("not asked here"))
    }
    async fn delete_ring(
        &self,
        request: Request<v1::DeleteRingRequest>,
    ) -> Answer<v1::MutationResponse> {
        self.mutate(request.into_inner().request_id)
    }
    async fn forget_node(
        &self,
        request: Request<v1::ForgetNodeRequest>,
    ) -> Answer<v1::MutationResponse> {
        self.mutate(request.into_inner().request_id)
    }
    async fn plan_repartition(
        &self,
        _: Request<v1::PlanRepartitionRequest>,
    ) -> Answer<v1::RepartitionPlan> {
        Err(Status::unimplemented(""))
    }
    async fn abort_repartition(
        &self,
        request: Request<v1::AbortRepartitionRequest>,
    ) -> Answer<v1::MutationResponse> {
        self.mutate(request.into_inner().request_id)
    }
    async fn run_node_task(&self, _: Request<v1::NodeTaskRequest>) -> Answer<v1::NodeTaskResponse> {
        Err(Status::unimplemented(""))
    }
    async fn set_warm_up(
        &self,
        request: Request<v1::SetWarmUpRequest>,
    ) -> Answer<v1::MutationResponse> {
        self.mutate(request.into_inner().request_id)
    }
    async fn set_retention(
        &self,
        request: Request<v1::SetRetentionRequest>,
    ) -> Answer<v1::MutationResponse> {
        self.mutate(request.into_inner().request_id)
    }
    async fn get_recovery(
        &self,
        _request: Request<v1::GetRecoveryRequest>,
    ) -> Answer<v1::RecoveryStatus> {
        Err(Status::unimplemented("not asked here"))
    }
    async fn adopt_ring(
        &self,
        request: Request<v1::AdoptRingRequest>,
    ) -> Answer<v1::MutationResponse> {
        self.mutate(request.into_inner().request_id)
    }
    type SaveBackupStream = tokio_stream::Empty<Result<v1::BackupChunk, Status>>;
    async fn save_backup(
        &self,
        _request: Request<v1::SaveBackupRequest>,
    ) -> Answer<Self::SaveBackupStream> {
        Err(Status::unimplemented("not asked here"))
    }
    async fn convert_ring(
        &self,
        request: Request<v1::ConvertRequest>,
    ) -> Answer<v1::MutationResponse> {
        self.mutate(request.into_inner().request_id)
    }
    async fn set_weight(
        &self,
        request: Request<v1::SetWeightRequest>,
    ) -> Answer<v1::MutationResponse> {
        self.mutate(request.into_inner().request_id)
    }
    async fn pause_ring(&self, request: Request<v1::BrakeRequest>) -> Answer<v1::MutationResponse> {
        self.mutate(request.into_inner().request_id)
    }
    async fn hold_ring(&self, request: Request<v1::BrakeRequest>) -> Answer<v1::MutationResponse> {
        self.mutate(request.into_inner().request_id)
    }
    async fn abort_change(
        &self,
        request: Request<v1::AbortChangeRequest>,
    ) -> Answer<v1::MutationResponse> {
        self.mutate(request.into_inner().request_id)
    }
    async fn settle_transition(
        &self,
        request: Request<v1::SettleRequest>,
    ) -> Answer<v1::MutationResponse> {
        self.mutate(request.into_inner().request_id)
    }
    async fn make_plan(
        &self,
        request: Request<v1::MakePlanRequest>,
    ) -> Answer<v1::MutationResponse> {
        self.mutate(request.into_inner().request_id)
    }
    async fn commit_plan(&self, request: Request<v1::PlanRequest>) -> Answer<v1::MutationResponse> {
        self.mutate(request.into_inner().request_id)
    }
    async fn drop_plan(&self, request: Request<v1::PlanRequest>) -> Answer<v1::MutationResponse> {
        self.mutate(request.into_inner().request_id)
    }
    async fn list_plans(&self, _: Request<v1::ListPlansRequest>) -> Answer<v1::ListPlansResponse> {
        Ok(Response::new(v1::ListPlansResponse::default()))
    }
    async fn get_plan(&self, _: Request<v1::GetPlanRequest>) -> Answer<v1::GetPlanResponse> {
        Ok(Response::new(v1::GetPlanResponse::default()))
    }
    async fn explain_range(
        &self,
        _: Request<v1::ExplainRangeRequest>,
    ) -> Answer<v1::ExplainRangeResponse> {
        Ok(Response::new(v1::ExplainRangeResponse::default()))
    }
    async fn explain_change(
        &self,
        _: Request<v1::ExplainChangeRequest>,
    ) -> Answer<v1::ExplainChangeResponse> {
        let mut change = v1::ChangeStatus::default();
        change.set_state(match self.calls.fetch_add(1, Ordering::Relaxed) {
            0 => v1::ChangeState::Running,
            _ => v1::ChangeState::Done,
        });
        Ok(Response::new(v1::ExplainChangeResponse {
            change: Some(change),
            ..Default::default()
        }))
    }
    async fn why_kept(&self, _: Request<v1::WhyKeptRequest>) -> Answer<v1::WhyKeptResponse> {
        Ok(Response::new(v1::WhyKeptResponse::default()))
    }
    async fn get_snapshot(
        &self,
        request: Request<v1::GetSnapshotRequest>,
    ) -> Answer<v1::GetSnapshotResponse> {
        let snapshot = Some((self.snapshots)(request.into_inner())?);
        Ok(Response::new(v1::GetSnapshotResponse {
            snapshot,
            ..Default::default()
        }))
    }
    async fn get_decoded_snapshot(
        &self,
        _: Request<v1::GetDecodedSnapshotRequest>,
    ) -> Answer<v1::DecodedSnapshot> {
        Ok(Response::new(v1::DecodedSnapshot::default()))
    }
    async fn list_epochs(
        &self,
        _: Request<v1::ListEpochsRequest>,
    ) -> Answer<v1::ListEpochsResponse> {
        Ok(Response::new(v1::ListEpochsResponse::default()))
    }
}

fn done(call: usize) -> Result<v1::MutationResponse, Status> {
    Ok(v1::MutationResponse {
        change_id: call as u64 + 1,
        ..v1::MutationResponse::default()
    })
}

/// A client with bounds short enough for tests; `seed` picks which endpoint comes first.
fn client(endpoints: &[&str], seed: u64) -> AdminClient {
    let config = AdminConfig {
        deadline: Duration::from_secs(3),
        try_timeout: Duration::from_millis(500),
        patience: Duration::from_millis(50),
        pause: (Duration::from_millis(10), Duration::from_millis(50)),
        seed: Some(seed),
        ..AdminConfig::new(endpoints.iter().map(|text| text.parse().unwrap()).collect())
    };
    AdminClient::start(config).unwrap()
}

fn join() -> v1::JoinNodeRequest {
    v1::JoinNodeRequest {
        ring: RING.into(),
        node: "d".into(),
        ..v1::JoinNodeRequest::default()
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn unresponsive_server_delays_a_call_only_by_the_hedging_delay() {
    let (_keep, hole) = black_hole().await;
    let (admin, good, _server) = Admin::start(done).await;
    *admin.servers.lock().unwrap() = vec![hole.clone(), good.clone()];
    // Vary the seed so that each server is tried first in some run.
    for seed in 0..6 {
        let client = client(&[&hole, &good], seed);
        let begun = Instant::now();
        client.join_node(join()).await.unwrap();
        assert_eq!(
            client.cluster_status(Read::Local).await.unwrap().leader_id,
            1
        );
        client
            .ring(&RingName::new(RING).unwrap(), Read::Linearizable)
            .await
            .unwrap();
        assert!(
            begun.elapsed() < Duration::from_secs(2),
            "{:?}",
            begun.elapsed()
        );
    }
}

/// Starts an HTTP/1.1 and HTTP/2 server that returns a page for every request.
async fn web_server() -> (String, JoinHandle<()>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let app = axum::Router::new().fallback(|| async { "hello" });
    (
        address,
        tokio::spawn(async move { axum::serve(listener, app).await.unwrap() }),
    )
}

/// Starts an HTTP/1.1-only server, which rejects the HTTP/2 preface as a bad request.
async fn old_web_server() -> (String, JoinHandle<()>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let serving = async move {
        loop {
            let (mut stream, _) = listener.accept().await.unwrap();
            let mut preface = [0; 24];
            let _ = stream.read_exact(&mut preface).await;
            let _ = stream
                .write_all(b"HTTP/1.1 400 Bad Request\r\nconnection: close\r\n\r\n")
                .await;
        }
    };
    (address, tokio::spawn(serving))
}

#[tokio::test]
async fn endpoint_of_another_service_is_skipped_and_named_in_the_error() {
    let (_, good, _server) = Admin::start(done).await;
    let webs = [web_server().await, old_web_server().await];
    // A page over HTTP/2 could be a proxy's, which has passed the request on.
    for ((web, _server), may_be_done) in webs.iter().zip([true, false]) {
        for seed in 0..4 {
            client(&[web, &good], seed).join_node(join()).await.unwrap();
        }
        let error = client(&[web], 0)
            .cluster_status(Read::Local)
            .await
            .unwrap_err();
        let AdminError::Unavailable { tried, .. } = &error else {
            panic!("{error:?}")
        };
        assert_eq!(tried[0].0.as_str(), web);
        assert!(error.to_string().contains("not a gRPC server"), "{error}");
        let short = client(&[web], 0).with_deadline(Duration::from_millis(300));
        let error = short.join_node(join()).await.unwrap_err();
        let is_unavailable = matches!(error, AdminError::Unavailable { .. });
        assert_eq!(is_unavailable, !may_be_done, "{error:?}");
    }

    // A gRPC server without the admin service.
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let other = listener.local_addr().unwrap().to_string();
    let serving = tonic::transport::Server::builder()
        .add_routes(tonic::service::Routes::default())
        .serve_with_incoming(TcpListenerStream::new(listener));
    let _server = tokio::spawn(async move { serving.await.unwrap() });
    let short = client(&[&other], 0).with_deadline(Duration::from_millis(300));
    let error = short.join_node(join()).await.unwrap_err();
    assert!(matches!(error, AdminError::Unavailable { .. }), "{error:?}");
    assert!(error.is_unsupported(), "{error}");
}

#[tokio::test]
async fn error_lists_every_endpoint_when_all_servers_are_down() {
    let held = [closed_port(), closed_port(), closed_port()];
    let places = held.each_ref().map(|closed_port| closed_port.endpoint());
    let endpoints = places;
    let client = client(&endpoints, 0);
    for error in [
        client.cluster_status(Read::Linearizable).await.unwrap_err(),
        client
            .clone()
            .with_deadline(Duration::from_millis(300))
            .join_node(join())
            .await
            .unwrap_err(),
    ] {
        let AdminError::Unavailable { tried, .. } = &error else {
            panic!("{error:?}")
        };
        assert_eq!(tried.len(), 3);
        assert!(
            tried.iter().all(|(_, why)| why.contains("refused")),
            "{tried:?}"
        );
        assert!(
            places.iter().all(|place| error.to_string().contains(place)),
            "{error}"
        );
        assert!(error.is_retryable());
    }
}

#[tokio::test]
async fn without_quorum_a_linearizable_read_fails_and_a_local_read_succeeds() {
    let (_, address, _server) = Admin::start(done).await;
    let client = client(&[&address], 0);
    let error = client.cluster_status(Read::Linearizable).await.unwrap_err();
    assert!(error.to_string().contains("no leader: 1 of 3"), "{error}");
    assert!(client.cluster_status(Read::Local).await.is_ok());
}

#[tokio::test]
async fn mutation_outcome_is_unknown_when_the_server_never_responds() {
    let (_keep, hole) = black_hole().await;
    let client = client(&[&hole], 0).with_deadline(Duration::from_millis(300));
    let error = client.join_node(join()).await.unwrap_err();
    let AdminError::Unknown { tried } = &error else {
        panic!("{error:?}")
    };
    assert!(tried[0].1.contains("no answer within 300ms"), "{error}");
    // A read changes nothing, so its timeout is `Unavailable` instead of `Unknown`.
    let error = client.cluster_status(Read::Local).await.unwrap_err();
    assert!(matches!(error, AdminError::Unavailable { .. }), "{error:?}");
}

#[tokio::test]
async fn connect_timeout_is_reported_as_unavailable_not_unknown() {
    // Simulate dropped packets: the connector never finishes, so the connect timeout must fire.
    let dial = Dial::new(
        DialSettings {
            connect_timeout: Duration::from_millis(50),
            ..DialSettings::default()
        },
        |address| {
            address.connect_with_connector_lazy(tower::service_fn(|_: http::Uri| {
                std::future::pending::<
                    Result<hyper_util::rt::TokioIo<tokio::net::TcpStream>, std::io::Error>,
                >()
            }))
        },
    );
    let config = AdminConfig {
        dial,
        ..AdminConfig::new(vec!["192.0.2.1:7000".parse().unwrap()])
    };
    // `init_cluster` is not retried, so it fails after one connect timeout.
    let client = AdminClient::start(config).unwrap();
    let error = client
        .init_cluster([(1, "192.0.2.1:7000".parse().unwrap())])
        .await
        .unwrap_err();
    assert!(matches!(error, AdminError::Unavailable { .. }), "{error:?}");
}

#[tokio::test]
#[ignore = "slow"]
async fn long_lived_client_follows_a_dns_change() {
    let (wrong, stale, _first) = Admin::start(done).await;
    let (right, address, _second) = Admin::start(done).await;
    let resolved = Arc::new(Mutex::new(stale));
    let dns = resolved.clone();
    let dial = Dial::new(DialSettings::default(), move |_| {
        let address = format!("http://{}", dns.lock().unwrap());
        tonic::transport::Endpoint::from_shared(address)
            .unwrap()
            .connect_lazy()
    });
    let config = AdminConfig {
        dial,
        ..AdminConfig::new(vec![address.parse().unwrap()])
    };
    let client = AdminClient::start(config).unwrap();
    client.join_node(join()).await.unwrap();
    assert_eq!((wrong.calls(), right.calls()), (1, 0));
    *resolved.lock().unwrap() = address;
    let followed = async {
        while right.calls() == 0 {
            client.join_node(join()).await.unwrap();
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(30), followed)
        .await
        .unwrap();
}

#[tokio::test]
async fn mutation_retries_reuse_the_request_id() {
    let (admin, address, _server) = Admin::start(|call| match call {
        0 => Err(Status::unavailable("no leader yet")),
        1 => Err(Status::deadline_exceeded(
            "proposed, and not committed in time",
        )),
        _ => done(call),
    })
    .await;
    let client = client(&[&address], 0);
    let answer = client.join_node(join()).await.unwrap();
    assert_eq!(answer.change_id, 3);
    let ids = admin.ids.lock().unwrap().clone();
    assert_eq!(ids.len(), 3);
    assert_eq!(ids[0].len(), 16);
    assert!(ids.iter().all(|id| *id == ids[0]));
    // The next mutation gets a new request ID.
    client.join_node(join()).await.unwrap();
    assert_ne!(admin.ids.lock().unwrap()[3], ids[0]);
    // A request ID supplied by the caller is kept.
    let own = client.request_id();
    client
        .join_node(v1::JoinNodeRequest {
            request_id: own.clone(),
            ..join()
        })
        .await
        .unwrap();
    assert_eq!(admin.ids.lock().unwrap()[4], own);
}

#[tokio::test]
async fn timed_out_mutation_stays_unknown_when_later_attempts_cannot_connect() {
    let (admin, address, server) =
        Admin::start(|_| Err(Status::deadline_exceeded("proposed, and not committed"))).await;
    let closed_port = closed_port();
    let client =
        client(&[&address, closed_port.endpoint()], 0).with_deadline(Duration::from_millis(500));
    let call = tokio::spawn(async move { client.join_node(join()).await });
    until("it was proposed", || admin.calls() > 0).await;
    server.abort();
    let error = call.await.unwrap().unwrap_err();
    assert!(matches!(error, AdminError::Unknown { .. }), "{error:?}");
}

#[tokio::test]
async fn only_successful_mutations_are_counted() {
    let (_admin, address, _server) = Admin::start(|call| match call {
        0 => Err(Status::invalid_argument("bad weight")),
        1 => Err(Status::unavailable("no leader yet")),
        _ => done(call),
    })
    .await;
    let counter = Arc::default();
    let client = client(&[&address], 0).with_mutation_counter(Arc::clone(&counter));
    client.join_node(join()).await.unwrap_err();
    client.join_node(join()).await.unwrap();
    assert_eq!(counter.load(std::sync::atomic::Ordering::Relaxed), 1);
}

#[tokio::test]
async fn a_rejected_call_is_not_retried_and_its_error_names_the_reason() {
    let (admin, address, _server) = Admin::start(|_| {
        let message = "node d never said hello; start its agent first";
        Err(annulus_proto::grpc::error(
            Code::FailedPrecondition,
            "NotRegistered",
            message,
            [].into(),
        ))
    })
    .await;
    let error = client(&[&address, CLOSED_ENDPOINT], 0)
        .join_node(join())
        .await
        .unwrap_err();
    let AdminError::Refused { name, .. } = &error else {
        panic!("{error:?}")
    };
    assert_eq!(name, "NotRegistered");
    assert!(error.to_string().contains("start its agent first"));
    assert_eq!(admin.calls(), 1);
}

#[tokio::test]
async fn uninitialized_cluster_is_reported_without_retries() {
    let not_yet = || {
        let message = "run `annulus cluster init`";
        Err(annulus_proto::grpc::error(
            Code::Unavailable,
            "NotInitialised",
            message,
            [].into(),
        ))
    };
    // One uninitialized server does not fail the call if another server knows the cluster.
    let (_, ignorant, _one) = Admin::start(move |_| not_yet()).await;
    let (_, knowing, _two) = Admin::start(done).await;
    client(&[&ignorant, &knowing], 0)
        .join_node(join())
        .await
        .unwrap();
    // If no server knows a cluster, each is tried only once.
    let (admin, address, _three) = Admin::start(move |_| not_yet()).await;
    let patient = client(&[&address], 0).with_deadline(Duration::from_secs(600));
    let error = patient.join_node(join()).await.unwrap_err();
    let AdminError::Refused { name, message, .. } = &error else {
        panic!("{error:?}")
    };
    assert_eq!(
        (&**name, &**message),
        ("NotInitialised", "run `annulus cluster init`")
    );
    assert_eq!(admin.calls(), 1);
}

#[tokio::test]
async fn cluster_init_is_not_retried_once_a_server_received_it() {
    let (slow, slow_at, _one) =
        Admin::start(|_| Err(Status::deadline_exceeded("voters did not answer"))).await;
    let dead = closed_port();
    let servers = || [(1, "127.0.0.1:7000".parse().unwrap())];
    for seed in 0..4 {
        let client = client(&[dead.endpoint(), &slow_at], seed);
        let error = client.init_cluster(servers()).await.unwrap_err();
        assert!(matches!(error, AdminError::Unknown { .. }), "{error:?}");
    }
    assert_eq!(slow.calls(), 4);
    let (_, good, _two) = Admin::start(done).await;
    for seed in 0..4 {
        let id = client(&[dead.endpoint(), &good], seed)
            .init_cluster(servers())
            .await
            .unwrap();
        assert_eq!(id.0, u128::from_be_bytes([7; 16]));
    }
}

#[tokio::test]
async fn admin_client_rejects_a_corrupt_snapshot() {
    let ring = RingName::new(RING).unwrap();
    let (_, good, _one) = Admin::start(done).await;
    let snapshot = client(&[&good], 0)
        .snapshot(&ring, None, Read::Local)
        .await
        .unwrap();
    assert_eq!(snapshot.epoch, Epoch(3));
    let (_, damage, word) = damaged(3).remove(0);
    let (_, bad, _two) = Admin::serve(Arc::new(done), damage).await;
    let error = client(&[&bad], 0)
        .snapshot(&ring, None, Read::Local)
        .await
        .unwrap_err();
    assert!(matches!(error, AdminError::Broken { .. }), "{error:?}");
    assert!(error.to_string().contains(word), "{error}");
}

#[tokio::test]
async fn a_read_retries_through_an_election() {
    let electing = annulus_proto::grpc::error(Code::Unavailable, "NoLeader", "wait", [].into());
    let respond = move |call| {
        if call < 8 {
            Err(electing.clone())
        } else {
            done(call)
        }
    };
    let (admin, address, _server) = Admin::start(respond).await;
    let client = client(&[&address], 0).with_deadline(Duration::from_secs(60));
    client.rings(Read::Linearizable).await.unwrap();
    assert!(admin.calls() > 8);
}

#[tokio::test]
async fn a_rate_limited_mutation_is_retried_only_if_an_earlier_attempt_may_have_succeeded() {
    let limited =
        annulus_proto::grpc::error(Code::ResourceExhausted, "RateLimited", "wait", [].into());
    let (_, address, _server) = Admin::start(move |call| match call {
        0 | 2 => Err(limited.clone()),
        1 => Err(Status::deadline_exceeded("not committed in time")),
        _ => done(call),
    })
    .await;
    let client = client(&[&address], 0).with_deadline(Duration::from_secs(60));
    let error = client.join_node(join()).await.unwrap_err();
    assert!(matches!(error, AdminError::Refused { .. }), "{error:?}");
    assert_eq!(client.join_node(join()).await.unwrap().change_id, 4);
}
