//! Everything that differs between feature levels. **Old rules live here and nowhere else.**
//!
//! Every server decides each log entry again on replay, so a released rule can never be edited.
//!
//! - The first change after a release starts a new level: raise [`FeatureLevel::NEWEST`], and add a
//!   row to `RULES`. Later changes share that level until it is released.
//! - To change a rule, add a field to [`Rules`] and keep the old value (or function) in the rows
//!   of released levels. `decide` and `evolve` read [`State::rules`]; they never compare levels.
//! - A rule that only a running leader reads needs no field once [`FeatureLevel::FLOOR`] has it.
//! - To add a command or a command field, give its level in [`Command::level`].
//! - To use a feature outside the state machine, or in the table of [`Mode::first_level`], name it in [`Feature`].
//! - A new state or snapshot field must be omitted while it has its default value, and only a
//!   command or rule of the new level may set it.

use annulus_ring::{ASSIGNER_VERSION, FeatureLevel};

use super::modes::Mode;
use crate::model::{
    Change, Command, Entry, HandOver, Rejection, RingCommand, RingState, State,
    external::ExternalCommand,
};

/// What the servers and the CLI may use only from some level on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Feature {
    /// The audit trail.
    Audit,
    /// The log records that a ring is in recovery.
    LoggedRecovery,
    /// The layouts `tokens`, `rendezvous` and `jump`, and changing the layout.
    Layouts,
    /// Exclusive rings.
    ExclusiveRings,
    /// The load balancer.
    Balancing,
    /// Rebuilding a member under its own name.
    Rebuilds,
    /// Nodes join and drain themselves, and changes record who asked for them.
    SelfService,
    /// Choosing what the balancer evens out.
    BalanceMeasures,
    /// External rings.
    ExternalRings,
    /// An external ring orders its store's elections, moves owners on request, and repairs around members that are down.
    ReplicatedStores,
    /// A request ID is bound to its first request.
    RequestDigests,
    /// No `kv` owner revives records, so one comparison of a durable ring's replicas removes those that remain.
    FinalComparison,
}

impl Feature {
    /// The level that introduced it.
    #[must_use]
    pub const fn level(self) -> FeatureLevel {
        FeatureLevel(match self {
            Self::Audit | Self::LoggedRecovery | Self::Layouts => 2,
            Self::ExclusiveRings | Self::Balancing | Self::Rebuilds => 3,
            Self::SelfService => 4,
            Self::BalanceMeasures | Self::ExternalRings => 5,
            Self::ReplicatedStores => 6,
            Self::RequestDigests => 8,
            Self::FinalComparison => 9,
        })
    }

    /// Whether a cluster at `level` has it.
    #[must_use]
    pub fn is_in(self, level: FeatureLevel) -> bool {
        level >= self.level()
    }
}

/// The behavior of the state machine at one level.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Rules {
    /// The format number in published snapshots.
    pub(crate) snapshot_format: u32,
    /// The placement version in published snapshots.
    pub(crate) placement_version: u32,
    /// Whether a cache ring's transition proceeds without an outgoing owner that is declared dead
    /// and stopped. A slot with one replica cannot fail over, so it would wait forever.
    pub(crate) skips_stopped_cache_owners: bool,
    /// Whether durable rings with rf 1 move slots. Copied to each ring, where preflight checks read it.
    pub(crate) moves_single_replicas: bool,
    /// Whether an entry is recorded at its own time, even if an earlier entry had a later one.
    pub(crate) time_may_fall: bool,
    /// Whether [`RingCommand::HandOvers`] may start the failover of an owner that is not marked down.
    pub(crate) fails_over_by_slot: bool,
    /// Whether [`RingCommand::HandOvers`] may start planned handovers of moving slots.
    pub(crate) plans_restarts: bool,
    /// Whether a recovered ring keeps its load balancer's settings.
    pub(crate) balances_load: bool,
    /// Whether a plain cache ring's transition proceeds without a member that is declared dead, even if
    /// nobody has confirmed that it is stopped.
    pub(crate) skips_dead_cache_members: bool,
    /// Whether [`RingCommand::Requeue`] stops an exclusive ring's transition that has switched slots.
    pub(crate) yields_to_later_changes: bool,
    /// Whether [`RingCommand::HandOvers`] may fail a slot over to an outgoing replica before the joint step.
    pub(crate) fails_over_to_outgoing: bool,
    /// Whether changes record who asked for them, and an exclusive ring renews terms, records lost state and moves
    /// up to [`crate::MAX_SEALED`] slots in a batch.
    pub(crate) hands_over_at_exit: bool,
    /// Whether a plain cache ring may remove a dead member within seconds and records when members go down, and whether
    /// the leader repeats a purged warm-up and proposes [`RingCommand::RecordCold`] and [`RingCommand::Salvage`].
    pub(crate) recovers_caches: bool,
    /// Whether the leader also aborts a cache's change that would lose a key for another cause than its format, and
    /// whether a maintenance records that no such loss was accepted.
    pub(crate) aborts_for_drops: bool,
    /// Whether a ring records its automatic removals.
    pub(crate) records_removals: bool,
    /// Whether it does so on a ring without a warm-up too.
    pub(crate) refills_without_warm_up: bool,
    /// Whether a recovered ring keeps the measure that its balancer evens out.
    pub(crate) keeps_balance_measure: bool,
    /// Whether an external ring records every report of an owner, and accepts one that names an outgoing replica.
    pub(crate) orders_elections: bool,
    /// Whether an external ring records the token of each slot's last activation.
    pub(crate) records_activations: bool,
    /// Whether each move of an external ring takes its incoming member from a zone that the slot would otherwise lack.
    pub(crate) spreads_each_move: bool,
    /// Whether a member's maintenance ends the claims of the copies that it receives, and no claim of a fence.
    pub(crate) interrupts_copies: bool,
    /// Whether [`ExternalCommand::Redirect`] cancels a move that keeps slots on an owner in maintenance.
    pub(crate) unblocks_maintenance: bool,
    /// Whether an external ring keeps finished slots in a large published target, and records its last detour.
    pub(crate) keeps_finished_slots: bool,
    /// Whether an external ring's snapshots name the last move to each member.
    pub(crate) publishes_received: bool,
    /// Whether moves outside maintenance pass over a new owner to which they keep failing, and the end of a
    /// maintenance cancels its handovers.
    pub(crate) passes_over_heirs: bool,
    /// Whether a stopping node's drain and its next join may run while their exclusive ring is paused.
    pub(crate) deploys_pass_pause: bool,
    /// The stored reason for the pause and the deletion hold of a ring that has just been recovered.
    pub(crate) recovery_reason: fn(&RingState) -> &'static str,
}

fn recovered(_: &RingState) -> &'static str {
    "the ring was recovered"
}

fn recovered_at_level_5(ring: &RingState) -> &'static str {
    match ring.empties_servers() {
        true => "the ring was recovered, which emptied any Redis servers",
        false => recovered(ring),
    }
}

/// Released in 0.1.0. Do not edit.
const LEVEL_1: Rules = Rules {
    snapshot_format: 1,
    placement_version: 1,
    skips_stopped_cache_owners: false,
    moves_single_replicas: false,
    time_may_fall: false,
    fails_over_by_slot: false,
    plans_restarts: false,
    balances_load: false,
    skips_dead_cache_members: false,
    yields_to_later_changes: false,
    fails_over_to_outgoing: false,
    hands_over_at_exit: false,
    recovers_caches: false,
    aborts_for_drops: false,
    records_removals: false,
    refills_without_warm_up: false,
    keeps_balance_measure: false,
    orders_elections: false,
    records_activations: false,
    spreads_each_move: false,
    interrupts_copies: false,
    unblocks_maintenance: false,
    keeps_finished_slots: false,
    publishes_received: false,
    passes_over_heirs: false,
    deploys_pass_pause: false,
    recovery_reason: recovered,
};
/// Released in 0.1.1. Do not edit.
const LEVEL_2: Rules = Rules {
    skips_stopped_cache_owners: true,
    moves_single_replicas: true,
    ..LEVEL_1
};
/// Released in 0.2.0. Do not edit.
const LEVEL_3: Rules = Rules {
    time_may_fall: true,
    fails_over_by_slot: true,
    plans_restarts: true,
    balances_load: true,
    ..LEVEL_2
};
/// Released in 0.3.0. Do not edit.
const LEVEL_4: Rules = Rules {
    skips_dead_cache_members: true,
    yields_to_later_changes: true,
    fails_over_to_outgoing: true,
    hands_over_at_exit: true,
    recovers_caches: true,
    ..LEVEL_3
};
/// Released in 0.4.0. Do not edit. It also adds external rings.
const LEVEL_5: Rules = Rules {
    records_removals: true,
    keeps_balance_measure: true,
    recovery_reason: recovered_at_level_5,
    ..LEVEL_4
};
/// Released in 0.5.0. Do not edit.
const LEVEL_6: Rules = Rules {
    orders_elections: true,
    recovery_reason: recovered,
    ..LEVEL_5
};
/// Released in 0.6.0. Do not edit.
const LEVEL_7: Rules = Rules {
    keeps_finished_slots: true,
    spreads_each_move: true,
    interrupts_copies: true,
    unblocks_maintenance: true,
    passes_over_heirs: true,
    ..LEVEL_6
};
/// Released in 0.7.0. Do not edit.
const LEVEL_8: Rules = Rules {
    records_activations: true,
    publishes_received: true,
    aborts_for_drops: true,
    refills_without_warm_up: true,
    ..LEVEL_7
};
/// Not released yet.
const LEVEL_9: Rules = Rules {
    deploys_pass_pause: true,
    ..LEVEL_8
};

const RULES: [Rules; FeatureLevel::NEWEST.0 as usize] = [
    LEVEL_1, LEVEL_2, LEVEL_3, LEVEL_4, LEVEL_5, LEVEL_6, LEVEL_7, LEVEL_8, LEVEL_9,
];

const _: () = assert!(
    RULES[RULES.len() - 1].placement_version == ASSIGNER_VERSION,
    "a new assigner version needs a new feature level"
);

impl State {
    /// The rules of the committed level.
    pub(crate) fn rules(&self) -> Rules {
        let rules = RULES[self.feature_level.0 as usize - 1];
        #[cfg(test)]
        let rules = flips::applied_to(rules);
        rules
    }

    /// The wall-clock time to record for `entry`.
    pub(crate) fn time_of(&self, entry: &Entry) -> u64 {
        if self.rules().time_may_fall {
            entry.wall_ms
        } else {
            self.wall_ms.max(entry.wall_ms)
        }
    }

    /// Refuses a command that the committed level does not allow.
    ///
    /// # Errors
    /// [`Rejection::FeatureLevelTooLow`].
    pub fn check_level(&self, command: &Command) -> Result<(), Rejection> {
        let (needed, current) = (command.level(), self.feature_level);
        if needed > current && !matches!(command, Command::RaiseLevel { .. }) {
            return Err(Rejection::FeatureLevelTooLow { needed, current });
        }
        Ok(())
    }
}

impl Command {
    /// The level that a binary must support to read and apply this command.
    #[must_use]
    pub fn level(&self) -> FeatureLevel {
        match self {
            Self::Audited { action, command } if action.request_digest.is_some() => {
                Feature::RequestDigests.level().max(command.level())
            }
            Self::Record { action, .. } if action.request_digest.is_some() => {
                Feature::RequestDigests.level()
            }
            Self::Init { .. } | Self::Tick { .. } => FeatureLevel::FIRST,
            Self::Ring { command, .. } => command.level(),
            Self::Checkpoint
            | Self::RetireServer { .. }
            | Self::Record { .. }
            | Self::RevokeIdentity { .. }
            | Self::RestoreIdentity { .. } => FeatureLevel(2),
            Self::Audited { command, .. } => FeatureLevel(2).max(command.level()),
            Self::RaiseLevel { level } => FeatureLevel(2).max(*level),
        }
    }
}

/// The level from which a ring stores its members' reports of lost records.
pub(crate) const KEEPS_LOSSES: FeatureLevel = FeatureLevel(9);

impl RingCommand {
    /// No wildcard arm: a new command does not compile until it has a level.
    fn level(&self) -> FeatureLevel {
        match self {
            Self::Change { change, .. } | Self::ChangeBySteps { change, .. } => change.level(),
            Self::External(command) => command.level(),
            Self::SetLoss { .. } => KEEPS_LOSSES,
            Self::AbortUnreadable { cause: Some(_), .. }
            | Self::Refill(crate::model::refill::RefillCommand::EnableWithoutWarmUp) => {
                FeatureLevel(8)
            }
            Self::Refill(_)
            | Self::AbortUnreadable { .. }
            | Self::AbortRound { .. }
            | Self::SetBalance { by: Some(_), .. }
            | Self::SetKeepOnRestart { .. }
            | Self::SetWarmUp { .. } => FeatureLevel(5),
            Self::AcceptUnreadable(command) | Self::KeepForeignKeys(command) => {
                FeatureLevel(5).max(command.level())
            }
            Self::RecordCold { cold, .. } if *cold != cold.without_details() => FeatureLevel(5),
            Self::Create { config, .. } if config.mode() == Mode::External => {
                Feature::ExternalRings.level()
            }
            Self::Create { config, .. } if config.mode() == Mode::Exclusive => {
                Feature::ExclusiveRings.level()
            }
            Self::Create { config, .. } if !config.strategy.is_slots() => FeatureLevel(2),
            Self::Create { config, .. } if !config.liveness.is_default() => FeatureLevel(2),
            Self::Create { config, .. } if config.hash_tags => FeatureLevel(2),
            Self::Realign { .. } | Self::HandOvers(_) | Self::SetLiveness { .. } => FeatureLevel(2),
            Self::SetTimes { .. }
            | Self::SetService { .. }
            | Self::Forget { .. }
            | Self::Delete { .. }
            | Self::BeginRecovery { .. }
            | Self::Repartition { .. }
            | Self::BeginCutover { .. }
            | Self::AbortRepartition
            | Self::Unseal { .. }
            | Self::Adopt(_) => FeatureLevel(2),
            Self::Requeue { .. }
            | Self::Reassign { .. }
            | Self::SetBalance { .. }
            | Self::Balance { .. }
            | Self::Restart { .. }
            | Self::Rebuild { .. }
            | Self::CancelRebuild { .. }
            | Self::FinishRebuild { .. } => FeatureLevel(3),
            Self::RefuseJoin { .. }
            | Self::RecordCold { .. }
            | Self::PromoteIncoming { .. }
            | Self::Salvage { .. }
            | Self::SetSelfService { .. }
            | Self::RenewTerms { .. }
            | Self::Evacuate { .. } => FeatureLevel(4),
            Self::Requested { change, .. } => FeatureLevel(4).max(change.level()),
            Self::StorePlan { changes, .. } => {
                changes.iter().map(Change::level).max().unwrap_or_default()
            }
            Self::HandOver(
                HandOver::Begin { .. }
                | HandOver::Commit { .. }
                | HandOver::Abort { .. }
                | HandOver::Intend { .. }
                | HandOver::Succeed { .. },
            )
            | Self::Register(_)
            | Self::Settle
            | Self::Create { .. }
            | Self::Found { .. }
            | Self::SetEndpoint { .. }
            | Self::Convert { .. }
            | Self::FinishConversion { .. }
            | Self::AbortConversion { .. }
            | Self::Start { .. }
            | Self::Advance { .. }
            | Self::Abort { .. }
            | Self::Replan { .. }
            | Self::Availability { .. }
            | Self::Maintain { .. }
            | Self::Pause { .. }
            | Self::Hold { .. }
            | Self::AutoRemove { .. }
            | Self::DiscardRetained { .. }
            | Self::Permit { .. }
            | Self::WindowRanOut { .. }
            | Self::BeginEmpty { .. }
            | Self::Released { .. }
            | Self::CommitPlan { .. }
            | Self::DropPlan { .. } => FeatureLevel::FIRST,
        }
    }
}

impl ExternalCommand {
    fn level(&self) -> FeatureLevel {
        match self {
            Self::Declare { .. }
            | Self::SetAddress { .. }
            | Self::SetOwner { .. }
            | Self::Recover { .. }
            | Self::Recreate { .. }
            | Self::Claim { .. }
            | Self::Finish { .. }
            | Self::Open { .. }
            | Self::PlanOwners { .. }
            | Self::Stop { .. }
            | Self::End { .. }
            | Self::ExpectAudits => Feature::ExternalRings.level(),
            Self::RenewEpoch { .. }
            | Self::SetMoveLimit { .. }
            | Self::EvenOwners
            | Self::OwnersEven
            | Self::OpenHandover { .. }
            | Self::Redirect { .. }
            | Self::Detour { .. } => Feature::ReplicatedStores.level(),
        }
    }
}

impl Change {
    fn level(&self) -> FeatureLevel {
        match self {
            _ if self.accepts_zone_loss() => FeatureLevel(7),
            Self::Layout { .. } => FeatureLevel(2),
            Self::Replace { accept: true, .. } => FeatureLevel(4),
            Self::Join { .. }
            | Self::Drain { .. }
            | Self::Weight { .. }
            | Self::Replace { .. }
            | Self::Remove { .. }
            | Self::Pin { .. }
            | Self::Unpin { .. }
            | Self::Zone { .. }
            | Self::Replication { .. }
            | Self::DrainZone { .. } => FeatureLevel::FIRST,
        }
    }
}

#[cfg(test)]
mod flips;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::Outcome;

    fn apply(state: &mut State, command: Command) -> Outcome {
        state
            .apply(&Entry {
                wall_ms: 0,
                request_id: None,
                command,
            })
            .outcome
    }

    #[test]
    fn a_command_needs_its_feature_level_and_the_level_never_decreases() {
        let mut state = State::new();
        let (current, needed) = (FeatureLevel(1), FeatureLevel(2));
        assert_eq!(
            apply(&mut state, Command::Checkpoint),
            Outcome::Rejected(Rejection::FeatureLevelTooLow { needed, current })
        );
        for level in [needed, current] {
            apply(&mut state, Command::RaiseLevel { level });
            assert_eq!(state.feature_level, needed);
            assert!(matches!(
                apply(&mut state, Command::Checkpoint),
                Outcome::Applied(_)
            ));
        }
    }
}
