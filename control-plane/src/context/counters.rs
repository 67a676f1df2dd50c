//! The counters that handlers and background tasks increment. The server exports them as metrics.

use annulus_membership::{
    Outcome, RingCommand,
    external::{ExternalCommand, TaskResult},
};
use prometheus_client::{
    encoding::EncodeLabelSet,
    metrics::{counter::Counter, family::Family},
};

use crate::raft::ProposeError;

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
pub(crate) struct ProposalLabel {
    kind: &'static str,
    outcome: &'static str,
}

#[derive(Debug, Default)]
pub(crate) struct Counters {
    /// Reports received from agents.
    pub(crate) reports: Counter,
    /// Control streams that were rejected.
    pub(crate) links_refused: Counter,
    pub(crate) proposals: Family<ProposalLabel, Counter>,
}

impl Counters {
    /// Counts a proposal of this server by its kind and outcome.
    pub(crate) fn proposed(&self, kind: &'static str, answer: &Result<Outcome, ProposeError>) {
        let outcome = match answer {
            Ok(Outcome::Applied(_)) => "applied",
            Ok(Outcome::Rejected(_)) => "rejected",
            Err(ProposeError::Unknown { .. }) => "unknown",
            Err(_) => "unavailable",
        };
        self.proposals
            .get_or_create(&ProposalLabel { kind, outcome })
            .inc();
    }
}

/// A command's name, for logs and counters.
pub(crate) fn kind(command: &RingCommand) -> &'static str {
    match command {
        RingCommand::Create { .. } => "create",
        RingCommand::Delete { .. } => "delete",
        RingCommand::Forget { .. } => "forget",
        RingCommand::SetTimes { .. } => "set_retention",
        RingCommand::SetWarmUp { .. } => "set_warm_up",
        RingCommand::BeginRecovery { .. } => "begin_recovery",
        RingCommand::Adopt(_) => "adopt",
        RingCommand::Found { .. } => "found",
        RingCommand::Register(_) => "register",
        RingCommand::SetEndpoint { .. } => "set_endpoint",
        RingCommand::SetService { .. } => "set_service",
        RingCommand::SetLoss { .. } => "set_loss",
        RingCommand::SetKeepOnRestart { .. } => "set_keep_on_restart",
        RingCommand::Change { change, .. } => change.kind(),
        RingCommand::ChangeBySteps { change, .. } | RingCommand::Requested { change, .. } => {
            change.kind()
        }
        RingCommand::SetSelfService { .. } => "self_service",
        RingCommand::RenewTerms { .. } => "renew_terms",
        RingCommand::Convert { .. } => "convert",
        RingCommand::FinishConversion { .. } => "finish_conversion",
        RingCommand::AbortConversion { .. } => "abort_conversion",
        RingCommand::Repartition { .. } => "repartition",
        RingCommand::BeginCutover { .. } => "begin_cutover",
        RingCommand::AbortRepartition => "abort_repartition",
        RingCommand::Unseal { .. } => "unseal",
        RingCommand::Requeue { .. } | RingCommand::Salvage { .. } => "requeue",
        RingCommand::RefuseJoin { .. } => "refuse_join",
        RingCommand::AcceptUnreadable(command) | RingCommand::KeepForeignKeys(command) => {
            kind(command)
        }
        RingCommand::AbortUnreadable { .. } | RingCommand::AbortRound { .. } => "abort",
        RingCommand::Refill(_) => "refill",
        RingCommand::RecordCold { .. } => "record_cold",
        RingCommand::Start { .. } | RingCommand::Evacuate { .. } => "start",
        RingCommand::Realign { .. } => "realign",
        RingCommand::Advance { .. } => "advance",
        RingCommand::SetLiveness { .. } => "liveness",
        RingCommand::HandOver(_)
        | RingCommand::HandOvers(_)
        | RingCommand::PromoteIncoming { .. } => "hand_over",
        RingCommand::Abort { .. } => "abort",
        RingCommand::Availability { .. } => "availability",
        RingCommand::Maintain { .. } => "maintain",
        RingCommand::Restart { .. } => "restart",
        RingCommand::Rebuild { .. } => "rebuild",
        RingCommand::CancelRebuild { .. } => "cancel_rebuild",
        RingCommand::FinishRebuild { .. } => "finish_rebuild",
        RingCommand::Pause { .. } => "pause",
        RingCommand::Hold { .. } => "hold",
        RingCommand::AutoRemove { .. } => "auto_remove",
        RingCommand::SetBalance { .. } => "set_balance",
        RingCommand::Balance { .. } => "balance",
        RingCommand::DiscardRetained { .. } => "discard_retained",
        RingCommand::Settle => "settle",
        RingCommand::Replan { .. } => "replan",
        RingCommand::Permit { .. } => "permit",
        RingCommand::Released { .. } => "released",
        RingCommand::WindowRanOut { .. } => "window_ran_out",
        RingCommand::BeginEmpty { .. } => "begin_empty",
        RingCommand::Reassign { .. } => "reassign",
        RingCommand::StorePlan { .. } => "store_plan",
        RingCommand::CommitPlan { .. } => "commit_plan",
        RingCommand::DropPlan { .. } => "drop_plan",
        RingCommand::External(command) => external_kind(command),
    }
}

fn external_kind(command: &ExternalCommand) -> &'static str {
    match command {
        ExternalCommand::Declare { .. } => "declare",
        ExternalCommand::SetAddress { .. } => "set_endpoint",
        ExternalCommand::SetOwner { .. } => "set_owner",
        ExternalCommand::Recreate { .. } => "create",
        ExternalCommand::Recover { .. } => "begin_recovery",
        ExternalCommand::Claim { .. } => "claim_task",
        ExternalCommand::Finish { result, .. } => match result {
            TaskResult::Done { .. } => "finish_task",
            TaskResult::Failed { .. } => "fail_task",
            TaskResult::Expired => "expire_task",
        },
        ExternalCommand::Open { .. } => "open_move",
        ExternalCommand::PlanOwners { .. } => "plan_owners",
        ExternalCommand::Stop { .. } => "stop_transition",
        ExternalCommand::End { .. } => "end_transition",
        ExternalCommand::ExpectAudits => "expect_audits",
        ExternalCommand::RenewEpoch { .. } => "renew_epoch",
        ExternalCommand::SetMoveLimit { .. } => "set_move_limit",
        ExternalCommand::EvenOwners | ExternalCommand::OwnersEven => "even_owners",
        ExternalCommand::OpenHandover { .. } => "open_handover",
        ExternalCommand::Redirect { .. } => "redirect_move",
        ExternalCommand::Detour { .. } => "detour",
    }
}
