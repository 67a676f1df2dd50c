//! `annulus ring`: the subcommands, the ring list and the output that the subcommands share.

mod balance;
mod config;
mod convert;
pub mod create;
mod dump;
mod even_owners;
mod housekeeping;
mod import;
mod pins;
mod recover;
pub mod redis;
mod repartition;
mod settings;
mod snapshots;
pub mod warm_up;

pub(crate) use settings::REMOVAL_LOSES_STATE;

use std::{
    io::{self, Write},
    path::PathBuf,
};

use annulus_proto::v1::MutationResponse;
use annulus_ring::{NodeId, RingName};
use clap::Subcommand;
use serde::Serialize;

use self::housekeeping::{hold, pause};
pub use self::recover::survey_task;
use crate::{
    admin::read_mode,
    exit::Result,
    input::accept::Accept,
    input::{Global, values::from_one},
    output::{
        hints,
        render::{self, Render, Wide},
        views::{RingView, nodes_by_state},
    },
};

/// `annulus ring ..`.
#[derive(Debug, Subcommand)]
pub enum RingCommand {
    /// Create a ring; it has no members until it is bootstrapped
    #[command(
        after_help = "Examples:\n  annulus ring create users --rf 3 --soak 1h30m --grace 7d\n  \
                      annulus ring create cache --redis\n  \
                      annulus ring create counters --exclusive"
    )]
    Create(create::CreateArgs),
    /// Make registered nodes the initial members of a ring
    #[command(after_help = "Example:\n  annulus ring bootstrap users n1 n2 n3")]
    Bootstrap {
        /// Ring name
        ring: RingName,
        /// Initial members [default: all nodes joined so far]
        nodes: Vec<NodeId>,
        /// The accepted risks.
        #[command(flatten)]
        accept: Accept,
        /// External rings: import this assignment, as CSV of slots and nodes or from `ring dump`; nothing moves
        #[arg(long, value_name = "FILE")]
        map: Option<PathBuf>,
        /// With --map: the application uses only the first N slots, and the map lists only those
        #[arg(long, value_name = "N", requires = "map", value_parser = from_one::<u32>)]
        used_slots: Option<u32>,
    },
    /// List all rings
    List {
        /// Read the contacted server's local state, which may be stale
        #[arg(long)]
        local: bool,
    },
    /// Show a ring's settings, changes and nodes
    Show {
        /// Ring name
        ring: RingName,
        /// Read the contacted server's local state, which may be stale
        #[arg(long)]
        local: bool,
    },
    /// Print a ring's settings and members as a file for `apply`
    #[command(after_help = "Example:\n  annulus ring config users")]
    Config {
        /// Ring name
        ring: RingName,
    },
    /// Print a snapshot with every member and slot
    Dump {
        /// Ring name
        ring: RingName,
        /// Epoch, from 1 [default: the latest]
        #[arg(long, value_parser = from_one::<u64>)]
        epoch: Option<u64>,
        /// Read the contacted server's local state, which may be stale
        #[arg(long)]
        local: bool,
    },
    /// Write a snapshot to a file, for clients that route without a server
    Export {
        /// Ring name
        ring: RingName,
        /// Output file, replaced atomically if it exists
        file: PathBuf,
        /// Epoch, from 1 [default: the latest]
        #[arg(long, value_parser = from_one::<u64>)]
        epoch: Option<u64>,
    },
    /// Change the soak, the grace period, a cache's warm-up or an external ring's concurrent moves
    #[command(
        after_help = "Examples:\n  annulus ring set users --soak 30m --grace 7d\n  annulus ring set cache --warm-up 10m"
    )]
    Set(housekeeping::SetArgs),
    /// Change the replication factor or the quorums
    #[command(after_help = "Example:\n  annulus ring replication users --rf 5")]
    Replication {
        /// Ring name
        ring: RingName,
        /// The new replication settings.
        #[command(flatten)]
        args: settings::ReplicationArgs,
    },
    /// Change the layout, the hash function or the seed, or double the slot count
    ///
    /// A layout change moves data under traffic. With --hash or --seed, a durable ring copies all
    /// its data under traffic, and then all nodes briefly stop serving. With --double, and with
    /// --hash on a cache ring, they stop at once. An exclusive ring keeps its hash and slot count.
    #[command(
        after_help = "Examples:\n  annulus ring convert users --layout tokens --tokens 128\n  \
                            annulus ring convert users --hash siphash-2-4 --seed 7 --dry-run"
    )]
    Convert(convert::ConvertArgs),
    /// Show or set the balancing of slots by measured load
    ///
    /// Without a mode or an option, shows the balancer's state, each node's load, the planned moves
    /// and the recent rounds.
    #[command(
        after_help = "Examples:\n  annulus ring balance users suggest\n  annulus ring balance users\n  \
                      annulus ring balance users on --every 5m\n  annulus ring balance cache on --by bytes"
    )]
    Balance(balance::BalanceArgs),
    /// External rings: spread the owners evenly over each slot's replicas, such as after failovers
    ///
    /// A mover hands the slots over, and no data is copied. Other rings do this by themselves.
    #[command(after_help = "Example:\n  annulus ring even-owners shards")]
    EvenOwners(even_owners::EvenOwnersArgs),
    /// Pin slots to a node, overriding automatic balancing
    #[command(after_help = "Example:\n  annulus ring pin users n2 --slots 3,5-7")]
    Pin(pins::PinArgs),
    /// Unpin slots from a node
    Unpin(pins::UnpinArgs),
    /// Pause transitions, copying, handovers and deletion
    Pause {
        /// Ring name
        ring: RingName,
        /// Reason, shown in the ring's status
        #[arg(long)]
        reason: String,
    },
    /// Resume a paused ring
    Resume {
        /// Ring name
        ring: RingName,
    },
    /// Place a hold on the deletion of retained replicas and tombstones
    Hold {
        /// Ring name
        ring: RingName,
        /// Reason, shown in the ring's status
        #[arg(long)]
        reason: String,
    },
    /// Release the deletion hold
    Unhold {
        /// Ring name
        ring: RingName,
    },
    /// Skip the grace period: delete retained replicas once the current ones are verified
    DiscardRetained {
        /// Ring name
        ring: RingName,
        /// Discard only this node's retained replicas [default: all nodes]
        #[arg(long)]
        node: Option<NodeId>,
    },
    /// Set how long a node may miss heartbeats
    ///
    /// Shorter times make failover faster, and make a brief stall more likely to cause one.
    #[command(group = clap::ArgGroup::new("times").args(["suspect_after", "down_after"]).required(true).multiple(true))]
    Liveness(settings::LivenessArgs),
    /// Configure automatic removal of dead nodes
    ///
    /// A removal that needs an operator's confirmation is never automatic. On a cache ring with one
    /// replica, the node's slots restart empty on other nodes. An exclusive ring first waits for its safety window.
    AutoRemove(settings::AutoRemoveArgs),
    /// Let each node's own certificate join and drain that node
    ///
    /// --join and --drain-on-exit then need no operator certificate. Nodes can also read the ring's status.
    SelfService(settings::SelfServiceArgs),
    /// Compare the servers' layout with the nodes' after a restore, and adopt the newest
    #[command(after_help = "Example:\n  annulus ring recover users --adopt")]
    Recover(recover::RecoverArgs),
    /// Delete a ring and its stored epochs
    #[command(after_help = "Example:\n  annulus ring delete users --yes")]
    Delete(housekeeping::DeleteArgs),
    /// List the stored epochs and their checksums
    Epochs {
        /// Ring name
        ring: RingName,
        /// Read the contacted server's local state, which may be stale
        #[arg(long)]
        local: bool,
    },
}

/// Runs `annulus ring ..`.
pub async fn run(global: &Global, command: RingCommand) -> Result {
    let admin = global.admin()?;
    match command {
        RingCommand::Create(args) => create::create(global, &admin, &args).await,
        RingCommand::Bootstrap {
            ring,
            nodes,
            accept,
            map: None,
            ..
        } => create::bootstrap(global, &admin, ring, nodes, &accept.consent()).await,
        RingCommand::Bootstrap {
            ring,
            nodes,
            accept,
            map: Some(path),
            used_slots,
        } => {
            let request = create::bootstrap_request(&ring, &nodes, &accept.consent());
            import::bootstrap(global, &admin, &ring, request, &path, used_slots).await
        }
        RingCommand::List { local } => {
            let rings = admin.rings(read_mode(local)).await?.rings;
            let rings = rings.into_iter().map(RingView::from).collect();
            render::print(global.output, &RingList { rings })
        }
        RingCommand::Show { ring, local } => {
            let ring = admin.ring(&ring, read_mode(local)).await?;
            render::print(global.output, &RingView::from(ring))
        }
        RingCommand::Config { ring } => config::print(global, &admin, &ring).await,
        RingCommand::Dump { ring, epoch, local } => {
            snapshots::print_dump(global, &admin, ring, epoch, local).await
        }
        RingCommand::Export { ring, file, epoch } => {
            snapshots::export(&admin, ring, file, epoch).await
        }
        RingCommand::Set(args) => housekeeping::set(global, &admin, args).await,
        RingCommand::Delete(args) => housekeeping::delete(global, &admin, args).await,
        RingCommand::Recover(args) => recover::run(global, &admin, args).await,
        RingCommand::Convert(args) => convert::run(global, &admin, args).await,
        RingCommand::Replication { ring, args } => {
            settings::set_replication(global, &admin, ring, args).await
        }
        RingCommand::Balance(args) => balance::run(global, &admin, args).await,
        RingCommand::EvenOwners(args) => even_owners::run(global, &admin, args).await,
        RingCommand::Pin(args) => pins::pin(global, &admin, args).await,
        RingCommand::Unpin(args) => pins::unpin(global, &admin, args).await,
        RingCommand::Pause { ring, reason } => pause(global, &admin, ring, Some(reason)).await,
        RingCommand::Resume { ring } => pause(global, &admin, ring, None).await,
        RingCommand::Hold { ring, reason } => hold(global, &admin, ring, Some(reason)).await,
        RingCommand::Unhold { ring } => hold(global, &admin, ring, None).await,
        RingCommand::DiscardRetained { ring, node } => {
            housekeeping::discard_retained(global, &admin, ring, node).await
        }
        RingCommand::AutoRemove(args) => settings::auto_remove(global, &admin, args).await,
        RingCommand::SelfService(args) => settings::self_service(global, &admin, args).await,
        RingCommand::Liveness(args) => settings::set_liveness(global, &admin, args).await,
        RingCommand::Epochs { ring, local } => snapshots::epochs(global, &admin, ring, local).await,
    }
}

#[derive(Serialize)]
struct Done<'a> {
    ring: &'a str,
    what: &'a str,
    epoch: Wide,
    notes: &'a [String],
}

impl Render for Done<'_> {
    fn table(&self, out: &mut dyn Write) -> io::Result<()> {
        // Scripts may match on `what` in JSON, so it keeps the word "founded" there.
        let what = self.what.replace("founded", "bootstrapped");
        writeln!(out, "ring {} is {what}, epoch {}", self.ring, self.epoch)
    }
}

fn print_done(global: &Global, ring: &RingName, what: &str, accepted: &MutationResponse) -> Result {
    let notes = &hints::notes(accepted, ring);
    render::print_notes(notes);
    let done = Done {
        ring: ring.as_str(),
        what,
        epoch: Wide(accepted.epoch),
        notes,
    };
    render::print(global.output, &done)
}

#[derive(Serialize)]
struct RingList {
    rings: Vec<RingView>,
}

impl Render for RingList {
    fn table(&self, out: &mut dyn Write) -> io::Result<()> {
        let mut table = render::columns(&[
            "RING", "EPOCH", "SLOTS", "RF", "W", "R", "NODES", "CHANGE", "LAYOUT", "KIND",
            "BALANCE",
        ]);
        for ring in &self.rings {
            let change = match &ring.transition {
                _ if ring.recovery.is_some() => "RECOVERY".to_owned(),
                Some(transition) if transition.balances => "balancing".to_owned(),
                Some(transition) => format!("step {} {}", transition.step, transition.step_name),
                None => "-".to_owned(),
            };
            table.add_row([
                ring.ring.clone(),
                ring.epoch.to_string(),
                format!("2^{}", ring.slot_bits),
                ring.rf.to_string(),
                ring.w.to_string(),
                ring.r.to_string(),
                nodes_by_state(&ring.nodes),
                change + &ring.chain_suffix(),
                ring.strategy.clone(),
                ring.mode().as_str().to_owned(),
                render::or_dash(ring.balance.as_ref().map(|balance| balance.mode)),
            ]);
        }
        render::write_table(out, &table)
    }
}
