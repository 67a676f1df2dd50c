//! Why `decide` rejected a command. A rejection is a normal outcome and leaves the state unchanged.
//!
//! Messages name no flags. The CLI adds those, and takes their values from the error's metadata.

mod fault;
mod layout;
mod message;
mod metadata;

use annulus_ring::{
    Endpoint, Epoch, FeatureLevel, Generation, Incarnation, NodeId, Replication, RingName, Slot,
    Step, TransitionId, Weight, Zone,
};
use serde::{Deserialize, Serialize};

use crate::model::{
    BatchId, ChangeId, PlanId, SAFETY_WINDOW_MS, Spans,
    external::{MoveId, Token},
};

pub use fault::{BatchFault, EvidenceFault, PermitFault, TargetFault};
pub use layout::LayoutFault;
use message::last_heard;
pub(crate) use metadata::REPARTITION;
pub use metadata::cause;

/// Why a command was rejected. Variant names are the stable error reasons that users see, and their doc
/// comments are the rows of `docs/reference/errors.md`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum Rejection {
    /// The cluster has not been initialized.
    #[error("the cluster is not initialized; run `annulus cluster init`")]
    NotInitialised,
    /// The cluster was already initialized with another ID.
    #[error("the cluster is already initialized with a different ID")]
    AlreadyInitialised,
    /// The request needs a higher feature level than the cluster has.
    #[error(
        "this command needs feature level {needed}, and the cluster is at level {current}; upgrade every server and agent, then run `annulus cluster upgrade finalize`"
    )]
    FeatureLevelTooLow {
        /// The command's level.
        needed: FeatureLevel,
        /// The cluster's level.
        current: FeatureLevel,
    },
    /// A ring with this name already exists.
    #[error("ring {ring} already exists")]
    RingExists {
        /// The requested name.
        ring: RingName,
    },
    /// No ring has this name.
    #[error("ring {ring} does not exist; see `annulus ring list`")]
    UnknownRing {
        /// The requested name.
        ring: RingName,
    },
    /// The cluster has reached its limit of rings.
    #[error("the cluster has reached its limit of {limit} rings")]
    TooManyRings {
        /// The maximum number of rings.
        limit: usize,
    },
    /// The number of slot bits is out of range.
    #[error("invalid slot bits {found}, expected 1 to 18")]
    SlotBits {
        /// The requested number of bits.
        found: u8,
    },
    /// The replication factor or the quorums are invalid.
    #[error("{0}")]
    Replication(String),
    /// A setting that applies only to cache rings was given for a durable ring.
    #[error("{setting} applies only to cache rings")]
    NotACache {
        /// The name of the setting.
        setting: String,
    },
    /// A setting or operation that applies only to durable rings was requested for a cache ring.
    #[error("{setting} applies only to durable rings, and this is a cache ring")]
    NotDurable {
        /// The name of the setting.
        setting: String,
    },
    /// The safety window is shorter than 5 s or longer than 24 h.
    #[error(
        "invalid safety window of {found_ms} ms, expected {} s to {} h, or none",
        SAFETY_WINDOW_MS.start() / 1_000,
        SAFETY_WINDOW_MS.end() / 3_600_000
    )]
    SafetyWindow {
        /// The requested window, in ms.
        found_ms: u64,
    },
    /// The change is not waiting for a dead member's safety window to expire.
    #[error("change {change} is not waiting for a safety window")]
    NoWindow {
        /// The change named in the command.
        change: ChangeId,
    },
    /// The hit ratio that ends a cache's warm-up is out of range.
    #[error("invalid hit ratio of {found} per 1,000, expected 1 to 1,000")]
    HitRatio {
        /// The requested hits per 1,000 lookups.
        found: u16,
    },
    /// A durable ring with one replica cannot move slots at feature level 1.
    #[error("a durable ring with rf 1 cannot move slots at feature level 1")]
    SingleReplica,
    /// The ring is already bootstrapped.
    #[error("ring {ring} is already bootstrapped; add a node with `annulus node join {ring} NODE`")]
    AlreadyFounded {
        /// The ring's name.
        ring: RingName,
    },
    /// The ring is not bootstrapped yet.
    #[error("ring {ring} is not bootstrapped; run `annulus ring bootstrap {ring}`")]
    NotFounded {
        /// The ring's name.
        ring: RingName,
    },
    /// The bootstrap has no initial members.
    #[error("no nodes to bootstrap the ring with; start their agents, then name or join the nodes")]
    NoFounders,
    /// An initial member registered again while the bootstrap was being prepared.
    #[error("initial member {node} is not registered as incarnation {incarnation}")]
    FounderChanged {
        /// The initial member.
        node: NodeId,
        /// The incarnation that the bootstrap expected.
        incarnation: Incarnation,
    },
    /// The bootstrap has fewer nodes with a nonzero weight than the replication factor.
    #[error("rf {rf} needs {rf} nodes with a nonzero weight, found {found}")]
    TooFewNodes {
        /// The number of nodes with a nonzero weight.
        found: usize,
        /// The replication factor.
        rf: u8,
    },
    /// The initial members span fewer zones than the replication factor.
    #[error("the nodes are in {found} zone(s), but rf {rf} needs {rf} for one replica per zone")]
    TooFewZones {
        /// The number of zones that have a node with a nonzero weight.
        found: usize,
        /// The replication factor.
        rf: u8,
    },
    /// Every initial member has weight 0.
    #[error("every weight is 0; at least one node needs a nonzero weight")]
    NoWeight,
    /// No agent has registered with this node ID.
    #[error("node {node} is not registered; start its agent with an empty directory first")]
    NotRegistered {
        /// The unregistered node.
        node: NodeId,
    },
    /// The agent of an initial member is registered, but is not connected to the leader.
    #[error("node {node} is not connected ({}); start its agent, or bootstrap without it", last_heard(*.silent_ms))]
    NotLinked {
        /// The disconnected node.
        node: NodeId,
        /// The time since its last heartbeat, in ms; `None` if this leader has received none.
        silent_ms: Option<u64>,
    },
    /// The node is not a member of the ring.
    #[error("node {node} is not a member; see `annulus node list RING`")]
    NotMember {
        /// The requested node.
        node: NodeId,
    },
    /// The node is already a member or has a pending join.
    #[error("node {node} is already a member or has a pending join")]
    AlreadyMember {
        /// The requested node.
        node: NodeId,
    },
    /// The member is already draining, or a pending change removes it.
    #[error("node {node} is already draining or has a pending drain")]
    AlreadyDraining {
        /// The leaving member.
        node: NodeId,
    },
    /// The replacement is in a different zone from the member that it replaces.
    #[error(
        "{node} is in zone {zone}, but its replacement {by} is in zone {other}; join {by} and \
         drain {node} instead"
    )]
    ReplacementZone {
        /// The member to replace.
        node: NodeId,
        /// The member's zone.
        zone: Zone,
        /// The replacement.
        by: NodeId,
        /// The replacement's zone.
        other: Zone,
    },
    /// The replacement has weight 0, so it could hold no slots.
    #[error("replacement {by} has weight 0 and cannot hold slots; start it with a nonzero weight")]
    ReplacementWeight {
        /// The replacement.
        by: NodeId,
    },
    /// The member to replace holds the only replica of every slot, so no other replica can take over and
    /// serve the copy.
    #[error(
        "{node} holds the only replica of every slot, so {by} has no other source to copy from; \
         join another node with a nonzero weight first"
    )]
    ReplacesOnlyHolder {
        /// The member to replace.
        node: NodeId,
        /// The replacement.
        by: NodeId,
    },
    /// Another node already advertises the same address.
    #[error(
        "{node} advertises {endpoint}, which {by} already uses; restart it with a different \
         advertised address"
    )]
    EndpointTaken {
        /// The node that requested the address.
        node: NodeId,
        /// The contested address.
        endpoint: Endpoint,
        /// The node that already uses it.
        by: NodeId,
    },
    /// The member already has this weight, or a pending change sets it.
    #[error("{node} already has weight {weight}, or a pending change sets it")]
    SameWeight {
        /// The member.
        node: NodeId,
        /// The requested weight.
        weight: Weight,
    },
    /// The slot set is empty, malformed or outside the ring.
    #[error(
        "invalid slots {slots}: expected 1 to {limit} sorted, separate intervals within 0 to {last}"
    )]
    BadSlots {
        /// The requested slots.
        slots: Spans,
        /// The maximum number of intervals.
        limit: usize,
        /// The ring's last slot.
        last: Slot,
    },
    /// Slots cannot be pinned to a node with weight 0.
    #[error(
        "cannot pin slots to {node}, which has weight 0; run \
         `annulus node weight RING {node} WEIGHT` first"
    )]
    PinWeight {
        /// The node with weight 0.
        node: NodeId,
    },
    /// The requested pins already exist or are pending.
    #[error(
        "slots {slots} are already pinned to {node} in this way, or a pending change pins them"
    )]
    SamePins {
        /// The pinned node.
        node: NodeId,
        /// The requested slots.
        slots: Spans,
    },
    /// The node has no matching pin to remove.
    #[error("no matching slot is pinned to {node}; `annulus ring show RING` lists the pins")]
    NotPinned {
        /// The requested node.
        node: NodeId,
    },
    /// The ring would exceed the pin limit.
    #[error("the ring would have {found} pins, at most {limit} are allowed; pin fewer slots")]
    TooManyPins {
        /// The number of pins, including the requested ones.
        found: usize,
        /// The maximum number of pins.
        limit: usize,
    },
    /// The slot is already pinned to another owner.
    #[error(
        "slot {slot} is already pinned to owner {by}; `annulus ring unpin RING {by}` removes that \
         node's pins"
    )]
    OwnerPinned {
        /// The contested slot.
        slot: Slot,
        /// The node that is pinned as its owner.
        by: NodeId,
    },
    /// The change would move all slots off a node that has pins.
    #[error(
        "slots {slots} are pinned to {node}, which would no longer hold slots; run \
         `annulus ring unpin RING {node}` first"
    )]
    Pinned {
        /// The pinned node.
        node: NodeId,
        /// The slots pinned to it.
        slots: Spans,
    },
    /// A slot would have more pins than replicas, or its pins would reduce its zone spread.
    #[error(
        "the pin of slot {slot} to {node} in zone {zone} would exceed rf or reduce zone spread; \
         `annulus ring unpin RING {node}` removes that node's pins"
    )]
    NoRoomForPin {
        /// The slot with conflicting pins.
        slot: Slot,
        /// The pinned node that does not fit.
        node: NodeId,
        /// That node's zone.
        zone: Zone,
    },
    /// The ring already has these replication settings, or a pending change sets them.
    #[error("the ring already has rf {} w {} r {}, or a pending change sets them", .to.rf, .to.w, .to.r)]
    SameReplication {
        /// The requested settings.
        to: Replication,
    },
    /// The new replication factor exceeds the number of nodes with a nonzero weight.
    #[error("rf {rf} needs {rf} nodes with a nonzero weight, found {found}; join more nodes first")]
    RfNeedsNodes {
        /// The requested replication factor.
        rf: u8,
        /// The number of nodes with a nonzero weight.
        found: usize,
    },
    /// The member is already in this zone, or a pending change moves it there.
    #[error("{node} is already in zone {zone}, or a pending change moves it there")]
    SameZone {
        /// The member.
        node: NodeId,
        /// The requested zone.
        zone: Zone,
    },
    /// The node would be alone in its zone, and zone spread would put a replica of every slot on it.
    #[error(
        "{node} would be alone in zone {zone} and get a replica of every slot; add several nodes \
         to that zone in one plan"
    )]
    CarriesAll {
        /// The node that would hold every slot.
        node: NodeId,
        /// The node's zone.
        zone: Zone,
    },
    /// The zone has no members, or all of them are already leaving.
    #[error("zone {zone} has no remaining members; `annulus node list RING` shows the zones")]
    UnknownZone {
        /// The requested zone.
        zone: Zone,
    },
    /// Draining the zone would leave fewer nodes with a nonzero weight than the replication factor.
    #[error(
        "draining zone {zone} would leave {left} node(s) with a nonzero weight, fewer than rf \
         {rf}; join nodes in other zones first"
    )]
    ZoneShortens {
        /// The zone to drain.
        zone: Zone,
        /// The number of remaining nodes with a nonzero weight.
        left: usize,
        /// The replication factor.
        rf: u8,
    },
    /// Draining the zone would make replica sets span fewer zones.
    #[error(
        "without zone {zone}, replicas would span {left} zone(s) instead of {now}; join nodes in \
         another zone first"
    )]
    ZoneLost {
        /// The zone to drain.
        zone: Zone,
        /// The number of zones that could hold replicas afterward.
        left: usize,
        /// The number of zones that can hold replicas now.
        now: usize,
    },
    /// All replicas of a slot are in the zone to drain, so none could take it over.
    #[error(
        "every replica of slot {slot} is in zone {zone}, so no remaining node can take it over; \
         wait for the other changes to finish"
    )]
    ZoneHoldsAll {
        /// The first such slot.
        slot: Slot,
        /// The zone to drain.
        zone: Zone,
    },
    /// The request needs a node that is marked down.
    #[error(
        "node {node} is down; wait if it is recovering, start it if it has stopped, or force its removal if it is permanently lost"
    )]
    NodeDown {
        /// The node that is down.
        node: NodeId,
    },
    /// The node is not marked down, so it cannot be declared dead.
    #[error("node {node} is not down; remove a live node with `annulus node drain RING {node}`")]
    NodeUp {
        /// The member that is up.
        node: NodeId,
    },
    /// The member is in maintenance, so its missed heartbeats do not show that it is dead.
    #[error(
        "node {node} is in maintenance and is expected to be unresponsive; end the maintenance \
         first if it will not return"
    )]
    InMaintenance {
        /// The member in maintenance.
        node: NodeId,
    },
    /// The node was declared dead and is being removed.
    #[error(
        "node {node} was declared dead and is being removed; abort the removal, or restart the \
         node with an empty directory afterwards"
    )]
    TakenForDead {
        /// The node that was declared dead.
        node: NodeId,
    },
    /// Some slots of the dead member have no other live replica, and the request does not give up their
    /// data.
    #[error(
        "some slots of {node} have no other live replica; restart a replica, or give up their data \
         and recreate them empty (slots {})",
        .slots.quote()
    )]
    NoSurvivor {
        /// The dead member.
        node: NodeId,
        /// The slots without a live replica.
        slots: Spans,
    },
    /// The dead member's slots cannot be recreated empty, because no live member has a nonzero weight.
    #[error(
        "cannot recreate {node}'s slots: no live node has a nonzero weight; restart a node, abort \
         another node's drain, or create a new ring"
    )]
    NobodyToBegin {
        /// The dead member.
        node: NodeId,
    },
    /// The request gives up a slot that still has a live replica, or that is not on the dead member.
    #[error(
        "cannot recreate slot {slot} empty: it has a live replica or is not on {node}; {}",
        match .nobody.is_empty() {
            true => "no slot needs to be recreated".to_owned(),
            false => format!("name only those without a live replica (slots {})", .nobody.quote()),
        }
    )]
    Survivors {
        /// The dead member.
        node: NodeId,
        /// The first slot that was named wrongly.
        slot: Slot,
        /// The slots without a live replica, which may be named.
        nobody: Spans,
    },
    /// The forced removal may lose acknowledged writes in slots for which the request does not accept
    /// that.
    #[error(
        "{ranges} slot(s) of {node} have too few live replicas to prove that no acknowledged write \
         is lost; restart a replica, or accept the possible loss (slots {})",
        .slots.quote()
    )]
    MayLose {
        /// The dead member.
        node: NodeId,
        /// The number of slots at risk.
        ranges: usize,
        /// The slots at risk.
        slots: Spans,
    },
    /// Too few replicas remain to fence the dead member, so the request must confirm that its process is
    /// stopped.
    #[error(
        "slot(s) {slots} have too few remaining replicas to fence {node}, which may still be \
         serving; confirm that its process is stopped"
    )]
    NotStopped {
        /// The dead member.
        node: NodeId,
        /// The slots in which it cannot be fenced.
        slots: Spans,
    },
    /// The automatic removal delay is so short that a restart could trigger it.
    #[error("the automatic removal delay of {found} ms is too short, expected at least {limit} ms")]
    AutoRemoveTooSoon {
        /// The requested delay, in ms.
        found: u64,
        /// The minimum delay, in ms.
        limit: u64,
    },
    /// The join was canceled, because the joining node stayed down for too long.
    #[error(
        "node {node} was unresponsive for too long while joining; join it again when its agent is running"
    )]
    JoinerSilent {
        /// The joining node.
        node: NodeId,
    },
    /// The join was canceled, because the node's store received keys while the change was queued.
    #[error(
        "node {node} now holds {keys} key(s) that the ring did not write, and joining would delete them; empty its store, or request the change again and accept that"
    )]
    ForeignKeys {
        /// The joining node.
        node: NodeId,
        /// The number of keys.
        keys: u64,
    },
    /// The transition has passed the switch, so it can no longer be restarted with another target.
    #[error(
        "cannot replan at step {step}: after the switch, a transition can only finish or roll back"
    )]
    TooLateToReplan {
        /// The transition's current step.
        step: Step,
    },
    /// Restarting the transition without the node would produce the same target.
    #[error("nothing to replan: no slot assigned to node {node} can go to another node")]
    NothingToReplan {
        /// The node to leave out.
        node: NodeId,
    },
    /// An operator has paused data movement in the ring.
    #[error("movement is paused ({reason}); continue with `annulus ring resume RING`")]
    Paused {
        /// The operator's reason for the pause.
        reason: String,
    },
    /// An operator has put deletion on hold in the ring.
    #[error("deletion is on hold ({reason}); release the hold with `annulus ring unhold RING`")]
    Held {
        /// The operator's reason for the hold.
        reason: String,
    },
    /// The step count of a gradual change is out of range.
    #[error("invalid step count {found}, expected 2 to {limit}")]
    BadSteps {
        /// The requested number of steps.
        found: u32,
        /// The maximum number of steps.
        limit: u32,
    },
    /// Only drains and weight changes can be split into steps.
    #[error("a {kind} cannot be split into steps; only drains and weight changes can")]
    NoSteps {
        /// The kind of the requested change.
        kind: String,
    },
    /// The previous step of a gradual change was aborted or rejected.
    #[error("the previous step, change {change}, was aborted or rejected")]
    RowBroken {
        /// The previous step.
        change: ChangeId,
    },
    /// The layout is unknown, or the hash of a durable ring cannot change at feature level 1.
    #[error("{}", layout::not_convertible(what))]
    OtherCoordinates {
        /// The old and new setting, as text.
        what: String,
    },
    /// The layout requested for a cache ring is unknown.
    #[error("{}", layout::unknown(layout))]
    OnlySlots {
        /// The requested layout.
        layout: String,
    },
    /// The ring's layout does not support the request.
    #[error("{reason}")]
    UnsupportedByLayout {
        /// The limitation of the layout.
        reason: LayoutFault,
    },
    /// The ring would exceed the token limit.
    #[error(
        "the ring would have {found} tokens, at most {limit} are allowed; lower the token count or the weights"
    )]
    TooManyTokens {
        /// The total number of tokens over all members.
        found: u64,
        /// The maximum number of tokens.
        limit: u64,
    },
    /// The ring already has the requested hash, seed and layout.
    #[error("the ring already has this hash, seed and layout")]
    SameCoordinates,
    /// The ring cannot be converted or repartitioned while a change, transition or handover is
    /// unfinished.
    #[error("cannot convert the ring while {what}; wait for it to finish, then retry")]
    NotAtRest {
        /// A description of the unfinished work.
        what: String,
    },
    /// The request would change replica sets while the ring is changing its hash or seed.
    #[error(
        "the ring is changing its hash or seed; wait for the cutover, or cancel the change with \
         `annulus ring convert RING --abort`"
    )]
    Repartitioning,
    /// No repartition is running, or the request names a different one.
    #[error("the ring is not changing its hash or seed")]
    NotRepartitioning,
    /// A member is not connected, or its store does not support repartitioning.
    #[error(
        "{node} is not connected, or its store cannot change the hash; check it with \
         `annulus status RING`, then retry"
    )]
    CannotRepartition {
        /// The first such member.
        node: NodeId,
    },
    /// The ring has briefly stopped serving to change its hash, seed or slot count.
    #[error("the ring is being converted; retry shortly")]
    Converting,
    /// The named conversion is not running.
    #[error("no conversion started at epoch {begun} is running")]
    NotConverting {
        /// The starting epoch that the command named.
        begun: Epoch,
    },
    /// The member is not in maintenance.
    #[error("{node} is not in maintenance")]
    NotMaintained {
        /// The requested member.
        node: NodeId,
    },
    /// The maintenance duration is zero or too long.
    #[error("invalid maintenance duration of {found} ms, expected 1 ms to {limit} ms (7 days)")]
    MaintenanceTime {
        /// The requested duration, in ms.
        found: u64,
        /// The maximum duration, in ms.
        limit: u64,
    },
    /// Stopping the node would leave a slot without a quorum.
    #[error(
        "without {node}, slot {slot} has {up} live replica(s) and needs {need}; \
         `annulus node ok-to-restart RING` shows which nodes can stop together"
    )]
    TooManyAway {
        /// The node to stop.
        node: NodeId,
        /// A slot that would lose its quorum.
        slot: Slot,
        /// The number of its replicas that would remain up.
        up: usize,
        /// The number required: the larger of w and r.
        need: usize,
    },
    /// The ring is not paused.
    #[error("movement is not paused")]
    NotPaused,
    /// The ring has no deletion hold.
    #[error("the ring has no deletion hold")]
    NotHeld,
    /// The reason text is empty, too long or not printable.
    #[error("the reason is empty, not printable, or longer than {limit} bytes")]
    BadReason {
        /// The maximum length, in bytes.
        limit: usize,
    },
    /// The request ID belongs to a request with another method or other fields. This request changed nothing.
    #[error(
        "request_id belongs to an earlier request with another method or other fields, so this one \
         did not run; send it with a new ID"
    )]
    RequestIdReused,
    /// The member is not active.
    #[error("node {node} is {state}; only an active node can be drained")]
    NotActive {
        /// The requested member.
        node: NodeId,
        /// Its state.
        state: annulus_ring::MemberState,
    },
    /// The zone in the join differs from the one that the agent registered with.
    #[error(
        "node {node} registered with zone {registered}, but the join specifies {asked}; correct \
         one of them"
    )]
    ZoneDiffers {
        /// The joining node.
        node: NodeId,
        /// The zone that the agent registered with.
        registered: Zone,
        /// The zone that the operator named.
        asked: Zone,
    },
    /// The weight in the join differs from the one that the agent registered with.
    #[error(
        "node {node} registered with weight {registered}, but the join specifies {asked}; correct \
         one of them"
    )]
    WeightDiffers {
        /// The joining node.
        node: NodeId,
        /// The weight that the agent registered with.
        registered: Weight,
        /// The weight that the operator named.
        asked: Weight,
    },
    /// The agent was restarted with a different zone or weight than it registered with.
    #[error(
        "node {node} registered with {what} {registered}, but now reports {found}; restart it with \
         {what} {registered}, then change it with `annulus node {what} RING {node} {found}`"
    )]
    FactsDiffer {
        /// The restarted node.
        node: NodeId,
        /// The setting that differs: "zone" or "weight".
        what: String,
        /// The registered value.
        registered: String,
        /// The value that the agent reports now.
        found: String,
    },
    /// The node's directory holds data but was never registered in this ring.
    #[error(
        "node {node}: the directory holds data but was never registered in this ring; start the \
         agent with an empty directory"
    )]
    ForeignData {
        /// The connecting node.
        node: NodeId,
    },
    /// A member's ID was used with a new directory: its disk was wiped, or another node has the same ID.
    #[error(
        "node {node} is already a member at {endpoint}, but this directory is new or has lost its \
         agent's file `identity`; restore the old directory, or if it is lost, run `annulus node rebuild RING {node}`; \
         a ring with one replica needs `annulus node remove RING {node} --dead` instead"
    )]
    EmptiedDirectory {
        /// The connecting node.
        node: NodeId,
        /// The existing member's address.
        endpoint: Endpoint,
    },
    /// The other replicas that are up may lack writes that only the member's lost directory held.
    #[error(
        "cannot rebuild {node}: {slots} of its slots have too few other replicas that are up and \
         current, so only its directory may hold some acknowledged writes. Start {node} on that \
         directory if you can. Otherwise start the other replicas, wait for their rebuild or abort the \
         running change, or see `annulus node at-risk RING {node}` and replace it under another name"
    )]
    CannotRebuild {
        /// The member.
        node: NodeId,
        /// The number of slots at risk.
        slots: usize,
    },
    /// The member has been drained, so it has no replicas to rebuild.
    #[error(
        "node {node} was drained and has nothing to rebuild; run `annulus node remove RING {node} \
         --dead`"
    )]
    NothingToRebuild {
        /// The member.
        node: NodeId,
    },
    /// The node's directory belongs to an incarnation that was removed.
    #[error(
        "node {node}: this directory belongs to incarnation {incarnation}, which was removed; \
         start the agent with an empty directory"
    )]
    RemovedIncarnation {
        /// The connecting node.
        node: NodeId,
        /// The removed incarnation.
        incarnation: Incarnation,
    },
    /// The node reported an incarnation other than the registered one.
    #[error("node {node} is registered as incarnation {expected}, not {found}")]
    WrongIncarnation {
        /// The reporting node.
        node: NodeId,
        /// The registered incarnation.
        expected: Incarnation,
        /// The reported incarnation.
        found: Incarnation,
    },
    /// The ring has reached its limit of members.
    #[error("the ring has reached its limit of {limit} members")]
    TooManyMembers {
        /// The maximum number of members.
        limit: usize,
    },
    /// The ring's queue of changes is full.
    #[error("the queue is full ({limit} changes); retry when some have finished")]
    QueueFull {
        /// The maximum number of queued changes.
        limit: usize,
    },
    /// The change would leave fewer nodes with a nonzero weight than the replication factor.
    #[error(
        "without {node}, {left} node(s) would have a nonzero weight, fewer than rf {rf}; join \
         another node first"
    )]
    ShortensLists {
        /// The node that would give up its slots.
        node: NodeId,
        /// The number of remaining nodes with a nonzero weight.
        left: usize,
        /// The replication factor.
        rf: u8,
    },
    /// The change would empty a zone, so that replica sets would span fewer zones.
    #[error(
        "{node} is the last node in zone {zone}: replicas would span {left} zone(s) instead of \
         {now}; join a node in {zone} first"
    )]
    EmptiesZone {
        /// The last node of the zone.
        node: NodeId,
        /// Its zone.
        zone: Zone,
        /// The number of zones that could hold replicas afterward.
        left: usize,
        /// The number of zones that can hold replicas now.
        now: usize,
    },
    /// The ring's layout epoch is not the one that the request expected.
    #[error(
        "the layout changed: expected layout epoch {expected}, found {found}; review it with \
         `annulus ring show RING`"
    )]
    StaleLayout {
        /// The layout epoch that the request expected.
        expected: Epoch,
        /// The current layout epoch.
        found: Epoch,
    },
    /// Another transition is running, and a ring runs only one at a time.
    #[error("transition {transition} is running, and a ring runs only one at a time")]
    TransitionRuns {
        /// The running transition.
        transition: TransitionId,
    },
    /// The named transition is not running.
    #[error("transition {transition} is not running")]
    NoTransition {
        /// The transition that the command named.
        transition: TransitionId,
    },
    /// No transition is in its soak period.
    #[error("nothing to settle: no transition is in its soak period")]
    NothingToSettle,
    /// The transition is not at the step that the request expected.
    #[error("the transition is at step {found}, expected {expected}")]
    WrongStep {
        /// The step that the command expected.
        expected: Step,
        /// The current step.
        found: Step,
    },
    /// The ring has no record of this change.
    #[error("change {change} is unknown; `annulus change list RING` lists the changes")]
    UnknownChange {
        /// The requested change.
        change: ChangeId,
    },
    /// The change has already ended.
    #[error("change {change} has already ended")]
    ChangeEnded {
        /// The requested change.
        change: ChangeId,
    },
    /// The transition is already rolling back.
    #[error("the transition is already rolling back; its changes will then be aborted or requeued")]
    FlipsBack,
    /// The proposed replica set of a slot breaks a placement rule.
    #[error("invalid target placement for slot {slot}: {reason}")]
    BadTarget {
        /// The first invalid slot.
        slot: Slot,
        /// The broken rule.
        reason: TargetFault,
    },
    /// The proposed replica sets were computed for a different layout epoch or different changes.
    #[error("the target placement is out of date; compute it again")]
    StaleTarget,
    /// The nodes' reports do not prove that the current step is complete.
    #[error("invalid evidence: {reason}")]
    Evidence {
        /// The defect in the evidence.
        reason: EvidenceFault,
    },
    /// A running handover or failover batch must finish first.
    #[error("handover batch {batch} is running; retry when it has finished")]
    WaveRuns {
        /// The running batch.
        #[serde(rename = "wave")]
        batch: BatchId,
    },
    /// The named handover or failover batch is not running.
    #[error("handover batch {batch} is not running")]
    NoWave {
        /// The batch that the command named.
        #[serde(rename = "wave")]
        batch: BatchId,
    },
    /// The request to start or complete a handover or failover batch is invalid.
    #[error("cannot hand over slot {slot}: {reason}")]
    BadWave {
        /// The first affected slot.
        slot: Slot,
        /// The broken rule.
        reason: BatchFault,
    },
    /// Outgoing owners must hand over their slots before the transition advances.
    #[error("{ranges} slot(s) are still owned by an outgoing replica")]
    OwnersLeave {
        /// The number of slots still to hand over.
        ranges: u32,
    },
    /// The soak period has not ended.
    #[error("the soak has {left_ms} ms left; end it now with `annulus change settle RING`")]
    Soaking {
        /// The remaining time, in ms.
        left_ms: u64,
    },
    /// The node has no matching retained replica.
    #[error("node {node} has no retained replica of slot {slot} from that session")]
    NoSuchCopy {
        /// The node that the command named.
        node: NodeId,
        /// The first unmatched slot.
        slot: Slot,
    },
    /// There are no retained replicas to discard.
    #[error(
        "{} no retained replicas to discard; see `annulus why-kept RING`",
        match node {
            Some(node) => format!("node {node} has"),
            None => "the ring has".to_owned(),
        }
    )]
    NothingRetained {
        /// The requested node; `None` means the whole ring.
        node: Option<NodeId>,
    },
    /// A retained replica may not be deleted yet.
    #[error("cannot delete the retained replica of slot {slot}: {reason}")]
    NotPermitted {
        /// The first affected slot.
        slot: Slot,
        /// The unmet condition.
        reason: PermitFault,
    },
    /// The plan has no changes.
    #[error("a plan needs at least one change, such as `join n7`")]
    EmptyPlan,
    /// The plan exceeds the limit of changes in one plan.
    #[error(
        "the plan has {found} changes, at most {limit} are allowed; split it into several plans"
    )]
    TooManyPlanned {
        /// The number of requested changes.
        found: usize,
        /// The maximum number of changes.
        limit: usize,
    },
    /// A plan cannot be made or committed while changes are queued or running.
    #[error(
        "{count} pending change(s) would make the plan stale; wait for them or abort them, \
         starting with `annulus change abort RING {first}`, then plan again"
    )]
    ChangesPending {
        /// The first pending change.
        first: ChangeId,
        /// The number of pending changes.
        count: usize,
    },
    /// One of the plan's changes needs a separate transition.
    #[error(
        "{change} cannot share a transition with the preceding changes; plan it separately when \
         they finish"
    )]
    PlanSplits {
        /// Kind and node of the change.
        change: String,
    },
    /// The plan was dropped, was evicted by newer plans, or never existed.
    #[error("plan {plan} does not exist; see `annulus plan list RING`")]
    UnknownPlan {
        /// The requested plan.
        plan: PlanId,
    },
    /// The plan was already committed.
    #[error(
        "plan {plan} was already committed as change {change}; see `annulus plan show RING {plan}`"
    )]
    PlanCommitted {
        /// The requested plan.
        plan: PlanId,
        /// The first change that the plan created.
        change: ChangeId,
    },
    /// The layout has changed since the plan was made.
    #[error(
        "plan {plan} was made at layout epoch {planned}, but the ring is now at {found}; plan \
         again, then compare with `annulus plan diff RING {plan} PLAN`"
    )]
    StalePlan {
        /// The stale plan.
        plan: PlanId,
        /// The layout epoch at which the plan was made.
        planned: Epoch,
        /// The current layout epoch.
        found: Epoch,
    },
    /// A node's registration has changed since the plan was made.
    #[error("{node} registered again after plan {plan} was made; plan again")]
    PlanOutdated {
        /// The outdated plan.
        plan: PlanId,
        /// The node whose registration changed.
        node: NodeId,
    },
    /// The suspect time or down time is out of range, or the suspect time exceeds the down time.
    #[error(
        "invalid suspect time {suspect_ms} ms and down time {down_ms} ms: both must be 2 s to 1 h, \
         and the suspect time must not exceed the down time"
    )]
    BadLiveness {
        /// The requested suspect time, in ms.
        suspect_ms: u64,
        /// The requested down time, in ms.
        down_ms: u64,
    },
    /// One log entry would advance ring time by more than the limit.
    #[error("invalid tick of {found} ms, expected at most {limit} ms")]
    TickTooLong {
        /// The proposed time, in ms.
        found: u64,
        /// The maximum time, in ms.
        limit: u64,
    },
    /// The placement algorithm found no valid assignment of slots to nodes.
    #[error("{0}")]
    Assign(String),
    /// Aborting the change would give replicas back to an unresponsive node.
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
    /// Aborting the change would give slots back to a cache node that has lost their entries.
    #[error(
        "node {node} has been emptied or has dropped keys, and aborting change {change} would give {ranges} \
         slot(s) back to it without those entries; to keep them, let the change finish{}",
        if *.cannot_read {
            ". That node cannot read their format, so upgrade its server before you move slots back to it"
        } else {
            " and then make the opposite one, provided that its server can read their format"
        }
    )]
    RestoresEmptiedNode {
        /// Whether the node has failed to read an entry, so that the opposite change would abort.
        #[serde(default)]
        cannot_read: bool,
        /// The emptied node.
        node: NodeId,
        /// The change to abort.
        change: ChangeId,
        /// The number of slots that would return to the node.
        ranges: usize,
    },
    /// The caller tried to revoke its own identity, or is itself revoked.
    #[error("revoking {identity} could lock out every admin; use another admin's certificate")]
    LocksOut {
        /// The identity to revoke.
        identity: String,
    },
    /// The cluster has reached its limit of revoked identities.
    #[error(
        "the cluster has reached its limit of {limit} revoked identities; restore those whose \
         certificates have expired, or replace the CA"
    )]
    TooManyRevoked {
        /// The maximum number of revoked identities.
        limit: usize,
    },
    /// The identity to restore is not revoked.
    #[error("{identity} is not revoked; `annulus access list` shows the revoked identities")]
    NotRevoked {
        /// The identity to restore.
        identity: String,
    },
    /// The ring is in recovery, and accepts no changes until that is complete.
    #[error("ring {ring} is in recovery; see `annulus ring recover {ring}`")]
    Recovering {
        /// The ring.
        ring: RingName,
    },
    /// The ring is not in recovery.
    #[error("ring {ring} is not in recovery")]
    NotRecovering {
        /// The ring.
        ring: RingName,
    },
    /// Ring recovery cannot finish until every member has reported or is confirmed as stopped.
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
    /// The state from which to recover the ring is missing, inconsistent or outdated.
    #[error("cannot recover the ring: {reason}")]
    CannotAdopt {
        /// What is wrong.
        reason: String,
    },
    /// The node holds epochs that were left out when the ring was recovered.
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
    /// The node's directory belongs to a ring that was deleted.
    #[error(
        "this node belongs to a ring {ring} that was deleted; its data is untouched, and it needs \
         a new directory to join another ring"
    )]
    RingDeleted {
        /// The ring.
        ring: RingName,
    },
    /// The ring has members, and its deletion was not forced.
    #[error("ring {ring} still has {members} member(s)")]
    RingHasMembers {
        /// The ring.
        ring: RingName,
        /// The number of members.
        members: usize,
    },
    /// The node cannot be forgotten, because it is a member or has a pending join.
    #[error(
        "node {node} is a member or is about to join; drain or remove it, or abort its join, first"
    )]
    StillMember {
        /// The node.
        node: NodeId,
    },
    /// The ring has no record of this node.
    #[error("node {node} is not known to this ring")]
    UnknownNode {
        /// The node.
        node: NodeId,
    },
    /// The soak, grace period or warm-up exceeds the limit.
    #[error("invalid {setting} of {found_ms} ms, expected at most {limit_ms} ms")]
    TimeTooLong {
        /// The setting: "soak" or "grace".
        setting: String,
        /// The requested time, in ms.
        found_ms: u64,
        /// The maximum time, in ms.
        limit_ms: u64,
    },
    /// The ring's layout, replication or stores rule out balancing by load.
    #[error("cannot balance this ring by load: {reason}")]
    CannotBalance {
        /// Why, and what would work.
        reason: String,
    },
    /// The length of the load balancer's rounds is out of range.
    #[error("a round of {found_ms} ms is out of range, expected 2 seconds to 1 hour")]
    BadRoundLength {
        /// The requested length, in ms.
        found_ms: u64,
    },
    /// An exclusive ring does not support this setting or operation.
    #[error("an exclusive ring does not support {what}")]
    NotForExclusive {
        /// What was requested, and why it is not supported.
        what: String,
    },
    /// The node's agent cannot hand slots over as an exclusive ring requires.
    #[error(
        "node {node} cannot serve an exclusive ring; run this version's `annulus agent` with --hooks, \
         beside a service that uses the middleware"
    )]
    ExclusiveUnsupported {
        /// The node.
        node: NodeId,
    },
    /// An external ring does not support this setting or operation.
    #[error("an external ring does not support {what}")]
    NotForExternal {
        /// What was requested, and why it is not supported.
        what: String,
    },
    /// The operation needs an external ring.
    #[error("ring {ring} is not external: its agents register their nodes and move the data")]
    NotExternal {
        /// The ring.
        ring: RingName,
    },
    /// The node is declared with another address.
    #[error("node {node} has the address {declared}, not {asked}")]
    AddressDiffers {
        /// The node.
        node: NodeId,
        /// Its address.
        declared: Endpoint,
        /// The address in the request.
        asked: Endpoint,
    },
    /// A member cannot be declared again with another zone or weight.
    #[error(
        "node {node} is a current or joining member with another zone or weight; use `annulus node zone RING {node} ZONE` or `annulus node weight RING {node} WEIGHT`"
    )]
    AlreadyDeclared {
        /// The node.
        node: NodeId,
    },
    /// The operator has not confirmed that the store of an external member is stopped.
    #[error(
        "the store of {node} may still serve, and the servers cannot fence it; stop it, and confirm that"
    )]
    StopUnconfirmed {
        /// The node.
        node: NodeId,
    },
    /// A member of an external ring cannot be removed as dead while it owns slots.
    #[error(
        "node {node} owns slots {slots}; record their new owners, give the node its standby's address, or recover the ring without it"
    )]
    StillOwner {
        /// The node.
        node: NodeId,
        /// The slots that it owns.
        slots: Spans,
    },
    /// Only a current replica can become the owner of a slot.
    #[error("node {node} is not a replica of slot {slot}")]
    NotReplica {
        /// The node.
        node: NodeId,
        /// The slot.
        slot: Slot,
    },
    /// Another owner of the slot may have been reported since the caller's epoch, or the ring has no such epoch.
    #[error(
        "a report of another owner for slot {slot} must name an epoch from {found} to the current one, not {expected}; read the epoch again, and then the store"
    )]
    StaleTerm {
        /// The slot.
        slot: Slot,
        /// The epoch in the request.
        expected: Epoch,
        /// The first epoch that follows the last change or confirmation of the slot's owner.
        found: Epoch,
    },
    /// The ring has no such move.
    #[error("move {id} has ended or never existed; see `annulus move list RING`")]
    UnknownMove {
        /// The move.
        id: MoveId,
    },
    /// The move's task cannot be claimed now.
    #[error("cannot claim move {id}: {reason}")]
    TaskUnavailable {
        /// The move.
        id: MoveId,
        /// What it waits for.
        reason: String,
    },
    /// The claim has expired, was canceled or is already finished.
    #[error("token {token} holds no claim; stop its work, and claim a task again")]
    StaleToken {
        /// The token in the request.
        token: Token,
    },
    /// A mover's name, lease, cursor or error is out of bounds.
    #[error("invalid task request: {reason}")]
    BadTask {
        /// What was expected.
        reason: String,
    },
    /// The slot map of an import is incomplete or inconsistent.
    #[error("invalid map: {reason}")]
    BadMap {
        /// What is wrong, and where.
        reason: String,
    },
}
