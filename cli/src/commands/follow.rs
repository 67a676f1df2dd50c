//! Waits for an accepted change and prints its outcome.

use std::io::{self, Write};

use annulus_client::{AdminClient, admin::Read};
use annulus_proto::v1::MutationResponse;
use annulus_ring::{NodeId, RingName};
use clap::Args;
use serde::Serialize;

use crate::{
    exit::Result,
    input::Global,
    output::{
        hints, progress,
        render::{self, Render, Wide},
        views::RingView,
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
    pub ring: RingName,
    /// A description, such as "join n7".
    pub what: String,
    /// The nodes that must be running for the change to proceed.
    pub nodes: Vec<NodeId>,
    /// The nodes that the change removes. They must keep running until it ends.
    pub leaves: Vec<NodeId>,
}

impl RequestedChange {
    /// A change to the whole ring.
    pub fn of_ring(ring: RingName, what: String) -> Self {
        Self {
            ring,
            what,
            nodes: Vec::new(),
            leaves: Vec::new(),
        }
    }

    /// A change to one node, with no node leaving the ring.
    pub fn of(ring: RingName, kind: &str, node: NodeId) -> Self {
        Self {
            ring,
            what: format!("{kind} {node}"),
            nodes: vec![node],
            leaves: Vec::new(),
        }
    }
}

/// Returns a note for each of `nodes` that is not connected to the leader, since the change waits for
/// them. Returns no notes if the status call fails.
async fn disconnected_notes(admin: &AdminClient, ring: &RingName, nodes: &[NodeId]) -> Vec<String> {
    let Ok(status) = admin
        .ring(ring, Read::Linearizable)
        .await
        .map(RingView::from)
    else {
        return Vec::new();
    };
    let note = |node: &NodeId| {
        let known = status
            .nodes
            .iter()
            .find(|known| known.node == node.as_str() && known.linked == Some(false))?;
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
    accepted: MutationResponse,
    how: &ChangeArgs,
) -> Result {
    let RequestedChange {
        ring,
        what,
        nodes,
        leaves,
    } = asked;
    let mut accepted = accepted;
    let MutationResponse { change_id, .. } = accepted;
    accepted
        .notes
        .extend(disconnected_notes(admin, &ring, &nodes).await);
    if change_id == 0 {
        // Before the bootstrap, a join is only recorded and gets no change ID.
        return render::print(
            global.output,
            &Done::new(
                &ring,
                format!("{what} is recorded for the bootstrap"),
                &accepted,
            ),
        );
    }
    if how.detach {
        let message = format!("change {change_id}, {what}, is accepted");
        let next = progress::follow_up_hint(global, &ring, change_id);
        render::print(global.output, &Done::new(&ring, message, &accepted))?;
        eprintln!("{next}");
        return Ok(());
    }
    let sentence = format!("change {change_id}, {what}, is accepted");
    progress::print_accepted(global, &sentence, &hints::notes(&accepted, &ring));
    progress::wait(global, admin, &ring, change_id).await?;
    let epoch = admin
        .ring(&ring, Read::Linearizable)
        .await
        .map_or(accepted.epoch, |r| r.epoch);
    for node in leaves {
        accepted.notes.push(format!(
            "keep {node} running while `annulus status` lists it; its log says when it can be stopped"
        ));
    }
    let message = format!("change {change_id}, {what}, is done");
    render::print(
        global.output,
        &Done::new(&ring, message, &MutationResponse { epoch, ..accepted }),
    )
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
        writeln!(
            out,
            "ring {}: {}, epoch {}",
            self.ring, self.what, self.epoch
        )?;
        self.notes
            .iter()
            .try_for_each(|note| writeln!(out, "note: {note}"))
    }
}
