//! `annulus ring pin` and `annulus ring unpin`.

use std::ffi::OsString;

use annulus_client::AdminClient;
use annulus_proto::v1;
use annulus_ring::{Lookup, NodeId, RingName};
use clap::Args;

use crate::{
    admin::{failure::REPORT_BUG, newest_snapshot},
    commands::follow::{ChangeArgs, RequestedChange, follow},
    exit::{Failure, Result},
    input::accept::Accept,
    input::{
        Global,
        slots::{self, Spans},
    },
};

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
    /// The accepted risks.
    #[command(flatten)]
    pub accept: Accept,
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
    /// The accepted risks.
    #[command(flatten)]
    pub accept: Accept,
    /// Whether to wait, and the expected layout epoch.
    #[command(flatten)]
    pub change: ChangeArgs,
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

pub(super) async fn pin(global: &Global, admin: &AdminClient, args: PinArgs) -> Result {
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
        accept: args.accept.consent().is_unnamed(),
        accept_risks: args.accept.consent().names(),
    };
    let accepted = admin.pin_ranges(request).await?;
    let asked = RequestedChange::new(ring, what).needs(node);
    follow(global, admin, asked, accepted, args.change.detach).await
}

pub(super) async fn unpin(global: &Global, admin: &AdminClient, args: UnpinArgs) -> Result {
    let request = v1::UnpinRequest {
        all: args.slots.is_none(),
        request_id: admin.request_id(),
        ring: args.ring.to_string(),
        node: args.node.to_string(),
        slots: args.slots.unwrap_or_default().0,
        expected_layout_epoch: args.change.expect_layout,
        accept: args.accept.consent().is_unnamed(),
        accept_risks: args.accept.consent().names(),
    };
    let accepted = admin.unpin_ranges(request).await?;
    let asked = RequestedChange::new(args.ring, format!("unpin {}", args.node));
    follow(global, admin, asked, accepted, args.change.detach).await
}

/// Returns the slots given by number, plus those of the given keys in the latest snapshot.
async fn slots_of(global: &Global, ring: &RingName, ranges: &RangeArgs) -> Result<Spans> {
    let named = ranges.slots.clone().unwrap_or_default();
    if ranges.key.is_empty() {
        return Ok(named);
    }
    let (snapshot, _) = newest_snapshot(global, ring).await?;
    let lookup = Lookup::compile(snapshot).map_err(|error| Failure::failed(error, REPORT_BUG))?;
    let slot_of = |key: &OsString| lookup.slot(key.as_encoded_bytes());
    Ok(named.with(ranges.key.iter().map(slot_of)))
}
