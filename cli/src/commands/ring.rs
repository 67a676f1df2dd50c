//! `annulus ring`: create, bootstrap, configure and show rings.

use std::{
    ffi::OsString,
    io::{self, Write},
    path::{Path, PathBuf},
    time::Duration,
};

use annulus_client::{AdminClient, admin::Read};
use annulus_proto::v1::{self, MutationResponse};
use annulus_ring::{Epoch, Lookup, NodeId, RingKind, RingName};
use clap::{Args, Subcommand, ValueEnum, builder::NonEmptyStringValueParser, value_parser};
use prost::Message as _;
use serde::Serialize;

use crate::{
    admin::{failure::REPORT_BUG, newest_snapshot, placement, read_mode},
    commands::follow::{ChangeArgs, RequestedChange, follow},
    exit::{Failure, Result},
    input::{
        Global,
        slots::{self, Spans},
        values::{from_one, millis, parse_duration, token_count, trimmed},
    },
    output::{
        hints,
        render::{self, Render, Wide},
        views::{RingView, nodes_by_state},
    },
};

mod convert;
mod dump;
mod housekeeping;
mod recover;
mod repartition;

pub use convert::ConvertArgs;

/// `annulus ring ..`.
#[derive(Debug, Subcommand)]
pub enum RingCommand {
    /// Create a ring; it has no members until it is bootstrapped
    #[command(after_help = "Example:\n  annulus ring create users --rf 3 --soak 1h30m --grace 7d")]
    Create(CreateArgs),
    /// Make registered nodes the initial members of a ring
    #[command(name = "bootstrap", visible_alias = "found")]
    #[command(after_help = "Example:\n  annulus ring bootstrap users n1 n2 n3")]
    Found {
        /// Ring name
        ring: RingName,
        /// Initial members [default: all nodes joined so far]
        nodes: Vec<NodeId>,
        /// Allow fewer nodes or zones than the replication factor
        #[arg(long)]
        accept: bool,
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
    /// Change the soak or grace period
    #[command(after_help = "Example:\n  annulus ring set users --soak 30m --grace 7d")]
    Set(housekeeping::SetArgs),
    /// Change the replication factor or the quorums
    #[command(after_help = "Example:\n  annulus ring replication users --rf 5")]
    Replication {
        /// Ring name
        ring: RingName,
        /// The new replication settings.
        #[command(flatten)]
        args: ReplicationArgs,
    },
    /// Change the layout, the hash function or the seed, or double the slot count
    ///
    /// A layout change moves data under traffic. With --hash or --seed, a durable ring copies all
    /// its data under traffic, and then all nodes briefly stop serving. With --double, and with
    /// --hash on a cache ring, they stop at once.
    #[command(
        after_help = "Examples:\n  annulus ring convert users --layout tokens --tokens 128\n  \
                            annulus ring convert users --hash siphash-2-4 --seed 7 --dry-run"
    )]
    Convert(ConvertArgs),
    /// Pin slots to a node, overriding automatic balancing
    #[command(after_help = "Example:\n  annulus ring pin users n2 --slots 3,5-7")]
    Pin(PinArgs),
    /// Unpin slots from a node
    Unpin(UnpinArgs),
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
    Liveness(LivenessArgs),
    /// Configure automatic removal of dead nodes
    ///
    /// A removal that needs an operator's confirmation is never automatic.
    AutoRemove(AutoRemoveArgs),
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

/// `annulus ring pin`.
#[derive(Debug, Args)]
pub struct PinArgs {
    /// Ring name
    pub ring: RingName,
    /// Node name
    pub node: NodeId,
    /// The slots to pin.
    #[command(flatten)]
    pub ranges: RangeArgs,
    /// Also make the node the owner of the slots
    #[arg(long)]
    pub owner: bool,
    /// Whether to wait, and the expected layout epoch.
    #[command(flatten)]
    pub change: ChangeArgs,
}

/// `annulus ring unpin`.
#[derive(Debug, Args)]
pub struct UnpinArgs {
    /// Ring name
    pub ring: RingName,
    /// Node name
    pub node: NodeId,
    /// Slots to unpin, such as 3,5-7 [default: all slots pinned to the node]
    #[arg(long, value_name = "SLOT,..", value_parser = slots::parse)]
    pub slots: Option<Spans>,
    /// Whether to wait, and the expected layout epoch.
    #[command(flatten)]
    pub change: ChangeArgs,
}

/// `annulus ring auto-remove`.
#[derive(Debug, Args)]
pub struct AutoRemoveArgs {
    /// Ring name
    pub ring: RingName,
    /// Remove a node after it has been down this long, such as 1h
    #[arg(long, value_name = "TIME", value_parser = parse_duration, required_unless_present = "off")]
    pub after: Option<Duration>,
    /// Disable automatic removal (the default)
    #[arg(long, conflicts_with = "after")]
    pub off: bool,
}

/// `annulus ring liveness`.
#[derive(Debug, Args)]
pub struct LivenessArgs {
    /// Ring name
    pub ring: RingName,
    /// Show a node as suspect after this long, from 2s to the down time (5s on a new ring)
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    pub suspect_after: Option<Duration>,
    /// Mark a node down and fail over its slots after this long, from 2s to 1h (10s on a new
    /// ring). A longer suspect time is lowered to match
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    pub down_after: Option<Duration>,
}

/// `annulus ring create`.
#[derive(Clone, Debug, Args)]
pub struct CreateArgs {
    /// Ring name
    pub ring: RingName,
    /// Divide the hash space into 2^K slots
    #[arg(long, value_name = "K", default_value_t = 14, value_parser = value_parser!(u8).range(slot_bits()))]
    pub slot_bits: u8,
    /// How slots are assigned: slots, tokens, rendezvous, or jump (cache rings only)
    #[arg(long, default_value = "slots", value_parser = NonEmptyStringValueParser::new())]
    pub layout: String,
    /// With --layout tokens: tokens of a node of weight 100 [default: 256]
    #[arg(long, value_name = "N", value_parser = token_count)]
    pub tokens: Option<u32>,
    /// Replication factor: replicas per slot; 1 with --layout jump
    #[arg(long, default_value_t = 3, default_value_if("layout", "jump", "1"), value_parser = value_parser!(u8).range(1..=7))]
    pub rf: u8,
    /// Write quorum: replicas that must store a write before it is acknowledged [default: a
    /// majority]
    #[arg(long, value_parser = value_parser!(u8).range(1..=7))]
    pub w: Option<u8>,
    /// Read quorum: replicas that a linearizable read contacts [default: rf - w + 1]
    #[arg(long, value_parser = value_parser!(u8).range(1..=7))]
    pub r: Option<u8>,
    /// Hash function for keys
    #[arg(long, default_value = "xxh3-64")]
    pub hash: String,
    /// Hash only the {tag} of keys that have one, so that keys with the same tag share a slot
    #[arg(long)]
    pub hash_tags: bool,
    /// Hash seed
    #[arg(long, default_value_t = 0)]
    pub seed: u64,
    /// How long outgoing replicas keep receiving writes after a switch [default: 10m; 0s for a
    /// cache]
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    pub soak: Option<Duration>,
    /// How long nodes keep tombstones, and replicas of slots that moved away [default: 24h; 0s for a cache]
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    pub grace: Option<Duration>,
    /// Ring kind; a cache ring moves slots without verifying the data
    #[arg(long, value_enum, default_value_t = Kind::Durable)]
    pub kind: Kind,
    /// Cache only: maximum warm-up time of incoming replicas [default: no warm-up]
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    pub warm_up: Option<Duration>,
    /// Cache only: end the warm-up early at this many hits per 1,000 lookups
    #[arg(long, value_name = "PERMILLE", requires = "warm_up", value_parser = value_parser!(u16).range(1..=1_000))]
    pub hit_ratio: Option<u16>,
    /// Cache only: nodes stop serving when they lose contact with the control plane
    #[arg(long)]
    pub stop_when_isolated: bool,
    /// Nodes serve only stale reads after this long without the control plane [default: no limit]
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    pub safety_window: Option<Duration>,
    /// Also bootstrap the ring with these registered nodes
    #[arg(
        long = "bootstrap-with",
        visible_alias = "found-with",
        value_name = "NODE,..",
        value_delimiter = ',',
        value_parser = trimmed::<NodeId>
    )]
    pub found_with: Vec<NodeId>,
    /// Allow quorums that risk lost writes or split brain, or fewer initial nodes or zones than rf
    #[arg(long)]
    pub accept: bool,
}

/// `annulus ring replication`.
#[derive(Clone, Debug, Args)]
pub struct ReplicationArgs {
    /// Replication factor: replicas per slot
    #[arg(long, value_parser = value_parser!(u8).range(1..=7))]
    pub rf: u8,
    /// Write quorum: replicas that must store a write before it is acknowledged [default: a
    /// majority]
    #[arg(long, value_parser = value_parser!(u8).range(1..=7))]
    pub w: Option<u8>,
    /// Read quorum: replicas that a linearizable read contacts [default: rf - w + 1]
    #[arg(long, value_parser = value_parser!(u8).range(1..=7))]
    pub r: Option<u8>,
    /// Allow quorums that risk lost writes or split brain
    #[arg(long)]
    pub accept: bool,
    /// Whether to wait, and the expected layout epoch.
    #[command(flatten)]
    pub change: ChangeArgs,
}

impl ReplicationArgs {
    /// The write quorum: `--w`, or a majority.
    #[must_use]
    pub fn w(&self) -> u8 {
        self.w.unwrap_or(self.rf / 2 + 1)
    }

    /// The read quorum: `--r`, or the smallest that overlaps every write quorum.
    #[must_use]
    pub fn r(&self) -> u8 {
        let fewest = (self.rf + 1).saturating_sub(self.w()).max(1);
        self.r.unwrap_or(fewest)
    }
}

/// Selects slots by number or by key.
#[derive(Clone, Debug, Args)]
#[group(required = true, multiple = true)]
pub struct RangeArgs {
    /// Slot numbers, such as 3,5-7
    #[arg(long, value_name = "SLOT,..", value_parser = slots::parse)]
    pub slots: Option<Spans>,
    /// Select the slot of this key; may be repeated
    #[arg(long, value_name = "KEY")]
    pub key: Vec<OsString>,
}

/// The kind of ring: durable or cache.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub enum Kind {
    /// Data that must not be lost
    #[default]
    Durable,
    /// Entries whose loss causes only a cache miss
    Cache,
}

/// The allowed values of `--slot-bits`, in the type that clap needs.
fn slot_bits() -> std::ops::RangeInclusive<i64> {
    let limits = annulus_control_plane::SLOT_BITS;
    i64::from(*limits.start())..=i64::from(*limits.end())
}

/// Runs `annulus ring ..`.
pub async fn run(global: &Global, command: RingCommand) -> Result {
    let admin = global.admin()?;
    match command {
        RingCommand::Create(args) => create(global, &admin, &args).await,
        RingCommand::Found {
            ring,
            nodes,
            accept,
        } => bootstrap(global, &admin, ring, nodes, accept).await,
        RingCommand::List { local } => list(global, &admin, local).await,
        RingCommand::Show { ring, local } => show(global, &admin, ring, local).await,
        RingCommand::Dump { ring, epoch, local } => {
            print_dump(global, &admin, ring, epoch, local).await
        }
        RingCommand::Export { ring, file, epoch } => export(&admin, ring, file, epoch).await,
        RingCommand::Set(args) => housekeeping::set(global, &admin, args).await,
        RingCommand::Delete(args) => housekeeping::delete(global, &admin, args).await,
        RingCommand::Recover(args) => recover::run(global, &admin, args).await,
        RingCommand::Convert(args) => convert::run(global, &admin, args).await,
        RingCommand::Replication { ring, args } => {
            set_replication(global, &admin, ring, args).await
        }
        RingCommand::Pin(args) => pin(global, &admin, args).await,
        RingCommand::Unpin(args) => unpin(global, &admin, args).await,
        RingCommand::Pause { ring, reason } => pause(global, &admin, ring, reason).await,
        RingCommand::Resume { ring } => resume(global, &admin, ring).await,
        RingCommand::Hold { ring, reason } => hold(global, &admin, ring, reason).await,
        RingCommand::Unhold { ring } => unhold(global, &admin, ring).await,
        RingCommand::DiscardRetained { ring, node } => {
            discard_retained(global, &admin, ring, node).await
        }
        RingCommand::AutoRemove(args) => auto_remove(global, &admin, args).await,
        RingCommand::Liveness(args) => set_liveness(global, &admin, args).await,
        RingCommand::Epochs { ring, local } => epochs(global, &admin, ring, local).await,
    }
}

async fn bootstrap(
    global: &Global,
    admin: &AdminClient,
    ring: RingName,
    nodes: Vec<NodeId>,
    accept: bool,
) -> Result {
    let founded = admin
        .found_ring(bootstrap_request(&ring, &nodes, accept))
        .await?;
    print_done(global, &ring, "founded", &founded)
}

async fn list(global: &Global, admin: &AdminClient, local: bool) -> Result {
    let rings = admin.rings(read_mode(local)).await?.rings;
    let rings = rings.into_iter().map(RingView::from).collect();
    render::print(global.output, &RingList { rings })
}

async fn show(global: &Global, admin: &AdminClient, ring: RingName, local: bool) -> Result {
    let ring = admin.ring(&ring, read_mode(local)).await?;
    render::print(global.output, &RingView::from(ring))
}

async fn print_dump(
    global: &Global,
    admin: &AdminClient,
    ring: RingName,
    epoch: Option<u64>,
    local: bool,
) -> Result {
    let read = read_mode(local);
    let (snapshot, bytes) = admin.snapshot_bytes(&ring, epoch.map(Epoch), read).await?;
    let id = (snapshot.generation.0, snapshot.epoch.0);
    let epochs = admin.epochs(&ring, read).await?.epochs;
    let listed = epochs
        .iter()
        .find(|kept| (kept.generation, kept.epoch) == id);
    let checksum = listed.map_or_else(String::new, |kept| hex::encode(&kept.checksum));
    let (strategy, placement) = placement(&bytes)?;
    let dump = dump::Dump::new(&snapshot, strategy, &placement, checksum);
    render::print(global.output, &dump)
}

async fn export(admin: &AdminClient, ring: RingName, file: PathBuf, epoch: Option<u64>) -> Result {
    let (snapshot, bytes) = admin
        .snapshot_bytes(&ring, epoch.map(Epoch), Read::Linearizable)
        .await?;
    let epoch = snapshot.epoch;
    replace_file(&file, &bytes.encode_to_vec()).map_err(|error| {
        let shown = file.display();
        Failure::failed(
            format!("cannot write {shown}: {error}"),
            "choose another file",
        )
    })?;
    eprintln!("wrote epoch {epoch} of ring {ring} to {}", file.display());
    Ok(())
}

async fn set_replication(
    global: &Global,
    admin: &AdminClient,
    ring: RingName,
    args: ReplicationArgs,
) -> Result {
    let request = v1::SetReplicationRequest {
        request_id: admin.request_id(),
        ring: ring.to_string(),
        rf: args.rf.into(),
        w: args.w().into(),
        r: args.r().into(),
        accept: args.accept,
        expected_layout_epoch: args.change.expect_layout,
    };
    let accepted = admin.set_replication(request).await?;
    let (rf, w, r) = (args.rf, args.w(), args.r());
    let asked = RequestedChange::of_ring(ring, format!("replication to rf {rf} w {w} r {r}"));
    follow(global, admin, asked, accepted, &args.change).await
}

async fn pin(global: &Global, admin: &AdminClient, args: PinArgs) -> Result {
    let PinArgs { ring, node, .. } = args;
    let slots = slots_of(global, &ring, &args.ranges).await?;
    let what = format!("pin slots {} to {node}", slots::to_text(&slots.0));
    let request = v1::PinRequest {
        request_id: admin.request_id(),
        ring: ring.to_string(),
        node: node.to_string(),
        slots: slots.0,
        owner: args.owner,
        expected_layout_epoch: args.change.expect_layout,
    };
    let accepted = admin.pin_ranges(request).await?;
    let nodes = vec![node];
    let asked = RequestedChange {
        ring,
        what,
        nodes,
        leaves: Vec::new(),
    };
    follow(global, admin, asked, accepted, &args.change).await
}

async fn unpin(global: &Global, admin: &AdminClient, args: UnpinArgs) -> Result {
    let request = v1::UnpinRequest {
        request_id: admin.request_id(),
        ring: args.ring.to_string(),
        node: args.node.to_string(),
        slots: args.slots.unwrap_or_default().0,
        expected_layout_epoch: args.change.expect_layout,
    };
    let accepted = admin.unpin_ranges(request).await?;
    let asked = RequestedChange {
        nodes: Vec::new(),
        ..RequestedChange::of(args.ring, "unpin", args.node)
    };
    follow(global, admin, asked, accepted, &args.change).await
}

/// The request that sets a pause or deletion hold, or releases it if `reason` is `None`.
fn control_request(
    admin: &AdminClient,
    ring: &RingName,
    reason: Option<String>,
) -> v1::BrakeRequest {
    v1::BrakeRequest {
        request_id: admin.request_id(),
        ring: ring.to_string(),
        reason,
    }
}

async fn pause(global: &Global, admin: &AdminClient, ring: RingName, reason: String) -> Result {
    let paused = admin
        .pause_ring(control_request(admin, &ring, Some(reason)))
        .await?;
    print_done(global, &ring, "paused", &paused)
}

async fn resume(global: &Global, admin: &AdminClient, ring: RingName) -> Result {
    let resumed = admin
        .pause_ring(control_request(admin, &ring, None))
        .await?;
    print_done(global, &ring, "moving again", &resumed)
}

async fn hold(global: &Global, admin: &AdminClient, ring: RingName, reason: String) -> Result {
    let held = admin
        .hold_ring(control_request(admin, &ring, Some(reason)))
        .await?;
    print_done(global, &ring, "on hold: nothing is deleted", &held)
}

async fn unhold(global: &Global, admin: &AdminClient, ring: RingName) -> Result {
    let free = admin.hold_ring(control_request(admin, &ring, None)).await?;
    print_done(global, &ring, "no longer on hold", &free)
}

async fn discard_retained(
    global: &Global,
    admin: &AdminClient,
    ring: RingName,
    node: Option<NodeId>,
) -> Result {
    let request = v1::DiscardRetainedRequest {
        request_id: admin.request_id(),
        ring: ring.to_string(),
        node: node.map_or_else(String::new, |node| node.to_string()),
    };
    let discarded = admin.discard_retained(request).await?;
    let what = "set to delete retained replicas once the current ones are verified";
    print_done(global, &ring, what, &discarded)
}

async fn auto_remove(global: &Global, admin: &AdminClient, args: AutoRemoveArgs) -> Result {
    let request = v1::AutoRemoveRequest {
        request_id: admin.request_id(),
        ring: args.ring.to_string(),
        after_ms: args.after.map(millis),
    };
    let set = admin.set_auto_remove(request).await?;
    let what = match args.after {
        None => "set to keep dead nodes until an operator removes them",
        Some(_) => "set to remove dead nodes automatically, unless confirmation is needed",
    };
    print_done(global, &args.ring, what, &set)
}

async fn set_liveness(global: &Global, admin: &AdminClient, args: LivenessArgs) -> Result {
    let request = v1::SetLivenessRequest {
        request_id: admin.request_id(),
        ring: args.ring.to_string(),
        suspect_ms: args.suspect_after.map(millis),
        down_ms: args.down_after.map(millis),
    };
    let set = admin.set_liveness(request).await?;
    print_done(global, &args.ring, "set to the new liveness times", &set)
}

async fn epochs(global: &Global, admin: &AdminClient, ring: RingName, local: bool) -> Result {
    let epochs = admin.epochs(&ring, read_mode(local)).await?.epochs;
    let epochs = epochs.into_iter().map(EpochView::from).collect();
    render::print(
        global.output,
        &EpochList {
            ring: ring.to_string(),
            epochs,
        },
    )
}

/// The request for `ring create`. The client assigns the request ID.
pub fn create_request(args: &CreateArgs) -> v1::CreateRingRequest {
    let w = args.w.unwrap_or(args.rf / 2 + 1);
    let r = args.r.unwrap_or((args.rf + 1).saturating_sub(w));
    v1::CreateRingRequest {
        request_id: Default::default(),
        ring: args.ring.to_string(),
        slot_bits: args.slot_bits.into(),
        rf: args.rf.into(),
        w: w.into(),
        r: r.into(),
        hash: args.hash.clone(),
        seed: args.seed,
        hash_tags: args.hash_tags,
        soak_ms: args.soak.map(millis),
        grace_ms: args.grace.map(millis),
        accept: args.accept,
        kind: match args.kind {
            Kind::Durable => RingKind::Durable,
            Kind::Cache => RingKind::Cache,
        }
        .to_string(),
        warm_up: args.warm_up.map(|limit| v1::WarmUp {
            limit_ms: millis(limit),
            hit_ratio_permille: args.hit_ratio.map_or(0, u32::from),
        }),
        serve_when_isolated: args.stop_when_isolated.then_some(false),
        safety_window_ms: args.safety_window.map(millis),
        layout: args.layout.clone(),
        tokens: args.tokens,
    }
}

/// The request for `ring bootstrap`. The client assigns the request ID.
pub fn bootstrap_request(ring: &RingName, nodes: &[NodeId], accept: bool) -> v1::FoundRingRequest {
    v1::FoundRingRequest {
        request_id: Default::default(),
        ring: ring.to_string(),
        nodes: nodes.iter().map(ToString::to_string).collect(),
        accept,
    }
}

async fn create(global: &Global, admin: &AdminClient, args: &CreateArgs) -> Result {
    let created = admin.create_ring(create_request(args)).await?;
    if args.found_with.is_empty() {
        return print_done(global, &args.ring, "created", &created);
    }
    bootstrap_created(global, admin, args).await
}

/// The second step of `ring create --bootstrap-with`.
pub(super) async fn bootstrap_created(
    global: &Global,
    admin: &AdminClient,
    args: &CreateArgs,
) -> Result {
    let founded = admin
        .found_ring(bootstrap_request(&args.ring, &args.found_with, args.accept))
        .await?;
    print_done(global, &args.ring, "created and founded", &founded)
}

/// Returns the slots given by number, plus those of the given keys in the latest snapshot.
async fn slots_of(global: &Global, ring: &RingName, ranges: &RangeArgs) -> Result<Spans> {
    let named = ranges.slots.clone().unwrap_or_default();
    if ranges.key.is_empty() {
        return Ok(named);
    }
    let (snapshot, _) = newest_snapshot(global, ring).await?;
    let lookup = Lookup::compile(snapshot).map_err(|error| Failure::failed(error, REPORT_BUG))?;
    let slots = ranges
        .key
        .iter()
        .map(|key| lookup.slot(key.as_encoded_bytes()));
    Ok(named.with(slots))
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
    notes.iter().for_each(|note| eprintln!("note: {note}"));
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
            "RING", "EPOCH", "SLOTS", "RF", "W", "R", "NODES", "CHANGE", "LAYOUT",
        ]);
        for ring in &self.rings {
            let change = match &ring.transition {
                _ if ring.recovery.is_some() => "RECOVERY".to_owned(),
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
            ]);
        }
        render::write_table(out, &table)
    }
}

/// A stored epoch.
#[derive(Debug, Serialize)]
pub struct EpochView {
    /// Rises when a backup is restored.
    pub generation: Wide,
    /// The epoch.
    pub epoch: Wide,
    /// The snapshot's checksum, as 64 hexadecimal digits.
    pub checksum: String,
}

impl From<v1::EpochRef> for EpochView {
    fn from(kept: v1::EpochRef) -> Self {
        Self {
            generation: kept.generation.into(),
            epoch: kept.epoch.into(),
            checksum: hex::encode(&kept.checksum),
        }
    }
}

#[derive(Serialize)]
struct EpochList {
    ring: String,
    epochs: Vec<EpochView>,
}

impl Render for EpochList {
    fn table(&self, out: &mut dyn Write) -> io::Result<()> {
        let mut table = render::columns(&["EPOCH", "GENERATION", "CHECKSUM"]);
        for EpochView {
            generation,
            epoch,
            checksum,
        } in &self.epochs
        {
            table.add_row([epoch.to_string(), generation.to_string(), checksum.clone()]);
        }
        render::write_table(out, &table)
    }
}

/// Replaces the file atomically, so that a client that follows it never reads a partial write.
fn replace_file(file: &Path, bytes: &[u8]) -> io::Result<()> {
    let folder = file
        .parent()
        .filter(|folder| !folder.as_os_str().is_empty());
    // Reserves a unique name, readable by the owner only.
    let temporary = tempfile::NamedTempFile::new_in(folder.unwrap_or(Path::new(".")))?;
    annulus_util::write_atomically(file, temporary.path(), |out| out.write_all(bytes))?;
    Ok(())
}
