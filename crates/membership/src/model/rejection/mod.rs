//! A command refused by `decide`: an answer, not a failure. Nothing was touched.
//!
//! Messages name no flags. The CLI adds those, and takes their values from the error's metadata.

mod fault;
mod layout;
mod metadata;

use annulus_ring::{
    AssignError, Endpoint, Epoch, FeatureLevel, Generation, Incarnation, NodeId, Replication,
    ReplicationError, RingName, Slot, Step, TransitionId, Weight, Zone,
};
use serde::{Deserialize, Serialize};

use crate::{ChangeId, PlanId, SAFETY_WINDOW_MS, Spans, WaveId};

pub use fault::{EvidenceFault, PermitFault, TargetFault, WaveFault};
pub use layout::LayoutFault;
pub(crate) use metadata::REPARTITION;
pub use metadata::cause;

/// Why a command was refused. The variant's name is shown to people and is stable.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum Rejection {
    /// No `Init` yet.
    #[error("the cluster is not initialized; run `annulus cluster init`")]
    NotInitialised,
    /// Another cluster id.
    #[error("the cluster is already initialized with a different ID")]
    AlreadyInitialised,
    /// The command belongs to a level that the cluster has not reached.
    #[error(
        "this command needs feature level {needed}, and the cluster is at level {current}; upgrade every server and agent, then run `annulus cluster upgrade finalize`"
    )]
    FeatureLevelTooLow {
        /// The command's level.
        needed: FeatureLevel,
        /// The cluster's level.
        current: FeatureLevel,
    },
    /// Name is taken.
    #[error("ring {ring} already exists")]
    RingExists {
        /// Which.
        ring: RingName,
    },
    /// No such ring.
    #[error("ring {ring} does not exist; see `annulus ring list`")]
    UnknownRing {
        /// Which.
        ring: RingName,
    },
    /// Too many rings.
    #[error("the cluster has reached its limit of {limit} rings")]
    TooManyRings {
        /// The limit.
        limit: usize,
    },
    /// k out of range.
    #[error("invalid slot bits {found}, expected 1 to 18")]
    SlotBits {
        /// As asked.
        found: u8,
    },
    /// rf, w, r.
    #[error("{0}")]
    Replication(String),
    /// A setting that only caches have.
    #[error("{setting} applies only to cache rings")]
    NotACache {
        /// Which.
        setting: String,
    },
    /// A setting that only durable rings have.
    #[error("{setting} applies only to durable rings, and this is a cache ring")]
    NotDurable {
        /// Which.
        setting: String,
    },
    /// So short that every election ends it, or so long that nobody waits for it.
    #[error(
        "invalid safety window of {found_ms} ms, expected {} s to {} h, or none",
        SAFETY_WINDOW_MS.start() / 1_000,
        SAFETY_WINDOW_MS.end() / 3_600_000
    )]
    SafetyWindow {
        /// As given.
        found_ms: u64,
    },
    /// The change takes nobody for dead whose safety window is waited for.
    #[error("change {change} is not waiting for a safety window")]
    NoWindow {
        /// Which.
        change: ChangeId,
    },
    /// A share of nothing, or of more than all.
    #[error("invalid hit ratio of {found} per 1,000, expected 1 to 1,000")]
    HitRatio {
        /// As given.
        found: u16,
    },
    /// A durable ring with one replica, at feature level 1.
    #[error("a durable ring with rf 1 cannot move slots at feature level 1")]
    SingleReplica,
    /// Founding twice.
    #[error("ring {ring} is already bootstrapped; add a node with `annulus node join {ring} NODE`")]
    AlreadyFounded {
        /// Which.
        ring: RingName,
    },
    /// Not founded yet.
    #[error("ring {ring} is not bootstrapped; run `annulus ring bootstrap {ring}`")]
    NotFounded {
        /// Which.
        ring: RingName,
    },
    /// Nobody to found with.
    #[error("no nodes to bootstrap the ring with; start their agents, then name or join the nodes")]
    NoFounders,
    /// A founder that is not what the proposer saw.
    #[error("initial member {node} is not registered as incarnation {incarnation}")]
    FounderChanged {
        /// Who.
        node: NodeId,
        /// As claimed.
        incarnation: Incarnation,
    },
    /// Fewer nodes than rf.
    #[error("rf {rf} needs {rf} nodes with a nonzero weight, found {found}")]
    TooFewNodes {
        /// Nodes with weight.
        found: usize,
        /// Wanted.
        rf: u8,
    },
    /// Fewer zones than rf among the founders.
    #[error("the nodes are in {found} zone(s), but rf {rf} needs {rf} for one replica per zone")]
    TooFewZones {
        /// Zones with weight.
        found: usize,
        /// Wanted.
        rf: u8,
    },
    /// Every weight is 0.
    #[error("every weight is 0; at least one node needs a nonzero weight")]
    NoWeight,
    /// The id has no registered agent.
    #[error("node {node} is not registered; start its agent with an empty directory first")]
    NotRegistered {
        /// Who.
        node: NodeId,
    },
    /// Registered, and the leader has no link to it. An answer to `ring found` only, by the leader.
    #[error("node {node} is not connected ({}); start its agent, or bootstrap without it", last_heard(*.silent_ms))]
    NotLinked {
        /// Who.
        node: NodeId,
        /// For how long nothing was heard of it, in ms; none: never, by this leader.
        silent_ms: Option<u64>,
    },
    /// Not a member.
    #[error("node {node} is not a member; see `annulus node list RING`")]
    NotMember {
        /// Who.
        node: NodeId,
    },
    /// Already a member, or about to be.
    #[error("node {node} is already a member or has a pending join")]
    AlreadyMember {
        /// Who.
        node: NodeId,
    },
    /// Already leaving.
    #[error("node {node} is already draining or has a pending drain")]
    AlreadyDraining {
        /// Who.
        node: NodeId,
    },
    /// A replacement takes the very ranges, so it must stand in the same zone.
    #[error(
        "{node} is in zone {zone}, but its replacement {by} is in zone {other}; join {by} and \
         drain {node} instead"
    )]
    ReplacementZone {
        /// Who leaves.
        node: NodeId,
        /// Its zone.
        zone: Zone,
        /// Who comes.
        by: NodeId,
        /// Its zone.
        other: Zone,
    },
    /// It could own nothing.
    #[error("replacement {by} has weight 0 and cannot hold slots; start it with a nonzero weight")]
    ReplacementWeight {
        /// Who comes.
        by: NodeId,
    },
    /// Every range has its one copy there: nobody stays to take the ranges over and to be copied
    /// from, so the replacement would wait for ever.
    #[error(
        "{node} holds the only replica of every slot, so {by} has no other source to copy from; \
         join another node with a nonzero weight first"
    )]
    ReplacesOnlyHolder {
        /// Who leaves.
        node: NodeId,
        /// Who comes.
        by: NodeId,
    },
    /// Two nodes that give one address would answer for each other.
    #[error(
        "{node} advertises {endpoint}, which {by} already uses; restart it with a different \
         advertised address"
    )]
    EndpointTaken {
        /// Who asks.
        node: NodeId,
        /// For which address.
        endpoint: Endpoint,
        /// Whose it is.
        by: NodeId,
    },
    /// Nothing to change.
    #[error("{node} already has weight {weight}, or a pending change sets it")]
    SameWeight {
        /// Who.
        node: NodeId,
        /// As asked.
        weight: Weight,
    },
    /// Slots that are none.
    #[error(
        "invalid slots {slots}: expected 1 to {limit} sorted, separate intervals within 0 to {last}"
    )]
    BadSlots {
        /// As asked.
        slots: Spans,
        /// Most stretches.
        limit: usize,
        /// The ring's last slot.
        last: Slot,
    },
    /// A pin to nobody.
    #[error(
        "cannot pin slots to {node}, which has weight 0; run \
         `annulus node weight RING {node} WEIGHT` first"
    )]
    PinWeight {
        /// Who.
        node: NodeId,
    },
    /// Nothing to change.
    #[error(
        "slots {slots} are already pinned to {node} in this way, or a pending change pins them"
    )]
    SamePins {
        /// Who.
        node: NodeId,
        /// As asked.
        slots: Spans,
    },
    /// Nothing to lift.
    #[error("no matching slot is pinned to {node}; `annulus ring show RING` lists the pins")]
    NotPinned {
        /// Who.
        node: NodeId,
    },
    /// Too many pins.
    #[error("the ring would have {found} pins, at most {limit} are allowed; pin fewer slots")]
    TooManyPins {
        /// With those asked for.
        found: usize,
        /// The limit.
        limit: usize,
    },
    /// Two owners.
    #[error(
        "slot {slot} is already pinned to owner {by}; `annulus ring unpin RING {by}` removes that \
         node's pins"
    )]
    OwnerPinned {
        /// Which.
        slot: Slot,
        /// Whose.
        by: NodeId,
    },
    /// It would hold nothing, and must hold these.
    #[error(
        "slots {slots} are pinned to {node}, which would no longer hold slots; run \
         `annulus ring unpin RING {node}` first"
    )]
    Pinned {
        /// To whom.
        node: NodeId,
        /// Which.
        slots: Spans,
    },
    /// Pins against rf and spread.
    #[error(
        "the pin of slot {slot} to {node} in zone {zone} would exceed rf or reduce zone spread; \
         `annulus ring unpin RING {node}` removes that node's pins"
    )]
    NoRoomForPin {
        /// Which.
        slot: Slot,
        /// Pinned to whom.
        node: NodeId,
        /// Its zone.
        zone: Zone,
    },
    /// Nothing to change.
    #[error("the ring already has rf {} w {} r {}, or a pending change sets them", .to.rf, .to.w, .to.r)]
    SameReplication {
        /// As asked.
        to: Replication,
    },
    /// Fewer nodes than replicas.
    #[error("rf {rf} needs {rf} nodes with a nonzero weight, found {found}; join more nodes first")]
    RfNeedsNodes {
        /// As asked.
        rf: u8,
        /// Nodes with weight.
        found: usize,
    },
    /// Nothing to change.
    #[error("{node} is already in zone {zone}, or a pending change moves it there")]
    SameZone {
        /// Who.
        node: NodeId,
        /// As asked.
        zone: Zone,
    },
    /// The only one of its zone, while there are no more zones than replicas.
    #[error(
        "{node} would be alone in zone {zone} and get a replica of every slot; add several nodes \
         to that zone in one plan"
    )]
    CarriesAll {
        /// Who.
        node: NodeId,
        /// Where.
        zone: Zone,
    },
    /// No member stands there.
    #[error("zone {zone} has no remaining members; `annulus node list RING` shows the zones")]
    UnknownZone {
        /// As asked.
        zone: Zone,
    },
    /// The zone's drain would shorten lists.
    #[error(
        "draining zone {zone} would leave {left} node(s) with a nonzero weight, fewer than rf \
         {rf}; join nodes in other zones first"
    )]
    ZoneShortens {
        /// Which.
        zone: Zone,
        /// Nodes with weight left.
        left: usize,
        /// rf.
        rf: u8,
    },
    /// The zone's drain would narrow the spread.
    #[error(
        "without zone {zone}, replicas would span {left} zone(s) instead of {now}; join nodes in \
         another zone first"
    )]
    ZoneLost {
        /// Which.
        zone: Zone,
        /// Zones with weight left.
        left: usize,
        /// Zones with weight now.
        now: usize,
    },
    /// Nobody who stays holds the range.
    #[error(
        "every replica of slot {slot} is in zone {zone}, so no remaining node can take it over; \
         wait for the other changes to finish"
    )]
    ZoneHoldsAll {
        /// Which.
        slot: Slot,
        /// Where.
        zone: Zone,
    },
    /// Silent for too long.
    #[error("node {node} is down; restart it, or force its removal if it is permanently lost")]
    NodeDown {
        /// Who.
        node: NodeId,
    },
    /// Only a member that is down is taken for dead.
    #[error("node {node} is not down; remove a live node with `annulus node drain RING {node}`")]
    NodeUp {
        /// Who.
        node: NodeId,
    },
    /// It is silent because it is looked after.
    #[error(
        "node {node} is in maintenance and is expected to be unresponsive; end the maintenance \
         first if it will not return"
    )]
    InMaintenance {
        /// Who.
        node: NodeId,
    },
    /// An operator said that it is dead.
    #[error(
        "node {node} was declared dead and is being removed; abort the removal, or restart the \
         node with an empty directory afterwards"
    )]
    TakenForDead {
        /// Who.
        node: NodeId,
    },
    /// No copy of these ranges is left that could be read.
    #[error(
        "some slots of {node} have no other live replica; restart a replica, or give up their data \
         and recreate them empty (slots {})",
        .slots.quote()
    )]
    NoSurvivor {
        /// Who is dead.
        node: NodeId,
        /// Which ranges.
        slots: Spans,
    },
    /// Ranges begin anew at members: newcomers join by a transition, which needs owners.
    #[error(
        "cannot recreate {node}'s slots: no live node has a nonzero weight; restart a node, abort \
         another node's drain, or create a new ring"
    )]
    NobodyToBegin {
        /// Who is dead.
        node: NodeId,
    },
    /// Who wants ranges to begin anew names those of which nobody is up, and no other.
    #[error(
        "cannot recreate slot {slot} empty: it has a live replica or is not on {node}; {}",
        match .nobody.is_empty() {
            true => "no slot needs to be recreated".to_owned(),
            false => format!("name only those without a live replica (slots {})", .nobody.quote()),
        }
    )]
    Survivors {
        /// Who is dead.
        node: NodeId,
        /// The first that was quoted wrongly.
        slot: Slot,
        /// What may be quoted.
        nobody: Spans,
    },
    /// Acknowledged writes may be gone with the dead; the operator must quote where.
    #[error(
        "{ranges} slot(s) of {node} have too few live replicas to prove that no acknowledged write \
         is lost; restart a replica, or accept the possible loss (slots {})",
        .slots.quote()
    )]
    MayLose {
        /// Who is dead.
        node: NodeId,
        /// How many ranges.
        ranges: usize,
        /// Which.
        slots: Spans,
    },
    /// Nobody can stand for its refusals but who knows that it is stopped.
    #[error(
        "slot(s) {slots} have too few remaining replicas to fence {node}, which may still be \
         serving; confirm that its process is stopped"
    )]
    NotStopped {
        /// Who is dead.
        node: NodeId,
        /// Of which ranges.
        slots: Spans,
    },
    /// A node that is merely restarted must not be removed.
    #[error("the automatic removal delay of {found} ms is too short, expected at least {limit} ms")]
    AutoRemoveTooSoon {
        /// As asked, in ms.
        found: u64,
        /// At least, in ms.
        limit: u64,
    },
    /// It fell silent before it held what it was to gain.
    #[error(
        "node {node} was unresponsive for too long while joining; join it again when its agent is running"
    )]
    JoinerSilent {
        /// Who.
        node: NodeId,
    },
    /// Planning again ends with the switch.
    #[error(
        "cannot replan at step {step}: after the switch, a transition can only finish or roll back"
    )]
    TooLateToReplan {
        /// Where it is.
        step: Step,
    },
    /// Without the node the target would be the same.
    #[error("nothing to replan: no slot assigned to node {node} can go to another node")]
    NothingToReplan {
        /// Who.
        node: NodeId,
    },
    /// The ring stands still.
    #[error("movement is paused ({reason}); continue with `annulus ring resume RING`")]
    Paused {
        /// As the operator said.
        reason: String,
    },
    /// Nothing may be deleted.
    #[error("deletion is on hold ({reason}); release the hold with `annulus ring unhold RING`")]
    Held {
        /// As the operator said.
        reason: String,
    },
    /// One step is no row.
    #[error("invalid step count {found}, expected 2 to {limit}")]
    BadSteps {
        /// As asked.
        found: u32,
        /// The limit.
        limit: u32,
    },
    /// Not everything comes in parts.
    #[error("a {kind} cannot be split into steps; only drains and weight changes can")]
    NoSteps {
        /// Of what kind it is.
        kind: String,
    },
    /// Part of a row whose part before did not end well.
    #[error("the previous step, change {change}, was aborted or rejected")]
    RowBroken {
        /// Which.
        change: ChangeId,
    },
    /// A change of coordinates.
    #[error("{}", layout::not_convertible(what))]
    OtherCoordinates {
        /// From what to what.
        what: String,
    },
    /// A cache ring was to get a layout that running rings do not have.
    #[error("{}", layout::unknown(layout))]
    OnlySlots {
        /// As asked.
        layout: String,
    },
    /// The layout strategy cannot do this.
    #[error("{reason}")]
    UnsupportedByLayout {
        /// Why not.
        reason: LayoutFault,
    },
    /// The ring would exceed the token limit.
    #[error(
        "the ring would have {found} tokens, at most {limit} are allowed; lower the token count or the weights"
    )]
    TooManyTokens {
        /// Over all members.
        found: u64,
        /// The limit.
        limit: u64,
    },
    /// Nothing to change.
    #[error("the ring already has this hash, seed and layout")]
    SameCoordinates,
    /// Slots are not renamed under what names them.
    #[error("cannot convert the ring while {what}; wait for it to finish, then retry")]
    NotAtRest {
        /// What is not.
        what: String,
    },
    /// The command would change the replica sets that a repartition is filling.
    #[error(
        "the ring is changing its hash or seed; wait for the cutover, or cancel the change with \
         `annulus ring convert RING --abort`"
    )]
    Repartitioning,
    /// No repartition is running, or another one is.
    #[error("the ring is not changing its hash or seed")]
    NotRepartitioning,
    /// A member's agent has not declared support.
    #[error(
        "{node} is not connected, or its store cannot change the hash; check it with \
         `annulus status RING`, then retry"
    )]
    CannotRepartition {
        /// The first such member.
        node: NodeId,
    },
    /// Slots get other names just now.
    #[error("the ring is being converted; retry shortly")]
    Converting,
    /// Finished, aborted, or another one.
    #[error("no conversion started at epoch {begun} is running")]
    NotConverting {
        /// As named.
        begun: Epoch,
    },
    /// Nothing to end.
    #[error("{node} is not in maintenance")]
    NotMaintained {
        /// Who.
        node: NodeId,
    },
    /// No time, or too much.
    #[error("invalid maintenance duration of {found} ms, expected 1 ms to {limit} ms (7 days)")]
    MaintenanceTime {
        /// As asked.
        found: u64,
        /// The limit.
        limit: u64,
    },
    /// Too many away at once.
    #[error(
        "without {node}, slot {slot} has {up} live replica(s) and needs {need}; \
         `annulus node ok-to-restart RING` shows which nodes can stop together"
    )]
    TooManyAway {
        /// Who.
        node: NodeId,
        /// A slot that would fall short.
        slot: Slot,
        /// Members of its list left up.
        up: usize,
        /// w or r, whichever is more.
        need: usize,
    },
    /// Nothing to resume.
    #[error("movement is not paused")]
    NotPaused,
    /// Nothing to lift.
    #[error("the ring has no deletion hold")]
    NotHeld,
    /// Empty, too long or not printable.
    #[error("the reason is empty, not printable, or longer than {limit} bytes")]
    BadReason {
        /// Most bytes.
        limit: usize,
    },
    /// A member is in no state for this.
    #[error("node {node} is {state}; only an active node can be drained")]
    NotActive {
        /// Who.
        node: NodeId,
        /// Its state.
        state: annulus_ring::MemberState,
    },
    /// Join and agent disagree.
    #[error(
        "node {node} registered with zone {registered}, but the join specifies {asked}; correct \
         one of them"
    )]
    ZoneDiffers {
        /// Who.
        node: NodeId,
        /// The agent's.
        registered: Zone,
        /// The operator's.
        asked: Zone,
    },
    /// Join and agent disagree.
    #[error(
        "node {node} registered with weight {registered}, but the join specifies {asked}; correct \
         one of them"
    )]
    WeightDiffers {
        /// Who.
        node: NodeId,
        /// The agent's.
        registered: Weight,
        /// The operator's.
        asked: Weight,
    },
    /// The agent was restarted with another zone or weight.
    #[error(
        "node {node} registered with {what} {registered}, but now reports {found}; restart it with \
         {what} {registered}, then change it with `annulus node {what} RING {node} {found}`"
    )]
    FactsDiffer {
        /// Who.
        node: NodeId,
        /// "zone" or "weight".
        what: String,
        /// As registered.
        registered: String,
        /// As said now.
        found: String,
    },
    /// Data of a directory that was never registered here.
    #[error(
        "node {node}: the directory holds data but was never registered in this ring; start the \
         agent with an empty directory"
    )]
    ForeignData {
        /// Who.
        node: NodeId,
    },
    /// An emptied disk, or a copy of the id elsewhere.
    #[error(
        "node {node} is already a member at {endpoint}, but this directory is new and lacks its \
         data; restore the old directory, or force the member's removal once it is down and join \
         it again"
    )]
    EmptiedDirectory {
        /// Who.
        node: NodeId,
        /// Where the member listens.
        endpoint: Endpoint,
    },
    /// A birth of a life that has ended.
    #[error(
        "node {node}: this directory belongs to incarnation {incarnation}, which was removed; \
         start the agent with an empty directory"
    )]
    RemovedIncarnation {
        /// Who.
        node: NodeId,
        /// Which life.
        incarnation: Incarnation,
    },
    /// Not the life that is registered.
    #[error("node {node} is registered as incarnation {expected}, not {found}")]
    WrongIncarnation {
        /// Who.
        node: NodeId,
        /// As registered.
        expected: Incarnation,
        /// As said.
        found: Incarnation,
    },
    /// Ring is full.
    #[error("the ring has reached its limit of {limit} members")]
    TooManyMembers {
        /// The limit.
        limit: usize,
    },
    /// Too many changes wait.
    #[error("the queue is full ({limit} changes); retry when some have finished")]
    QueueFull {
        /// The limit.
        limit: usize,
    },
    /// The drain would shorten lists.
    #[error(
        "without {node}, {left} node(s) would have a nonzero weight, fewer than rf {rf}; join \
         another node first"
    )]
    ShortensLists {
        /// Who.
        node: NodeId,
        /// Nodes with weight left.
        left: usize,
        /// rf.
        rf: u8,
    },
    /// The drain would narrow the spread.
    #[error(
        "{node} is the last node in zone {zone}: replicas would span {left} zone(s) instead of \
         {now}; join a node in {zone} first"
    )]
    EmptiesZone {
        /// Who.
        node: NodeId,
        /// Its zone.
        zone: Zone,
        /// Zones with weight left.
        left: usize,
        /// Zones with weight now.
        now: usize,
    },
    /// The operator looked at an older layout.
    #[error(
        "the layout changed: expected layout epoch {expected}, found {found}; review it with \
         `annulus ring show RING`"
    )]
    StaleLayout {
        /// As asked.
        expected: Epoch,
        /// As is.
        found: Epoch,
    },
    /// One at a time.
    #[error("transition {transition} is running, and a ring runs only one at a time")]
    TransitionRuns {
        /// Which.
        transition: TransitionId,
    },
    /// No such transition, or none.
    #[error("transition {transition} is not running")]
    NoTransition {
        /// Which.
        transition: TransitionId,
    },
    /// Nothing to settle.
    #[error("nothing to settle: no transition is in its soak period")]
    NothingToSettle,
    /// Another step.
    #[error("the transition is at step {found}, expected {expected}")]
    WrongStep {
        /// As the command says.
        expected: Step,
        /// As is.
        found: Step,
    },
    /// Unknown change.
    #[error("change {change} is unknown; `annulus change list RING` lists the changes")]
    UnknownChange {
        /// Which.
        change: ChangeId,
    },
    /// Ended already.
    #[error("change {change} has already ended")]
    ChangeEnded {
        /// Which.
        change: ChangeId,
    },
    /// Withdrawn already, and on its way back from the switch.
    #[error("the transition is already rolling back; its changes will then be aborted or requeued")]
    FlipsBack,
    /// A target that cannot be.
    #[error("invalid target placement for slot {slot}: {reason}")]
    BadTarget {
        /// Where.
        slot: Slot,
        /// What is wrong.
        reason: TargetFault,
    },
    /// Computed on another layout, by another assigner, or for other changes.
    #[error("the target placement is out of date; compute it again")]
    StaleTarget,
    /// Evidence is not what the step asks for.
    #[error("invalid evidence: {reason}")]
    Evidence {
        /// What is wrong.
        reason: EvidenceFault,
    },
    /// A wave runs.
    #[error("handover batch {wave} is running, and a ring runs only one at a time")]
    WaveRuns {
        /// Which.
        wave: WaveId,
    },
    /// No such wave.
    #[error("handover batch {wave} is not running")]
    NoWave {
        /// Which.
        wave: WaveId,
    },
    /// A wave that breaks a rule.
    #[error("cannot hand over slot {slot}: {reason}")]
    BadWave {
        /// Where.
        slot: Slot,
        /// What is wrong.
        reason: WaveFault,
    },
    /// Ranges whose owner leaves are handed over first.
    #[error("{ranges} slot(s) are still owned by an outgoing replica")]
    OwnersLeave {
        /// How many.
        ranges: u32,
    },
    /// The soak runs.
    #[error("the soak has {left_ms} ms left; end it now with `annulus node settle RING`")]
    Soaking {
        /// How long.
        left_ms: u64,
    },
    /// No such retained copy.
    #[error("node {node} has no retained replica of slot {slot} from that session")]
    NoSuchCopy {
        /// Who.
        node: NodeId,
        /// Which.
        slot: Slot,
    },
    /// Nothing to discard.
    #[error(
        "{} no retained replicas to discard; see `annulus why-kept RING`",
        match node {
            Some(node) => format!("node {node} has"),
            None => "the ring has".to_owned(),
        }
    )]
    NothingRetained {
        /// Whose; none: anybody's.
        node: Option<NodeId>,
    },
    /// Grace runs, a transition touches it, or too few copies elsewhere.
    #[error("cannot delete the retained replica of slot {slot}: {reason}")]
    NotPermitted {
        /// Which.
        slot: Slot,
        /// Why not.
        reason: PermitFault,
    },
    /// A plan of nothing.
    #[error("a plan needs at least one change, such as `join n7`")]
    EmptyPlan,
    /// A plan of too much.
    #[error(
        "the plan has {found} changes, at most {limit} are allowed; split it into several plans"
    )]
    TooManyPlanned {
        /// As asked.
        found: usize,
        /// The limit.
        limit: usize,
    },
    /// The layout is about to change, or does.
    #[error(
        "{count} pending change(s) would make the plan stale; wait for them or abort them, \
         starting with `annulus node abort RING {first}`, then plan again"
    )]
    ChangesPending {
        /// The first of them.
        first: ChangeId,
        /// How many.
        count: usize,
    },
    /// One of its changes would wait for a transition of its own.
    #[error(
        "{change} cannot share a transition with the preceding changes; plan it separately when \
         they finish"
    )]
    PlanSplits {
        /// Kind and node of the change.
        change: String,
    },
    /// Dropped, pushed out by newer ones, or never made.
    #[error("plan {plan} does not exist; see `annulus plan list RING`")]
    UnknownPlan {
        /// Which.
        plan: PlanId,
    },
    /// Twice is not once.
    #[error(
        "plan {plan} was already committed as change {change}; see `annulus plan show RING {plan}`"
    )]
    PlanCommitted {
        /// Which.
        plan: PlanId,
        /// The first change that it became.
        change: ChangeId,
    },
    /// Made on another layout.
    #[error(
        "plan {plan} was made at layout epoch {planned}, but the ring is now at {found}; plan \
         again, then compare with `annulus plan diff RING {plan} PLAN`"
    )]
    StalePlan {
        /// Which.
        plan: PlanId,
        /// Its layout epoch.
        planned: Epoch,
        /// As is.
        found: Epoch,
    },
    /// Made with other facts about a node.
    #[error("{node} registered again after plan {plan} was made; plan again")]
    PlanOutdated {
        /// Which.
        plan: PlanId,
        /// Who.
        node: NodeId,
    },
    /// The failure-detection times are out of range or order.
    #[error(
        "invalid suspect time {suspect_ms} ms and down time {down_ms} ms: both must be 2 s to 1 h, \
         and the suspect time must not exceed the down time"
    )]
    BadLiveness {
        /// As requested.
        suspect_ms: u64,
        /// As requested.
        down_ms: u64,
    },
    /// Too long a tick.
    #[error("invalid tick of {found} ms, expected at most {limit} ms")]
    TickTooLong {
        /// As asked.
        found: u64,
        /// The limit.
        limit: u64,
    },
    /// The assigner found no table.
    #[error("{0}")]
    Assign(String),
    /// An abort would give replicas back to a dead node. Only the proposer returns this.
    #[error(
        "node {node} is unresponsive, and aborting change {change} would give {ranges} replica(s) \
         back to it; restart the node, or let the change finish"
    )]
    RestoresDeadNode {
        /// The dead node.
        node: NodeId,
        /// The change to abort.
        change: ChangeId,
        /// The number of slots that would return to the node.
        ranges: usize,
    },
    /// The caller would be left without access.
    #[error("revoking {identity} could lock out every admin; use another admin's certificate")]
    LocksOut {
        /// The identity to revoke.
        identity: String,
    },
    /// The revocation list is full.
    #[error(
        "the cluster has reached its limit of {limit} revoked identities; restore those whose \
         certificates have expired, or replace the CA"
    )]
    TooManyRevoked {
        /// The limit.
        limit: usize,
    },
    /// There is no revocation to end.
    #[error("{identity} is not revoked; `annulus access list` shows the revoked identities")]
    NotRevoked {
        /// The identity to restore.
        identity: String,
    },
    /// The ring is frozen.
    #[error("ring {ring} is in recovery; see `annulus ring recover {ring}`")]
    Recovering {
        /// The ring.
        ring: RingName,
    },
    /// There is nothing to adopt.
    #[error("ring {ring} is not in recovery")]
    NotRecovering {
        /// The ring.
        ring: RingName,
    },
    /// Adoption needs a report or a confirmation for every member.
    #[error(
        "{} member(s) have not reported and may hold a newer layout; start them, or confirm that \
         they are stopped (nodes {})",
        .nodes.len(),
        .nodes.iter().map(NodeId::as_str).collect::<Vec<_>>().join(",")
    )]
    NodesAbsent {
        /// All members that have not reported.
        nodes: Vec<NodeId>,
    },
    /// The state to adopt is missing, inconsistent or outdated.
    #[error("cannot recover the ring: {reason}")]
    CannotAdopt {
        /// What is wrong.
        reason: String,
    },
    /// A node has seen epochs that a recovery left out.
    #[error(
        "node {node} holds epoch {epoch} of generation {generation}, which the ring was recovered \
         without; keep its directory, and if other replicas have its data, run \
         `annulus node remove RING {node} --dead` and join it with a new directory"
    )]
    AbandonedHistory {
        /// The node.
        node: NodeId,
        /// Its generation.
        generation: Generation,
        /// Its epoch.
        epoch: Epoch,
    },
    /// A node belongs to a deleted ring.
    #[error(
        "this node belongs to a ring {ring} that was deleted; its data is untouched, and it needs \
         a new directory to join another ring"
    )]
    RingDeleted {
        /// The ring.
        ring: RingName,
    },
    /// Deletion was not forced.
    #[error("ring {ring} still has {members} member(s), which would stop serving")]
    RingHasMembers {
        /// The ring.
        ring: RingName,
        /// How many.
        members: usize,
    },
    /// A member cannot be forgotten.
    #[error(
        "node {node} is a member or is about to join; drain or remove it, or abort its join, first"
    )]
    StillMember {
        /// The node.
        node: NodeId,
    },
    /// The roster has no such node.
    #[error("node {node} is not known to this ring")]
    UnknownNode {
        /// The node.
        node: NodeId,
    },
    /// A soak or grace is out of range.
    #[error("invalid {setting} of {found_ms} ms, expected at most {limit_ms} ms")]
    TimeTooLong {
        /// Which of the two.
        setting: String,
        /// As requested.
        found_ms: u64,
        /// The limit.
        limit_ms: u64,
    },
}

fn last_heard(silent_ms: Option<u64>) -> String {
    match silent_ms {
        Some(ms) => format!("last heartbeat {} s ago", ms / 1000),
        None => "no heartbeat received by this leader".to_owned(),
    }
}

impl From<ReplicationError> for Rejection {
    fn from(error: ReplicationError) -> Self {
        Self::Replication(match error {
            ReplicationError::NoMajority { .. } => format!("without a safety window, {error}"),
            ReplicationError::OutOfRange { .. } | ReplicationError::ReadMissesWrite { .. } => {
                error.to_string()
            }
        })
    }
}

impl From<AssignError> for Rejection {
    fn from(error: AssignError) -> Self {
        Self::Assign(error.to_string())
    }
}

impl Rejection {
    /// The variant's name: stable, for scripts and for `Refused.name` on the wire.
    #[must_use]
    pub fn name(&self) -> String {
        // Debug of an enum starts with its variant.
        let debug = format!("{self:?}");
        debug
            .split([' ', '(', '{'])
            .next()
            .unwrap_or_default()
            .to_owned()
    }
}
