//! The view of a ring and its settings.

use super::{Health, Liveness, NodeState};
use annulus_membership::{Mode, Operation};
use std::io::{self, Write};

use annulus_membership::condition::Code;
use annulus_ring::{NodeId, Strategy};
use serde::Serialize;

use super::{
    BalanceView, BatchView, ChangeView, ConditionView, ExternalView, NodeView, RepartitionView,
    RingSkewView, TransitionView, nodes_by_state, write_changes, write_nodes,
};
use crate::output::{
    load,
    render::{self, Render, Wide, span},
    tls,
};

/// With more disconnected non-members than this, the status counts them instead of listing them.
const MAX_DEPARTED_LISTED: usize = 3;

/// A ring's settings, nodes, changes and health. Fields marked "leader only" are empty in a follower's
/// response.
#[derive(Clone, Debug, Default, Serialize)]
pub struct RingView {
    /// The ring's name.
    pub ring: String,
    /// Rises when the ring is recovered, or deleted and created again.
    pub generation: Wide,
    /// The latest snapshot's epoch.
    pub epoch: Wide,
    /// The last epoch that changed replica sets, members, weights, zones or replication.
    pub layout_epoch: Wide,
    /// The latest snapshot's checksum, as 64 hexadecimal digits.
    pub checksum: String,
    /// The ring has 2^`slot_bits` slots.
    pub slot_bits: u32,
    /// The layout: `slots`, `tokens`, `rendezvous` or `jump`.
    pub strategy: String,
    /// Token rings: the tokens of a node of weight 100.
    pub tokens: Option<u32>,
    /// During a chain: the transitions that have not ended, including the running one.
    pub transitions_left: Option<u32>,
    /// The hash function for keys.
    pub hash: String,
    /// Whether only the `{tag}` of a key is hashed, if it has one.
    pub hash_tags: bool,
    /// Seed of the hash.
    pub seed: Wide,
    /// The replication factor.
    pub rf: u32,
    /// The write quorum.
    pub w: u32,
    /// The read quorum, for clients that bypass the owner.
    pub r: u32,
    /// `durable` or `cache`.
    pub kind: String,
    /// Whether at most one node serves each slot. Such a ring's kind is `cache`.
    pub exclusive: bool,
    /// Present if the members run no agent. Such a ring's kind is `durable`.
    pub external: Option<ExternalView>,
    /// Cache rings: the warm-up of incoming replicas before the switch. If absent, they start cold.
    pub warm_up: Option<WarmUpView>,
    /// Cache rings: whether a node keeps serving when it loses contact with the control plane.
    pub serve_when_isolated: bool,
    /// How long a member may serve without contact with the control plane. Unlimited if absent.
    pub safety_window_ms: Option<Wide>,
    /// Time without a heartbeat until a member is suspect.
    pub suspect_ms: Option<Wide>,
    /// Time without a heartbeat until a member is down.
    pub down_ms: Option<Wide>,
    /// Running handover and failover batches.
    pub batches: u32,
    /// The epoch at which the running change of hash, seed or slot count started, or 0 if none is running.
    pub converting_since_epoch: Wide,
    /// The epoch at which the last change of hash, seed or slot count took effect, or 0 if there was none.
    pub converted_epoch: Wide,
    /// The running change of a durable ring's hash or seed.
    pub repartition: Option<RepartitionView>,
    /// How long outgoing replicas keep receiving writes after a switch.
    pub soak_ms: Wide,
    /// How long outgoing replicas are retained after the soak.
    pub grace_ms: Wide,
    /// Why the ring is in recovery, if it is. The other fields may then be outdated.
    pub recovery: Option<String>,
    /// The reason for the pause, if movement is paused.
    pub paused: Option<String>,
    /// The reason for the deletion hold, if there is one.
    pub held: Option<String>,
    /// Slots pinned to nodes, overriding automatic balancing.
    pub pins: Vec<PinView>,
    /// Whether the ring has been bootstrapped.
    pub founded: bool,
    /// Members and registered nodes, sorted by name.
    pub nodes: Vec<NodeView>,
    /// Queued, running and recently ended changes, sorted by ID.
    pub changes: Vec<ChangeView>,
    /// The running transition.
    pub transition: Option<TransitionView>,
    /// A running handover batch.
    pub wave: Option<BatchView>,
    /// Slots with too few replicas.
    pub short_ranges: u32,
    /// Slots that span fewer zones than possible.
    pub unspread_ranges: u32,
    /// Slots that accept no writes.
    pub unavailable_ranges: Option<u32>,
    /// Slots with a replica that is down.
    pub degraded_ranges: Option<u32>,
    /// How uneven the load is. Leader only.
    pub skew: RingSkewView,
    /// The load balancer.
    pub balance: Option<BalanceView>,
    /// The number of retained replicas.
    pub retained_copies: u32,
    /// The worst severity among the conditions. Leader only.
    pub health: Option<Health>,
    /// The ring's problems and what it is waiting for. Leader only.
    pub conditions: Vec<ConditionView>,
    /// Whether unfinished work waits for something that no timer or other condition explains.
    #[serde(skip)]
    pub is_waiting: bool,
    /// Whether a node's own certificate may join and drain that node.
    pub self_service: bool,
    /// The slots that started without their state in the past 15 minutes, by node.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub state_losses: Vec<StateLossView>,
    /// The nodes of an exclusive ring whose hooks need no secret. Leader only.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub open_hooks: Vec<String>,
    /// The nodes of an exclusive ring whose WebSockets bypass ownership. Leader only.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub unchecked_websockets: Vec<String>,
    /// Warnings about balance, zone spread and missing replicas.
    pub warnings: Vec<String>,
    /// The responding server's watchers, counted by applied epoch.
    pub watchers_at: Vec<EpochCountView>,
    /// Nodes counted by adopted epoch. Leader only.
    pub nodes_at: Vec<EpochCountView>,
}

/// Slots pinned to one node, either as owner or as a replica.
#[derive(Clone, Debug, Serialize)]
pub struct PinView {
    /// The node that the slots are pinned to.
    pub node: String,
    /// Whether the node is also pinned as their owner.
    pub owner: bool,
    /// The slots, such as "3,5-7".
    pub slots: String,
}

/// The number of watchers or nodes at one epoch.
#[derive(Clone, Debug, Serialize)]
pub struct EpochCountView {
    /// The epoch.
    pub epoch: Wide,
    /// Watchers or nodes at that epoch.
    pub count: u32,
}

/// The warm-up settings of a cache ring's incoming replicas.
#[derive(Clone, Debug, Default, Serialize)]
pub struct WarmUpView {
    /// The maximum warm-up time.
    pub limit_ms: Wide,
    /// Hits per 1,000 lookups at which the warm-up ends early. 0 disables this.
    pub hit_ratio_permille: u32,
}

fn by_epoch(counts: &[EpochCountView]) -> String {
    if counts.is_empty() {
        return "none".to_owned();
    }
    let describe = |at: &EpochCountView| format!("{} at epoch {}", at.count, at.epoch);
    render::commas(counts.iter().map(describe))
}

/// Slots of an exclusive ring that started without their state.
#[derive(Clone, Debug, Serialize)]
pub struct StateLossView {
    /// The node that held the state.
    pub node: String,
    /// How many slots.
    pub slots: u32,
    /// Whether the node was removed. Otherwise its service restarted.
    pub removed: bool,
    /// When, as Unix time in ms.
    pub at_ms: Wide,
}

impl RingView {
    /// A node's condition with this code, if it has one.
    #[must_use]
    pub fn condition(&self, code: Code, node: &str) -> Option<&ConditionView> {
        let mut conditions = self.conditions.iter();
        conditions.find(|condition| {
            condition.code() == Some(code) && condition.node.as_deref() == Some(node)
        })
    }

    /// Whether the ring can refill a node that has lost its disk. A cache starts cold instead.
    #[must_use]
    pub fn can_rebuild(&self) -> bool {
        let rf = u8::try_from(self.rf).unwrap_or(u8::MAX);
        self.mode().first_level(Operation::Rebuild, rf).is_some()
    }

    /// Whether to advise a rebuild of `node`, which is down. While slots are stopped or replicas are old, its
    /// directory may hold the only copy of some writes.
    #[must_use]
    pub fn suggests_rebuild(&self, node: &NodeView) -> bool {
        let is_needed = self
            .conditions
            .iter()
            .any(|condition| match condition.code() {
                Some(Code::ReplicaUntrusted | Code::ReplicaLost) => true,
                code => code.is_some_and(Code::is_outage) && !condition.recoverable,
            });
        self.can_rebuild() && node.replica_ranges > 0 && (self.mode() == Mode::Cache || !is_needed)
    }

    /// Whether the members run no agent, so that a mover performs the moves.
    #[must_use]
    pub fn is_external(&self) -> bool {
        self.external.is_some()
    }

    /// The ring's mode. A kind that is newer than this CLI counts as durable.
    #[must_use]
    pub fn mode(&self) -> Mode {
        Mode::of(
            self.kind.parse().unwrap_or_default(),
            self.exclusive,
            self.is_external(),
        )
    }

    /// Whether the running transition is the load balancer's.
    #[must_use]
    pub fn is_balancing(&self) -> bool {
        self.transition
            .as_ref()
            .is_some_and(|transition| transition.balances)
    }

    /// The running transition, unless it is the load balancer's.
    #[must_use]
    pub fn change_transition(&self) -> Option<&TransitionView> {
        self.transition
            .as_ref()
            .filter(|transition| !transition.balances)
    }

    /// Whether slots have switched to `joiner`, so that an abort of its join would have to move them back.
    #[must_use]
    pub fn has_switched_to(&self, joiner: &NodeView) -> bool {
        let transition = self.change_transition();
        let is_late = transition
            .is_some_and(|transition| transition.step >= annulus_ring::Step::Switched as u32);
        joiner.member && (is_late || joiner.state == NodeState::Active || joiner.owned_ranges > 0)
    }

    /// Returns the change with this ID.
    #[must_use]
    pub fn change(&self, id: u64) -> Option<&ChangeView> {
        self.changes.iter().find(|change| change.id.0 == id)
    }

    /// Returns the member or registered node with this name.
    pub fn node(&self, name: &NodeId) -> Option<&NodeView> {
        self.nodes.iter().find(|node| node.node == name.as_str())
    }

    /// Chain progress, to append to a transition's step. Empty outside a chain.
    #[must_use]
    pub fn chain_suffix(&self) -> String {
        self.transitions_left
            .map_or_else(String::new, |left| format!(" ({left} transition(s) left)"))
    }

    /// The nodes to list by name. Leaves out the disconnected non-members if there are many.
    fn listed_nodes(&self) -> Vec<NodeView> {
        let has_departed = |node: &NodeView| !node.member && node.linked == Some(false);
        let mut nodes = self.nodes.clone();
        if nodes.iter().filter(|node| has_departed(node)).count() > MAX_DEPARTED_LISTED {
            nodes.retain(|node| !has_departed(node));
        }
        nodes
    }

    fn title(&self, out: &mut dyn Write) -> io::Result<()> {
        writeln!(
            out,
            "ring {}  epoch {}  layout epoch {}  checksum {}  2^{} slots  rf {} w {} r {}{}",
            self.ring,
            self.epoch,
            self.layout_epoch,
            render::short(&self.checksum),
            self.slot_bits,
            self.rf,
            self.w,
            self.r,
            match self.mode() {
                Mode::Durable => String::new(),
                mode => format!("  {}", mode.as_str()),
            }
        )
    }

    fn retention(&self, out: &mut dyn Write) -> io::Result<()> {
        let count = self.retained_copies;
        let graces = (self.nodes.iter()).filter_map(|node| Some((node, node.grace_left_ms?.0)));
        if count > 0 {
            write!(
                out,
                "  retained    {count} replicas await their grace period and deletion authorization"
            )?;
            if let Some(ms) = graces.clone().map(|(_, ms)| ms).max() {
                write!(out, "; the last grace period ends in {}", span(ms))?;
            }
            writeln!(out)?;
        }
        for (node, ms) in graces.filter(|(node, _)| node.state == NodeState::Draining) {
            writeln!(
                out,
                "  grace       the grace period of {} ends in {}",
                node.node,
                span(ms)
            )?;
        }
        Ok(())
    }

    /// Writes this ring's section of the status screen.
    pub(super) fn screen(&self, out: &mut dyn Write) -> io::Result<()> {
        self.title(out)?;
        let ring = &self.ring;
        // During recovery the other fields are outdated, and running nodes would appear offline.
        if let Some(reason) = &self.recovery {
            return writeln!(
                out,
                "  RECOVERY    {reason}; run `annulus ring recover {ring}`"
            );
        }
        if !self.founded {
            writeln!(
                out,
                "  not bootstrapped: run `annulus ring bootstrap {ring} NODE..`"
            )?;
        }
        match self.tokens {
            Some(count) => writeln!(out, "  layout      {}", Strategy::Tokens { count })?,
            None if self.strategy == Strategy::Slots.name() => {}
            None => writeln!(out, "  layout      {}", self.strategy)?,
        }
        writeln!(out, "  nodes       {}", nodes_by_state(&self.nodes))?;
        let listed = self.listed_nodes();
        for node in listed
            .iter()
            .filter(|node| {
                node.word
                    .as_ref()
                    .is_some_and(|liveness| *liveness != Liveness::Up)
            })
            .chain(listed.iter().filter(|node| {
                // Liveness is absent in a follower's response and for non-members.
                node.word.is_none() && (node.down || node.linked == Some(false))
            }))
        {
            if self.is_external() {
                let label = if node.down { "down" } else { "maintenance" };
                writeln!(out, "  {label:<11} {} at {}", node.node, node.endpoint)?;
                continue;
            }
            let detail = node
                .recovery()
                .unwrap_or_else(|| format!("last heartbeat {}", node.heard()));
            writeln!(
                out,
                "  {:<10}  {} at {}, {detail}",
                node.word.as_ref().map_or("offline", Liveness::as_str),
                node.node,
                node.endpoint
            )?;
        }
        if let departed @ 1.. = self.nodes.len() - listed.len() {
            writeln!(
                out,
                "  offline     {departed} nodes that are not members; `annulus node list {ring}` lists them"
            )?;
        }
        for change in self.changes.iter().filter(|change| change.is_open()) {
            let (id, what, state) = (change.id, change.sentence(), change.state);
            writeln!(out, "  change {id:<4} {what}: {state}")?;
        }
        if let Some(transition) = &self.transition {
            let (progress, chain) = (transition.sentence(), self.chain_suffix());
            writeln!(out, "  transition  {progress}{chain}")?;
            for sentence in &transition.waiting_for {
                writeln!(out, "  waits for   {sentence}")?;
            }
        }
        if let Some(batch) = &self.wave {
            writeln!(
                out,
                "  handover    batch {}: {} slot(s) from {} to {}",
                batch.id, batch.ranges, batch.owner, batch.successor
            )?;
        }
        load::write_summary(out, "  ", &self.nodes, &self.skew)?;
        if let Some(balance) = self.balance.as_ref().filter(|balance| !balance.is_off()) {
            writeln!(out, "  balance     {}", balance.sentence())?;
        }
        tls::write_nodes(out, &self.nodes)?;
        let watchers = by_epoch(&self.watchers_at);
        if let Some(external) = &self.external {
            external.screen(out, ring)?;
            writeln!(out, "  epochs      watchers of this server: {watchers}")?;
        } else {
            writeln!(out, "  epochs      nodes: {}", by_epoch(&self.nodes_at))?;
            writeln!(out, "              watchers of this server: {watchers}")?;
        }
        for (count, problem) in [
            (self.unavailable_ranges.unwrap_or(0), "are unavailable"),
            (self.short_ranges, "have too few replicas"),
            (self.unspread_ranges, "are in fewer zones than possible"),
        ] {
            if count > 0 {
                writeln!(out, "  WARNING     {count} slot(s) {problem}")?;
            }
        }
        for PinView { node, owner, slots } in &self.pins {
            let owner = if *owner { ", which owns them" } else { "" };
            writeln!(out, "  pinned      slots {slots} to {node}{owner}")?;
        }
        self.retention(out)?;
        let is_unexplained = |node: &&NodeView| {
            let mut codes = [
                Code::NodeDeclaredDead,
                Code::NodeRefused,
                Code::RebuildPending,
                Code::NodeRebuilding,
            ]
            .into_iter();
            let is_stopped = node.down && node.linked == Some(false);
            is_stopped
                && self.suggests_rebuild(node)
                && codes.all(|code| self.condition(code, &node.node).is_none())
        };
        if let Some(NodeView { node, .. }) = self.nodes.iter().find(is_unexplained) {
            let ring = &self.ring;
            writeln!(
                out,
                "  note        {node} is down; if it has lost its disk, run `annulus node rebuild {ring} {node}`"
            )?;
        }
        let waits = self
            .transition
            .iter()
            .flat_map(|transition| &transition.waiting_for);
        self.warnings
            .iter()
            .filter(|warning| !waits.clone().any(|shown| shown == *warning))
            .try_for_each(|warning| writeln!(out, "  note        {warning}"))
    }
}

/// The status section, followed by the ring's settings, changes and nodes.
impl Render for RingView {
    fn table(&self, out: &mut dyn Write) -> io::Result<()> {
        self.screen(out)?;
        let (soak, grace) = (span(self.soak_ms.0), span(self.grace_ms.0));
        writeln!(
            out,
            "  settings    hash {} seed {}{}  soak {soak}  grace {grace}",
            self.hash,
            self.seed,
            if self.hash_tags {
                " with hash tags"
            } else {
                ""
            }
        )?;
        if self.mode().capabilities().warms_up {
            let warm_up = match &self.warm_up {
                None => "none, incoming replicas start cold".to_owned(),
                Some(warm_up) => match (warm_up.hit_ratio_permille, span(warm_up.limit_ms.0)) {
                    (0, limit) => format!("{limit} at most"),
                    (hits, limit) => format!("until {hits} hits per 1000, {limit} at most"),
                },
            };
            let isolated = if self.serve_when_isolated && !self.exclusive {
                "serves"
            } else {
                "stops"
            };
            let mode = self.mode().as_str();
            writeln!(out, "  {mode:<10}  warm-up {warm_up}  isolated {isolated}")?;
        }
        if let (Some(suspect), Some(down)) = (self.suspect_ms, self.down_ms) {
            writeln!(
                out,
                "  liveness    suspect after {}  down after {}",
                span(suspect.0),
                span(down.0)
            )?;
        }
        if let Some(window_ms) = self.safety_window_ms {
            writeln!(out, "  isolation   safety window {}", span(window_ms.0))?;
        }
        if let Some(balance) = self.balance.as_ref().filter(|balance| balance.is_off()) {
            writeln!(out, "  balance     {}", balance.sentence())?;
        }
        if !self.changes.is_empty() {
            writeln!(out)?;
            write_changes(out, &self.changes)?;
        }
        writeln!(out)?;
        write_nodes(out, &self.listed_nodes())
    }
}

#[cfg(test)]
mod tests {
    use annulus_proto::v1;

    use super::*;

    #[test]
    fn status_shows_the_balancer_and_marks_its_transition() {
        let ring = RingView::from(v1::RingStatus {
            transition: Some(v1::TransitionStatus {
                id: 4,
                step: 3,
                balances: true,
                ..Default::default()
            }),
            balance: Some(v1::BalanceStatus {
                mode: v1::BalanceMode::On.into(),
                every_ms: 90_000,
                state: "moving".to_owned(),
                reason: "why".to_owned(),
                ..Default::default()
            }),
            ..Default::default()
        });
        assert!(ring.is_balancing() && ring.change_transition().is_none());
        let mut out = Vec::new();
        ring.screen(&mut out).expect("memory");
        let text = String::from_utf8(out).expect("text");
        for part in [
            "transition  4 (balancing) at step 3",
            "balance     on, every 1m 30s  moving: why\n",
        ] {
            assert!(text.contains(part), "{part} is missing in\n{text}");
        }
    }

    #[test]
    fn status_says_when_the_grace_periods_end() {
        let node = |name: &str, state, minutes: u64| NodeView {
            node: name.to_owned(),
            state,
            grace_left_ms: Some(Wide(minutes * 60_000)),
            ..NodeView::default()
        };
        let ring = RingView {
            retained_copies: 9,
            nodes: vec![
                node("a", NodeState::Active, 30),
                node("b", NodeState::Draining, 2),
            ],
            ..RingView::default()
        };
        let mut out = Vec::new();
        ring.screen(&mut out).expect("memory");
        let text = String::from_utf8(out).expect("text");
        assert!(
            text.contains("the last grace period ends in 30 min"),
            "{text}"
        );
        assert!(
            text.contains("the grace period of b ends in 2 min") && !text.contains("of a ends"),
            "{text}"
        );
    }

    #[test]
    fn status_shows_what_a_transition_waits_for() {
        let ring = RingView {
            ring: "users".to_owned(),
            founded: true,
            transition: Some(TransitionView {
                id: Wide(3),
                step: 3,
                step_name: TransitionView::name_of(3),
                changed_ranges: 40,
                copies: 40,
                copied: 12,
                verified: 0,
                copied_bytes: Wide(1),
                bytes_per_second: None,
                idle_ms: None,
                waiting_for: vec!["n7 to copy 28 ranges".to_owned()],
                changes: vec![Wide(1)],
                balances: false,
            }),
            ..RingView::default()
        };
        let mut out = Vec::new();
        ring.screen(&mut out).expect("memory");
        let text = String::from_utf8(out).expect("text");
        assert!(text.contains("transition  3 at step 3 copying: 40 slot(s) change, copied 12/40"));
        assert!(text.contains("waits for   n7 to copy 28 ranges"));
    }

    #[test]
    fn status_does_not_call_an_external_store_in_maintenance_down() {
        let node = |name: &str, down| NodeView {
            node: name.to_owned(),
            word: Some(Liveness::Maintenance),
            down,
            ..NodeView::default()
        };
        let ring = RingView {
            external: Some(ExternalView::default()),
            nodes: vec![node("a", false), node("b", true)],
            ..RingView::default()
        };
        let mut out = Vec::new();
        ring.screen(&mut out).expect("memory");
        let text = String::from_utf8(out).expect("text");
        assert!(text.contains("  maintenance a at"), "{text}");
        assert!(text.contains("  down        b at"), "{text}");
    }

    #[test]
    fn many_disconnected_non_members_take_one_line() {
        let text = |departed: usize| {
            let node = |number: usize| NodeView {
                node: format!("n{number}"),
                member: number == 0,
                linked: Some(false),
                ..NodeView::default()
            };
            let ring = RingView {
                nodes: (0..=departed).map(node).collect(),
                ..RingView::default()
            };
            let mut out = Vec::new();
            ring.table(&mut out).expect("memory");
            String::from_utf8(out).expect("text")
        };
        assert!(text(3).contains("offline     n3 at"));
        let many = text(150);
        assert!(many.contains("offline     150 nodes that are not members"));
        assert!(many.contains("offline     n0 at"), "{many}");
        assert_eq!(many.lines().count(), text(0).lines().count() + 1);
    }

    #[test]
    fn ring_json_has_64_bit_numbers_as_strings() {
        let ring = RingView {
            epoch: Wide(u64::MAX),
            seed: Wide((1 << 53) + 1),
            ..RingView::default()
        };
        let json = serde_json::to_value(&ring).expect("serializes");
        assert_eq!(json["epoch"], u64::MAX.to_string());
        assert_eq!(json["seed"], ((1_u64 << 53) + 1).to_string());
        assert!(json["rf"].is_u64());
    }
}
