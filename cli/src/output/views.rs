//! The printed forms of the control plane's status.
//!
//! Scripts read these fields from `-o json`, so add fields but never rename them. See
//! `crate::output::render` for why 64-bit numbers are strings.

use std::{
    collections::BTreeMap,
    io::{self, Write},
};

use annulus_ring::Strategy;
use serde::Serialize;

use crate::output::render::{self, Render, Wide, span};
pub use crate::output::{
    conditions::ConditionView,
    load::{HotRangeView, LoadView, RingSkewView, SkewView},
    tls::TlsView,
};

/// Which server responded, and how stale the response may be.
#[derive(Clone, Debug, Default, Serialize)]
pub struct FreshnessView {
    /// The responding server's ID.
    pub server_id: Wide,
    /// The Raft log index that the response reflects.
    pub applied_index: Wide,
    /// Whether the response reflects every change committed before the call.
    pub linearizable: bool,
    /// Time since that server last heard from a leader. 0 if `linearizable`.
    pub age_ms: Wide,
}

impl FreshnessView {
    fn sentence(&self) -> String {
        if self.linearizable {
            format!("answered by server {}, through the leader", self.server_id)
        } else {
            let age = span(self.age_ms.0);
            format!(
                "STALE: local state of server {}, last contact with a leader {age} ago",
                self.server_id
            )
        }
    }
}

/// The control plane and all its rings.
#[derive(Clone, Debug, Default, Serialize)]
pub struct ClusterView {
    /// A random ID from cluster initialization, as 32 hexadecimal digits. Empty before that.
    pub cluster_id: String,
    /// The responding server and the age of its state.
    pub freshness: FreshnessView,
    /// The leader's ID, if known.
    pub leader_id: Option<Wide>,
    /// The leader's address.
    pub leader_endpoint: Option<String>,
    /// The committed feature level.
    pub feature_level: u32,
    /// The Raft term.
    pub term: Wide,
    /// Index of the last log entry.
    pub last_log_index: Wide,
    /// Watch streams open at the answering server.
    pub watchers: u32,
    /// The servers, sorted by ID.
    pub servers: Vec<ServerView>,
    /// The rings, sorted by name.
    pub rings: Vec<RingView>,
    /// Rings that nodes hold and the servers do not know.
    pub unknown_rings: Vec<String>,
}

/// A control-plane server.
#[derive(Clone, Debug, Default, Serialize)]
pub struct ServerView {
    /// The server's ID.
    pub id: Wide,
    /// The server's address.
    pub endpoint: String,
    /// Whether the server is a Raft voter, as opposed to a learner.
    pub voter: bool,
    /// The highest log index that the server is known to have stored. Leader only.
    pub matched_index: Option<Wide>,
    /// Time since the server last responded to the leader. Absent for the leader itself.
    pub heard_ms_ago: Option<Wide>,
    /// A description of the server's problem, if any. Leader only.
    pub trouble: Option<String>,
    /// Whether the server's state has diverged from the others'. `trouble` has the details.
    pub diverged: bool,
    /// Whether `trouble` is a status probe that timed out.
    pub probe_timed_out: bool,
    /// Absent if the server has no certificate or was not reached.
    pub tls: Option<TlsView>,
}

/// A ring's settings, nodes, changes and health. Fields marked "leader only" are empty in a follower's
/// response.
#[derive(Clone, Debug, Default, Serialize)]
pub struct RingView {
    /// The ring's name.
    pub ring: String,
    /// Rises when a backup is restored.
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
    /// The read quorum of linearizable reads.
    pub r: u32,
    /// `durable` or `cache`.
    pub kind: String,
    /// Cache rings: the warm-up of incoming replicas before the switch. If absent, they start cold.
    pub warm_up: Option<WarmUpView>,
    /// Cache rings: whether a node keeps serving when it loses contact with the control plane.
    pub serve_when_isolated: bool,
    /// How long a member may serve without contact with the control plane. Unlimited if absent.
    pub safety_window_ms: Option<Wide>,
    /// Time without a heartbeat until a member is suspect; none from a 0.1.0 server.
    pub suspect_ms: Option<Wide>,
    /// Time without a heartbeat until a member is down.
    pub down_ms: Option<Wide>,
    /// Running handover and failover batches.
    pub batches: u32,
    /// The epoch at which the running conversion started, or 0 if none is running.
    pub converting_since_epoch: Wide,
    /// The epoch of the last completed conversion, or 0 if there was none.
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
    pub wave: Option<WaveView>,
    /// Slots with fewer replicas than possible.
    pub short_ranges: u32,
    /// Slots that span fewer zones than possible.
    pub unspread_ranges: u32,
    /// Slots that accept no writes. Absent from a 0.1.0 server.
    pub unavailable_ranges: Option<u32>,
    /// Slots with a replica that is down. Absent from a 0.1.0 server.
    pub degraded_ranges: Option<u32>,
    /// How uneven the load is. Leader only.
    pub skew: RingSkewView,
    /// The number of retained replicas.
    pub retained_copies: u32,
    /// The ring's problems and what it is waiting for. Leader only.
    pub conditions: Vec<ConditionView>,
    /// Warnings about balance, zone spread and missing replicas.
    pub warnings: Vec<String>,
    /// The responding server's watchers, counted by applied epoch.
    pub watchers_at: Vec<EpochCountView>,
    /// Nodes counted by adopted epoch. Leader only.
    pub nodes_at: Vec<EpochCountView>,
}

/// A running change of a durable ring's hash or seed.
#[derive(Clone, Debug, Serialize)]
pub struct RepartitionView {
    /// The new hash function.
    pub hash: String,
    /// The new seed.
    pub seed: Wide,
    /// `copying`, `verifying`, `catching_up` or `stopped`.
    pub phase: String,
    /// Copy progress across all nodes.
    pub copied_percent: u32,
    /// Verification progress across all nodes.
    pub verified_percent: u32,
    /// Bytes received by the nodes since they last started.
    pub copied_bytes: Wide,
    /// What blocks the repartition, apart from its own copying and verification.
    pub waiting_for: Vec<String>,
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

/// A data node. Fields marked "leader only" are empty in a follower's response.
#[derive(Clone, Debug, Default, Serialize)]
pub struct NodeView {
    /// The node's name.
    pub node: String,
    /// The node's incarnation, which identifies one lifetime of its data.
    pub incarnation: Wide,
    /// Its zone.
    pub zone: String,
    /// The node's weight, which determines its share of the slots.
    pub weight: u32,
    /// The node's address.
    pub endpoint: String,
    /// Where applications reach its service.
    pub service: Option<String>,
    /// The problem that its agent reports. Leader only.
    pub problem: Option<String>,
    /// Its state if it is a member, else "registered".
    pub state: String,
    /// Whether the node is a member, as opposed to only registered.
    pub member: bool,
    /// Whether the node is marked down, so that clients try it last.
    pub down: bool,
    /// The remaining maintenance time, if the node is in maintenance.
    pub maintenance_left_ms: Option<Wide>,
    /// A member's liveness: "up", "suspect", "down", "recovering" or "maintenance". Leader only.
    pub word: Option<String>,
    /// For a recovering node: the minimum time until it is marked up.
    pub recovering_left_ms: Option<Wide>,
    /// Slots of which the node has a replica.
    pub replica_ranges: u32,
    /// Slots that the node owns.
    pub owned_ranges: u32,
    /// Whether the node's control stream is connected. Leader only.
    pub linked: Option<bool>,
    /// Time since the node's last heartbeat. Leader only.
    pub heard_ms_ago: Option<Wide>,
    /// The epoch that the node has adopted. Leader only.
    pub adopted_epoch: Option<Wide>,
    /// The TLS state last reported to the leader. Absent without a certificate.
    pub tls: Option<TlsView>,
    /// The load last reported to the leader. Absent if the node is not connected.
    pub load: Option<LoadView>,
}

impl NodeView {
    /// What a recovering node still waits for.
    fn recovery(&self) -> Option<String> {
        self.recovering_left_ms.map(|left| match left.0 {
            0 => "catching up".to_owned(),
            ms => format!("{} left", span(ms)),
        })
    }

    /// Formats the time since the node's last heartbeat.
    #[must_use]
    pub fn heard(&self) -> String {
        self.heard_ms_ago
            .map_or("unknown".to_owned(), |ms| format!("{} ago", span(ms.0)))
    }
}

/// An operator's change.
#[derive(Clone, Debug, Serialize)]
pub struct ChangeView {
    /// The change's ID.
    pub id: Wide,
    /// The kind of change, such as "join", "drain" or "pin".
    pub kind: String,
    /// The affected node, or empty if the change is not about one node.
    pub node: String,
    /// Further details, such as the slots or the zone. May be empty.
    pub about: String,
    /// The new node of a replacement.
    pub replacement: Option<String>,
    /// "queued", "running", "done", "aborted" or "refused".
    pub state: &'static str,
    /// The reason, if the change was refused.
    pub reason: String,
}

impl ChangeView {
    /// Describes the change, as in "pin n2 slots 3-7".
    #[must_use]
    pub fn sentence(&self) -> String {
        let words = [&self.kind, &self.node, &self.about];
        let words: Vec<&str> = words.iter().map(|word| word.as_str()).collect();
        words.join(" ").trim_end().replace("  ", " ")
    }
}

/// The running transition.
#[derive(Clone, Debug, Serialize)]
pub struct TransitionView {
    /// The transition's ID.
    pub id: Wide,
    /// The step's number: 1 to 7, or 9 during a rollback.
    pub step: u32,
    /// The step's name.
    pub step_name: &'static str,
    /// Slots whose replica set changes.
    pub changed_ranges: u32,
    /// Copies to make, one per slot and incoming replica. Leader only, like the next three fields.
    pub copies: u32,
    /// Copies completed.
    pub copied: u32,
    /// Copies that passed verification.
    pub verified: u32,
    /// Bytes copied.
    pub copied_bytes: Wide,
    /// The recent copy rate. Leader only.
    pub bytes_per_second: Option<Wide>,
    /// Time since the transition last made progress. Leader only.
    pub idle_ms: Option<Wide>,
    /// What blocks the transition, each with a suggested command.
    pub waiting_for: Vec<String>,
    /// The IDs of the changes that the transition carries out.
    pub changes: Vec<Wide>,
}

impl TransitionView {
    /// Returns the name of a step number.
    #[must_use]
    pub fn name_of(step: u32) -> &'static str {
        u8::try_from(step)
            .ok()
            .and_then(annulus_ring::Step::from_number)
            .map_or("unknown", annulus_ring::Step::as_str)
    }

    /// Describes the step and the progress in one line.
    #[must_use]
    pub fn sentence(&self) -> String {
        format!(
            "{} at step {} {}: {} slot(s) change, copied {}/{}, verified {}/{}",
            self.id,
            self.step,
            self.step_name,
            self.changed_ranges,
            self.copied,
            self.copies,
            self.verified,
            self.copies
        )
    }
}

/// The warm-up settings of a cache ring's incoming replicas.
#[derive(Clone, Debug, Default, Serialize)]
pub struct WarmUpView {
    /// The maximum warm-up time.
    pub limit_ms: Wide,
    /// Hits per 1,000 lookups at which the warm-up ends early. 0 disables this.
    pub hit_ratio_permille: u32,
}

/// A handover batch.
#[derive(Clone, Debug, Serialize)]
pub struct WaveView {
    /// The batch's ID.
    pub id: Wide,
    /// The slots' current owner.
    pub owner: String,
    /// The slots' next owner.
    pub successor: String,
    /// The number of slots.
    pub ranges: u32,
}

impl Render for ClusterView {
    fn table(&self, out: &mut dyn Write) -> io::Result<()> {
        self.head(out)?;
        self.rings.iter().try_for_each(|ring| {
            writeln!(out)?;
            ring.screen(out)
        })
    }
}

impl ClusterView {
    fn head(&self, out: &mut dyn Write) -> io::Result<()> {
        if self.servers.is_empty() {
            let id = self.freshness.server_id;
            return writeln!(
                out,
                "server {id} belongs to no cluster: run `annulus cluster init` once, with \
                 all servers in --endpoints in ID order.\nIf it was in a cluster before, \
                 restart it with its original data directory.\nTo add it to a running cluster, see \
                 `annulus cluster add --help`."
            );
        }
        let leader = match (&self.leader_id, &self.leader_endpoint) {
            (Some(id), Some(endpoint)) => format!("leader {id} at {endpoint}"),
            (Some(id), None) => format!("leader {id}"),
            _ => "NO LEADER".to_owned(),
        };
        writeln!(
            out,
            "cluster {}  {leader}  term {}  servers {}  log {}  watchers here {}  feature level {}",
            render::short(&self.cluster_id),
            self.term,
            self.servers.len(),
            self.last_log_index,
            self.watchers,
            self.feature_level
        )?;
        writeln!(out, "{}", self.freshness.sentence())?;
        super::tls::write_servers(out, &self.servers)?;
        for ring in &self.unknown_rings {
            writeln!(
                out,
                "WARNING: nodes hold ring {ring}, which the servers do not know; run \
                 `annulus ring recover {ring}`"
            )?;
        }
        self.servers.iter().try_for_each(|server| {
            let Some(trouble) = &server.trouble else {
                return Ok(());
            };
            writeln!(
                out,
                "WARNING: server {} at {} {trouble}",
                server.id, server.endpoint
            )
        })
    }

    /// Writes the servers without the rings, for `annulus cluster status`.
    ///
    /// # Errors
    /// Any error from `out`.
    pub fn servers_table(&self, out: &mut dyn Write) -> io::Result<()> {
        self.head(out)?;
        writeln!(out)?;
        let mut table = render::columns(&["SERVER", "ENDPOINT", "ROLE", "HEARTBEAT", "MATCHED"]);
        for server in &self.servers {
            let role = match (server.voter, Some(server.id) == self.leader_id) {
                (_, true) => "leader",
                (true, false) => "voter",
                (false, false) => "learner",
            };
            let matched = server
                .matched_index
                .map_or("-".to_owned(), |index| index.to_string());
            let heard = match (&server.trouble, server.heard_ms_ago) {
                _ if server.diverged => "DIVERGED".to_owned(),
                (Some(_), None) => "DOWN".to_owned(),
                (Some(_), Some(ms)) => format!("DOWN, last heartbeat {} ago", span(ms.0)),
                (None, Some(ms)) => format!("{} ago", span(ms.0)),
                (None, None) => "-".to_owned(),
            };
            table.add_row([
                server.id.to_string(),
                server.endpoint.clone(),
                role.into(),
                heard,
                matched,
            ]);
        }
        render::write_table(out, &table)
    }
}

/// Counts nodes by state in lifecycle order, as in "1 copying, 5 active".
#[must_use]
pub fn nodes_by_state(nodes: &[NodeView]) -> String {
    const LIFE: [&str; 7] = [
        "registered",
        "joining",
        "copying",
        "catching_up",
        "active",
        "draining",
        "removed",
    ];
    let mut counts = BTreeMap::<usize, usize>::new();
    for node in nodes {
        let place = LIFE
            .iter()
            .position(|state| *state == node.state)
            .unwrap_or(LIFE.len() - 1);
        *counts.entry(place).or_default() += 1;
    }
    let words: Vec<String> = counts
        .into_iter()
        .map(|(place, count)| format!("{count} {}", LIFE[place]))
        .collect();
    let down = nodes
        .iter()
        .filter(|node| node.down && node.state != "removed");
    match down.count() {
        _ if words.is_empty() => "none".to_owned(),
        0 => words.join(", "),
        down => format!("{} ({down} down)", words.join(", ")),
    }
}

/// Sorts n2 before n10.
fn name_order(name: &str) -> (&str, usize, &str) {
    let stem = name.trim_end_matches(|last: char| last.is_ascii_digit());
    (stem, name.len(), name)
}

fn by_epoch(counts: &[EpochCountView]) -> String {
    let words: Vec<String> = counts
        .iter()
        .map(|at| format!("{} at epoch {}", at.count, at.epoch))
        .collect();
    if words.is_empty() {
        "none".to_owned()
    } else {
        words.join(", ")
    }
}

impl RingView {
    /// Returns the change with this ID.
    #[must_use]
    pub fn change(&self, id: u64) -> Option<&ChangeView> {
        self.changes.iter().find(|change| change.id.0 == id)
    }

    /// Chain progress, to append to a transition's step. Empty outside a chain.
    #[must_use]
    pub fn chain_suffix(&self) -> String {
        self.transitions_left
            .map_or_else(String::new, |left| format!(" ({left} transition(s) left)"))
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
            if self.kind == "cache" { "  cache" } else { "" }
        )
    }

    /// Writes this ring's section of the status screen.
    fn screen(&self, out: &mut dyn Write) -> io::Result<()> {
        self.title(out)?;
        // During recovery the other fields are outdated, and running nodes would appear offline.
        if let Some(reason) = &self.recovery {
            let ring = &self.ring;
            return writeln!(
                out,
                "  RECOVERY    {reason}; run `annulus ring recover {ring}`"
            );
        }
        if !self.founded {
            let ring = &self.ring;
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
        for node in self
            .nodes
            .iter()
            .filter(|node| node.word.as_deref().is_some_and(|word| word != "up"))
            .chain(self.nodes.iter().filter(|node| {
                // Liveness is absent in a follower's response and for non-members.
                node.word.is_none() && (node.down || node.linked == Some(false))
            }))
        {
            let detail = node
                .recovery()
                .unwrap_or_else(|| format!("last heartbeat {}", node.heard()));
            writeln!(
                out,
                "  {:<10}  {} at {}, {detail}",
                node.word.as_deref().unwrap_or("offline"),
                node.node,
                node.endpoint
            )?;
        }
        for change in self
            .changes
            .iter()
            .filter(|change| matches!(change.state, "queued" | "running"))
        {
            writeln!(
                out,
                "  change {:<4} {}: {}",
                change.id,
                change.sentence(),
                change.state
            )?;
        }
        if let Some(transition) = &self.transition {
            writeln!(
                out,
                "  transition  {}{}",
                transition.sentence(),
                self.chain_suffix()
            )?;
            for sentence in &transition.waiting_for {
                writeln!(out, "  waits for   {sentence}")?;
            }
        }
        if let Some(wave) = &self.wave {
            let WaveView {
                id,
                owner,
                successor,
                ranges,
            } = wave;
            writeln!(
                out,
                "  handover    batch {id}: {ranges} slot(s) from {owner} to {successor}"
            )?;
        }
        super::load::write_summary(out, "  ", &self.nodes, &self.skew)?;
        super::tls::write_nodes(out, &self.nodes)?;
        writeln!(out, "  epochs      nodes: {}", by_epoch(&self.nodes_at))?;
        writeln!(
            out,
            "              watchers of this server: {}",
            by_epoch(&self.watchers_at)
        )?;
        if let Some(count @ 1..) = self.unavailable_ranges {
            writeln!(out, "  WARNING     {count} slot(s) are unavailable")?;
        }
        if self.short_ranges > 0 {
            writeln!(
                out,
                "  WARNING     {} slot(s) have too few replicas",
                self.short_ranges
            )?;
        }
        if self.unspread_ranges > 0 {
            let ranges = self.unspread_ranges;
            writeln!(
                out,
                "  WARNING     {ranges} slot(s) are in fewer zones than possible"
            )?;
        }
        for pin in &self.pins {
            let owner = if pin.owner { ", which owns them" } else { "" };
            writeln!(
                out,
                "  pinned      slots {} to {}{owner}",
                pin.slots, pin.node
            )?;
        }
        if self.retained_copies > 0 {
            writeln!(
                out,
                "  retained    {} replicas await their grace period and deletion authorization",
                self.retained_copies
            )?;
        }
        let waits = self.transition.iter().flat_map(|one| &one.waiting_for);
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
        if self.kind == "cache" {
            let warm_up = match &self.warm_up {
                None => "none, incoming replicas start cold".to_owned(),
                Some(WarmUpView {
                    limit_ms,
                    hit_ratio_permille: 0,
                }) => format!("{} at most", span(limit_ms.0)),
                Some(WarmUpView {
                    limit_ms,
                    hit_ratio_permille: hits,
                }) => format!("until {hits} hits per 1000, {} at most", span(limit_ms.0)),
            };
            let isolated = if self.serve_when_isolated {
                "serves"
            } else {
                "stops"
            };
            writeln!(out, "  cache       warm-up {warm_up}  isolated {isolated}")?;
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
        if !self.changes.is_empty() {
            writeln!(out)?;
            write_changes(out, &self.changes)?;
        }
        writeln!(out)?;
        write_nodes(out, &self.nodes)
    }
}

/// Writes a table of changes.
pub(crate) fn write_changes(out: &mut dyn Write, changes: &[ChangeView]) -> io::Result<()> {
    let header = ["CHANGE", "KIND", "NODE", "DETAILS", "STATE", "REASON"];
    let mut table = render::columns(&header);
    for change in changes {
        let ChangeView {
            id,
            kind,
            node,
            about,
            state,
            reason,
            replacement: _,
        } = change;
        table.add_row([&id.to_string(), kind, node, about, *state, reason]);
    }
    render::write_table(out, &table)
}

/// Writes a table of nodes.
///
/// # Errors
/// Any error from `out`.
pub fn write_nodes(out: &mut dyn Write, nodes: &[NodeView]) -> io::Result<()> {
    let mut header = vec![
        "NODE",
        "ZONE",
        "WEIGHT",
        "STATE",
        "OWNED",
        "REPLICAS",
        "EPOCH",
        "HEARTBEAT",
        "ENDPOINT",
    ];
    let services = nodes.iter().any(|node| node.service.is_some());
    header.extend(services.then_some("SERVICE"));
    header.extend(super::load::COLUMNS);
    let mut table = render::columns(&header);
    let mut nodes: Vec<&NodeView> = nodes.iter().collect();
    nodes.sort_by_key(|node| name_order(&node.node));
    for node in nodes {
        let or_dash = |value: Option<String>| value.unwrap_or_else(|| "-".to_owned());
        let state = match (node.word.as_deref(), node.down) {
            (Some("up"), false) | (None, false) => node.state.clone(),
            (Some(word), _) => match node.recovery() {
                Some(left) => format!("{} ({word}, {left})", node.state),
                None => format!("{} ({word})", node.state),
            },
            (None, true) => format!("{} (down)", node.state),
        };
        let mut row = vec![
            node.node.clone(),
            node.zone.clone(),
            node.weight.to_string(),
            state,
            node.owned_ranges.to_string(),
            node.replica_ranges.to_string(),
            or_dash(node.adopted_epoch.map(|epoch| epoch.to_string())),
            or_dash(node.heard_ms_ago.map(|ms| format!("{} ago", span(ms.0)))),
            node.endpoint.clone(),
        ];
        row.extend(services.then(|| or_dash(node.service.clone())));
        let load = node.load.as_ref().map(LoadView::cells);
        row.extend(load.unwrap_or_default().map(or_dash));
        table.add_row(row);
    }
    render::write_table(out, &table)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(name: &str, state: &str) -> NodeView {
        NodeView {
            node: name.to_owned(),
            state: state.to_owned(),
            ..NodeView::default()
        }
    }

    #[test]
    fn states_are_told_in_the_order_of_a_life() {
        let nodes = [
            node("a", "active"),
            node("b", "copying"),
            node("c", "active"),
        ];
        assert_eq!(nodes_by_state(&nodes), "1 copying, 2 active");
        assert_eq!(nodes_by_state(&[]), "none");
        let down = NodeView {
            down: true,
            ..node("d", "active")
        };
        assert_eq!(nodes_by_state(&[down]), "1 active (1 down)");
    }

    #[test]
    fn numbered_nodes_are_listed_in_numeric_order() {
        let mut out = Vec::new();
        let nodes = ["m3", "n10", "n2"].map(|name| node(name, "active"));
        write_nodes(&mut out, &nodes).expect("memory");
        let text = String::from_utf8(out).expect("text");
        let names = text
            .lines()
            .filter_map(|line| line.split_whitespace().next());
        assert_eq!(names.collect::<Vec<_>>(), ["NODE", "m3", "n2", "n10"]);
    }

    #[test]
    fn a_local_answer_is_marked_stale() {
        let fresh = FreshnessView {
            linearizable: true,
            ..FreshnessView::default()
        };
        assert!(!fresh.sentence().contains("STALE"));
        let old = FreshnessView {
            age_ms: Wide(12_300),
            ..FreshnessView::default()
        };
        assert!(old.sentence().contains("STALE") && old.sentence().contains("12.3 s"));
    }

    #[test]
    fn the_screen_names_what_a_change_waits_for() {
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
    fn json_has_wide_numbers_as_strings() {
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
