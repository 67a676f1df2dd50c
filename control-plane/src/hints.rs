//! The remedies and commands that the servers' messages suggest.

use annulus_membership::{Change, PinKind, balance::Cause};
use annulus_ring::{NodeId, Strategy};
pub use annulus_util::hints::{EARLIER, fill};

/// Why the leader aborted a change in which `node` dropped an entry, and the remedy. Without a cause, the node cannot
/// read the entry.
pub(crate) fn dropped_key(node: &NodeId, cause: Option<Cause>) -> String {
    match cause {
        None => format!(
            "the server of {node} cannot read the format of a key that moves to it; use a server of the same \
             kind and version as the others"
        ),
        Some(Cause::Full) => format!(
            "the server of {node} lacks the memory for the keys that move to it; raise its memory limit, or add \
             nodes first"
        ),
        Some(Cause::TooLarge) => format!(
            "{node} found a key that is too large to move; delete or split the key, which the agent logs unless \
             it was written during the move"
        ),
        Some(Cause::Slow) => {
            format!(
                "{node} cannot copy its keys, because the ring's warm-up is too short or off; give it a longer one with \
                 the --warm-up of `ring set`"
            )
        }
        Some(Cause::Lost) => format!(
            "{node} lost the keys that it had copied, and the copy cannot start again; find out why it \
             restarts or is marked down"
        ),
        Some(Cause::Lacking) => format!(
            "{node} would take over slots without keys that it has evicted or dropped, or that a refill could not \
             copy; `annulus check` shows which"
        ),
        Some(cause) => format!("{node} {cause}"),
    }
}

/// The command that requests `change` and lets it drop keys. `None` for a removal, which always may.
pub(crate) fn accept_command(change: &Change) -> Option<String> {
    let words = match change {
        Change::Join { node, .. } => format!("node join RING {node}"),
        Change::Drain { node } => format!("node drain RING {node}"),
        Change::Weight { node, weight } => format!("node weight RING {node} {weight}"),
        Change::Replace { node, by, .. } => format!("node replace RING {node} {by}"),
        Change::Zone { node, zone, .. } => format!("node zone RING {node} {zone}"),
        Change::DrainZone { zone, .. } => format!("zone drain RING {zone}"),
        Change::Pin { node, slots, kind } => {
            let owner = if *kind == PinKind::Owner {
                " --owner"
            } else {
                ""
            };
            format!("ring pin RING {node} --slots {}{owner}", slots.quote())
        }
        Change::Unpin { node, slots } => match slots {
            Some(slots) => format!("ring unpin RING {node} --slots {}", slots.quote()),
            None => format!("ring unpin RING {node}"),
        },
        Change::Replication { to, .. } => {
            format!(
                "ring replication RING --rf {} --w {} --r {}",
                to.rf, to.w, to.r
            )
        }
        Change::Layout {
            to: Strategy::Tokens { count },
        } => format!("ring convert RING --layout tokens --tokens {count}"),
        Change::Layout { to } => format!("ring convert RING --layout {to}"),
        Change::Remove { .. } => return None,
    };
    Some(format!("annulus {words} --accept=dropped-keys"))
}

/// The commands that request a join and a forced removal. The first does not wait, because the join may need the
/// dead member until that is removed.
pub(crate) fn join_then_remove(steps: &[Change]) -> String {
    let flag = |is_set: bool, flag| if is_set { flag } else { "" };
    let commands = steps.iter().filter_map(|step| match step {
        Change::Join { node, accept, .. } => {
            let accept = flag(*accept, " --accept");
            Some(format!("annulus node join RING {node} --detach{accept}"))
        }
        Change::Remove { node, removal } => {
            let stopped = flag(removal.stopped.is_some(), " --stopped REASON");
            let accept = flag(removal.accepts_zone_loss, " --accept");
            Some(format!(
                "annulus node remove RING {node} --dead{stopped}{accept}"
            ))
        }
        _ => None,
    });
    let quoted: Vec<_> = commands.map(|command| format!("`{command}`")).collect();
    quoted.join(", and then ")
}

/// Applies [`fill`] to each text.
pub(crate) fn fill_all(texts: &[String], ring: &str) -> Vec<String> {
    texts.iter().map(|text| fill(text, ring)).collect()
}
