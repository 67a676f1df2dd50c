//! What the control plane says of itself, in the forms that are printed.
//!
//! The fields and their names are what programs read from `-o json`: they are added, never
//! renamed. See `crate::output::render` for why wide numbers are strings.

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

/// Who answered, and how old the answer may be.
#[derive(Clone, Debug, Default, Serialize)]
pub struct FreshnessView {
    /// Number of the answering server.
    pub server_id: Wide,
    /// Log index that the answer is from.
    pub applied_index: Wide,
    /// No older than the call.
    pub linearizable: bool,
    /// Ms since that server last heard from a leader; 0 if `linearizable`.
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
    /// Drawn when the control plane was founded, 32 hexadecimal digits; empty before.
    pub cluster_id: String,
    /// Who answered.
    pub freshness: FreshnessView,
    /// Number of the leader, if one is known.
    pub leader_id: Option<Wide>,
    /// Where it listens.
    pub leader_endpoint: Option<String>,
    /// The committed feature level.
    pub feature_level: u32,
    /// Raft's term.
    pub term: Wide,
    /// Index of the last log entry.
    pub last_log_index: Wide,
    /// Watch streams open at the answering server.
    pub watchers: u32,
    /// By number.
    pub servers: Vec<ServerView>,
    /// By name.
    pub rings: Vec<RingView>,
    /// Rings that nodes hold and the servers do not know.
    pub unknown_rings: Vec<String>,
}

/// A control-plane server.
#[derive(Clone, Debug, Default, Serialize)]
pub struct ServerView {
    /// Its number.
    pub id: Wide,
    /// Where it listens.
    pub endpoint: String,
    /// It votes.
    pub voter: bool,
    /// Highest log index known to be on it; only the leader knows.
    pub matched_index: Option<Wide>,
    /// Ms since the leader last had an answer of it; only the leader knows, and of others only.
    pub heard_ms_ago: Option<Wide>,
    /// What is wrong with it, as a sentence about it; only the leader says.
    pub trouble: Option<String>,
    /// Its state cannot be trusted; `trouble` says why.
    pub diverged: bool,
    /// `trouble` is a status probe that timed out.
    pub probe_timed_out: bool,
    /// Absent if the server has no certificate or was not reached.
    pub tls: Option<TlsView>,
}

/// A ring.
#[derive(Clone, Debug, Default, Serialize)]
pub struct RingView {
    /// Its name.
    pub ring: String,
    /// Rises when a backup is restored.
    pub generation: Wide,
    /// Of the newest snapshot.
    pub epoch: Wide,
    /// Last epoch that changed lists, members, weights, zones or replication.
    pub layout_epoch: Wide,
    /// Of the newest snapshot, 64 hexadecimal digits.
    pub checksum: String,
    /// k: the circle is cut into 2^k ranges.
    pub slot_bits: u32,
    /// The layout: `slots`, `tokens`, `rendezvous` or `jump`.
    pub strategy: String,
    /// Token rings: the tokens of a node of weight 100.
    pub tokens: Option<u32>,
    /// During a chain: the transitions that have not ended, including the running one.
    pub transitions_left: Option<u32>,
    /// Hash of keys.
    pub hash: String,
    /// Only the `{tag}` of a key is hashed, if it has one.
    pub hash_tags: bool,
    /// Seed of the hash.
    pub seed: Wide,
    /// Replicas of a range.
    pub rf: u32,
    /// Replicas that must hold a write.
    pub w: u32,
    /// Replicas that an exact read asks.
    pub r: u32,
    /// `durable` or `cache`.
    pub kind: String,
    /// Of a cache: how long gainers are filled before the switch; none = they begin cold.
    pub warm_up: Option<WarmUpView>,
    /// Of a cache: a node that hears nothing from the control plane goes on serving.
    pub serve_when_isolated: bool,
    /// How long a member that hears nothing from the control plane goes on serving; none = for ever.
    pub safety_window_ms: Option<Wide>,
    /// Time without a heartbeat until a member is suspect; none from a 0.1.0 server.
    pub suspect_ms: Option<Wide>,
    /// The same until it is down.
    pub down_ms: Option<Wide>,
    /// Running handover and failover batches.
    pub batches: u32,
    /// The epoch that began the running conversion; 0 = none runs.
    pub converting_since_epoch: Wide,
    /// The epoch of the last conversion; 0 = never.
    pub converted_epoch: Wide,
    /// The running change of a durable ring's hash or seed.
    pub repartition: Option<RepartitionView>,
    /// How long the old lists get every write after a switch, in ms.
    pub soak_ms: Wide,
    /// How long a loser keeps its copy, in ms.
    pub grace_ms: Wide,
    /// Why the ring is in recovery, if it is. The other fields may then be outdated.
    pub recovery: Option<String>,
    /// Why all movement stands still, if it does.
    pub paused: Option<String>,
    /// Why nothing is deleted, if so.
    pub held: Option<String>,
    /// Ranges kept at nodes whatever balance says.
    pub pins: Vec<PinView>,
    /// It has, or had, members.
    pub founded: bool,
    /// By name; members and those only registered.
    pub nodes: Vec<NodeView>,
    /// By number: those that run or wait, and the last ended ones.
    pub changes: Vec<ChangeView>,
    /// What is moving.
    pub transition: Option<TransitionView>,
    /// The running hand-over wave.
    pub wave: Option<WaveView>,
    /// Ranges with fewer replicas than possible.
    pub short_ranges: u32,
    /// Ranges over fewer zones than possible.
    pub unspread_ranges: u32,
    /// Ranges that take no writes; none from a 0.1.0 server.
    pub unavailable_ranges: Option<u32>,
    /// Ranges with a replica that is down; none from a 0.1.0 server.
    pub degraded_ranges: Option<u32>,
    /// How uneven the load is; only the leader knows.
    pub skew: RingSkewView,
    /// Copies kept by losers.
    pub retained_copies: u32,
    /// What is wrong and what the ring waits for; only the leader knows.
    pub conditions: Vec<ConditionView>,
    /// Sentences: balance, spread, shortfall.
    pub warnings: Vec<String>,
    /// Watchers at the answering server, by the epoch they act by.
    pub watchers_at: Vec<EpochCountView>,
    /// Nodes by adopted epoch; only the leader knows.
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
    /// Of the work of all nodes.
    pub copied_percent: u32,
    /// Of the work of all nodes.
    pub verified_percent: u32,
    /// Received by the nodes since they last started.
    pub copied_bytes: Wide,
    /// What delays it besides its own work.
    pub waiting_for: Vec<String>,
}

/// Slots pinned to one node in one way.
#[derive(Clone, Debug, Serialize)]
pub struct PinView {
    /// To whom.
    pub node: String,
    /// It owns them, too.
    pub owner: bool,
    /// Such as "3,5-7".
    pub slots: String,
}

/// How many are at an epoch.
#[derive(Clone, Debug, Serialize)]
pub struct EpochCountView {
    /// The epoch.
    pub epoch: Wide,
    /// How many.
    pub count: u32,
}

/// A data node.
#[derive(Clone, Debug, Default, Serialize)]
pub struct NodeView {
    /// Its name.
    pub node: String,
    /// Which life of its data.
    pub incarnation: Wide,
    /// Its zone.
    pub zone: String,
    /// Its share.
    pub weight: u32,
    /// Where it listens.
    pub endpoint: String,
    /// Where applications reach its service.
    pub service: Option<String>,
    /// The problem that its agent reports; only the leader knows.
    pub problem: Option<String>,
    /// Its state if it is a member, else "registered".
    pub state: String,
    /// It is a member.
    pub member: bool,
    /// It is tried last.
    pub down: bool,
    /// For how long it is in maintenance still, if it is, in ms.
    pub maintenance_left_ms: Option<Wide>,
    /// "up", "suspect", "down", "recovering" or "maintenance", for members; only the leader knows.
    pub word: Option<String>,
    /// While it is recovering: the least time until it counts as up, in ms.
    pub recovering_left_ms: Option<Wide>,
    /// Ranges it is a replica of.
    pub replica_ranges: u32,
    /// Ranges it owns.
    pub owned_ranges: u32,
    /// Its link is up; only the leader knows.
    pub linked: Option<bool>,
    /// Ms since the leader last heard from it; only the leader knows.
    pub heard_ms_ago: Option<Wide>,
    /// The epoch it acts by; only the leader knows.
    pub adopted_epoch: Option<Wide>,
    /// As last reported to the leader; absent without a certificate.
    pub tls: Option<TlsView>,
    /// As last reported to the leader; absent if the node is not connected.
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

    /// When the leader last heard it, in words.
    #[must_use]
    pub fn heard(&self) -> String {
        self.heard_ms_ago
            .map_or("unknown".to_owned(), |ms| format!("{} ago", span(ms.0)))
    }
}

/// An operator's change.
#[derive(Clone, Debug, Serialize)]
pub struct ChangeView {
    /// Its number.
    pub id: Wide,
    /// "join", "drain", "pin" or another.
    pub kind: String,
    /// Which node; empty where it is not about one.
    pub node: String,
    /// What it is about besides the node; may be empty.
    pub about: String,
    /// The new node of a replacement.
    pub replacement: Option<String>,
    /// "queued", "running", "done", "aborted" or "refused".
    pub state: &'static str,
    /// Why, if it was refused.
    pub reason: String,
}

impl ChangeView {
    /// In words: "pin n2 slots 3-7".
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
    /// Its number.
    pub id: Wide,
    /// 1 to 7, or 9 on the way back.
    pub step: u32,
    /// The step's word.
    pub step_name: &'static str,
    /// Ranges whose list changes.
    pub changed_ranges: u32,
    /// Copies to be made, one per range and gainer; only the leader knows, as with the next three.
    pub copies: u32,
    /// Copies made.
    pub copied: u32,
    /// Copies compared and found equal.
    pub verified: u32,
    /// Bytes copied.
    pub copied_bytes: Wide,
    /// The recent copy rate; only the leader knows.
    pub bytes_per_second: Option<Wide>,
    /// Time since it last made progress; only the leader knows.
    pub idle_ms: Option<Wide>,
    /// Sentences, each with the command that would help.
    pub waiting_for: Vec<String>,
    /// Numbers of the changes it carries out.
    pub changes: Vec<Wide>,
}

impl TransitionView {
    /// The word of a step's number.
    #[must_use]
    pub fn name_of(step: u32) -> &'static str {
        u8::try_from(step)
            .ok()
            .and_then(annulus_ring::Step::from_number)
            .map_or("unknown", annulus_ring::Step::as_str)
    }

    /// One line: step and figures.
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

/// How long gainers of a cache ring are filled.
#[derive(Clone, Debug, Default, Serialize)]
pub struct WarmUpView {
    /// At most, in ms.
    pub limit_ms: Wide,
    /// Hits of 1,000 lookups that end it early; 0 = none do.
    pub hit_ratio_permille: u32,
}

/// A hand-over wave.
#[derive(Clone, Debug, Serialize)]
pub struct WaveView {
    /// Its number.
    pub id: Wide,
    /// Who owns the ranges now.
    pub owner: String,
    /// Who shall.
    pub successor: String,
    /// How many ranges.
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

    /// Servers only, for `annulus cluster status`.
    ///
    /// # Errors
    /// The writer's.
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

/// "5 active, 1 copying", states in the order of a life.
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
    /// The change with this number.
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

    /// The part of one ring on the status screen.
    fn screen(&self, out: &mut dyn Write) -> io::Result<()> {
        self.title(out)?;
        // Until adoption the rest is outdated, and running nodes would appear offline.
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
                // A follower knows no words, and nobody has one for a node that is no member.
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

/// One ring, all of it.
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

/// A table of changes.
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

/// All nodes of a ring.
///
/// # Errors
/// The writer's.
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
