//! `annulus ring convert`.

use annulus_client::AdminClient;
use annulus_proto::v1;
use annulus_ring::{RingName, Strategy};
use clap::{ArgGroup, Args};

use super::{print_done, repartition};
use crate::{
    commands::follow::{ChangeArgs, RequestedChange, follow},
    exit::Result,
    input::accept::Accept,
    input::{
        Global,
        values::{parse_nonzero_rate, token_count},
    },
    output::progress,
};

/// `annulus ring convert`.
#[derive(Clone, Debug, Args)]
#[command(group = ArgGroup::new("what").required(true).multiple(true))]
#[command(group = ArgGroup::new("keys").multiple(true))]
pub struct ConvertArgs {
    /// Ring name
    pub ring: RingName,
    /// Split every slot in two; with the slots layout, no data moves
    #[arg(long, group = "what", conflicts_with = "expect_layout")]
    pub double: bool,
    /// New hash function. It empties a cache, which needs --accept; `annulus redis import` keeps a Redis cache's entries
    #[arg(long, groups = ["what", "keys"], conflicts_with = "expect_layout")]
    pub hash: Option<String>,
    /// New hash seed (durable rings only)
    #[arg(long, groups = ["what", "keys"], conflicts_with_all = ["expect_layout", "double", "layout", "tokens"])]
    pub seed: Option<u64>,
    /// Show the bytes, time and disk space of a durable ring's new hash or seed, and change nothing
    #[arg(long, requires = "keys", conflicts_with_all = ["double", "layout", "tokens", "detach"])]
    pub dry_run: bool,
    /// With --dry-run: estimate the time at this many bytes per second per node, such as 50MB
    /// [default: each node's own --throttle, which also limits the real copy]
    #[arg(long, requires = "dry_run", value_name = "RATE", value_parser = parse_nonzero_rate)]
    pub throttle: Option<u64>,
    /// Cancel a running change of the hash or seed
    #[arg(long, group = "what", conflicts_with_all = ["keys", "double", "layout", "tokens", "expect_layout"])]
    pub abort: bool,
    /// New layout: slots, tokens, rendezvous, or jump (cache rings only)
    #[arg(long, group = "what")]
    pub layout: Option<String>,
    /// Token rings: tokens of a node of weight 100 [default: unchanged, or 256]
    #[arg(long, group = "what", value_name = "N", value_parser = token_count)]
    pub tokens: Option<u32>,
    /// Double the slots or change the layout even if a node seems to lack the disk space; its
    /// copies pause at its reserve
    #[arg(long, conflicts_with_all = ["keys", "abort"])]
    pub ignore_space: bool,
    /// The accepted risks.
    #[command(flatten)]
    pub accept: Accept,
    /// Whether to wait, and the expected layout epoch.
    #[command(flatten)]
    pub change: ChangeArgs,
}

pub(super) async fn run(global: &Global, admin: &AdminClient, args: ConvertArgs) -> Result {
    if args.dry_run {
        return repartition::plan(global, admin, args).await;
    }
    let ring = args.ring;
    if args.abort {
        return repartition::abort(global, admin, &ring).await;
    }
    let request = v1::ConvertRequest {
        request_id: admin.request_id(),
        ring: ring.to_string(),
        hash: args.hash,
        seed: args.seed,
        layout: args.layout.clone(),
        double: args.double,
        tokens: args.tokens,
        expected_layout_epoch: args.change.expect_layout,
        ignore_space: args.ignore_space,
        accept: args.accept.consent().is_unnamed(),
        accept_risks: args.accept.consent().names(),
    };
    let mut accepted = admin.convert_ring(request).await?;
    if accepted.change_id != 0 {
        let what = match args.tokens {
            Some(count) => format!("layout to {}", Strategy::Tokens { count }),
            None => format!("layout to {}", args.layout.unwrap_or_default()),
        };
        let asked = RequestedChange::new(ring, what);
        return follow(global, admin, asked, accepted, args.change.detach).await;
    }
    if args.change.detach {
        return print_done(global, &ring, "converting", &accepted);
    }
    progress::announce(global, "the conversion is accepted", &ring, &mut accepted);
    accepted.epoch = progress::wait_until_converted(admin, &ring, accepted.epoch).await?;
    print_done(global, &ring, "converted", &accepted)
}
