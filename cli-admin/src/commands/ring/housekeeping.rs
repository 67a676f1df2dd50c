//! Commands that control when a ring moves or deletes data: `annulus ring set`, `pause`, `resume`, `hold`,
//! `unhold`, `discard-retained` and `delete`.

use std::{
    io::{self, Write},
    time::Duration,
};

use annulus_client::{AdminClient, admin::Read};
use annulus_proto::v1;
use annulus_ring::{NodeId, RingName};
use clap::{ArgGroup, Args, value_parser};
use serde::Serialize;

use super::{print_done, warm_up};
use crate::{
    commands::apply::file::Limit,
    exit::{Failure, Result},
    input::{
        Global,
        values::{millis, parse_duration},
    },
    output::{
        hints,
        render::{self, Render, span},
    },
};

/// `annulus ring set`.
#[derive(Clone, Debug, Args)]
#[command(group = ArgGroup::new("what").required(true).multiple(true))]
pub struct SetArgs {
    /// Ring name
    pub ring: RingName,
    /// How long outgoing replicas keep receiving writes after a switch
    #[arg(long, group = "what", value_name = "TIME", value_parser = parse_duration)]
    pub soak: Option<Duration>,
    /// How long nodes keep tombstones, and replicas of slots that moved away
    #[arg(long, group = "what", value_name = "TIME", value_parser = parse_duration)]
    pub grace: Option<Duration>,
    /// Cache only: maximum warm-up time of incoming replicas, or "off"
    #[arg(long, group = "what", value_name = "TIME", value_parser = |text: &str| Limit::try_from(text.to_owned()))]
    pub warm_up: Option<Limit>,
    /// Cache only: end the warm-up early at this many hits per 1,000 lookups, or never with 0
    #[arg(long, group = "what", value_name = "PERMILLE", value_parser = value_parser!(u32).range(0..=1_000))]
    pub hit_ratio: Option<u32>,
    /// External rings: how many moves advance at a time, from 1 to 64
    #[arg(long, group = "what", value_name = "N", value_parser = value_parser!(u32).range(1..=64))]
    #[arg(conflicts_with_all = ["soak", "warm_up", "hit_ratio"])]
    pub concurrent_moves: Option<u32>,
}

pub(super) async fn set(global: &Global, admin: &AdminClient, args: SetArgs) -> Result {
    let (soak_ms, grace_ms) = (args.soak.map(millis), args.grace.map(millis));
    let mut response = v1::MutationResponse::default();
    let sets_warm_up = args.warm_up.is_some() || args.hit_ratio.is_some();
    // The warm-up goes first, because it has more reasons to be rejected.
    if sets_warm_up {
        response = set_warm_up(admin, &args).await?;
    }
    if let Some(concurrent_moves) = args.concurrent_moves {
        let request = v1::SetMoveLimitRequest {
            request_id: admin.request_id(),
            ring: args.ring.to_string(),
            concurrent_moves,
        };
        response = admin.set_move_limit(request).await?;
    }
    if soak_ms.or(grace_ms).is_some() {
        let request = v1::SetRetentionRequest {
            request_id: admin.request_id(),
            ring: args.ring.to_string(),
            soak_ms,
            grace_ms,
        };
        let outcome = admin.set_retention(request).await;
        if outcome.is_err() && (sets_warm_up || args.concurrent_moves.is_some()) {
            let setting = if sets_warm_up {
                "warm-up"
            } else {
                "number of concurrent moves"
            };
            render::print_notes(&[format!("the new {setting} is already in effect")]);
        }
        let earlier = std::mem::replace(&mut response, outcome?);
        response.notes.retain(|note| !earlier.notes.contains(note));
        response.notes.extend(earlier.notes);
    }
    let settings = [
        soak_ms.map(|ms| format!("soak {}", span(ms))),
        grace_ms.map(|ms| format!("grace {}", span(ms))),
        args.warm_up.map(|limit| format!("warm-up {limit}")),
        args.hit_ratio.map(|ratio| format!("hit ratio {ratio}")),
        args.concurrent_moves
            .map(|moves| format!("{moves} concurrent move(s)")),
    ];
    let settings: Vec<String> = settings.into_iter().flatten().collect();
    let what = format!("set to {}", settings.join(" and "));
    print_done(global, &args.ring, &what, &response)
}

/// Keeps the ring's time limit or hit ratio if the command line omits it.
async fn set_warm_up(admin: &AdminClient, args: &SetArgs) -> Result<v1::MutationResponse> {
    let found = admin.ring(&args.ring, Read::Linearizable).await?.warm_up;
    let limit_ms = args
        .warm_up
        .map_or(found.map(|warm_up| warm_up.limit_ms()), |limit| limit.0);
    if limit_ms.is_none() && args.hit_ratio > Some(0) {
        return Err(Failure::usage(
            "--hit-ratio needs a cache ring with a warm-up",
            "give a time limit too, as in --warm-up 10m",
        ));
    }
    let hit_ratio = args
        .hit_ratio
        .or(found.map(|warm_up| warm_up.hit_ratio_permille));
    warm_up::set(admin, &args.ring, limit_ms, hit_ratio.unwrap_or(0)).await
}

fn control_request(
    admin: &AdminClient,
    ring: &RingName,
    reason: Option<String>,
) -> v1::BrakeRequest {
    v1::BrakeRequest {
        request_id: admin.request_id(),
        ring: ring.to_string(),
        reason,
        ..Default::default()
    }
}

/// Pauses the ring, or resumes it if `reason` is `None`.
pub(super) async fn pause(
    global: &Global,
    admin: &AdminClient,
    ring: RingName,
    reason: Option<String>,
) -> Result {
    let what = reason.as_ref().map_or("moving again", |_| "paused");
    let request = control_request(admin, &ring, reason);
    print_done(global, &ring, what, &admin.pause_ring(request).await?)
}

/// Places a deletion hold, or releases it if `reason` is `None`.
pub(super) async fn hold(
    global: &Global,
    admin: &AdminClient,
    ring: RingName,
    reason: Option<String>,
) -> Result {
    let what = reason
        .as_ref()
        .map_or("no longer on hold", |_| "on hold: nothing is deleted");
    let request = control_request(admin, &ring, reason);
    print_done(global, &ring, what, &admin.hold_ring(request).await?)
}

pub(super) async fn discard_retained(
    global: &Global,
    admin: &AdminClient,
    ring: RingName,
    node: Option<NodeId>,
) -> Result {
    let request = v1::DiscardRetainedRequest {
        request_id: admin.request_id(),
        ring: ring.to_string(),
        node: node.map_or_else(String::new, |node| node.to_string()),
        ..Default::default()
    };
    let discarded = admin.discard_retained(request).await?;
    let what = "set to delete retained replicas once the current ones are verified";
    print_done(global, &ring, what, &discarded)
}

/// `annulus ring delete`.
#[derive(Clone, Debug, Args)]
pub struct DeleteArgs {
    /// Ring name
    pub ring: RingName,
    /// Confirm the deletion
    #[arg(long, required = true)]
    pub yes: bool,
    /// Delete the ring even if it has members; they keep their data, and clients may still use it
    #[arg(long)]
    pub force: bool,
}

pub(super) async fn delete(global: &Global, admin: &AdminClient, args: DeleteArgs) -> Result {
    let request = v1::DeleteRingRequest {
        request_id: admin.request_id(),
        ring: args.ring.to_string(),
        force: args.force,
    };
    let notes = hints::notes(&admin.delete_ring(request).await?, &args.ring);
    render::print_notes(&notes);
    let deleted = Deleted {
        ring: args.ring.to_string(),
        what: "deleted",
        notes,
    };
    render::print(global.output, &deleted)
}

#[derive(Serialize)]
struct Deleted {
    ring: String,
    what: &'static str,
    notes: Vec<String>,
}

impl Render for Deleted {
    fn table(&self, out: &mut dyn Write) -> io::Result<()> {
        writeln!(out, "ring {} is {}", self.ring, self.what)
    }
}
