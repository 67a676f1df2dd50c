//! `annulus ring convert --dry-run` and `--abort`.

use std::io::{self, Write};

use annulus_client::AdminClient;
use annulus_proto::v1;
use annulus_ring::RingName;
use serde::Serialize;

use super::{convert::ConvertArgs, print_done};
use crate::{
    exit::Result,
    input::Global,
    output::render::{self, Render, Wide, size, span},
};

pub(super) async fn abort(global: &Global, admin: &AdminClient, ring: &RingName) -> Result {
    let request = v1::AbortRepartitionRequest {
        request_id: admin.request_id(),
        ring: ring.to_string(),
    };
    let response = admin.abort_repartition(request).await?;
    let what = "keeping its hash and seed; the repartition was aborted";
    print_done(global, ring, what, &response)
}

pub(super) async fn plan(global: &Global, admin: &AdminClient, args: ConvertArgs) -> Result {
    let request = v1::PlanRepartitionRequest {
        ring: args.ring.to_string(),
        hash: args.hash,
        seed: args.seed,
    };
    let plan = admin.plan_repartition(request).await?;
    let incoming = plan.nodes.iter().filter_map(|node| node.incoming_bytes);
    let slowest = incoming.max().zip(args.throttle);
    let assumed_ms = slowest.map(|(bytes, rate)| bytes.saturating_mul(1000) / rate);
    let node = |node: v1::RepartitionNodePlan| NodePlan {
        node: node.node,
        held_bytes: node.held_bytes.map(Wide),
        incoming_bytes: node.incoming_bytes.map(Wide),
        peak_bytes: node.peak_bytes.map(Wide),
        free_bytes: node.free_bytes.map(Wide),
    };
    let view = Plan {
        ring: args.ring.to_string(),
        hash: plan.hash,
        seed: Wide(plan.seed),
        bytes: plan.bytes.map(Wide),
        copy_ms: assumed_ms.or(plan.duration_ms).map(Wide),
        nodes: plan.nodes.into_iter().map(node).collect(),
        notes: plan.notes,
    };
    render::print(global.output, &view)
}

#[derive(Serialize)]
struct Plan {
    ring: String,
    hash: String,
    seed: Wide,
    bytes: Option<Wide>,
    copy_ms: Option<Wide>,
    nodes: Vec<NodePlan>,
    notes: Vec<String>,
}

#[derive(Serialize)]
struct NodePlan {
    node: String,
    held_bytes: Option<Wide>,
    incoming_bytes: Option<Wide>,
    peak_bytes: Option<Wide>,
    free_bytes: Option<Wide>,
}

impl Render for Plan {
    fn table(&self, out: &mut dyn Write) -> io::Result<()> {
        let amount =
            |bytes: Option<Wide>| bytes.map_or("unknown".to_owned(), |bytes| size(bytes.0));
        let time = match self.copy_ms {
            None if self.bytes.is_none() => "unknown".to_owned(),
            Some(ms) => format!("at least {} of copying", span(ms.0)),
            None => "unthrottled copying (pass --throttle for an estimate)".to_owned(),
        };
        writeln!(
            out,
            "ring {} would change to hash {} with seed {}",
            self.ring, self.hash, self.seed.0
        )?;
        match self.bytes {
            Some(bytes) => writeln!(out, "  copies  about {} of keys and values", size(bytes.0))?,
            None => writeln!(
                out,
                "  copies  unknown until every member has reported its size"
            )?,
        }
        writeln!(
            out,
            "  time    {time}, then a verification that reads it once more"
        )?;
        writeln!(
            out,
            "  disk    each node stays at its peak until the grace period ends\n"
        )?;
        let mut table = render::columns(&["NODE", "NOW", "INCOMING", "PEAK", "FREE"]);
        for node in &self.nodes {
            let sizes = [
                node.held_bytes,
                node.incoming_bytes,
                node.peak_bytes,
                node.free_bytes,
            ];
            table.add_row([node.node.clone()].into_iter().chain(sizes.map(amount)));
        }
        render::write_table(out, &table)?;
        render::write_notes(out, &self.notes)
    }
}
