//! Which rings support which operation, by mode, feature level and replica count.

use annulus_ring::{FeatureLevel, Strategy};

use super::Mode;
use crate::{
    model::{Rejection, RingConfig, State, balance::Measure},
    rules::levels::Feature,
};

/// An operation or setting that some rings lack.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Operation {
    /// Changing the replication factor and quorums.
    ChangeRf,
    /// Doubling the slots, and changing the hash.
    Convert,
    /// Having this layout.
    Layout(Strategy),
    /// Changing the layout.
    ChangeLayout,
    /// Balancing by this measure. [`Unsupported`](crate::balancing::Unsupported) lists the balancer's other needs.
    Balance(Measure),
    /// Filling incoming replicas for a limited time.
    WarmUp,
    /// A limit on serving without the control plane.
    SafetyWindow,
    /// Failure detection and automatic removal.
    FailureDetection,
    /// Maintenance of a member.
    Maintenance,
    /// Rebuilding a member that holds slots, under its own name.
    Rebuild,
    /// Nodes that join and drain themselves.
    SelfService,
}

impl Mode {
    /// The feature level from which a ring of this mode with `rf` replicas supports `operation`, if any.
    #[must_use]
    pub fn first_level(self, operation: Operation, rf: u8) -> Option<FeatureLevel> {
        let (yes, no) = (Some(FeatureLevel::FIRST), None);
        let from = |feature: Feature| Some(feature.level());
        let single = |feature| from(feature).filter(|_| rf == 1);
        let replicated = |feature| from(feature).filter(|_| rf > 1);
        let layouts = from(Feature::Layouts);
        let [durable, cache, exclusive, external] = match operation {
            Operation::ChangeRf | Operation::Convert => [yes, yes, no, no],
            Operation::Layout(Strategy::Slots) => [yes; 4],
            Operation::Layout(Strategy::Tokens { .. }) => {
                [layouts, layouts, layouts, from(Feature::ReplicatedStores)]
            }
            Operation::Layout(Strategy::Jump) => [no, single(Feature::Layouts), no, no],
            Operation::Layout(_) | Operation::ChangeLayout => [layouts, layouts, layouts, no],
            Operation::Balance(Measure::Requests) => [
                replicated(Feature::Balancing),
                replicated(Feature::Balancing).or(single(Feature::BalanceMeasures)),
                from(Feature::Balancing),
                no,
            ],
            Operation::Balance(Measure::Bytes) => [
                no,
                single(Feature::BalanceMeasures),
                no,
                single(Feature::ReplicatedStores),
            ],
            Operation::Balance(Measure::Keys) => [no, single(Feature::BalanceMeasures), no, no],
            Operation::WarmUp => Self::ALL.map(|mode| yes.filter(|_| mode.capabilities().warms_up)),
            Operation::SafetyWindow => [yes, no, yes, no],
            Operation::FailureDetection => [yes, yes, yes, no],
            Operation::Maintenance => [yes, yes, yes, replicated(Feature::ReplicatedStores)],
            Operation::Rebuild => [
                replicated(Feature::Rebuilds),
                from(Feature::Rebuilds),
                no,
                no,
            ],
            Operation::SelfService => {
                let level = from(Feature::SelfService);
                [level, level, level, no]
            }
        };
        match self {
            Self::Durable => durable,
            Self::Cache => cache,
            Self::Exclusive => exclusive.map(|level| level.max(Feature::ExclusiveRings.level())),
            Self::External => external.map(|level| level.max(Feature::ExternalRings.level())),
        }
    }

    /// The refusal of `operation`. Its text is no part of the state hash, so it may be reworded.
    pub(crate) fn refusal(self, operation: Operation) -> Rejection {
        self.lacks(match (operation, self) {
            (Operation::ChangeRf, Self::Exclusive) => {
                "more than one replica, because sidecars do not replicate state"
            }
            (Operation::ChangeRf, _) => "replication changes, because the store replicates",
            (Operation::Convert, Self::Exclusive) => {
                "another hash or slot count, because services keep their state by slot"
            }
            (Operation::Convert, _) => {
                "another hash or slot count, because its stores keep their data by slot"
            }
            (Operation::Layout(_), Self::Exclusive) => {
                "the jump layout, which cannot remove every dead node"
            }
            (Operation::Layout(_), Self::External) => "this layout; use slots or tokens",
            (Operation::Layout(_), _) => "this layout",
            (Operation::ChangeLayout, _) => "another layout than the one that it was created with",
            (Operation::Balance(_), _) => {
                "balancing, except by bytes and with one replica; otherwise change weights or pins"
            }
            (Operation::WarmUp, _) => "a warm-up",
            (Operation::SafetyWindow, Self::External) => {
                "a safety window, because its members run no agent"
            }
            (Operation::SafetyWindow, _) => "a safety window",
            (Operation::FailureDetection, _) => {
                "failure detection or automatic removal, because its members send no heartbeats"
            }
            (Operation::Maintenance, _) => "maintenance with one replica; restart the store with its own tools",
            (Operation::Rebuild, Self::Exclusive) => {
                "rebuilding a node; remove it with `annulus node remove RING NODE --dead`, then join it"
            }
            (Operation::Rebuild, _) => "rebuilding a member; replace it by a node with another name",
            (Operation::SelfService, _) => "self-service, because its members run no agent",
        })
    }
}

impl RingConfig {
    /// Whether the ring supports `operation` in a cluster at `level`.
    #[must_use]
    pub fn supports(&self, operation: Operation, level: FeatureLevel) -> bool {
        let first = self.mode().first_level(operation, self.replication.rf);
        first.is_some_and(|first| first <= level)
    }

    /// Refuses an operation that the ring supports at no feature level, for checks that do not know the level. Before a
    /// new level gives the ring such an operation, its check must move to [`State::require`].
    pub(crate) fn require(&self, operation: Operation) -> Result<(), Rejection> {
        match self.supports(operation, FeatureLevel::NEWEST) {
            true => Ok(()),
            false => Err(self.mode().refusal(operation)),
        }
    }
}

impl State {
    /// Refuses an operation that a ring with `config` does not support at the committed level.
    ///
    /// # Errors
    /// The refusal of the ring's mode, such as [`Rejection::NotForExternal`].
    pub fn require(&self, config: &RingConfig, operation: Operation) -> Result<(), Rejection> {
        match config.supports(operation, self.feature_level) {
            true => Ok(()),
            false => Err(config.mode().refusal(operation)),
        }
    }
}
