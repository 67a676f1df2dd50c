//! Maps each RPC of the `Admin` service to its handler.

use annulus_proto::{risk::Consent, v1};
use tonic::{Request, Response, Status};

use super::{
    Admin, access, audit, backup, balance, change, cluster, consent, decoded_snapshot, explain,
    external, node, plan, recovery, repartition, request_ids::unless_reused, ring, risk,
    self_service, servers, stored_snapshot, task, upgrade, verify,
};
use crate::api::forwarding::Call;

type Reply<T> = Result<Response<T>, Status>;

macro_rules! service {
    (
        cluster_reads { $($rpc:ident($in:ident) -> $out:ident = $handler:path;)* }
        ring_reads { $($ring_rpc:ident($ring_in:ident) -> $ring_out:ident = $ring_handler:path;)* }
        changes { $($change_rpc:ident($change_in:ident) -> $change_out:ident = $change:path;)* }
        ring_commands { $($command_rpc:ident($command_in:ident) = $decode:path $(, $accept:ident)?;)* }
    ) => {
        #[tonic::async_trait]
        impl v1::admin_server::Admin for Admin {
            type SaveBackupStream = backup::Chunks;

            async fn save_backup(
                &self,
                request: Request<v1::SaveBackupRequest>,
            ) -> Reply<backup::Chunks> {
                let call = audit::call(&self.context, "save_backup", &request)?;
                Ok(Response::new(backup::save(self, call, request.into_inner()).await?))
            }

            $(async fn $rpc(&self, request: Request<v1::$in>) -> Reply<v1::$out> {
                let call = &Call::of(&self.context, &request);
                Ok(Response::new($handler(self, call, request.into_inner()).await?))
            })*

            $(async fn $ring_rpc(&self, request: Request<v1::$ring_in>) -> Reply<v1::$ring_out> {
                let call = &Call::of(&self.context, &request);
                let request = request.into_inner();
                let ring = request.ring.clone();
                match $ring_handler(self, call, request).await {
                    Ok(response) => Ok(Response::new(response)),
                    Err(error) => Err(error.for_ring(&ring)),
                }
            })*

            $(async fn $change_rpc(
                &self,
                request: Request<v1::$change_in>,
            ) -> Reply<v1::$change_out> {
                let call = &audit::call(&self.context, stringify!($change_rpc), &request)?;
                let handler = Box::pin($change(self, call, request.into_inner()));
                match unless_reused(&self.context, call, handler).await {
                    Ok(response) => Ok(Response::new(response)),
                    Err(error) => Err(super::earlier::failed(&self.context, call, error).await),
                }
            })*

            $(async fn $command_rpc(
                &self,
                request: Request<v1::$command_in>,
            ) -> Reply<v1::MutationResponse> {
                let call = &audit::call(&self.context, stringify!($command_rpc), &request)?;
                let request = request.into_inner();
                let command = $decode(&request)?;
                let consent: Option<Consent> =
                    None $(.or(Some(consent::of(request.$accept, &request.accept_risks)?)))?;
                let consent = consent.unwrap_or_default();
                let (id, ring) = (&request.request_id, &request.ring);
                let handler = Box::pin(self.change(call, id, ring, command, &consent));
                match unless_reused(&self.context, call, handler).await {
                    Ok(response) => Ok(Response::new(response)),
                    Err(error) => Err(super::earlier::failed(&self.context, call, error).await),
                }
            })*
        }
    };
}

service! {
    // Handlers are `async fn(&Admin, &Call, Request) -> Result<Response, ApiError>`.
    cluster_reads {
        get_cluster_status(ClusterStatusRequest) -> ClusterStatus = cluster::status;
        get_upgrade_status(UpgradeStatusRequest) -> UpgradeStatus = upgrade::status;
        verify_state(VerifyStateRequest) -> VerifyStateResponse = verify::verify;
        list_rings(ListRingsRequest) -> ListRingsResponse = ring::list;
        list_revoked(ListRevokedRequest) -> ListRevokedResponse = access::list;
        list_audit(ListAuditRequest) -> ListAuditResponse = audit::list;
    }
    // Reads that name a ring. Handlers have the same signature as above, and the service fills the ring's
    // name into the commands that errors suggest.
    ring_reads {
        get_ring(GetRingRequest) -> RingStatus = ring::get;
        get_snapshot(GetSnapshotRequest) -> GetSnapshotResponse = stored_snapshot::get;
        get_decoded_snapshot(GetDecodedSnapshotRequest) -> DecodedSnapshot = decoded_snapshot::get;
        list_epochs(ListEpochsRequest) -> ListEpochsResponse = ring::epochs;
        get_recovery(GetRecoveryRequest) -> RecoveryStatus = recovery::status;
        ok_to_restart(OkToRestartRequest) -> OkToRestartResponse = node::ok_to_restart;
        get_slots_at_risk(SlotsAtRiskRequest) -> SlotsAtRisk = risk::slots_at_risk;
        get_balance(GetBalanceRequest) -> BalanceStatus = balance::get;
        list_changes(ListChangesRequest) -> ListChangesResponse = change::list;
        wait_change(WaitChangeRequest) -> ChangeStatus = change::wait;
        list_plans(ListPlansRequest) -> ListPlansResponse = plan::list;
        get_plan(GetPlanRequest) -> GetPlanResponse = plan::get;
        explain_range(ExplainRangeRequest) -> ExplainRangeResponse = explain::range;
        explain_change(ExplainChangeRequest) -> ExplainChangeResponse = explain::change;
        why_kept(WhyKeptRequest) -> WhyKeptResponse = explain::retained;
        plan_repartition(PlanRepartitionRequest) -> RepartitionPlan = repartition::plan;
    }
    // Changes with their own async handler. The service adds a rejection to the audit trail, and the
    // handler adds a success.
    changes {
        init_cluster(InitClusterRequest) -> InitClusterResponse = cluster::init;
        finalize_upgrade(FinalizeUpgradeRequest) -> FinalizeUpgradeResponse = upgrade::finalize;
        add_server(AddServerRequest) -> ServerChangeResponse = servers::add;
        remove_server(RemoveServerRequest) -> ServerChangeResponse = servers::remove;
        replace_server(ReplaceServerRequest) -> ServerChangeResponse = servers::replace;
        set_server_address(SetServerAddressRequest) -> ServerChangeResponse = servers::set_address;
        transfer_leadership(TransferLeadershipRequest) -> ServerChangeResponse = servers::transfer_leadership;
        found_ring(FoundRingRequest) -> MutationResponse = ring::bootstrap;
        convert_ring(ConvertRequest) -> MutationResponse = ring::convert;
        set_auto_remove(AutoRemoveRequest) -> MutationResponse = ring::set_auto_remove;
        set_balance(SetBalanceRequest) -> MutationResponse = balance::set;
        adopt_ring(AdoptRingRequest) -> MutationResponse = recovery::adopt;
        abort_change(AbortChangeRequest) -> MutationResponse = change::abort;
        maintain_node(MaintainRequest) -> MutationResponse = node::maintain;
        join_node(JoinNodeRequest) -> MutationResponse = node::join;
        drain_node(DrainNodeRequest) -> MutationResponse = node::drain;
        replace_node(ReplaceNodeRequest) -> MutationResponse = node::replace;
        declare_node(DeclareNodeRequest) -> MutationResponse = external::declare;
        set_availability(SetAvailabilityRequest) -> MutationResponse = external::set_availability;
        set_owner(SetOwnerRequest) -> MutationResponse = external::set_owner;
        run_node_task(NodeTaskRequest) -> NodeTaskResponse = task::run;
        make_plan(MakePlanRequest) -> MutationResponse = plan::make;
        commit_plan(PlanRequest) -> MutationResponse = plan::commit;
        revoke_identity(IdentityRequest) -> MutationResponse = access::revoke;
        restore_identity(IdentityRequest) -> MutationResponse = access::restore;
    }
    // Handlers are `fn(&Request) -> Decoded`. The service proposes the command with the request's ID.
    // A change that moves slots also names the field that accepts a risk.
    ring_commands {
        create_ring(CreateRingRequest) = ring::create;
        set_replication(SetReplicationRequest) = ring::set_replication, accept;
        pin_ranges(PinRequest) = ring::pin, accept;
        unpin_ranges(UnpinRequest) = ring::unpin, accept;
        pause_ring(BrakeRequest) = ring::pause;
        hold_ring(BrakeRequest) = ring::hold;
        set_liveness(SetLivenessRequest) = ring::set_liveness;
        set_self_service(SetSelfServiceRequest) = self_service::set;
        discard_retained(DiscardRetainedRequest) = ring::discard_retained;
        delete_ring(DeleteRingRequest) = ring::delete;
        forget_node(ForgetNodeRequest) = node::forget;
        set_retention(SetRetentionRequest) = ring::set_retention;
        set_warm_up(SetWarmUpRequest) = ring::set_warm_up;
        begin_recovery(BeginRecoveryRequest) = external::begin_recovery;
        set_move_limit(SetMoveLimitRequest) = external::set_move_limit;
        even_owners(EvenOwnersRequest) = external::even_owners;
        remove_node(RemoveNodeRequest) = node::remove, accept;
        set_weight(SetWeightRequest) = node::set_weight, accept;
        set_zone(SetZoneRequest) = node::set_zone, accept;
        drain_zone(DrainZoneRequest) = node::drain_zone, accept;
        settle_transition(SettleRequest) = node::settle;
        drop_plan(PlanRequest) = plan::discard;
        abort_repartition(AbortRepartitionRequest) = repartition::abort;
    }
}
