//! A simulated operator that requests random ring changes, sometimes overlapping, and aborts some.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    time::Duration,
};

use annulus_client::{AdminClient, AdminConfig, AdminError};
use annulus_proto::v1;
use annulus_ring::{Epoch, HashName, RingName, Slot};

use crate::{
    admin::{Admin, AdminRequest},
    balance,
    canary::Round,
    damage::Damage,
    faults::SAFETY_WINDOW,
    judge::{Outcome, Recorder},
    layouts::Layouts,
    record::Record,
    replicas::NodeReplicas,
    upgrade::{self, Upgrade},
};

/// The configuration of the simulated operator.
#[derive(Clone, Debug)]
pub struct OperatorPlan {
    /// The admin client's settings.
    pub admin: AdminConfig,
    /// The ring that the operator manages.
    pub ring: RingName,
    /// The control plane's servers.
    pub servers: Vec<(u64, annulus_ring::Endpoint)>,
    /// The ring's initial members.
    pub initial_members: Vec<String>,
    /// The ring's first layout and its conversions.
    pub layouts: Layouts,
    /// The seed of the operator's RNG.
    pub seed: u64,
    /// The history for the checker.
    pub seen: Recorder,
    /// The run's event log.
    pub record: Record,
    /// State shared with the test driver.
    pub shared: SharedState,
}

/// A handle to the state that the operator, the clients and the test driver share.
#[derive(Clone, Debug, Default)]
pub struct SharedState(std::sync::Arc<parking_lot::Mutex<DriverState>>);

/// The shared state behind a [`SharedState`].
#[derive(Clone, Debug, Default)]
pub struct DriverState {
    /// Whether the ring has been bootstrapped.
    pub bootstrapped: bool,
    /// Tells the operator to stop requesting changes.
    pub stop_changes: bool,
    /// Whether every requested change has finished, and so has any realignment after it.
    pub at_rest: bool,
    /// The number of changes that were accepted while another was in progress.
    pub overlaps: usize,
    /// IDs of the layout conversions that completed.
    pub conversions: BTreeSet<u64>,
    /// The sessions of the repartitions that completed.
    pub cutovers: BTreeSet<u64>,
    /// What the running change is waiting for, as the control plane reports it.
    pub waiting_for: Vec<String>,
    /// A node that left the ring, which the driver should restart with an empty disk.
    pub node_to_wipe: Option<String>,
    /// The number of acknowledged writes.
    pub writes: u64,
    /// The newest epoch that each client routes by.
    pub held: BTreeMap<String, Epoch>,
    /// The names of the accepted admin operations and of the long failures, for coverage statistics.
    pub drawn: BTreeSet<&'static str>,
    /// An admin request that the test driver wants sent next. The operator clears it after the response.
    pub order: Option<AdminRequest>,
    /// The balancer's mode that the test driver wants set. The operator clears it after the response.
    pub balance_mode: Option<v1::BalanceMode>,
    /// The slots that get most requests. Empty in a run without the balancer.
    pub hot_slots: BTreeSet<Slot>,
    /// Whether the run's long failure is in progress. If so, a client writes to every slot, and no node is
    /// wiped.
    pub incident: bool,
    /// The loss that each cache node reports, if the leader is to refill them.
    pub losses: BTreeMap<String, v1::LostSlots>,
    /// The entry that a cache node cannot read.
    pub unreadable: Option<crate::unreadable::Unreadable>,
    /// Whether a client deletes extra keys, so that a backup holds uncollected tombstones.
    pub wants_tombstones: bool,
    /// How many more keys a client writes once, so that every slot has several records.
    pub records_wanted: usize,
    /// The damage to one node's records, while more may follow.
    pub damage: Option<Damage>,
    /// The replicas that each node last listed. Nodes list them only while this is `Some`.
    pub replicas: Option<BTreeMap<String, NodeReplicas>>,
    /// The calls on tags.
    pub tags: crate::tags::History,
    /// Whether an export is running or still to come.
    pub exports: bool,
    /// The first time that the ring's status misreported availability. The run continues, because a more
    /// serious violation may follow.
    pub status_violation: Option<String>,
    /// Whether the clients pause longer, which makes long waits cheap.
    pub light_load: bool,
    /// Rounds of writes to every slot that the availability monitor has not checked yet.
    pub rounds: VecDeque<Round>,
    /// The keys of the canary's acknowledged writes, which the final audit reads back.
    pub canaries: Vec<String>,
    /// The position in the history after which the checker must ignore which replicas the nodes hold.
    pub replica_counts_end: Option<usize>,
    /// The cluster's upgrade, until it is finished.
    pub upgrade: Option<Upgrade>,
}

impl DriverState {
    /// Stops checking that no slot's last replica is deleted (LAST-COPY), because renumbering slots or
    /// restoring a backup looks like a deletion.
    pub fn end_replica_counts(&mut self, seen: &Recorder) {
        self.replica_counts_end
            .get_or_insert_with(|| seen.so_far().observations.len());
    }
}

/// The kinds of admin request, as named in the coverage statistics.
pub const OPERATIONS: [&str; 14] = [
    "join",
    "drain",
    "replace",
    "weight",
    "layout",
    "repartition",
    "abort repartition",
    "double",
    "replication",
    "forced removal",
    "rebuild",
    "liveness",
    "abort",
    "settle",
];

/// The name of a completed doubling of the slot count in the coverage statistics.
pub const DOUBLED: &str = "doubled ring";

fn operation(request: &AdminRequest) -> &'static str {
    match request {
        AdminRequest::Join(_) => "join",
        AdminRequest::Drain(_) => "drain",
        AdminRequest::Replace(..) => "replace",
        AdminRequest::Weigh(..) => "weight",
        AdminRequest::Layout(_) => "layout",
        AdminRequest::Repartition(..) => "repartition",
        AdminRequest::AbortRepartition => "abort repartition",
        AdminRequest::Double => "double",
        AdminRequest::Replication(_) => "replication",
        AdminRequest::Remove(_) | AdminRequest::RemoveStopped(_) => "forced removal",
        AdminRequest::RemoveLosing(_) => "removal with data loss",
        AdminRequest::Rebuild(_) => "rebuild",
        AdminRequest::DownAfter(_) => "liveness",
        AdminRequest::Abort(_) => "abort",
        AdminRequest::Settle => "settle",
    }
}

impl SharedState {
    /// Reads or updates the shared state.
    pub fn with<T>(&self, look: impl FnOnce(&mut DriverState) -> T) -> T {
        look(&mut self.0.lock())
    }
}

/// What the operator does next.
enum Next {
    Ask(AdminRequest),
    /// Restart a node that left the ring with an empty disk, so that it can join again.
    Wipe(String),
}

const POLL_INTERVAL: Duration = Duration::from_millis(150);
/// The maximum number of unfinished changes.
const MAX_OPEN_CHANGES: usize = 3;
const SLOT_BITS: u32 = 4;

struct Operator {
    plan: OperatorPlan,
    admin: Admin,
    random: fastrand::Rng,
}

impl OperatorPlan {
    /// Initializes the cluster and bootstraps the ring, then requests changes until told to stop.
    ///
    /// # Errors
    /// The admin client's settings are invalid. Faults cause no errors.
    pub async fn run(self) -> turmoil::Result {
        let operator = Operator {
            admin: Admin {
                client: AdminClient::start(self.admin.clone())?,
                ring: self.ring.clone(),
                seen: self.seen.clone(),
            },
            random: fastrand::Rng::with_seed(self.seed),
            plan: self,
        };
        operator.work().await;
        Ok(())
    }
}

impl Operator {
    fn say(&self, what: &str) {
        self.plan.record.say("operator", what);
    }

    async fn work(mut self) {
        self.bootstrap().await;
        self.plan.shared.with(|state| state.bootstrapped = true);
        loop {
            let is_idle = self
                .plan
                .shared
                .with(|state| state.light_load && state.stop_changes);
            tokio::time::sleep(POLL_INTERVAL * if is_idle { 4 } else { 1 }).await;
            let Some(status) = self.look().await else {
                continue;
            };
            self.continue_upgrade().await;
            if let Some(mode) = self.plan.shared.with(|state| state.balance_mode) {
                if balance::send_mode(&self.admin, mode, &self.plan.record).await {
                    // The driver may want another mode by now.
                    self.plan
                        .shared
                        .with(|state| state.balance_mode.take_if(|wanted| *wanted == mode));
                }
                continue;
            }
            if let Some(order) = self.plan.shared.with(|state| state.order.clone()) {
                self.ask(&order).await;
                self.plan.shared.with(|state| state.order = None);
                continue;
            }
            match self.next_action(&status) {
                Some(Next::Wipe(node)) => self.wipe(node).await,
                Some(Next::Ask(request)) => {
                    let accepted = self.ask(&request).await;
                    let overlaps =
                        !matches!(request, AdminRequest::Abort(_) | AdminRequest::Settle)
                            && !status.changes.iter().all(is_over);
                    self.plan
                        .shared
                        .with(|state| state.overlaps += usize::from(accepted && overlaps));
                }
                None => {}
            }
        }
    }

    async fn continue_upgrade(&mut self) {
        let shared = &self.plan.shared;
        let (stage, is_late) = shared.with(|state| (state.upgrade, state.stop_changes));
        let Some(stage) = stage else {
            return;
        };
        if stage == Upgrade::Rolled {
            if is_late || self.random.u32(..upgrade::MEAN_POLLS) == 0 {
                shared.with(|state| state.upgrade = Some(Upgrade::Finalizing));
            }
            return;
        }
        match stage.advance(&self.admin.client).await {
            Ok(next) if next == Some(stage) => {}
            Ok(next) => {
                self.say(&format!("upgrade: {next:?}"));
                shared.with(|state| {
                    state.upgrade = next;
                    if !is_late {
                        state.drawn.extend(upgrade::KINDS);
                    }
                });
            }
            Err(error) => self.say(&format!("upgrade: {error}")),
        }
    }

    async fn bootstrap(&self) {
        let upgrade = self.plan.shared.with(|state| state.upgrade);
        let level = upgrade.map(|_| upgrade::PREVIOUS_LEVEL);
        // The servers may not listen yet.
        loop {
            match self
                .admin
                .client
                .init_cluster_at(self.plan.servers.clone(), level)
                .await
            {
                Ok(id) => break self.say(&format!("cluster {id}")),
                Err(AdminError::Refused { .. }) => break,
                Err(error) => self.say(&format!("no cluster yet: {error}")),
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        let ring = self.plan.ring.to_string();
        let layouts = self.plan.layouts;
        let (kind, rf, quorum) = if layouts.is_cache() {
            let (rf, w) = layouts.cache_quorum.unwrap_or((1, 1));
            ("cache", rf, w)
        } else if layouts.single {
            ("durable", 1, 1)
        } else {
            ("durable", 3, 2)
        };
        let create = v1::CreateRingRequest {
            request_id: self.admin.client.request_id(),
            ring: ring.clone(),
            slot_bits: SLOT_BITS,
            kind: kind.to_owned(),
            layout: layouts.initial.name().to_owned(),
            hash_tags: Some(layouts.has_tags),
            rf,
            w: quorum,
            r: quorum,
            safety_window_ms: layouts
                .has_window
                .then_some(SAFETY_WINDOW.as_millis() as u64),
            soak_ms: Some(200),
            grace_ms: Some(400),
            warm_up: layouts.is_cache().then_some(v1::WarmUp {
                limit_ms: Some(if layouts.warms_up { 2_000 } else { 0 }),
                hit_ratio_permille: 0,
            }),
            ..v1::CreateRingRequest::default()
        };
        while let Err(error) = self.admin.client.create_ring(create.clone()).await {
            self.say(&format!("no ring yet: {error}"));
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        if layouts.warm_up_is_off {
            let off = v1::SetWarmUpRequest {
                request_id: self.admin.client.request_id(),
                ring: ring.clone(),
                ..Default::default()
            };
            while self.admin.client.set_warm_up(off.clone()).await.is_err() {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        }
        let found = v1::FoundRingRequest {
            request_id: self.admin.client.request_id(),
            ring,
            nodes: self.plan.initial_members.clone(),
            accept: false,
            ..Default::default()
        };
        // The nodes may not be registered yet.
        while let Err(error) = self.admin.client.found_ring(found.clone()).await {
            self.say(&format!("not bootstrapped yet: {error}"));
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        self.say("bootstrapped");
    }

    /// Fetches the ring's status and records it for the checker.
    async fn look(&self) -> Option<v1::RingStatus> {
        let status = match self.admin.look().await {
            Ok(status) => status,
            Err(error) => {
                self.say(&format!("cannot read the status: {error}"));
                return None;
            }
        };
        let running = status.transition.as_ref();
        let repartition = status.repartition.as_ref();
        let at_rest = running.is_none()
            && repartition.is_none()
            && status.converting_since_epoch == 0
            && status.transitions_left.is_none()
            && status.changes.iter().all(is_over);
        self.plan.shared.with(|state| {
            let converted = status.changes.iter().filter(|change| {
                change.kind == "layout" && change.state() == v1::ChangeState::Done
            });
            state.conversions.extend(converted.map(|change| change.id));
            state.at_rest = at_rest;
            if status.slot_bits > SLOT_BITS {
                state.drawn.insert(DOUBLED);
            }
            let waiting_for = running.map(|one| &one.waiting_for);
            let waiting_for = waiting_for.or(repartition.map(|one| &one.waiting_for));
            state.waiting_for = waiting_for.cloned().unwrap_or_default();
        });
        Some(status)
    }

    fn next_action(&mut self, status: &v1::RingStatus) -> Option<Next> {
        let stop_changes = self.plan.shared.with(|state| state.stop_changes);
        // During recovery the status shows the backup's members, so wiping a non-member could erase a
        // replica.
        if stop_changes || status.recovery.is_some() {
            return None;
        }
        let random = &mut self.random;
        if status.repartition.is_some() {
            return match random.u32(..200) {
                0..=1 => Some(Next::Ask(AdminRequest::AbortRepartition)),
                // The leader rejects other changes during a repartition, unless it has just ended.
                2..=3 => self.random_change(status).map(Next::Ask),
                _ => None,
            };
        }
        let open: Vec<u64> = status
            .changes
            .iter()
            .filter(|change| !is_over(change))
            .map(|change| change.id)
            .collect();
        if !open.is_empty() {
            return match random.u32(..200) {
                0 => Some(Next::Ask(AdminRequest::Abort(
                    open[random.usize(..open.len())],
                ))),
                1..=2 => Some(Next::Ask(AdminRequest::Settle)),
                // Request an overlapping change, possibly for the same node.
                3..=8 if open.len() < MAX_OPEN_CHANGES => self.random_change(status).map(Next::Ask),
                // Abort the newest change, which has barely started or is still queued.
                9..=10 if open.len() > 1 => open
                    .last()
                    .map(|last| Next::Ask(AdminRequest::Abort(*last))),
                _ => None,
            };
        }
        // Sometimes wipe a removed node, so that it can join again as a new incarnation.
        let left = |node: &&v1::NodeStatus| !node.member && node.linked == Some(false);
        if let Some(node) = status.nodes.iter().find(left)
            && !self.plan.shared.with(|state| state.incident)
            && random.u8(..4) == 0
        {
            return Some(Next::Wipe(node.node_id.clone()));
        }
        self.random_change(status).map(Next::Ask)
    }

    /// Picks a random change of membership, weight or layout.
    fn random_change(&mut self, status: &v1::RingStatus) -> Option<AdminRequest> {
        let random = &mut self.random;
        if self.plan.layouts.doubles && status.slot_bits == SLOT_BITS && random.u8(..3) == 0 {
            self.plan
                .shared
                .with(|state| state.end_replica_counts(&self.plan.seen));
            return Some(AdminRequest::Double);
        }
        if self.plan.layouts.replicates && random.u8(..4) == 0 {
            let others = [2, 4][random.usize(..2)];
            return Some(AdminRequest::Replication(if status.rf == 3 {
                others
            } else {
                3
            }));
        }
        if let Some(to) = self.plan.layouts.conversion(random) {
            return Some(AdminRequest::Layout(to));
        }
        if self.plan.layouts.repartitions && random.u8(..3) > 0 {
            let hash = [HashName::Xxh3_64, HashName::SipHash24][random.usize(..2)];
            return Some(AdminRequest::Repartition(hash, random.u64(..)));
        }
        let names = |member: bool| -> Vec<String> {
            let nodes = status.nodes.iter();
            nodes
                .filter(|node| node.member == member && node.linked == Some(true))
                .map(|node| node.node_id.clone())
                .collect()
        };
        let (members, spare) = (names(true), names(false));
        let member = members.get(random.usize(..members.len().max(1)))?.clone();
        let spare = spare.get(random.usize(..spare.len().max(1))).cloned();
        match (random.u32(..10), spare) {
            (0..=5, Some(spare)) => Some(AdminRequest::Join(spare)),
            (6..=7, Some(spare)) => Some(AdminRequest::Replace(member, spare)),
            (8, _) => Some(AdminRequest::Weigh(member, random.u32(1..=3) * 50)),
            _ if members.len() > 4 => Some(AdminRequest::Drain(member)),
            _ => None,
        }
    }

    /// Sends a request, and retries with the same ID while the outcome is unknown. Sometimes repeats it
    /// anyway, to test idempotency. Returns whether the request is known to have been accepted.
    async fn ask(&mut self, request: &AdminRequest) -> bool {
        let id = self.admin.client.request_id();
        let mut accepted = false;
        for _ in 0..4 {
            let outcome = self.admin.ask(request, id.clone()).await;
            self.say(&format!("{request}: {outcome:?}"));
            accepted |= matches!(outcome, Outcome::Ok(_));
            let known = outcome != Outcome::Unknown;
            if known && self.random.u8(..4) != 0 {
                break;
            }
        }
        if accepted {
            self.plan
                .shared
                .with(|state| state.drawn.insert(operation(request)));
        }
        accepted
    }

    async fn wipe(&self, node: String) {
        self.say(&format!("{node} restarts with an empty disk"));
        self.plan
            .shared
            .with(|state| state.node_to_wipe = Some(node));
        while self.plan.shared.with(|state| state.node_to_wipe.is_some()) {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

fn is_over(change: &v1::ChangeStatus) -> bool {
    use v1::ChangeState::{Aborted, Done, Refused};
    matches!(change.state(), Done | Aborted | Refused)
}
