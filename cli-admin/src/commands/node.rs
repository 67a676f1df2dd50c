//! `annulus node`: joining, draining and showing data nodes.

use std::{
    io::{self, Write},
    time::Duration,
};

use annulus_client::AdminClient;
use annulus_proto::v1::{self, NodeTask};
use annulus_ring::{NodeId, RingName, Zone};
use clap::{Args, Subcommand, value_parser};
use serde::Serialize;

use crate::{
    admin::read_mode,
    commands::{
        external::follow_abort,
        follow::{ChangeArgs, Done, RequestedChange, follow},
    },
    exit::{Failure, Result},
    input::{
        Global,
        accept::Accept,
        slots::{self, Confirmed},
        values::parse_duration,
    },
    output::{
        load::{self, RingSkewView},
        render::{self, Render},
        views::{NodeView, RingView, write_nodes},
    },
};

mod at_risk;
mod earlier;
mod external;
mod maintain;
mod rebuild;
mod restart;
mod several;
mod task;

/// `annulus node ..`.
#[derive(Debug, Subcommand)]
pub enum NodeCommand {
    /// Add registered nodes to the ring and move their share of slots to them
    #[command(after_help = "Example:\n  annulus node join users n4")]
    Join(JoinArgs),
    /// Move all slots off nodes, then remove them from the ring
    #[command(after_help = "Example:\n  annulus node drain users n1")]
    Drain(DrainArgs),
    /// Replace a member with a registered node in the same zone
    #[command(after_help = "Example:\n  annulus node replace users n1 n5")]
    Replace(ReplaceArgs),
    /// Rebuild a member that lost its disk, under its own name
    ///
    /// Start the node with an empty directory, before or after this command. It is filled from the
    /// other replicas, and no slot moves. If its old directory connects first, nothing changes.
    #[command(after_help = "Example:\n  annulus node rebuild users n3")]
    Rebuild(rebuild::RebuildArgs),
    /// Force the removal of a dead node and copy its data from other replicas
    ///
    /// On an exclusive ring, the node's state is lost. Its slots restart empty once the safety window has
    /// run out, even with --stopped. On an external ring, the node must own no slot, and --stopped is required.
    #[command(after_help = "Example:\n  annulus node remove users n3 --dead")]
    Remove(RemoveArgs),
    /// Drop the record of a node that was removed or never joined
    #[command(after_help = "Example:\n  annulus node forget users n1")]
    Forget {
        /// Ring name
        ring: RingName,
        /// Node name
        node: NodeId,
    },
    /// Show the slots that may lose data if a dead node is removed
    AtRisk {
        /// Ring name
        ring: RingName,
        /// Node name
        node: NodeId,
    },
    /// Let a node's old or damaged replicas serve again; acknowledged writes may be lost
    ///
    /// On a ring with transactions, a tag may then hold part of one.
    ///
    /// Use this only if `annulus check` advises it, because too few current replicas remain for a repair.
    #[command(after_help = "Example:\n  annulus node accept-old-data users n1")]
    AcceptOldData(task::TaskArgs),
    /// Have a node read back all its replicas now, in the background, to find damage
    Scrub(task::TaskArgs),
    /// End a node's report of repaired or lost records
    ClearDamage(task::TaskArgs),
    /// Tell a node that the removed peers that it waits for are stopped
    ///
    /// Use this only if `annulus check` advises it. If such a peer still runs, writes may be lost.
    ConfirmStopped(task::TaskArgs),
    /// Change a node's weight and rebalance slots
    #[command(after_help = "Example:\n  annulus node weight users n2 200 --ramp 4")]
    Weight(WeightArgs),
    /// Change a node's zone and rebalance replicas
    Zone(ZoneArgs),
    /// Start or end maintenance: hand over a node's slots and expect it to be offline
    #[command(group = clap::ArgGroup::new("when").required(true).args(["time", "end"]))]
    #[command(after_help = "Example:\n  annulus node maintain users n2 --for 30m --wait")]
    Maintain(MaintainArgs),
    /// Check which nodes can stop together without losing a quorum (exit code 0: yes, 3: no)
    OkToRestart {
        /// Ring name
        ring: RingName,
        /// Nodes to stop together [default: split all members into batches]
        nodes: Vec<NodeId>,
        /// Cache rings: agree even if the restart loses keys that a replica has evicted or keeps dropping
        #[arg(long)]
        accept: bool,
    },
    /// List a ring's members and registered nodes, with load and skew
    List {
        /// Ring name
        ring: RingName,
        /// Read the contacted server's local state, which may be stale
        #[arg(long)]
        local: bool,
    },
    /// Show a node
    Show {
        /// Ring name
        ring: RingName,
        /// Node name
        node: NodeId,
        /// Read the contacted server's local state, which may be stale
        #[arg(long)]
        local: bool,
    },
    /// The commands of external rings.
    #[command(flatten)]
    External(external::ExternalCommand),
}

/// `annulus node join`.
#[derive(Debug, Args)]
pub struct JoinArgs {
    /// Ring name
    pub ring: RingName,
    /// Node name
    pub node: NodeId,
    /// More nodes to join in the same transition
    #[arg(value_name = "NODES")]
    pub more: Vec<NodeId>,
    /// Whether to skip the nodes that are done.
    #[command(flatten)]
    pub if_needed: several::IfNeeded,
    /// Fail unless the node registered with this zone
    #[arg(long)]
    pub zone: Option<Zone>,
    /// Fail unless the node registered with this weight
    #[arg(long)]
    pub weight: Option<u32>,
    /// The accepted risks.
    #[command(flatten)]
    pub accept: Accept,
    /// Whether to wait, and the expected layout epoch.
    #[command(flatten)]
    pub change: ChangeArgs,
}

/// `annulus node drain`.
#[derive(Debug, Args)]
pub struct DrainArgs {
    /// Ring name
    pub ring: RingName,
    /// Node name
    pub node: NodeId,
    /// More nodes to drain in the same transition
    #[arg(value_name = "NODES")]
    pub more: Vec<NodeId>,
    /// Whether to skip the nodes that are done.
    #[command(flatten)]
    pub if_needed: several::IfNeeded,
    /// Spread the change over N transitions
    #[arg(long = "in", value_name = "N", value_parser = value_parser!(u32).range(2..=100))]
    pub steps: Option<u32>,
    /// The accepted risks.
    #[command(flatten)]
    pub accept: Accept,
    /// Whether to wait, and the expected layout epoch.
    #[command(flatten)]
    pub change: ChangeArgs,
}

/// `annulus node replace`.
#[derive(Debug, Args)]
pub struct ReplaceArgs {
    /// Ring name
    pub ring: RingName,
    /// Member to replace
    pub node: NodeId,
    /// Replacement node; with --dead, the member's own name means `node rebuild`
    pub by: NodeId,
    /// The replaced node is permanently lost; do not wait for it
    #[arg(long)]
    pub dead: bool,
    /// The accepted risks.
    #[command(flatten)]
    pub accept: Accept,
    /// Confirmations for the forced removal.
    #[command(flatten)]
    pub removal: ForcedRemovalArgs,
    /// Whether to wait, and the expected layout epoch.
    #[command(flatten)]
    pub change: ChangeArgs,
}

/// `annulus node remove`.
#[derive(Debug, Args)]
pub struct RemoveArgs {
    /// Ring name
    pub ring: RingName,
    /// Node name
    pub node: NodeId,
    /// Confirm that the node is permanently lost (use `node drain` for a live node)
    #[arg(long, required = true)]
    pub dead: bool,
    /// The accepted risks.
    #[command(flatten)]
    pub accept: Accept,
    /// Confirmations for the forced removal.
    #[command(flatten)]
    pub removal: ForcedRemovalArgs,
    /// Whether to wait, and the expected layout epoch.
    #[command(flatten)]
    pub change: ChangeArgs,
}

/// `annulus node weight`.
#[derive(Debug, Args)]
pub struct WeightArgs {
    /// Ring name
    pub ring: RingName,
    /// Node name
    pub node: NodeId,
    /// New weight, relative to other nodes in the zone; at 0 the node holds no slots
    pub weight: u32,
    /// Spread the change over N transitions
    #[arg(long = "ramp", value_name = "N", value_parser = value_parser!(u32).range(2..=100))]
    pub steps: Option<u32>,
    /// The accepted risks.
    #[command(flatten)]
    pub accept: Accept,
    /// Whether to wait, and the expected layout epoch.
    #[command(flatten)]
    pub change: ChangeArgs,
}

/// `annulus node zone`.
#[derive(Debug, Args)]
pub struct ZoneArgs {
    /// Ring name
    pub ring: RingName,
    /// Node name
    pub node: NodeId,
    /// New zone; the agent's configuration may name the old or the new one
    pub zone: Zone,
    /// The accepted risks.
    #[command(flatten)]
    pub accept: Accept,
    /// Whether to wait, and the expected layout epoch.
    #[command(flatten)]
    pub change: ChangeArgs,
}

/// `annulus node maintain`.
#[derive(Debug, Args)]
pub struct MaintainArgs {
    /// Ring name
    pub ring: RingName,
    /// Node name
    pub node: NodeId,
    /// Maintenance duration, such as 30m; at most 7d
    #[arg(long = "for", value_name = "TIME", value_parser = parse_duration)]
    pub time: Option<Duration>,
    /// End the maintenance
    #[arg(long)]
    pub end: bool,
    /// Allow slots to fall below their quorums, and the loss of keys that other replicas lack
    #[arg(long, conflicts_with = "end")]
    pub accept: bool,
    /// Wait until the node has handed over its slots and can be stopped
    #[arg(long, conflicts_with = "end")]
    pub wait: bool,
    /// With --wait, exit with code 5 after this long; the maintenance continues [default: until it ends]
    #[arg(long, value_name = "TIME", value_parser = parse_duration, requires = "wait")]
    pub max_wait: Option<Duration>,
}

/// `annulus change abort`.
#[derive(Debug, Args)]
pub struct AbortArgs {
    /// Ring name
    pub ring: RingName,
    /// Change ID, as listed by `change list`
    #[arg(value_parser = crate::input::values::change_id)]
    pub change: u64,
    /// More changes to abort, in this order; each waits for the rollback of the one before
    #[arg(value_name = "CHANGES")]
    pub more: Vec<u64>,
    /// Whether to skip the changes that are already aborted.
    #[command(flatten)]
    pub if_needed: several::IfNeeded,
    /// Do not wait for the change that reverses a chain, or for a mover
    #[arg(long)]
    pub detach: bool,
    /// Allow replicas to return to a node that is down
    #[arg(long)]
    pub accept: bool,
}

/// The operator's confirmations for the forced removal of a dead member.
#[derive(Clone, Debug, Args)]
pub struct ForcedRemovalArgs {
    /// Accept the possible loss of acknowledged writes in these slots of the dead node (a list or
    /// digest from `node at-risk`)
    #[arg(long, value_name = "SLOTS", value_parser = slots::parse_confirmed, requires = "dead")]
    pub lost: Option<Confirmed>,
    /// Give up all data in these slots, which have no live replica (a list or digest from
    /// `node at-risk`). They are recreated empty once all their replicas are removed this way
    #[arg(long, value_name = "SLOTS", value_parser = slots::parse_confirmed, requires = "dead")]
    pub begin_empty: Option<Confirmed>,
    /// Confirm that the node's process is stopped; the text records who checked and how
    #[arg(long, value_name = "REASON", requires = "dead")]
    pub stopped: Option<String>,
}

/// Runs `annulus node ..`.
pub async fn run(global: &Global, command: NodeCommand) -> Result {
    let admin = global.admin()?;
    match command {
        NodeCommand::Join(args) if !args.more.is_empty() => {
            several::join(global, &admin, &args).await
        }
        NodeCommand::Drain(args) if !args.more.is_empty() => {
            several::drain(global, &admin, &args).await
        }
        NodeCommand::Join(args) => join(global, &admin, args).await,
        NodeCommand::Drain(args) => drain(global, &admin, args).await,
        NodeCommand::Replace(args) => replace(global, &admin, args).await,
        NodeCommand::Remove(args) => remove(global, &admin, args).await,
        NodeCommand::Weight(args) => set_weight(global, &admin, args).await,
        NodeCommand::Zone(args) => set_zone(global, &admin, args).await,
        NodeCommand::Maintain(args) => maintain::run(global, &admin, args).await,
        NodeCommand::Rebuild(args) => rebuild::run(global, &admin, args).await,
        NodeCommand::Forget { ring, node } => forget(global, &admin, ring, node).await,
        NodeCommand::AtRisk { ring, node } => at_risk::run(global, &admin, &ring, &node).await,
        NodeCommand::OkToRestart {
            ring,
            nodes,
            accept,
        } => restart::run(global, &admin, &ring, &nodes, accept).await,
        NodeCommand::AcceptOldData(args) => {
            task::run(global, &admin, args, NodeTask::AcceptOldData).await
        }
        NodeCommand::Scrub(args) => task::run(global, &admin, args, NodeTask::Scrub).await,
        NodeCommand::ClearDamage(args) => {
            task::run(global, &admin, args, NodeTask::ClearDamage).await
        }
        NodeCommand::ConfirmStopped(args) => {
            task::run(global, &admin, args, NodeTask::ConfirmStopped).await
        }
        NodeCommand::External(command) => external::run(global, &admin, command).await,
        NodeCommand::List { ring, local } => list(global, &admin, ring, local).await,
        NodeCommand::Show { ring, node, local } => show(global, &admin, ring, node, local).await,
    }
}

async fn join(global: &Global, admin: &AdminClient, args: JoinArgs) -> Result {
    let request = v1::JoinNodeRequest {
        request_id: admin.request_id(),
        ring: args.ring.to_string(),
        node: args.node.to_string(),
        zone: args.zone.map_or_else(String::new, |zone| zone.to_string()),
        weight: args.weight,
        accept: args.accept.consent().is_unnamed(),
        accept_risks: args.accept.consent().names(),
        keep_keys: false,
        expected_layout_epoch: args.change.expect_layout,
    };
    let accepted = admin.join_node(request).await?;
    let asked = RequestedChange::new(args.ring, format!("join {}", args.node)).needs(args.node);
    follow(global, admin, asked, accepted, args.change.detach).await
}

async fn drain(global: &Global, admin: &AdminClient, args: DrainArgs) -> Result {
    let request = v1::DrainNodeRequest {
        request_id: admin.request_id(),
        ring: args.ring.to_string(),
        node: args.node.to_string(),
        steps: args.steps,
        accept: args.accept.consent().is_unnamed(),
        accept_risks: args.accept.consent().names(),
        on_exit: false,
        expected_layout_epoch: args.change.expect_layout,
    };
    let accepted = admin.drain_node(request).await?;
    let asked = RequestedChange::new(args.ring, format!("drain {}", args.node)).drains(args.node);
    follow(global, admin, asked, accepted, args.change.detach).await
}

async fn replace(global: &Global, admin: &AdminClient, args: ReplaceArgs) -> Result {
    if args.dead && args.node == args.by {
        return rebuild::run(global, admin, args.try_into()?).await;
    }
    let burial = if args.dead {
        Some(args.removal.resolve(admin, &args.ring, &args.node).await?)
    } else {
        None
    };
    let request = v1::ReplaceNodeRequest {
        request_id: admin.request_id(),
        ring: args.ring.to_string(),
        node: args.node.to_string(),
        by: args.by.to_string(),
        burial,
        expected_layout_epoch: args.change.expect_layout,
        accept: args.accept.consent().is_unnamed(),
        accept_risks: args.accept.consent().names(),
    };
    let accepted = admin.replace_node(request).await?;
    let mut asked = RequestedChange::new(args.ring, format!("replace {}", args.node));
    // The change does not wait for a dead node, which need not be kept running either.
    if !args.dead {
        asked = asked.drains(args.node);
    }
    let asked = asked.needs(args.by);
    follow(global, admin, asked, accepted, args.change.detach).await
}

async fn remove(global: &Global, admin: &AdminClient, args: RemoveArgs) -> Result {
    let request = v1::RemoveNodeRequest {
        request_id: admin.request_id(),
        ring: args.ring.to_string(),
        node: args.node.to_string(),
        burial: Some(args.removal.resolve(admin, &args.ring, &args.node).await?),
        expected_layout_epoch: args.change.expect_layout,
        accept: args.accept.consent().is_unnamed(),
        accept_risks: args.accept.consent().names(),
    };
    let accepted = admin.remove_node(request).await?;
    let asked = RequestedChange::new(args.ring, format!("remove {}", args.node));
    follow(global, admin, asked, accepted, args.change.detach).await
}

async fn set_weight(global: &Global, admin: &AdminClient, args: WeightArgs) -> Result {
    let request = v1::SetWeightRequest {
        request_id: admin.request_id(),
        ring: args.ring.to_string(),
        node: args.node.to_string(),
        weight: Some(args.weight),
        steps: args.steps,
        accept: args.accept.consent().is_unnamed(),
        accept_risks: args.accept.consent().names(),
        expected_layout_epoch: args.change.expect_layout,
    };
    let accepted = admin.set_weight(request).await?;
    let asked = RequestedChange::new(args.ring, format!("weight {}", args.node)).needs(args.node);
    follow(global, admin, asked, accepted, args.change.detach).await
}

async fn set_zone(global: &Global, admin: &AdminClient, args: ZoneArgs) -> Result {
    let ZoneArgs { node, zone, .. } = args;
    let request = v1::SetZoneRequest {
        request_id: admin.request_id(),
        ring: args.ring.to_string(),
        node: node.to_string(),
        zone: zone.to_string(),
        accept: args.accept.consent().is_unnamed(),
        accept_risks: args.accept.consent().names(),
        expected_layout_epoch: args.change.expect_layout,
    };
    let accepted = admin.set_zone(request).await?;
    let asked = RequestedChange::new(args.ring, format!("zone {node} to {zone}")).needs(node);
    follow(global, admin, asked, accepted, args.change.detach).await
}

async fn forget(global: &Global, admin: &AdminClient, ring: RingName, node: NodeId) -> Result {
    let request = v1::ForgetNodeRequest {
        request_id: admin.request_id(),
        ring: ring.to_string(),
        node: node.to_string(),
    };
    let response = admin.forget_node(request).await?;
    let done = Done::new(&ring, format!("{node} is forgotten"), &response);
    render::print(global.output, &done)
}

pub(super) async fn abort(global: &Global, admin: &AdminClient, args: AbortArgs) -> Result {
    if !args.more.is_empty() {
        return several::abort(global, admin, &args).await;
    }
    let AbortArgs { ring, change, .. } = args;
    let request = v1::AbortChangeRequest {
        request_id: admin.request_id(),
        ring: ring.to_string(),
        change_id: change,
        accept: args.accept,
    };
    let mut aborted = admin.abort_change(request).await?;
    if aborted.change_id != 0 {
        let asked = RequestedChange::new(ring, format!("reversal of aborted change {change}"));
        return follow(global, admin, asked, aborted, args.detach).await;
    }
    aborted.change_id = change;
    let state = follow_abort(global, admin, &ring, &[change], args.detach, &mut aborted).await?;
    let done = Done::new(&ring, format!("change {change} is {state}"), &aborted);
    render::print(global.output, &done)
}

pub(super) async fn settle(global: &Global, admin: &AdminClient, ring: RingName) -> Result {
    let request = v1::SettleRequest {
        request_id: admin.request_id(),
        ring: ring.to_string(),
    };
    let settled = admin.settle(request).await?;
    let done = Done::new(&ring, "the soak period has ended".to_owned(), &settled);
    render::print(global.output, &done)
}

async fn list(global: &Global, admin: &AdminClient, ring: RingName, local: bool) -> Result {
    let RingView { nodes, skew, .. } = admin.ring(&ring, read_mode(local)).await?.into();
    render::print(global.output, &NodeList { nodes, skew })
}

async fn show(
    global: &Global,
    admin: &AdminClient,
    ring: RingName,
    node: NodeId,
    local: bool,
) -> Result {
    let view = RingView::from(admin.ring(&ring, read_mode(local)).await?);
    let found = view.node(&node).ok_or_else(|| {
        Failure::refused(
            format!("ring {ring} has no node {node}"),
            format!("`annulus node list {ring}` lists its nodes"),
        )
    })?;
    render::print(global.output, found)
}

#[derive(Serialize)]
struct NodeList {
    nodes: Vec<NodeView>,
    skew: RingSkewView,
}

impl Render for NodeList {
    fn table(&self, out: &mut dyn Write) -> io::Result<()> {
        write_nodes(out, &self.nodes)?;
        if self.nodes.iter().any(|node| node.load.is_some()) {
            writeln!(out)?;
        }
        load::write_summary(out, "", &self.nodes, &self.skew)
    }
}

impl Render for NodeView {
    fn table(&self, out: &mut dyn Write) -> io::Result<()> {
        write_nodes(out, std::slice::from_ref(self))?;
        if let Some(count @ 1..) = self.load.as_ref().map(|load| load.hot_ranges.len()) {
            writeln!(out)?;
            load::write_hottest(out, "", std::slice::from_ref(self), count)?;
        }
        self.problem
            .iter()
            .try_for_each(|problem| writeln!(out, "\nproblem: {problem}"))
    }
}
