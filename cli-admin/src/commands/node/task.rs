//! The commands that ask one node to act: `annulus node accept-old-data`, `scrub`, `clear-damage` and
//! `confirm-stopped`.

use std::io::{self, Write};

use annulus_client::AdminClient;
use annulus_proto::v1::{self, NodeTask};
use annulus_ring::{NodeId, RingName};
use clap::Args;
use serde::Serialize;

use crate::{
    exit::Result,
    input::Global,
    output::render::{self, Render},
};

/// The node that is asked to act.
#[derive(Debug, Args)]
pub struct TaskArgs {
    /// Ring name
    pub ring: RingName,
    /// Node name
    pub node: NodeId,
}

#[derive(Serialize)]
struct Answer {
    ring: String,
    node: String,
    /// False if the node found nothing to do.
    changed: bool,
    message: String,
}

impl Render for Answer {
    fn table(&self, out: &mut dyn Write) -> io::Result<()> {
        writeln!(out, "{}", self.message)
    }
}

pub async fn run(global: &Global, admin: &AdminClient, args: TaskArgs, task: NodeTask) -> Result {
    let (ring, node) = (args.ring.to_string(), args.node.to_string());
    let request = v1::NodeTaskRequest {
        request_id: admin.request_id(),
        ring: ring.clone(),
        node: node.clone(),
        task: task.into(),
    };
    let response = admin.run_node_task(request).await?;
    let answer = Answer {
        message: format!("{node} {}", response.message),
        changed: response.changed,
        ring,
        node,
    };
    render::print(global.output, &answer)
}
