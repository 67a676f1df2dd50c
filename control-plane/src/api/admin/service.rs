//! Maps each RPC of the `Admin` service to its handler.

use annulus_proto::v1;
use tonic::{Request, Response, Status};

use super::{
    Admin, backup, change, cluster, explain, node, plan, recovery, ring, servers, upgrade, verify,
};
use crate::api::pass_on::Call;

type Reply<T> = Result<Response<T>, Status>;

macro_rules! service {
    (
        cluster_calls { $($rpc:ident($in:ident) -> $out:ident = $handler:path;)* }
        ring_calls { $($ring_rpc:ident($ring_in:ident) -> $ring_out:ident = $ring_handler:path;)* }
        ring_commands { $($command_rpc:ident($command_in:ident) = $decode:path;)* }
    ) => {
        #[tonic::async_trait]
        impl v1::admin_server::Admin for Admin {
            type SaveBackupStream = backup::Chunks;

            async fn save_backup(
                &self,
                request: Request<v1::SaveBackupRequest>,
            ) -> Reply<backup::Chunks> {
                let call = Call::by(&self.context, request.metadata());
                Ok(Response::new(backup::save(self, call, request.into_inner()).await?))
            }

            $(async fn $rpc(&self, request: Request<v1::$in>) -> Reply<v1::$out> {
                let call = Call::by(&self.context, request.metadata());
                Ok(Response::new($handler(self, call, request.into_inner()).await?))
            })*

            $(async fn $ring_rpc(&self, request: Request<v1::$ring_in>) -> Reply<v1::$ring_out> {
                let call = Call::by(&self.context, request.metadata());
                let request = request.into_inner();
                let ring = request.ring.clone();
                match $ring_handler(self, call, request).await {
                    Ok(response) => Ok(Response::new(response)),
                    Err(error) => Err(error.for_ring(&ring)),
                }
            })*

            $(async fn $command_rpc(
                &self,
                request: Request<v1::$command_in>,
            ) -> Reply<v1::MutationResponse> {
                let call = Call::by(&self.context, request.metadata());
                let request = request.into_inner();
                let command = $decode(&request)?;
                match self.change(call, &request.request_id, &request.ring, command).await {
                    Ok(response) => Ok(Response::new(response)),
                    Err(error) => Err(error.for_ring(&request.ring)),
                }
            })*
        }
    };
}

service! {
    // async fn(&Admin, Call, Request) -> Result<Response, ApiError>
    cluster_calls {
        init_cluster(InitClusterRequest) -> InitClusterResponse = cluster::init;
        get_cluster_status(ClusterStatusRequest) -> ClusterStatus = cluster::status;
        get_upgrade_status(UpgradeStatusRequest) -> UpgradeStatus = upgrade::status;
        finalize_upgrade(FinalizeUpgradeRequest) -> FinalizeUpgradeResponse = upgrade::finalize;
        verify_state(VerifyStateRequest) -> VerifyStateResponse = verify::verify;
        add_server(AddServerRequest) -> ServerChangeResponse = servers::add;
        remove_server(RemoveServerRequest) -> ServerChangeResponse = servers::remove;
        replace_server(ReplaceServerRequest) -> ServerChangeResponse = servers::replace;
        set_server_address(SetServerAddressRequest) -> ServerChangeResponse = servers::set_address;
        transfer_leadership(TransferLeadershipRequest) -> ServerChangeResponse = servers::transfer_leadership;
        list_rings(ListRingsRequest) -> ListRingsResponse = ring::list;
    }
    // The same signature, for requests that name a ring.
    ring_calls {
        found_ring(FoundRingRequest) -> MutationResponse = ring::bootstrap;
        convert_ring(ConvertRequest) -> MutationResponse = ring::convert;
        get_ring(GetRingRequest) -> RingStatus = ring::get;
        get_snapshot(GetSnapshotRequest) -> GetSnapshotResponse = ring::snapshot;
        list_epochs(ListEpochsRequest) -> ListEpochsResponse = ring::epochs;
        get_recovery(GetRecoveryRequest) -> RecoveryStatus = recovery::status;
        adopt_ring(AdoptRingRequest) -> MutationResponse = recovery::adopt;
        ok_to_restart(OkToRestartRequest) -> OkToRestartResponse = node::ok_to_restart;
        get_slots_at_risk(SlotsAtRiskRequest) -> SlotsAtRisk = node::slots_at_risk;
        list_changes(ListChangesRequest) -> ListChangesResponse = change::list;
        wait_change(WaitChangeRequest) -> ChangeStatus = change::wait;
        abort_change(AbortChangeRequest) -> MutationResponse = change::abort;
        make_plan(MakePlanRequest) -> MutationResponse = plan::make;
        list_plans(ListPlansRequest) -> ListPlansResponse = plan::list;
        get_plan(GetPlanRequest) -> GetPlanResponse = plan::get;
        explain_range(ExplainRangeRequest) -> ExplainRangeResponse = explain::range;
        explain_change(ExplainChangeRequest) -> ExplainChangeResponse = explain::change;
        why_kept(WhyKeptRequest) -> WhyKeptResponse = explain::retained;
    }
    // fn(&Request) -> Decoded. The service proposes the command under the request's ID.
    ring_commands {
        create_ring(CreateRingRequest) = ring::create;
        set_replication(SetReplicationRequest) = ring::set_replication;
        pin_ranges(PinRequest) = ring::pin;
        unpin_ranges(UnpinRequest) = ring::unpin;
        pause_ring(BrakeRequest) = ring::pause;
        hold_ring(BrakeRequest) = ring::hold;
        set_liveness(SetLivenessRequest) = ring::set_liveness;
        set_auto_remove(AutoRemoveRequest) = ring::set_auto_remove;
        discard_retained(DiscardRetainedRequest) = ring::discard_retained;
        delete_ring(DeleteRingRequest) = ring::delete;
        forget_node(ForgetNodeRequest) = node::forget;
        set_retention(SetRetentionRequest) = ring::set_retention;
        join_node(JoinNodeRequest) = node::join;
        drain_node(DrainNodeRequest) = node::drain;
        replace_node(ReplaceNodeRequest) = node::replace;
        remove_node(RemoveNodeRequest) = node::remove;
        set_weight(SetWeightRequest) = node::set_weight;
        set_zone(SetZoneRequest) = node::set_zone;
        drain_zone(DrainZoneRequest) = node::drain_zone;
        maintain_node(MaintainRequest) = node::maintain;
        settle_transition(SettleRequest) = node::settle;
        commit_plan(PlanRequest) = plan::commit;
        drop_plan(PlanRequest) = plan::discard;
    }
}
