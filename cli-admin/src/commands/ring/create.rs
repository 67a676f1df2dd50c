//! `annulus ring create` and `annulus ring bootstrap`.

use std::time::{Duration, Instant};

use annulus_client::{AdminClient, AdminError};
use annulus_membership::condition::suited_members;
use annulus_proto::{
    risk::{Consent, Risk},
    v1,
};
use annulus_ring::{NodeId, RingKind, RingName};
use clap::{ArgGroup, Args, ValueEnum, builder::NonEmptyStringValueParser, value_parser};

use super::{print_done, redis};
use crate::{
    exit::{Failure, Result},
    input::accept::Accept,
    input::{
        Global,
        values::{millis, parse_duration, token_count, trimmed},
    },
    output::render,
};

/// An exclusive ring's default safety window. Requests always carry a window, so that a server that does
/// not know the mode refuses them instead of creating a plain cache ring.
pub const EXCLUSIVE_WINDOW_MS: u64 = 10_000;

const INITIALIZATION_WAIT: Duration = Duration::from_secs(2);

/// `annulus ring create`.
#[derive(Clone, Debug, Args)]
#[command(group = ArgGroup::new("warms").args(["warm_up", "redis"]).multiple(true))]
pub struct CreateArgs {
    /// Ring name
    pub ring: RingName,
    /// Settings for Redis servers: --kind cache --rf 1 --hash-tags --warm-up 10m
    ///
    /// --rf and --warm-up override these values. With --rf above 1, dead nodes are also removed after 5s.
    #[arg(long, conflicts_with_all = ["exclusive", "external", "safety_window"])]
    pub redis: bool,
    /// At most one node serves a slot, and planned moves lose nothing; implies --kind cache --rf 1
    ///
    /// The nodes are services behind `annulus agent --hooks`. They stop serving when the safety window
    /// passes without the control plane, and a dead node's state is lost. The slot count, the hash and
    /// the replication never change.
    #[arg(long)]
    pub exclusive: bool,
    /// The nodes are stores that run no agent, and your own program moves their data
    ///
    /// Declare the nodes with `node add`, and run the program with `annulus mover`. The slot count, the
    /// hash and the replication never change.
    #[arg(long, conflicts_with_all = ["exclusive", "bootstrap_with"])]
    pub external: bool,
    /// With --external: start in recovery, because the stores hold a ring that the servers have lost
    ///
    /// Repeat the ring's original --slot-bits, --rf, --hash and --seed, and pass --hash-tags or
    /// --hash-tags=false.
    #[arg(long, requires = "external")]
    pub recover: bool,
    /// Divide the hash space into 2^K slots; K is 8 with --external
    #[arg(long, value_name = "K", default_value_t = 14, value_parser = value_parser!(u8).range(slot_bits()))]
    #[arg(default_value_if("external", "true", "8"))]
    pub slot_bits: u8,
    /// How slots are assigned: slots, tokens, rendezvous, or jump (cache rings only)
    #[arg(long, default_value = "slots", value_parser = NonEmptyStringValueParser::new())]
    pub layout: String,
    /// With --layout tokens: tokens of a node of weight 100 [default: 256]
    #[arg(long, value_name = "N", value_parser = token_count)]
    pub tokens: Option<u32>,
    /// Replication factor: replicas per slot; 1 with --layout jump, --redis, --exclusive or --external
    #[arg(long, default_value_t = 3, value_parser = value_parser!(u8).range(1..=7))]
    #[arg(default_value_ifs = [("layout", "jump", "1"), ("redis", "true", "1"), ("exclusive", "true", "1"), ("external", "true", "1")])]
    pub rf: u8,
    /// Write quorum: replicas that must store a write before it is acknowledged [default: a
    /// majority]
    #[arg(long, value_parser = value_parser!(u8).range(1..=7))]
    pub w: Option<u8>,
    /// Read quorum: replicas to read if a client bypasses the owner [default: rf - w + 1]
    #[arg(long, value_parser = value_parser!(u8).range(1..=7))]
    pub r: Option<u8>,
    /// Hash function for keys
    #[arg(long, default_value = "xxh3-64")]
    pub hash: String,
    /// Hash only the {tag} of keys that have one, so that keys with the same tag share a slot
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub hash_tags: Option<bool>,
    /// Hash seed
    #[arg(long, default_value_t = 0)]
    pub seed: u64,
    /// How long outgoing replicas keep receiving writes after a switch [default: 10m; 0s for a
    /// cache or with --external; 10s with --exclusive]
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    pub soak: Option<Duration>,
    /// How long nodes keep tombstones, and replicas of slots that moved away [default: 24h; 0s for a cache]
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    pub grace: Option<Duration>,
    /// Ring kind; a cache ring moves slots without verifying the data
    #[arg(long, value_enum, default_value_t = Kind::Durable)]
    #[arg(default_value_ifs = [("exclusive", "true", "cache"), ("redis", "true", "cache")])]
    pub kind: Kind,
    /// Cache only: maximum warm-up time of incoming replicas [default: 24h; 10m with --redis or --exclusive]
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    pub warm_up: Option<Duration>,
    /// Cache only: end the warm-up early at this many hits per 1,000 lookups
    #[arg(long, value_name = "PERMILLE", requires = "warms", value_parser = value_parser!(u16).range(1..=1_000))]
    pub hit_ratio: Option<u16>,
    /// Cache only: nodes stop serving when they lose contact with the control plane
    #[arg(long)]
    pub stop_when_isolated: bool,
    /// After this long without the control plane, durable nodes serve only stale reads, and exclusive
    /// nodes serve nothing; at least 5s [default: no limit; 10s with --exclusive]
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    pub safety_window: Option<Duration>,
    /// Also bootstrap the ring with these registered nodes
    #[arg(
        long = "bootstrap-with",
        value_name = "NODE,..",
        value_delimiter = ',',
        value_parser = trimmed::<NodeId>
    )]
    pub bootstrap_with: Vec<NodeId>,
    /// The accepted risks.
    #[command(flatten)]
    pub accept: Accept,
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

/// The request for `ring create`. The client assigns the request ID.
pub fn create_request(args: &CreateArgs) -> v1::CreateRingRequest {
    let w = args.w.unwrap_or(args.rf / 2 + 1);
    let r = args.r.unwrap_or((args.rf + 1).saturating_sub(w));
    let default_window = args.exclusive.then_some(EXCLUSIVE_WINDOW_MS);
    let default_warm_up = match args.redis {
        true => Some(redis::WARM_UP_MS),
        false => (args.kind == Kind::Cache && !args.exclusive)
            .then_some(annulus_membership::DEFAULT_WARM_UP_MS),
    };
    let warm_up_ms = args.warm_up.map(millis).or(default_warm_up);
    v1::CreateRingRequest {
        request_id: Default::default(),
        ring: args.ring.to_string(),
        slot_bits: args.slot_bits.into(),
        rf: args.rf.into(),
        w: w.into(),
        r: r.into(),
        hash: args.hash.clone(),
        seed: args.seed,
        hash_tags: Some(args.hash_tags.unwrap_or(args.redis)),
        soak_ms: args.soak.map(millis),
        grace_ms: args.grace.map(millis),
        accept: args.accept.consent().is_unnamed()
            || args.accept.consent().named().contains(&Risk::WeakQuorums),
        kind: match args.kind {
            Kind::Durable => RingKind::Durable,
            Kind::Cache => RingKind::Cache,
        }
        .to_string(),
        warm_up: warm_up_ms.map(|limit_ms| v1::WarmUp {
            limit_ms: Some(limit_ms),
            hit_ratio_permille: args.hit_ratio.map_or(0, u32::from),
        }),
        serve_when_isolated: args.stop_when_isolated.then_some(false),
        safety_window_ms: args.safety_window.map(millis).or(default_window),
        exclusive: args.exclusive,
        external: args.external,
        recover: args.recover,
        layout: args.layout.clone(),
        tokens: args.tokens,
    }
}

/// The request for `ring bootstrap`. The client assigns the request ID.
pub fn bootstrap_request(
    ring: &RingName,
    nodes: &[NodeId],
    consent: &Consent,
) -> v1::FoundRingRequest {
    v1::FoundRingRequest {
        request_id: Default::default(),
        ring: ring.to_string(),
        nodes: nodes.iter().map(ToString::to_string).collect(),
        accept: consent.is_unnamed(),
        accept_risks: consent.names(),
        map: None,
    }
}

/// Rejects the flags that contradict `mode`, which is `--exclusive` or `--redis`.
fn check_implied(args: &CreateArgs, mode: &str) -> Result {
    let (flag, found, expected) = if args.kind != Kind::Cache {
        ("--kind", "durable".to_owned(), "cache")
    } else if args.exclusive && args.rf != 1 {
        ("--rf", args.rf.to_string(), "1")
    } else if args.redis && args.hash_tags == Some(false) {
        ("--hash-tags", "false".to_owned(), "true")
    } else if args.redis && args.stop_when_isolated {
        return Err(Failure::usage(
            "--stop-when-isolated cannot stop Redis servers, because clients reach them directly",
            "omit --stop-when-isolated",
        ));
    } else {
        return Ok(());
    };
    Err(Failure::usage(
        format!("{flag} is {found}, but {mode} implies {flag} {expected}"),
        format!("omit {flag} or {mode}"),
    ))
}

/// Repeats `call` for a moment while the cluster is not initialized. A script's first command follows the
/// start of the servers at once.
pub async fn once_initialized<T, F>(
    mut call: impl FnMut() -> F,
) -> std::result::Result<T, AdminError>
where
    F: Future<Output = std::result::Result<T, AdminError>>,
{
    let deadline = Instant::now() + INITIALIZATION_WAIT;
    loop {
        match call().await {
            Err(AdminError::Refused { name, .. })
                if name == "NotInitialised" && Instant::now() < deadline =>
            {
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
            outcome => return outcome,
        }
    }
}

pub(super) async fn create(global: &Global, admin: &AdminClient, args: &CreateArgs) -> Result {
    if args.recover && args.hash_tags.is_none() {
        return Err(Failure::usage(
            format!(
                "--recover needs to know whether ring {} had hash tags, because a wrong setting hides its keys",
                args.ring
            ),
            "add --hash-tags or --hash-tags=false, and repeat the original --slot-bits, --rf, --hash and --seed",
        ));
    }
    if args.exclusive {
        check_implied(args, "--exclusive")?;
    } else if args.redis {
        check_implied(args, "--redis")?;
    }
    let created = once_initialized(|| admin.create_ring(create_request(args))).await?;
    if args.redis
        && args.rf > 1
        && let Err(failure) = redis::enable_auto_remove(admin, &args.ring).await
    {
        let note = "the ring is created; repeat the command with --if-needed to finish its setup";
        render::print_notes(&[note.to_owned()]);
        return Err(failure);
    }
    render::print_notes(&[slot_count_note(args)]);
    if args.bootstrap_with.is_empty() {
        return print_done(global, &args.ring, "created", &created);
    }
    bootstrap_created(global, admin, args).await
}

fn slot_count_note(args: &CreateArgs) -> String {
    let slots = 1_u64 << args.slot_bits;
    let members = suited_members(args.slot_bits, args.layout == "slots");
    let note = format!("{slots} slots suit up to {members} member(s)");
    if args.external || args.exclusive {
        format!(
            "{note}; the slot count cannot change, so a larger ring must be created with a higher --slot-bits"
        )
    } else {
        note
    }
}

/// Bootstraps the ring that `ring create --bootstrap-with` has created.
pub async fn bootstrap_created(global: &Global, admin: &AdminClient, args: &CreateArgs) -> Result {
    let mut consent = args.accept.consent();
    let v1::CreateRingRequest { rf, w, r, .. } = create_request(args);
    if args.kind == Kind::Durable && (w + r <= rf || (w * 2 <= rf && args.safety_window.is_none()))
    {
        // The creation has needed it.
        consent.narrow(&[Risk::WeakQuorums].into());
    }
    let request = bootstrap_request(&args.ring, &args.bootstrap_with, &consent);
    let response = admin.found_ring(request).await?;
    print_done(global, &args.ring, "created and founded", &response)
}

pub(super) async fn bootstrap(
    global: &Global,
    admin: &AdminClient,
    ring: RingName,
    nodes: Vec<NodeId>,
    consent: &Consent,
) -> Result {
    let request = bootstrap_request(&ring, &nodes, consent);
    let response = admin.found_ring(request).await?;
    print_done(global, &ring, "founded", &response)
}
