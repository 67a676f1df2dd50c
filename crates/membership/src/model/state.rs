//! The replicated state: plain data, equal on every server at the same log index.
//!
//! Fields are public to read; only `evolve` changes them. Ordered containers only, so that the
//! serde form is byte-identical too (REPLICAS-EQUAL).

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use annulus_ring::{
    Candidate, Checksum, ClusterId, Endpoint, Epoch, FeatureLevel, Generation, Handle, Incarnation,
    List, Member, MemberState, NodeId, Quorums, RangeSets, Replication, RingName, SessionId, Slot,
    SlotTable, Step, Strategy, TransitionId, Weight, Zone, copies::Retained, place::Rules,
};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::{
    Birth, Burial, Chain, Change, ChangeId, Conversion, Cutover, DeletedRings, Members, Outcome,
    Pins, Plan, PlanId, Recovery, Registration, Rejection, Repartition, RequestId, RingConfig,
    WaveId, Waves, access::Revocations, audit::Trail,
};

/// Everything the control plane has decided.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct State {
    /// Drawn by `Init`.
    pub cluster_id: Option<ClusterId>,
    /// Largest `wall_ms` of any entry; for people.
    pub wall_ms: u64,
    /// Ring time: raised by ticks only; soak, grace and request ids are counted in it.
    pub ring_time_ms: u64,
    /// By name.
    pub rings: BTreeMap<RingName, RingState>,
    /// Answers to request ids, kept for retries.
    pub answers: Answers,
    /// Selects the rules and the allowed commands.
    #[serde(default, skip_serializing_if = "FeatureLevel::is_first")]
    pub feature_level: FeatureLevel,
    /// The lowest generation of a new or recovered ring. Only a restore raises it, so it names the history.
    #[serde(default, skip_serializing_if = "Generation::is_zero")]
    pub generation_floor: Generation,
    /// Server IDs that must not be used again.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub retired_servers: BTreeSet<u64>,
    /// Rings that were deleted.
    #[serde(default, skip_serializing_if = "DeletedRings::is_empty")]
    pub deleted: DeletedRings,
    /// Recent operator actions.
    #[serde(default, skip_serializing_if = "Trail::is_empty")]
    pub audit: Trail,
    /// Revoked identities.
    #[serde(default, skip_serializing_if = "Revocations::is_unused")]
    pub revocations: Revocations,
}

/// Answers by request id, oldest first out: see [`crate::MAX_ANSWERS`].
///
/// Written as `[[ring time, id, outcome], ..]`, oldest first: they are most of what a small cluster keeps.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Answers {
    /// By id.
    pub by_id: BTreeMap<RequestId, Outcome>,
    /// In the order given, with the ring time of the answer.
    pub order: VecDeque<(u64, RequestId)>,
}

impl Serialize for Answers {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let answer = |(given_ms, id)| Some((given_ms, id, self.by_id.get(id)?));
        let answers = self.order.iter().map(|(given_ms, id)| (given_ms, id));
        serializer.collect_seq(answers.filter_map(answer))
    }
}

impl<'de> Deserialize<'de> for Answers {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let all: Vec<(u64, RequestId, Outcome)> = Vec::deserialize(deserializer)?;
        let order = all.iter().map(|(given_ms, id, _)| (*given_ms, *id));
        Ok(Self {
            order: order.collect(),
            by_id: all
                .into_iter()
                .map(|(_, id, outcome)| (id, outcome))
                .collect(),
        })
    }
}

/// One ring.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RingState {
    /// Settings.
    pub config: RingConfig,
    /// Rises when the ring is recovered, or its name is used again.
    pub generation: Generation,
    /// Of the newest snapshot.
    pub epoch: Epoch,
    /// Checksum of the newest snapshot, noted back after it was encoded.
    pub checksum: Checksum,
    /// Checksum of the one before.
    pub previous_checksum: Checksum,
    /// Wall clock of the entry that made the newest epoch.
    pub published_at_ms: u64,
    /// Last epoch in which lists, members, weights, zones or replication changed.
    pub layout_epoch: Epoch,
    /// Whether an epoch ever had an owner.
    pub founded: bool,
    /// Who said Hello, ever, by id.
    pub roster: BTreeMap<NodeId, RosterEntry>,
    /// Members by id.
    pub members: Members,
    /// O of every slot.
    pub slots: SlotTable,
    /// Per slot: the epoch that began the owner's reign; 0 before founding.
    pub reigns: Vec<Epoch>,
    /// Per slot: the last epoch that changed its lists, sets, groups or order.
    pub last_changes: Vec<Epoch>,
    /// Changes by id: all that run or wait, and the last ended ones.
    pub changes: BTreeMap<ChangeId, ChangeRecord>,
    /// Number of the next change.
    pub next_change: ChangeId,
    /// What is moving.
    pub transition: Option<TransitionState>,
    /// Number of the last transition (and session).
    pub last_transition: TransitionId,
    /// The running handover and failover batches.
    #[serde(rename = "wave")]
    pub waves: Waves,
    /// Number of the last wave begun.
    pub last_wave: WaveId,
    /// Copies that losers keep.
    pub retained: Vec<RetainedCopies>,
    /// All movement stands still.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub paused: Option<Brake>,
    /// Members that are down for so long are removed by themselves, in ms of the leader's clock.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub auto_remove_ms: Option<u64>,
    /// Nothing is deleted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub held: Option<Brake>,
    /// Who must be in which list.
    #[serde(default, skip_serializing_if = "Pins::is_empty")]
    pub pins: Pins,
    /// Members that are being looked after; ended by ticks.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub maintenance: BTreeMap<NodeId, Maintenance>,
    /// Kept plans by number: at most [`crate::plan::MAX_PLANS`] and [`crate::plan::MAX_PLAN_BYTES`].
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub plans: BTreeMap<PlanId, Plan>,
    /// Number of the last plan stored.
    #[serde(default, skip_serializing_if = "PlanId::is_none")]
    pub last_plan: PlanId,
    /// Ranges that lost every member and began anew, with the epoch in which they did, for who has not
    /// acked that yet: at most one each. A conversion, which everybody acks, forgets them.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub begun_empty: BTreeMap<Slot, Epoch>,
    /// What is being made of the circle.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub conversion: Option<Conversion>,
    /// The epoch of the last conversion: slots that somebody named under an older one are others.
    #[serde(default, skip_serializing_if = "Epoch::is_zero")]
    pub converted: Epoch,
    /// Jump rings: the members in bucket order.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub buckets: Vec<NodeId>,
    /// Set while more transitions are needed to reach the strategy's table.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub chain: Option<Chain>,
    /// Set while the rest of this state may be outdated.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub recovery: Option<Recovery>,
    /// Earlier generations, each with the epoch from which a recovery continued.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub ancestors: BTreeMap<Generation, Epoch>,
    /// Generations up to this one belong to deleted rings of the same name.
    #[serde(default, skip_serializing_if = "Generation::is_zero")]
    pub deleted_generation: Generation,
    /// Incarnations up to this one may have been given to nodes that the roster lacks.
    #[serde(default, skip_serializing_if = "Incarnation::is_zero")]
    pub incarnation_floor: Incarnation,
    /// The running change of a durable ring's hash or seed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub repartition: Option<Repartition>,
    /// The end of the last repartition that completed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cutover: Option<Cutover>,
    /// Whether a durable ring with rf 1 may move slots. Follows from the feature level.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub moves_single_replicas: bool,
}

/// An operator's word that a member will be stopped for a while.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Maintenance {
    /// Ring time of its end.
    pub until_ms: u64,
    /// Wall clock of the entry; for people.
    pub since_ms: u64,
}

/// An operator's word that something stands still.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Brake {
    /// Why; at most [`crate::MAX_REASON`] bytes.
    pub reason: String,
    /// Wall clock of the entry; for people.
    pub since_ms: u64,
}

/// What is known of an id, until it is forgotten.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RosterEntry {
    /// Highest incarnation ever given to the id.
    pub incarnation: Incarnation,
    /// The last births, newest last, at most [`crate::MAX_BIRTHS`].
    pub births: Vec<KnownBirth>,
    /// The living registration; none after the incarnation was removed or aborted.
    pub registered: Option<Registered>,
}

/// A directory that was registered once.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KnownBirth {
    /// Drawn with the directory.
    pub birth: Birth,
    /// The life it began.
    pub incarnation: Incarnation,
    /// Its join was aborted: its data was never anybody's, and the agent may start anew.
    pub aborted: bool,
}

/// A registered directory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Registered {
    /// Drawn with the directory.
    pub birth: Birth,
    /// Its life.
    pub incarnation: Incarnation,
    /// Where it listens.
    pub endpoint: Endpoint,
    /// Its zone.
    pub zone: Zone,
    /// Its weight.
    pub weight: Weight,
    /// Zones that it stood in before operators moved it, the last [`crate::MAX_FORMER`]: its agent
    /// may be configured with one of them still, and is not refused for that.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub former_zones: Vec<Zone>,
    /// The same of its weights.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub former_weights: Vec<Weight>,
    /// Where applications reach its service.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub service: Option<Endpoint>,
}

impl Registered {
    pub(crate) fn new(registration: &Registration, incarnation: Incarnation) -> Self {
        Self {
            birth: registration.birth,
            incarnation,
            endpoint: registration.endpoint.clone(),
            zone: registration.zone.clone(),
            weight: registration.weight,
            former_zones: Vec::new(),
            former_weights: Vec::new(),
            service: None,
        }
    }
}

/// An accepted change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChangeRecord {
    /// What was asked.
    pub change: Change,
    /// How far it is.
    pub phase: ChangePhase,
    /// Part of a row: not before that one is done.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub after: Option<ChangeId>,
    /// The last transition that it was part of; none while it waits for its first.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub transition: Option<TransitionId>,
    /// It takes a member for dead whose safety window has run out since.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub ran_out: bool,
    /// The inverse change, set if this one took effect in a link of a chain.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub undo: Option<Change>,
}

impl ChangeRecord {
    /// Whether it has taken effect and waits for the end of a chain.
    #[must_use]
    pub fn is_chained(&self) -> bool {
        self.undo.is_some() && !self.phase.ended()
    }

    /// Whom it takes for dead while it waits or runs, and what is said of it.
    #[must_use]
    pub fn burial(&self) -> Option<(&NodeId, &Burial)> {
        self.change.buries().filter(|_| !self.phase.ended())
    }
}

/// How far a change is.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ChangePhase {
    /// Waits to be folded into a transition.
    Queued,
    /// Part of the running transition or chain.
    Running(TransitionId),
    /// Carried out.
    Done,
    /// Withdrawn.
    Aborted,
    /// No longer passed preflight when it was folded.
    Refused(Rejection),
}

impl ChangePhase {
    /// Nothing more happens to the change.
    #[must_use]
    pub fn ended(&self) -> bool {
        match self {
            Self::Queued | Self::Running(_) => false,
            Self::Done | Self::Aborted | Self::Refused(_) => true,
        }
    }
}

/// The running transition.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TransitionState {
    /// Its number; the session's too.
    pub id: TransitionId,
    /// The changes it carries out.
    pub changes: Vec<ChangeId>,
    /// How far it is.
    pub step: Step,
    /// The epoch that entered the step.
    pub step_epoch: Epoch,
    /// Ring time when the step was entered.
    pub step_since_ms: u64,
    /// Whether an operator ended the soak.
    pub settle_now: bool,
    /// Flipping back: the change that is withdrawn with it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub withdrawn: Option<ChangeId>,
    /// N of the changed slots, by slot.
    pub target: BTreeMap<Slot, List>,
    /// Handles of the members that gain, and of those that leave.
    pub joining: BTreeSet<NodeId>,
    /// Members that drain.
    pub draining: BTreeSet<NodeId>,
    /// Weights that hold from its end on.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub weights: BTreeMap<NodeId, Weight>,
    /// What else holds from its end on.
    #[serde(default, skip_serializing_if = "Afterwards::is_nothing")]
    pub afterwards: Afterwards,
    /// As published, for the old lists and for the new ones, where they differ.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub requorum: Option<Requorum>,
}

/// rf, w and r before a transition and after it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Requorum {
    /// Of O.
    pub from: Replication,
    /// Of N.
    pub to: Replication,
}

/// What a transition's changes set besides lists and weights: it holds from the end on, and an
/// abort leaves it as it was.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Afterwards {
    /// Zones of members that stay, by id.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub zones: BTreeMap<NodeId, Zone>,
    /// As configured, where it changes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replication: Option<Replication>,
    /// All pins, where they change.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pins: Option<Pins>,
    /// The strategy, if it changes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub strategy: Option<Strategy>,
    /// The jump buckets, if they change.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub buckets: Option<Vec<NodeId>>,
    /// How many links of a chain follow this transition.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub transitions_left: u8,
}

fn is_zero(count: &u8) -> bool {
    *count == 0
}

impl Afterwards {
    /// Whether nothing is set.
    #[must_use]
    pub fn is_nothing(&self) -> bool {
        *self == Self::default()
    }
}

impl TransitionState {
    /// The session of its copies.
    #[must_use]
    pub fn session(&self) -> SessionId {
        self.id.into()
    }

    /// Whether a list of the target names this member. O(changed slots x rf).
    #[must_use]
    pub fn lists(&self, member: Handle) -> bool {
        self.target.values().any(|list| list.contains(&member))
    }
}

/// A running hand-over wave.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Wave {
    /// Its number.
    pub id: WaveId,
    /// Who seals.
    pub owner: NodeId,
    /// Who takes over.
    pub successor: NodeId,
    /// Sorted, at most [`crate::MAX_WAVE`], or [`crate::MAX_FAILOVER`] of a failover.
    pub slots: Vec<Slot>,
    /// The owner is silent: the epoch from which members refuse its reign.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub intent: Option<Epoch>,
}

/// Copies that one loser keeps from one session.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RetainedCopies {
    /// Who.
    pub node: NodeId,
    /// In which life.
    pub incarnation: Incarnation,
    /// The session whose end made them.
    pub session: SessionId,
    /// Ring time of that end.
    pub since_ms: u64,
    /// The epoch of that end: proofs for a permit are younger.
    pub since_epoch: Epoch,
    /// An operator gave them up before their grace was over.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub discarded: bool,
    /// Still kept, without leave to delete.
    pub kept: BTreeSet<Slot>,
    /// May be deleted; not yet reported deleted.
    pub permitted: BTreeSet<Slot>,
}

impl RetainedCopies {
    /// Ring time until they may be deleted, in ms; `grace_ms` is the ring's.
    #[must_use]
    pub fn grace_left_ms(&self, grace_ms: u64, now_ms: u64) -> u64 {
        if self.discarded {
            return 0;
        }
        (self.since_ms + grace_ms).saturating_sub(now_ms)
    }
}

impl RingState {
    /// Old list, new list and step of a slot.
    #[must_use]
    pub fn sets(&self, slot: Slot) -> RangeSets<'_> {
        let old = self.slots.list(slot);
        match &self.transition {
            Some(transition) => match transition.target.get(&slot) {
                Some(new) => RangeSets {
                    old,
                    new,
                    step: Some(transition.step),
                },
                None => RangeSets::steady(old),
            },
            None => RangeSets::steady(old),
        }
    }

    /// rf, w and r of the old lists and of the new ones.
    #[must_use]
    pub fn quorums(&self) -> Quorums {
        let running = self.transition.as_ref();
        match running.and_then(|transition| transition.requorum) {
            Some(Requorum { from, to }) => Quorums { old: from, new: to },
            None => {
                let one = self.replication();
                Quorums { old: one, new: one }
            }
        }
    }

    /// What a member is to retain, or may delete, by the session that took it. O(retained slots).
    #[must_use]
    pub fn retained_by(&self, node: &NodeId) -> Retained {
        let life = self.members.get(node).map(|member| member.incarnation);
        let of_it =
            |copies: &&RetainedCopies| copies.node == *node && Some(copies.incarnation) == life;
        let copies = self.retained.iter().filter(of_it);
        copies
            .map(|copies| (copies.session, &copies.kept | &copies.permitted))
            .collect()
    }

    /// The member with this handle. O(log members).
    #[must_use]
    pub fn by_handle(&self, handle: Handle) -> Option<&Member> {
        self.members.by_handle(handle)
    }

    /// Members that may hold ranges now, for the assigner and for shortfalls.
    #[must_use]
    pub fn candidates(&self) -> Vec<Candidate> {
        self.members
            .values()
            .filter(|member| member.state != MemberState::Draining)
            .map(Candidate::from)
            .collect()
    }

    /// What is said of members that are dead, by changes that wait or run.
    pub fn burials(&self) -> impl Iterator<Item = (&NodeId, &Burial)> {
        self.changes.values().filter_map(ChangeRecord::burial)
    }

    /// Whether a member that is taken for dead serves nothing any more: somebody said that its process
    /// is stopped, or its safety window ran out.
    #[must_use]
    pub fn silenced(&self, node: &NodeId) -> bool {
        self.changes.values().any(|record| {
            let said = record.burial().filter(|(dead, _)| *dead == node);
            said.is_some_and(|(_, burial)| record.ran_out || burial.stopped.is_some())
        })
    }

    /// Whether an accepted change takes this member for dead.
    #[must_use]
    pub fn buried(&self, node: &NodeId) -> bool {
        self.burials().any(|(dead, _)| dead == node)
    }

    /// Whether a queued or running change makes this node a member.
    pub(crate) fn joins(&self, node: &NodeId) -> bool {
        self.changes
            .values()
            .any(|record| !record.phase.ended() && record.change.joiner() == Some(node))
    }

    /// The pins that hold now, as the assigner takes them.
    #[must_use]
    pub fn rules(&self) -> Rules {
        let handle = |node: &NodeId| self.members.get(node).map(|member| member.handle);
        self.pins.rules(handle)
    }

    /// The living registration of an id.
    #[must_use]
    pub fn registered(&self, node: &NodeId) -> Option<&Registered> {
        self.roster.get(node)?.registered.as_ref()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn answers_are_read_as_they_were_written() {
        let mut state = State::default();
        for id in [3_u32, 1, 2] {
            let applied = crate::Applied {
                epoch: Epoch(id.into()),
                ..crate::Applied::default()
            };
            state.ring_time_ms += 1;
            state.remember(RequestId(id.into()), Outcome::Applied(applied));
        }
        let written = serde_json::to_string(&state.answers).expect("it can be written");
        assert!(written.contains(r#"{"Applied":{"epoch":3}}"#), "{written}");
        let read: Answers = serde_json::from_str(&written).expect("it was written");
        assert_eq!(read, state.answers);
    }
}
