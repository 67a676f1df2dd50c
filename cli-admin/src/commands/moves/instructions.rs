//! Describes a claimed task to the person who performs it. The steps follow `docs/external/mover.md`.

use std::io::{self, Write};

use annulus_mover::{Origin, Task, TaskKind};
use annulus_ring::Slot;

use crate::{
    input::slots::{self, Spans},
    output::render::{Render, printable, span},
};

const CHECK_TOKEN: &str = "Check each store's identity. Record the token on those that you change, and stop if one has a higher token.";

impl Render for Task {
    fn table(&self, out: &mut dyn Write) -> io::Result<()> {
        let Self {
            ring,
            token,
            kind,
            move_id,
            ..
        } = self;
        writeln!(out, "move {move_id} of ring {ring}: {kind}")?;
        writeln!(out, "  token    {token}, for {}", span(self.lease_ms))?;
        writeln!(out, "  cluster  {}, epoch {}", self.cluster, self.epoch)?;
        for member in &self.members {
            let role = match Some(member) {
                one if one == self.source.as_ref() => "source",
                one if one == self.target.as_ref() => "target",
                _ => "replica",
            };
            let dead = if member.dead {
                " (dead; do not use it)"
            } else {
                ""
            };
            writeln!(
                out,
                "  {role:<7}  {} at {}{dead}",
                member.node, member.address
            )?;
        }
        for group in &self.groups {
            let spans = Spans::default().with(group.slots.iter().copied().map(Slot));
            write!(out, "  slots    {}: ", slots::to_text(&spans.0))?;
            if !group.old.is_empty() && group.old != group.new {
                write!(out, "{} -> ", group.old.join(" "))?;
            }
            writeln!(out, "{}", group.new.join(" "))?;
        }
        if !self.cursor.is_empty() {
            writeln!(out, "  cursor   {}", printable(&self.cursor))?;
        }
        writeln!(out)?;
        for (number, step) in (1..).zip([CHECK_TOKEN].iter().chain(steps(self))) {
            writeln!(out, "{number}. {step}")?;
        }
        writeln!(
            out,
            "\nOnce that is durable, run `annulus move done {ring} {token}`. To give up, run \
             `annulus move fail {ring} {token}`."
        )
    }
}

fn steps(task: &Task) -> &'static [&'static str] {
    match (task.kind, task.origin) {
        (TaskKind::Copy, _) => &[
            "Confirm that the old owner serves the slots, and that the target has no rows of them that it must keep.",
            "Mark the slots staged on the target, and start tracking the old owner's changes.",
            "Replace the target's rows of these slots with the old owner's.",
        ],
        (TaskKind::CatchUp, _) => &[
            "Confirm that the old owner serves the slots.",
            "Apply the tracked changes to the new replicas, and verify their copies.",
        ],
        (TaskKind::Fence, _) => &[
            "Apply the backlog of tracked changes.",
            "If the owner changes, mark the slots fenced on the old one, with the new one's name and address.",
            "Wait for the running requests. Fenced slots are unavailable from now until their activation.",
            "Apply and verify the remaining changes. Reporting this task as done is final.",
        ],
        (TaskKind::Unfence, _) => {
            &["Make the fenced slots serve on the old replicas again, and keep tracking changes."]
        }
        (TaskKind::Cancel, _) => {
            &["Make any fenced slots serve on the old replicas again, and stop tracking changes."]
        }
        (TaskKind::Activate, Origin::Transition) => &[
            "Make the slots serve on the new replicas, and record the token as their activation.",
            "If the source is reachable, mark its slots retained at this epoch, and stop tracking changes.",
        ],
        (TaskKind::Activate, Origin::Bootstrap) => &[
            "Confirm that the target has no rows outside these slots, and record its identity.",
            "Make it serve exactly these slots, and record the token as their activation.",
        ],
        (TaskKind::Activate, Origin::Recovery) => &[
            "Make the target serve these slots, and record the token as their activation.",
            "Mark its other serving and fenced slots retained, and stop tracking changes.",
        ],
        (TaskKind::Delete, _) => &[
            "Confirm that each slot's owner serves it, and that the source does not.",
            "Erase the source's staged, fenced or retained rows of these slots, and mark the slots absent.",
        ],
        (TaskKind::Survey, _) => &["Report the target's record of every slot."],
    }
}
