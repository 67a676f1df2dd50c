//! Waits for an accepted change and prints its outcome.

use std::io::{self, Write};

use annulus_client::AdminClient;
use annulus_proto::v1::MutationResponse;
use annulus_ring::{NodeId, RingName};
use clap::Args;
use serde::Serialize;

use super::plan::submit::keep_running;
use crate::{
    admin::ring_view,
    exit::Result,
    input::Global,
    output::{
        hints, progress,
        render::{self, Render, Wide},
    },
};

/// Options shared by the commands that start a change.
#[derive(Clone, Debug, Args)]
pub struct ChangeArgs {
    /// Return as soon as the change is accepted
    #[arg(long)]
    pub detach: bool,
    /// Fail if the layout has changed since this layout epoch
    #[arg(long, value_name = "EPOCH")]
    pub expect_layout: Option<u64>,
}

/// A change that the operator requested.
pub struct RequestedChange {
    /// The ring to change.
    ring: RingName,
    /// A description, such as "join n7".
    what: String,
    /// The nodes that must be running for the change to proceed.
    nodes: Vec<NodeId>,
    /// The nodes that the change removes. They must keep running until it ends.
    leaves: Vec<NodeId>,
}

impl RequestedChange {
    /// A change that waits for no particular node and removes none.
    pub fn new(ring: RingName, what: String) -> Self {
        Self {
            ring,
            what,
            nodes: Vec::new(),
            leaves: Vec::new(),
        }
    }

    /// Adds a node that must be running for the change to proceed.
    pub fn needs(mut self, node: NodeId) -> Self {
        self.nodes.push(node);
        self
    }

    /// Adds a node that the change removes, and that must keep running until then.
    pub fn drains(mut self, node: NodeId) -> Self {
        self.leaves.push(node.clone());
        self.needs(node)
    }
}

/// Returns a note for each of `nodes` that is not connected to the leader, since the change waits for
/// them. Returns no notes if the status call fails.
pub async fn disconnected_notes(
    admin: &AdminClient,
    ring: &RingName,
    nodes: &[NodeId],
) -> Vec<String> {
    let Ok(status) = ring_view(admin, ring).await else {
        return Vec::new();
    };
    let note = |node: &NodeId| {
        let known = status
            .node(node)
            .filter(|known| known.linked == Some(false))?;
        let heard = known.heard();
        Some(format!(
            "{node} is not connected (last heartbeat: {heard}); the change waits until its \
             agent is running"
        ))
    };
    nodes.iter().filter_map(note).collect()
}

/// Waits for an accepted change, unless `--detach` is set, and prints the outcome.
pub async fn follow(
    global: &Global,
    admin: &AdminClient,
    asked: RequestedChange,
    mut accepted: MutationResponse,
    detach: bool,
) -> Result {
    let (ring, what, change_id) = (&asked.ring, &asked.what, accepted.change_id);
    let disconnected = disconnected_notes(admin, ring, &asked.nodes).await;
    accepted.notes.extend(disconnected);
    if change_id == 0 {
        // Before the bootstrap, a join is only recorded and gets no change ID.
        let message = format!("{what} is recorded for the bootstrap");
        return render::print(global.output, &Done::new(ring, message, &accepted));
    }
    let message = format!("change {change_id}, {what}, is accepted");
    if detach {
        render::print(global.output, &Done::new(ring, message, &accepted))?;
        eprintln!("{}", progress::follow_up_hint(global, ring, &[change_id]));
        return Ok(());
    }
    progress::announce(global, &message, ring, &mut accepted);
    progress::wait(global, admin, ring, change_id).await?;
    let mut is_external = false;
    if let Ok(view) = ring_view(admin, ring).await {
        is_external = view.is_external();
        accepted.epoch = view.epoch.0;
        accepted
            .notes
            .extend(progress::shortfalls(&view, &[change_id]));
    }
    for node in &asked.leaves {
        accepted
            .notes
            .push(keep_running(&[node.to_string()], is_external));
    }
    let message = format!("change {change_id}, {what}, is done");
    render::print(global.output, &Done::new(ring, message, &accepted))
}

/// The printed result of a ring mutation.
#[derive(Serialize)]
pub struct Done {
    ring: String,
    change_id: Wide,
    epoch: Wide,
    what: String,
    notes: Vec<String>,
}

impl Done {
    /// Combines the description `what` with the response's epoch and notes.
    pub fn new(ring: &RingName, what: String, accepted: &MutationResponse) -> Self {
        Self {
            ring: ring.to_string(),
            change_id: Wide(accepted.change_id),
            epoch: Wide(accepted.epoch),
            what,
            notes: hints::notes(accepted, ring),
        }
    }
}

impl Render for Done {
    fn table(&self, out: &mut dyn Write) -> io::Result<()> {
        let (ring, what, epoch) = (&self.ring, &self.what, self.epoch);
        writeln!(out, "ring {ring}: {what}, epoch {epoch}")?;
        render::write_notes(out, &self.notes)
    }
}
