//! SILENT-IS-SILENT: a node that the state records as no longer serving has really stopped serving, by
//! its own clock. For a slot that was given up, the same holds for all its other replicas.

use annulus_membership::{HandOver, RingCommand, RingState};
use annulus_ring::{Member, Slot};

use super::{Memory, Seen, ensure, hand_overs};

pub fn check(seen: &Seen<'_>, _: &Memory) -> Result<(), String> {
    let (Some(command), Some((before, _))) = (seen.done(), seen.rings()) else {
        return Ok(());
    };
    match command {
        RingCommand::WindowRanOut { change } => {
            let record = before.changes.get(change);
            let dead = record.and_then(|record| record.change.forced_removal());
            let Some((dead, _)) = dead else {
                return Err(format!("change {change} takes nobody for dead"));
            };
            let node = seen.node(before, dead);
            let renewed_ms = node.map_or(0, |node| node.renewed_ms);
            let window_ms = before.config.safety_window_ms;
            let is_over = window_ms.is_some_and(|window| seen.entry.wall_ms >= renewed_ms + window);
            ensure(is_over, || {
                format!("{dead} may serve: renewed at {renewed_ms}")
            })
        }
        _ => hand_overs(command).iter().try_for_each(|step| {
            let HandOver::Succeed { batch, fenced, .. } = step else {
                return Ok(());
            };
            let Some(batch) = before.batches.get(batch) else {
                return Err(format!("batch {batch} was not running"));
            };
            let refuses =
                |member: &Member| fenced.iter().any(|replica| replica.node == member.node_id);
            let all = batch.slots.iter();
            all.copied()
                .try_for_each(|slot| no_write_quorum_remains(before, slot, refuses))
        }),
    }
}

/// Checks that the replicas that have neither sealed nor stopped serving are too few for a write quorum.
fn no_write_quorum_remains(
    ring: &RingState,
    slot: Slot,
    refuses: impl Fn(&Member) -> bool,
) -> Result<(), String> {
    let open = ring.slots.list(slot).iter().filter(|handle| {
        let member = ring.by_handle(**handle);
        !member.is_some_and(|member| {
            let mut changes = ring.changes.values();
            let silent = changes.any(|record| {
                let removal = record
                    .change
                    .forced_removal()
                    .filter(|_| !record.phase.ended());
                removal.is_some_and(|(node, removal)| {
                    *node == member.node_id && (removal.stopped.is_some() || record.ran_out)
                })
            });
            silent || refuses(member)
        })
    });
    let (open, w) = (open.count(), usize::from(ring.replication().w));
    ensure(open < w, || {
        format!("slot {slot}: {open} others may acknowledge")
    })
}
