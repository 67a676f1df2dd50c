//! The views of an external ring's moves.

use super::{MoveOrigin, MoveTask};
use annulus_membership::external::CONCURRENT_MOVES;
use std::io::{self, Write};

use annulus_mover::Token;
use annulus_proto::v1;
use serde::Serialize;

use crate::{
    input::slots,
    output::render::{self, Wide, or_dash, printable, span},
};

/// The part of a ring's status that only an external ring has.
#[derive(Clone, Debug, Default, Serialize)]
pub struct ExternalView {
    /// The 64 most urgent moves.
    pub moves: Vec<MoveView>,
    /// The number of moves that have a task left.
    pub move_count: u32,
    /// The names of the connected movers. Leader only.
    pub movers: Vec<String>,
    /// Slots that may take no reads or writes, because of a fence.
    pub fenced_slots: u32,
    /// Slots that the running transition has switched.
    pub switched_slots: u32,
    /// Slots that it has yet to switch.
    pub remaining_slots: u32,
    /// How many moves advance at a time.
    pub concurrent_moves: usize,
    /// Whether the leader is evening out the owners.
    pub evens_owners: bool,
    /// Each slot's estimated bytes, if a mover reports them. Leader only.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub slot_bytes: Vec<Wide>,
    /// Whether the server left those estimates out of a status of many rings.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub omits_slot_bytes: bool,
}

/// A move that has a task left.
#[derive(Clone, Debug, Default, Serialize)]
pub struct MoveView {
    /// The move's ID.
    pub id: Wide,
    /// "transition", "bootstrap" or "recovery".
    pub origin: MoveOrigin,
    /// The next or running task.
    pub task: MoveTask,
    /// The outgoing member. In a deletion, the node that has the copy.
    pub source: Option<String>,
    /// The incoming member, or the member of a first activation.
    pub target: Option<String>,
    /// The slots, such as "3,5-7".
    pub slots: String,
    /// The number of slots.
    pub slot_count: usize,
    /// How many of them follow those in `slots`, if a status has shortened that list.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub omitted_slots: Option<u32>,
    /// "ready", "claimed", or a word for what the task waits for.
    pub state: String,
    /// What the task waits for, as a sentence.
    pub waiting_for: Option<String>,
    /// The mover that has claimed the task.
    pub mover: Option<String>,
    /// The claim's token, as "GENERATION.COUNTER".
    pub token: Option<String>,
    /// The time until the claim expires. Leader only.
    pub lease_left_ms: Option<Wide>,
    /// The failed attempts since the move last made progress.
    pub failures: u32,
    /// The task that failed last.
    pub failed_task: Option<String>,
    /// That attempt's error, as the mover sent it.
    pub error: Option<String>,
    /// When the move reached this task, as Unix time in ms.
    pub since_ms: Wide,
    /// For how long the slots may have been fenced.
    pub fenced_ms: Option<Wide>,
    /// How far the task has come, as its mover last said. Leader only.
    pub progress: Option<String>,
}

impl From<v1::ExternalStatus> for ExternalView {
    fn from(status: v1::ExternalStatus) -> Self {
        Self {
            moves: status.moves.into_iter().map(Into::into).collect(),
            move_count: status.move_count,
            movers: status.movers,
            fenced_slots: status.fenced_slots,
            switched_slots: status.switched_slots,
            remaining_slots: status.remaining_slots,
            concurrent_moves: match status.concurrent_moves {
                0 => CONCURRENT_MOVES,
                moves => moves as usize,
            },
            evens_owners: status.evens_owners,
            slot_bytes: status.slot_bytes.into_iter().map(Wide).collect(),
            omits_slot_bytes: status.omits_slot_bytes,
        }
    }
}

impl From<v1::MoveStatus> for MoveView {
    fn from(one: v1::MoveStatus) -> Self {
        let given = |text: String| Some(text).filter(|text| !text.is_empty());
        Self {
            id: one.id.into(),
            origin: MoveOrigin::of(&one.origin),
            task: MoveTask::of(&one.task),
            source: given(one.source),
            target: given(one.target),
            slots: slots::to_text(&one.slots),
            slot_count: slots::count(&one.slots) + one.omitted_slots as usize,
            omitted_slots: Some(one.omitted_slots).filter(|count| *count > 0),
            state: one.state,
            waiting_for: given(one.waiting_for),
            mover: given(one.mover),
            token: one.token.map(|token| Token::from(token).to_string()),
            lease_left_ms: one.lease_left_ms.map(Into::into),
            failures: one.failures,
            failed_task: given(one.failed_task),
            error: given(one.error),
            since_ms: one.since_ms.into(),
            fenced_ms: one.fenced_ms.map(Into::into),
            progress: given(one.progress),
        }
    }
}

impl ExternalView {
    /// Writes this part of the status screen. The ring's conditions describe the single moves.
    pub(super) fn screen(&self, out: &mut dyn Write, ring: &str) -> io::Result<()> {
        if !self.movers.is_empty() {
            writeln!(out, "  movers      {}", printable(&self.movers.join(", ")))?;
        }
        if let count @ 1.. = self.move_count {
            writeln!(
                out,
                "  moves       {count} with a task left; see `annulus move list {ring}`"
            )?;
        }
        if let Some(ms) = self
            .moves
            .iter()
            .filter_map(|slot_move| slot_move.fenced_ms)
            .max()
        {
            writeln!(
                out,
                "  fenced      {} slot(s), for {}",
                self.fenced_slots,
                span(ms.0)
            )?;
        }
        Ok(())
    }
}

impl MoveView {
    fn details(&self) -> String {
        let parts = [
            self.fenced_ms
                .map(|ms| format!("FENCED for {}", span(ms.0))),
            self.progress
                .as_ref()
                .map(|text| printable(text).to_string()),
            self.mover
                .as_ref()
                .map(|name| format!("by {}", printable(name))),
            self.lease_left_ms
                .map(|ms| format!("expires in {}", span(ms.0))),
            self.waiting_for.clone(),
        ];
        render::commas(parts.into_iter().flatten())
    }
}

/// Writes a table of moves, and then their last errors.
///
/// # Errors
/// Any error from `out`.
pub fn write_moves(out: &mut dyn Write, moves: &[MoveView]) -> io::Result<()> {
    let mut table = render::columns(&[
        "MOVE", "TASK", "SOURCE", "TARGET", "SLOTS", "STATE", "TOKEN", "DETAILS",
    ]);
    for one in moves {
        table.add_row([
            one.id.to_string(),
            one.task.to_string(),
            or_dash(one.source.as_ref()),
            or_dash(one.target.as_ref()),
            one.slot_count.to_string(),
            one.state.clone(),
            or_dash(one.token.as_ref()),
            one.details(),
        ]);
    }
    render::write_table(out, &table)?;
    for one in moves {
        let Some(task) = &one.failed_task else {
            continue;
        };
        let (id, count) = (one.id, one.failures);
        writeln!(
            out,
            "\nmove {id} has failed {count} time(s), last in {task}:"
        )?;
        for line in one.error.iter().flat_map(|error| error.lines()) {
            writeln!(out, "  {}", printable(line))?;
        }
    }
    Ok(())
}
