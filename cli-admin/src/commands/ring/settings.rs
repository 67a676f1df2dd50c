//! `annulus ring replication`, `auto-remove` and `liveness`.

use std::time::Duration;

use annulus_client::AdminClient;
use annulus_proto::v1;
use annulus_ring::RingName;
use clap::{Args, value_parser};

use super::print_done;
use crate::{
    admin::ring_view,
    commands::follow::{ChangeArgs, RequestedChange, follow},
    exit::Result,
    input::{
        Global,
        accept::Accept,
        values::{millis, parse_duration},
    },
};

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
    /// Read quorum: replicas to read if a client bypasses the owner [default: rf - w + 1]
    #[arg(long, value_parser = value_parser!(u8).range(1..=7))]
    pub r: Option<u8>,
    /// The accepted risks.
    #[command(flatten)]
    pub accept: Accept,
    /// Whether to wait, and the expected layout epoch.
    #[command(flatten)]
    pub change: ChangeArgs,
}

impl ReplicationArgs {
    /// The write quorum: `--w`, or a majority.
    fn w(&self) -> u8 {
        self.w.unwrap_or(self.rf / 2 + 1)
    }

    /// The read quorum: `--r`, or the smallest that overlaps every write quorum.
    fn r(&self) -> u8 {
        let fewest = (self.rf + 1).saturating_sub(self.w()).max(1);
        self.r.unwrap_or(fewest)
    }

    /// The settings, as in "rf 3 w 2 r 2".
    pub fn describe(&self) -> String {
        format!("rf {} w {} r {}", self.rf, self.w(), self.r())
    }
}

pub(super) async fn set_replication(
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
        accept: args.accept.consent().is_unnamed(),
        accept_risks: args.accept.consent().names(),
        expected_layout_epoch: args.change.expect_layout,
    };
    let accepted = admin.set_replication(request).await?;
    let asked = RequestedChange::new(ring, format!("replication to {}", args.describe()));
    follow(global, admin, asked, accepted, args.change.detach).await
}

/// What automatic removal costs on a cache ring with one replica.
pub(crate) const REMOVAL_LOSES_STATE: &str = "each slot has one replica, so the slots of a removed node lose their state, even if the node was only \
    unreachable";

/// `annulus ring auto-remove`.
#[derive(Debug, Args)]
pub struct AutoRemoveArgs {
    /// Ring name
    pub ring: RingName,
    /// Remove a node after it has been down this long: at least 10m, or 1s on an exclusive ring or a cache
    #[arg(long, value_name = "TIME", value_parser = parse_duration, required_unless_present = "off")]
    pub after: Option<Duration>,
    /// Disable automatic removal (the default)
    #[arg(long, conflicts_with = "after")]
    pub off: bool,
    /// Accept that a removal loses the state of a cache or exclusive ring with one replica
    #[arg(long, conflicts_with = "off")]
    pub accept: bool,
}

pub(super) async fn auto_remove(
    global: &Global,
    admin: &AdminClient,
    args: AutoRemoveArgs,
) -> Result {
    let request = v1::AutoRemoveRequest {
        request_id: admin.request_id(),
        ring: args.ring.to_string(),
        after_ms: args.after.map(millis),
        accept: args.accept,
        ..Default::default()
    };
    let mut set = admin.set_auto_remove(request).await?;
    if args.after.is_some()
        && let Ok(view) = ring_view(admin, &args.ring).await
        && view.kind == "cache"
        && view.rf == 1
    {
        set.notes.push(REMOVAL_LOSES_STATE.to_owned());
    }
    let what = match args.after {
        None => "set to keep dead nodes until an operator removes them",
        Some(_) => "set to remove dead nodes automatically",
    };
    print_done(global, &args.ring, what, &set)
}

/// `annulus ring self-service`.
#[derive(Debug, Args)]
pub struct SelfServiceArgs {
    /// Ring name
    pub ring: RingName,
    /// New rings have it off
    #[arg(value_parser = ["on", "off"])]
    pub mode: String,
}

pub(super) async fn self_service(
    global: &Global,
    admin: &AdminClient,
    args: SelfServiceArgs,
) -> Result {
    let allowed = args.mode == "on";
    let request = v1::SetSelfServiceRequest {
        request_id: admin.request_id(),
        ring: args.ring.to_string(),
        allowed: Some(allowed),
    };
    let set = admin.set_self_service(request).await?;
    let what = match allowed {
        true => "set to let nodes join and drain themselves",
        false => "set to let only operators join and drain nodes",
    };
    print_done(global, &args.ring, what, &set)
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

pub(super) async fn set_liveness(
    global: &Global,
    admin: &AdminClient,
    args: LivenessArgs,
) -> Result {
    let request = v1::SetLivenessRequest {
        request_id: admin.request_id(),
        ring: args.ring.to_string(),
        suspect_ms: args.suspect_after.map(millis),
        down_ms: args.down_after.map(millis),
    };
    let set = admin.set_liveness(request).await?;
    print_done(global, &args.ring, "set to the new liveness times", &set)
}
