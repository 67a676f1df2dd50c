//! One function per RPC. Each takes the channel by value, so that several calls can run concurrently.

use annulus_proto::{
    MAX_MESSAGE_BYTES,
    v1::{self, admin_client::AdminClient, mover_client::MoverClient},
};
use tonic::{Request, Response, transport::Channel};

use super::failover::Pending;

pub(super) fn admin(channel: Channel) -> AdminClient<Channel> {
    AdminClient::new(channel).max_decoding_message_size(MAX_MESSAGE_BYTES)
}

fn mover(channel: Channel) -> MoverClient<Channel> {
    MoverClient::new(channel).max_decoding_message_size(MAX_MESSAGE_BYTES)
}

macro_rules! calls {
    ($service:ident; $($name:ident: $request:ident -> $answer:ident),* $(,)?) => {
        // Inline, so that a program compiles only the RPCs that it uses.
        $(#[inline] pub(super) fn $name(
            channel: Channel,
            request: Request<v1::$request>,
        ) -> Pending<Response<v1::$answer>> {
            Box::pin(async move { $service(channel).$name(request).await })
        })*
    };
}

calls! {
    mover;
    list_moves: ListMovesRequest -> ListMovesResponse,
    claim_task: ClaimTaskRequest -> ClaimTaskResponse,
    renew_task: RenewTaskRequest -> RenewTaskResponse,
    audit_stores: AuditStoresRequest -> AuditStoresResponse,
    finish_task: FinishTaskRequest -> FinishTaskResponse,
}

calls! {
    admin;
    init_cluster: InitClusterRequest -> InitClusterResponse,
    get_cluster_status: ClusterStatusRequest -> ClusterStatus,
    get_upgrade_status: UpgradeStatusRequest -> UpgradeStatus,
    finalize_upgrade: FinalizeUpgradeRequest -> FinalizeUpgradeResponse,
    verify_state: VerifyStateRequest -> VerifyStateResponse,
    create_ring: CreateRingRequest -> MutationResponse,
    found_ring: FoundRingRequest -> MutationResponse,
    list_rings: ListRingsRequest -> ListRingsResponse,
    get_ring: GetRingRequest -> RingStatus,
    join_node: JoinNodeRequest -> MutationResponse,
    drain_node: DrainNodeRequest -> MutationResponse,
    replace_node: ReplaceNodeRequest -> MutationResponse,
    remove_node: RemoveNodeRequest -> MutationResponse,
    set_weight: SetWeightRequest -> MutationResponse,
    set_zone: SetZoneRequest -> MutationResponse,
    drain_zone: DrainZoneRequest -> MutationResponse,
    set_replication: SetReplicationRequest -> MutationResponse,
    convert_ring: ConvertRequest -> MutationResponse,
    pin_ranges: PinRequest -> MutationResponse,
    unpin_ranges: UnpinRequest -> MutationResponse,
    maintain_node: MaintainRequest -> MutationResponse,
    ok_to_restart: OkToRestartRequest -> OkToRestartResponse,
    get_slots_at_risk: SlotsAtRiskRequest -> SlotsAtRisk,
    run_node_task: NodeTaskRequest -> NodeTaskResponse,
    list_changes: ListChangesRequest -> ListChangesResponse,
    wait_change: WaitChangeRequest -> ChangeStatus,
    abort_change: AbortChangeRequest -> MutationResponse,
    settle_transition: SettleRequest -> MutationResponse,
    pause_ring: BrakeRequest -> MutationResponse,
    hold_ring: BrakeRequest -> MutationResponse,
    discard_retained: DiscardRetainedRequest -> MutationResponse,
    set_liveness: SetLivenessRequest -> MutationResponse,
    set_self_service: SetSelfServiceRequest -> MutationResponse,
    set_auto_remove: AutoRemoveRequest -> MutationResponse,
    set_balance: SetBalanceRequest -> MutationResponse,
    get_balance: GetBalanceRequest -> BalanceStatus,
    add_server: AddServerRequest -> ServerChangeResponse,
    remove_server: RemoveServerRequest -> ServerChangeResponse,
    replace_server: ReplaceServerRequest -> ServerChangeResponse,
    set_server_address: SetServerAddressRequest -> ServerChangeResponse,
    transfer_leadership: TransferLeadershipRequest -> ServerChangeResponse,
    delete_ring: DeleteRingRequest -> MutationResponse,
    forget_node: ForgetNodeRequest -> MutationResponse,
    set_retention: SetRetentionRequest -> MutationResponse,
    set_warm_up: SetWarmUpRequest -> MutationResponse,
    plan_repartition: PlanRepartitionRequest -> RepartitionPlan,
    abort_repartition: AbortRepartitionRequest -> MutationResponse,
    get_recovery: GetRecoveryRequest -> RecoveryStatus,
    adopt_ring: AdoptRingRequest -> MutationResponse,
    begin_recovery: BeginRecoveryRequest -> MutationResponse,
    declare_node: DeclareNodeRequest -> MutationResponse,
    set_availability: SetAvailabilityRequest -> MutationResponse,
    set_owner: SetOwnerRequest -> MutationResponse,
    set_move_limit: SetMoveLimitRequest -> MutationResponse,
    even_owners: EvenOwnersRequest -> MutationResponse,
    make_plan: MakePlanRequest -> MutationResponse,
    list_plans: ListPlansRequest -> ListPlansResponse,
    get_plan: GetPlanRequest -> GetPlanResponse,
    commit_plan: PlanRequest -> MutationResponse,
    drop_plan: PlanRequest -> MutationResponse,
    explain_range: ExplainRangeRequest -> ExplainRangeResponse,
    explain_change: ExplainChangeRequest -> ExplainChangeResponse,
    why_kept: WhyKeptRequest -> WhyKeptResponse,
    get_snapshot: GetSnapshotRequest -> GetSnapshotResponse,
    list_epochs: ListEpochsRequest -> ListEpochsResponse,
    revoke_identity: IdentityRequest -> MutationResponse,
    restore_identity: IdentityRequest -> MutationResponse,
    list_revoked: ListRevokedRequest -> ListRevokedResponse,
    list_audit: ListAuditRequest -> ListAuditResponse,
}
