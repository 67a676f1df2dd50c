//! Audit records for what the leader does by itself.

use annulus_membership::{
    ChangeId, Command, RingCommand,
    audit::{AUTO_BALANCE, Action, SYSTEM},
    balance::Moves,
};
use annulus_ring::{NodeId, RingName, TransitionId};

use crate::{context::Context, hints};

/// Attaches an audit record to an action that has no caller, such as an automatic removal. Other commands
/// are returned unchanged.
pub(super) fn automatic(context: &Context, command: Command) -> Command {
    let Command::Ring { ring, command: own } = &command else {
        return command;
    };
    let (name, details, reason) = match own {
        RingCommand::Change { change, .. } | RingCommand::Requested { change, .. } => {
            let node = change.node().map(|node| format!("node={node}"));
            let name = format!("auto_{}", change.kind());
            (name, node.unwrap_or_default(), String::new())
        }
        RingCommand::RenewTerms {
            node,
            loses_state: true,
            ..
        } => {
            let slots = context.read_state(|state| Some(state.rings.get(ring)?.owned_count(node)));
            let Some(slots @ 1..) = slots else {
                return command;
            };
            state_lost(
                node,
                slots as usize,
                "its service restarted without a drain",
            )
        }
        RingCommand::Reassign {
            change,
            lists,
            is_stateless: false,
        } if !lists.is_empty() => {
            let dead = context.read_state(|state| {
                state
                    .rings
                    .get(ring)?
                    .changes
                    .get(change)?
                    .change
                    .node()
                    .cloned()
            });
            let Some(node) = dead else { return command };
            state_lost(&node, lists.len(), "it was removed")
        }
        RingCommand::RecordCold { transition, cold } => {
            let details = changes_of(context, ring, *transition);
            ("cold_move".to_owned(), details, cold.to_string())
        }
        RingCommand::AbortUnreadable {
            transition,
            node,
            cause,
        } => {
            let details = changes_of(context, ring, *transition);
            (
                "auto_abort".to_owned(),
                details,
                hints::dropped_key(node, *cause),
            )
        }
        RingCommand::AbortRound {
            transition,
            node,
            cause,
        } => {
            let details = changes_of(context, ring, *transition);
            ("auto_abort".to_owned(), details, format!("{node} {cause}"))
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
        ..Action::default()
    };
    command.audited(action)
}

fn changes_of(context: &Context, ring: &RingName, transition: TransitionId) -> String {
    let round =
        context.read_state(|state| Some(state.rings.get(ring)?.balance.round_of(transition)?.id));
    if let Some(round) = round {
        return format!("balance_round={round}");
    }
    let changes = context.read_state(|state| {
        let records = state.rings.get(ring)?.changes.iter();
        let own = records.filter(|(_, record)| record.belongs_to(transition));
        Some(
            own.map(|(id, _)| id.to_string())
                .collect::<Vec<_>>()
                .join(","),
        )
    });
    format!("changes={}", changes.unwrap_or_default())
}

fn state_lost(node: &NodeId, slots: usize, reason: &str) -> (String, String, String) {
    let details = format!("node={node} slots={slots}");
    ("state_lost".to_owned(), details, reason.to_owned())
}

/// The abort of an automatic removal, for the sake of its node's return.
pub(super) fn spare(ring: &RingName, node: &NodeId, change: ChangeId) -> Command {
    let action = Action {
        actor: SYSTEM.to_owned(),
        name: "auto_abort".to_owned(),
        ring: Some(ring.clone()),
        details: format!("node={node} change_id={change}"),
        reason: "the node returned before its slots were reassigned".to_owned(),
        ..Action::default()
    };
    let (ring, command) = (ring.clone(), RingCommand::Abort { change });
    Command::Ring { ring, command }.audited(action)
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
    let from = moves
        .transfers
        .iter()
        .max_by_key(|transfer| transfer.from_permille);
    let to = moves
        .transfers
        .iter()
        .min_by_key(|transfer| transfer.to_permille);
    from.zip(to).map_or_else(String::new, |(from, to)| {
        let (high, low) = (ratio(from.from_permille), ratio(to.to_permille));
        format!(
            "{} had {high} times its share of the load, and {} had {low}",
            from.from, to.to
        )
    })
}
