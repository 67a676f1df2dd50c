//! Audit records for what the leader does by itself.

use annulus_membership::{
    Command, RingCommand,
    audit::{AUTO_BALANCE, Action, SYSTEM},
    balance::Moves,
};

use crate::context::Context;

/// Attaches an audit record to an action that has no caller, such as an automatic removal. Other commands
/// are returned unchanged.
pub(super) fn automatic(context: &Context, command: Command) -> Command {
    let Command::Ring { ring, command: own } = &command else {
        return command;
    };
    let (name, details, reason) = match own {
        RingCommand::Change { change, .. } if !context.node.shared().level().is_first() => {
            let node = change.node().map(|node| format!("node={node}"));
            let name = format!("auto_{}", change.kind());
            (name, node.unwrap_or_default(), String::new())
        }
        RingCommand::Forget { node } => (
            "auto_forget".to_owned(),
            format!("node={node}"),
            String::new(),
        ),
        RingCommand::Balance { moves, .. } => {
            (AUTO_BALANCE.to_owned(), details(moves), reason(moves))
        }
        _ => return command,
    };
    let action = Action {
        actor: SYSTEM.to_owned(),
        name,
        ring: Some(ring.clone()),
        details,
        reason,
        request_id: None,
    };
    command.audited(action)
}

fn ratio(permille: u64) -> String {
    format!("{:.2}", permille as f64 / 1e3)
}

fn details(moves: &Moves) -> String {
    let (skew, expected) = (ratio(moves.skew_permille), ratio(moves.expected_permille));
    let slots = moves.slot_count();
    format!("slots={slots} skew={skew} expected_skew={expected}")
}

/// Names the busiest node that gives up slots, and the least busy one that receives some.
fn reason(moves: &Moves) -> String {
    let from = moves.transfers.iter().max_by_key(|one| one.from_permille);
    let to = moves.transfers.iter().min_by_key(|one| one.to_permille);
    from.zip(to).map_or_else(String::new, |(from, to)| {
        let (high, low) = (ratio(from.from_permille), ratio(to.to_permille));
        format!(
            "{} had {high} times its share of the load, and {} had {low}",
            from.from, to.to
        )
    })
}
