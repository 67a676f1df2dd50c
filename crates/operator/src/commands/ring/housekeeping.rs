//! Commands that control when a ring moves or deletes data: `annulus ring set`, `pause`, `resume`, `hold`,
//! `unhold`, `discard-retained` and `delete`.

use std::{
    io::{self, Write},
    time::Duration,
};

use annulus_client::AdminClient;
use annulus_proto::v1;
use annulus_ring::{NodeId, RingName};
use clap::{ArgGroup, Args};
use serde::Serialize;

use super::print_done;
use crate::{
    exit::Result,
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
}

pub(super) async fn set(global: &Global, admin: &AdminClient, args: SetArgs) -> Result {
    let request = v1::SetRetentionRequest {
        request_id: admin.request_id(),
        ring: args.ring.to_string(),
        soak_ms: args.soak.map(millis),
        grace_ms: args.grace.map(millis),
    };
    let settings: Vec<_> = [("soak", request.soak_ms), ("grace", request.grace_ms)]
        .into_iter()
        .filter_map(|(name, ms)| Some(format!("{name} {}", span(ms?))))
        .collect();
    let response = admin.set_retention(request).await?;
    let what = format!("set to {}", settings.join(" and "));
    print_done(global, &args.ring, &what, &response)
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
    /// Delete the ring even if it has members; they stop serving and keep their data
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
