//! `annulus node`: joining, draining and showing data nodes.

use std::{
    io::{self, Write},
    time::Duration,
};

use annulus_proto::v1::{self, MutationResponse};
use annulus_ring::{NodeId, RingName, Zone};
use clap::{Args, Subcommand, value_parser};
use serde::Serialize;

use crate::{
    admin::read_mode,
    commands::follow::{Asked, ChangeArgs, Done, follow},
    exit::{Failure, Result},
    input::{
        Global,
        slots::{self, Confirmed},
        values::{millis, parse_duration},
    },
    output::{
        load::{self, RingSkewView},
        render::{self, Render},
        views::{NodeView, RingView, write_nodes},
    },
};

mod at_risk;
mod restart;

/// `annulus node ..`.
#[derive(Debug, Subcommand)]
pub enum NodeCommand {
    /// Add a registered node to the ring and move its share of slots to it
    #[command(after_help = "Example:\n  annulus node join users n4")]
    Join {
        /// Ring name
        ring: RingName,
        /// Node name
        node: NodeId,
        /// Fail unless the node registered with this zone
        #[arg(long)]
        zone: Option<Zone>,
        /// Fail unless the node registered with this weight
        #[arg(long)]
        weight: Option<u32>,
        /// Allow the node to get a replica of every slot, as the only node in a zone may
        #[arg(long)]
        accept: bool,
        /// How to wait and what to expect.
        #[command(flatten)]
        change: ChangeArgs,
    },
    /// Move all slots off a node, then remove it from the ring
    #[command(after_help = "Example:\n  annulus node drain users n1")]
    Drain {
        /// Ring name
        ring: RingName,
        /// Node name
        node: NodeId,
        /// Spread the change over N transitions
        #[arg(long = "in", value_name = "N", value_parser = value_parser!(u32).range(2..=100))]
        steps: Option<u32>,
        /// How to wait and what to expect.
        #[command(flatten)]
        change: ChangeArgs,
    },
    /// Replace a member with a registered node in the same zone
    #[command(after_help = "Example:\n  annulus node replace users n1 n5")]
    Replace {
        /// Ring name
        ring: RingName,
        /// Member to replace
        node: NodeId,
        /// Replacement node
        by: NodeId,
        /// The replaced node is permanently lost; do not wait for it
        #[arg(long)]
        dead: bool,
        /// What is known of the dead.
        #[command(flatten)]
        burial: BurialArgs,
        /// How to wait and what to expect.
        #[command(flatten)]
        change: ChangeArgs,
    },
    /// Force the removal of a dead node and rebuild its data from other replicas
    #[command(after_help = "Example:\n  annulus node remove users n3 --dead")]
    Remove {
        /// Ring name
        ring: RingName,
        /// Node name
        node: NodeId,
        /// Confirm that the node is permanently lost (use `node drain` for a live node)
        #[arg(long, required = true)]
        dead: bool,
        /// What is known of the dead.
        #[command(flatten)]
        burial: BurialArgs,
        /// How to wait and what to expect.
        #[command(flatten)]
        change: ChangeArgs,
    },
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
    /// Change a node's weight and rebalance slots
    #[command(after_help = "Example:\n  annulus node weight users n2 200 --ramp 4")]
    Weight {
        /// Ring name
        ring: RingName,
        /// Node name
        node: NodeId,
        /// New weight, relative to other nodes in the zone; at 0 the node holds no slots
        weight: u32,
        /// Spread the change over N transitions
        #[arg(long = "ramp", value_name = "N", value_parser = value_parser!(u32).range(2..=100))]
        steps: Option<u32>,
        /// How to wait and what to expect.
        #[command(flatten)]
        change: ChangeArgs,
    },
    /// Change a node's zone and rebalance replicas
    Zone {
        /// Ring name
        ring: RingName,
        /// Node name
        node: NodeId,
        /// New zone; the agent's configuration may name the old or the new one
        zone: Zone,
        /// Allow the node to get a replica of every slot, as the only node in a zone may
        #[arg(long)]
        accept: bool,
        /// How to wait and what to expect.
        #[command(flatten)]
        change: ChangeArgs,
    },
    /// Start or end maintenance: hand over a node's slots and expect it to be offline
    #[command(group = clap::ArgGroup::new("when").required(true).args(["time", "end"]))]
    #[command(after_help = "Example:\n  annulus node maintain users n2 --for 30m")]
    Maintain {
        /// Ring name
        ring: RingName,
        /// Node name
        node: NodeId,
        /// Maintenance duration, such as 30m; at most 7d
        #[arg(long = "for", value_name = "TIME", value_parser = parse_duration)]
        time: Option<Duration>,
        /// End the maintenance
        #[arg(long)]
        end: bool,
        /// Allow slots to fall below their quorums
        #[arg(long, conflicts_with = "end")]
        accept: bool,
    },
    /// Check which nodes can stop together without losing a quorum (exit code 0: yes, 3: no)
    OkToRestart {
        /// Ring name
        ring: RingName,
        /// Nodes to stop together [default: split all members into batches]
        nodes: Vec<NodeId>,
    },
    /// Abort a queued or running change, rolling it back if needed
    ///
    /// If part of a chain of transitions has ended, a new change reverses it, and this command
    /// waits for that change.
    Abort {
        /// Ring name
        ring: RingName,
        /// Change ID, as listed by `change list`
        change: u64,
        /// Do not wait for the change that reverses a chain
        #[arg(long)]
        detach: bool,
        /// Allow replicas to return to a node that is down
        #[arg(long)]
        accept: bool,
    },
    /// End the soak period now: outgoing replicas stop receiving writes
    Settle {
        /// Ring name
        ring: RingName,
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
}

/// The operator's confirmations for the forced removal of a dead member.
#[derive(Clone, Debug, Args)]
pub struct BurialArgs {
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
        NodeCommand::Join {
            ring,
            node,
            zone,
            weight,
            accept,
            change,
        } => {
            let request = v1::JoinNodeRequest {
                request_id: admin.request_id(),
                ring: ring.to_string(),
                node: node.to_string(),
                zone: zone.map_or_else(String::new, |zone| zone.to_string()),
                weight,
                accept,
                expected_layout_epoch: change.expect_layout,
            };
            let accepted = admin.join_node(request).await?;
            let asked = Asked::of(ring, "join", node);
            follow(global, &admin, asked, accepted, &change).await
        }
        NodeCommand::Drain {
            ring,
            node,
            steps,
            change,
        } => {
            let request = v1::DrainNodeRequest {
                request_id: admin.request_id(),
                ring: ring.to_string(),
                node: node.to_string(),
                steps,
                expected_layout_epoch: change.expect_layout,
            };
            let accepted = admin.drain_node(request).await?;
            let asked = Asked {
                leaves: vec![node.clone()],
                ..Asked::of(ring, "drain", node)
            };
            follow(global, &admin, asked, accepted, &change).await
        }
        NodeCommand::Replace {
            ring,
            node,
            by,
            dead,
            burial,
            change,
        } => {
            let burial = if dead {
                Some(burial.resolve(&admin, &ring, &node).await?)
            } else {
                None
            };
            let request = v1::ReplaceNodeRequest {
                request_id: admin.request_id(),
                ring: ring.to_string(),
                node: node.to_string(),
                by: by.to_string(),
                burial,
                expected_layout_epoch: change.expect_layout,
            };
            let accepted = admin.replace_node(request).await?;
            let what = format!("replace {node}");
            // The change does not wait for a dead node, which need not be kept running either.
            let asked = if dead {
                Asked {
                    what,
                    ..Asked::of(ring, "replace", by)
                }
            } else {
                Asked {
                    ring,
                    what,
                    nodes: vec![node.clone(), by],
                    leaves: vec![node],
                }
            };
            follow(global, &admin, asked, accepted, &change).await
        }
        NodeCommand::Remove {
            ring,
            node,
            dead: _,
            burial,
            change,
        } => {
            let request = v1::RemoveNodeRequest {
                request_id: admin.request_id(),
                ring: ring.to_string(),
                node: node.to_string(),
                burial: Some(burial.resolve(&admin, &ring, &node).await?),
                expected_layout_epoch: change.expect_layout,
            };
            let accepted = admin.remove_node(request).await?;
            let asked = Asked {
                nodes: Vec::new(),
                ..Asked::of(ring, "remove", node)
            };
            follow(global, &admin, asked, accepted, &change).await
        }
        NodeCommand::Weight {
            ring,
            node,
            weight,
            steps,
            change,
        } => {
            let request = v1::SetWeightRequest {
                request_id: admin.request_id(),
                ring: ring.to_string(),
                node: node.to_string(),
                weight,
                steps,
                expected_layout_epoch: change.expect_layout,
            };
            let accepted = admin.set_weight(request).await?;
            let asked = Asked::of(ring, "weight", node);
            follow(global, &admin, asked, accepted, &change).await
        }
        NodeCommand::Zone {
            ring,
            node,
            zone,
            accept,
            change,
        } => {
            let request = v1::SetZoneRequest {
                request_id: admin.request_id(),
                ring: ring.to_string(),
                node: node.to_string(),
                zone: zone.to_string(),
                accept,
                expected_layout_epoch: change.expect_layout,
            };
            let accepted = admin.set_zone(request).await?;
            let asked = Asked {
                what: format!("zone {node} to {zone}"),
                ..Asked::of(ring, "zone", node)
            };
            follow(global, &admin, asked, accepted, &change).await
        }
        NodeCommand::Maintain {
            ring,
            node,
            time,
            end: _,
            accept,
        } => {
            let request = v1::MaintainRequest {
                request_id: admin.request_id(),
                ring: ring.to_string(),
                node: node.to_string(),
                for_ms: time.map(millis),
                accept,
            };
            let answer = admin.maintain_node(request).await?;
            let what = match time {
                Some(time) => {
                    format!(
                        "{node} is in maintenance for {}",
                        render::span(millis(time))
                    )
                }
                None => format!("{node} is no longer in maintenance"),
            };
            render::print(global.output, &Done::new(&ring, what, &answer))
        }
        NodeCommand::Forget { ring, node } => {
            let request = v1::ForgetNodeRequest {
                request_id: admin.request_id(),
                ring: ring.to_string(),
                node: node.to_string(),
            };
            let response = admin.forget_node(request).await?;
            let done = Done::new(&ring, format!("{node} is forgotten"), &response);
            render::print(global.output, &done)
        }
        NodeCommand::AtRisk { ring, node } => at_risk::run(global, &admin, &ring, &node).await,
        NodeCommand::OkToRestart { ring, nodes } => {
            restart::run(global, &admin, &ring, &nodes).await
        }
        NodeCommand::Abort {
            ring,
            change,
            detach,
            accept,
        } => {
            let request = v1::AbortChangeRequest {
                request_id: admin.request_id(),
                ring: ring.to_string(),
                change_id: change,
                accept,
            };
            let aborted = admin.abort_change(request).await?;
            if aborted.change_id != 0 {
                let asked = Asked::of_ring(ring, format!("reversal of aborted change {change}"));
                let how = ChangeArgs {
                    detach,
                    expect_layout: None,
                };
                return follow(global, &admin, asked, aborted, &how).await;
            }
            let aborted = MutationResponse {
                change_id: change,
                ..aborted
            };
            let done = Done::new(&ring, format!("change {change} is aborted"), &aborted);
            render::print(global.output, &done)
        }
        NodeCommand::Settle { ring } => {
            let request = v1::SettleRequest {
                request_id: admin.request_id(),
                ring: ring.to_string(),
            };
            let settled = admin.settle(request).await?;
            render::print(
                global.output,
                &Done::new(&ring, "the soak period has ended".to_owned(), &settled),
            )
        }
        NodeCommand::List { ring, local } => {
            let RingView { nodes, skew, .. } = admin.ring(&ring, read_mode(local)).await?.into();
            render::print(global.output, &NodeList { nodes, skew })
        }
        NodeCommand::Show { ring, node, local } => {
            let nodes = RingView::from(admin.ring(&ring, read_mode(local)).await?).nodes;
            let found = nodes.into_iter().find(|known| known.node == node.as_str());
            let node = found.ok_or_else(|| {
                Failure::refused(
                    format!("ring {ring} has no node {node}"),
                    format!("`annulus node list {ring}` lists its nodes"),
                )
            })?;
            render::print(global.output, &node)
        }
    }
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
