//! The views of changes, transitions, handover batches and repartitions.

use std::{
    collections::BTreeMap,
    io::{self, Write},
};

use serde::Serialize;

use super::ChangeKind;
use crate::output::{
    labels::labels,
    render::{self, Wide},
};

labels! {
    /// How far a change has come.
    pub enum ChangeState {
        Queued = "queued",
        Running = "running",
        Done = "done",
        Aborted = "aborted",
        Refused = "refused",
        Unknown = "unknown",
    }
}

/// A running change of a durable ring's hash or seed.
#[derive(Clone, Debug, Serialize)]
pub struct RepartitionView {
    /// The new hash function.
    pub hash: String,
    /// The new seed.
    pub seed: Wide,
    /// `copying`, `verifying`, `catching_up` or `stopped`.
    pub phase: String,
    /// Copy progress across all nodes.
    pub copied_percent: u32,
    /// Verification progress across all nodes.
    pub verified_percent: u32,
    /// Bytes received by the nodes since they last started.
    pub copied_bytes: Wide,
    /// What blocks the repartition, apart from its own copying and verification.
    pub waiting_for: Vec<String>,
}

/// An operator's change.
#[derive(Clone, Debug, Serialize)]
pub struct ChangeView {
    /// The change's ID.
    pub id: Wide,
    /// What it does.
    pub kind: ChangeKind,
    /// The affected node, or empty if the change is not about one node.
    pub node: String,
    /// Further details, such as the slots or the zone. May be empty.
    pub about: String,
    /// The new node of a replacement.
    pub replacement: Option<String>,
    /// How far it has come.
    pub state: ChangeState,
    /// Why the change was refused, why the leader aborted it, or how much of a cache it left cold.
    pub reason: String,
    /// The keys that the change or its rollback dropped, by reason.
    pub dropped: BTreeMap<String, Wide>,
    /// If the leader aborted the change to keep keys: the command that repeats it and drops them.
    #[serde(skip)]
    pub accept_command: Option<String>,
}

impl ChangeView {
    /// Whether the change is queued or running.
    pub fn is_open(&self) -> bool {
        matches!(self.state, ChangeState::Queued | ChangeState::Running)
    }

    /// The node that the change makes a member.
    #[must_use]
    pub fn joiner(&self) -> Option<&str> {
        let joins = (self.kind == ChangeKind::Join).then_some(self.node.as_str());
        self.replacement.as_deref().or(joins)
    }

    /// Describes the change, as in "pin n2 slots 3-7".
    #[must_use]
    pub fn sentence(&self) -> String {
        let words = [self.kind.as_str(), &self.node, &self.about];
        words.join(" ").trim_end().replace("  ", " ")
    }
}

/// The running transition.
#[derive(Clone, Debug, Serialize)]
pub struct TransitionView {
    /// The transition's ID.
    pub id: Wide,
    /// The step's number: 1 to 7, or 9 during a rollback.
    pub step: u32,
    /// The step's name.
    pub step_name: &'static str,
    /// Slots whose replica set changes.
    pub changed_ranges: u32,
    /// Copies to make, one per slot and incoming replica. Only the leader reports copy progress.
    pub copies: u32,
    /// Copies completed.
    pub copied: u32,
    /// Copies that passed verification.
    pub verified: u32,
    /// Bytes copied.
    pub copied_bytes: Wide,
    /// The recent copy rate. Leader only.
    pub bytes_per_second: Option<Wide>,
    /// Time since the transition last made progress. Leader only.
    pub idle_ms: Option<Wide>,
    /// What blocks the transition, each with a suggested command.
    pub waiting_for: Vec<String>,
    /// The IDs of the changes that the transition carries out.
    pub changes: Vec<Wide>,
    /// Whether the load balancer started it. It then has no changes, and yields to any that is queued.
    pub balances: bool,
}

impl TransitionView {
    /// Returns the name of a step number.
    #[must_use]
    pub fn name_of(step: u32) -> &'static str {
        u8::try_from(step)
            .ok()
            .and_then(annulus_ring::Step::from_number)
            .map_or("unknown", annulus_ring::Step::as_str)
    }

    /// Describes the step and the progress in one line.
    #[must_use]
    pub fn sentence(&self) -> String {
        // A cache passes that step without verifying anything.
        let is_past = self.step >= u32::from(annulus_ring::Step::Verified.number());
        let verified = match self.verified {
            0 if is_past && self.copies > 0 => String::new(),
            count => format!(", verified {count}/{}", self.copies),
        };
        format!(
            "{}{} at step {} {}: {} slot(s) change, copied {}/{}{verified}",
            self.id,
            if self.balances { " (balancing)" } else { "" },
            self.step,
            self.step_name,
            self.changed_ranges,
            self.copied,
            self.copies,
        )
    }
}

/// A handover batch.
#[derive(Clone, Debug, Serialize)]
pub struct BatchView {
    /// The batch's ID.
    pub id: Wide,
    /// The slots' current owner.
    pub owner: String,
    /// The slots' next owner.
    pub successor: String,
    /// The number of slots.
    pub ranges: u32,
}

/// Writes a table of changes.
pub(crate) fn write_changes(out: &mut dyn Write, changes: &[ChangeView]) -> io::Result<()> {
    let header = ["CHANGE", "KIND", "NODE", "DETAILS", "STATE", "REASON"];
    let mut table = render::columns(&header);
    for change in changes {
        table.add_row([
            change.id.to_string().as_str(),
            change.kind.as_str(),
            &change.node,
            &change.about,
            &change.state.to_string(),
            &change.reason,
        ]);
    }
    render::write_table(out, &table)
}
