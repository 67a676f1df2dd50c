//! LEGAL-EDGES: member states and transition steps change only as the tables here allow, and an
//! incarnation that has ended never returns. `golden/edges.txt` lists the changes that runs have seen.

use annulus_membership::{RingCommand, RingState};
use annulus_ring::{MemberState, Step};

use super::{Memory, Seen, ended, ensure};

pub fn check(seen: &Seen<'_>, memory: &Memory) -> Result<(), String> {
    let Some((before, after)) = seen.rings() else {
        return Ok(());
    };
    let Some(command) = seen.done() else {
        return Ok(());
    };
    nodes(before, after, memory, seen.salvages())?;
    steps(before, after, command)?;
    for (node, entry) in &before.roster {
        let now = after
            .roster
            .get(node)
            .map_or(after.incarnation_floor, |entry| entry.incarnation);
        ensure(now >= entry.incarnation, || {
            format!("the incarnation of {node} fell")
        })?;
    }
    Ok(())
}

fn nodes(
    before: &RingState,
    after: &RingState,
    memory: &Memory,
    salvages: bool,
) -> Result<(), String> {
    use MemberState::{Active, CatchingUp, Copying, Draining, Joining};
    for (node, is) in &after.members {
        let Some(was) = before.members.get(node) else {
            let begins = matches!(is.state, Joining) || (is.state == Active && !before.founded);
            ensure(begins, || format!("{node} begins as {}", is.state))?;
            let over = memory.over.get(node);
            let returns = over.is_some_and(|over| over.contains(&is.incarnation));
            ensure(!returns, || {
                format!(
                    "{node} is back in incarnation {}, which is over",
                    is.incarnation
                )
            })?;
            continue;
        };
        let same_life = (was.handle, was.incarnation) == (is.handle, is.incarnation);
        let is_lost = before
            .registered(node)
            .is_some_and(|registration| registration.lost);
        let is_rebuilt = is_lost && was.handle == is.handle && was.incarnation < is.incarnation;
        ensure(same_life || is_rebuilt, || {
            format!("{node} has another handle or life")
        })?;
        let legal = was.state == is.state
            || matches!(
                (was.state, is.state),
                (Joining, Copying)
                    | (Copying, CatchingUp)
                    | (CatchingUp, Active)
                    | (Active, CatchingUp)
                    | (Active, Draining)
                    | (Draining, Active)
            );
        ensure(legal, || format!("{node}: {} -> {}", was.state, is.state))?;
    }
    for (node, was) in &before.members {
        if after.members.contains_key(node) {
            continue;
        }
        let joins = before
            .transition
            .iter()
            .any(|transition| transition.joining.contains(node));
        ensure(was.state != Active || (salvages && joins), || {
            format!("{node} was active and is gone")
        })?;
        let keeps = after.retained.iter().any(|copies| copies.node == *node);
        ensure(!keeps, || {
            format!("{node} was removed while it keeps copies")
        })?;
    }
    Ok(())
}

fn steps(before: &RingState, after: &RingState, command: &RingCommand) -> Result<(), String> {
    let was = before.transition.as_ref().map(|transition| transition.step);
    let is = after.transition.as_ref().map(|transition| transition.step);
    if let Some((ending, well)) = ended(before, after, Some(command)) {
        let from = ending.step;
        let legal = if well {
            from == Step::Switched
        } else {
            from != Step::Switched
        };
        return ensure(legal, || format!("the transition ended from {from}"));
    }
    if was == is {
        return Ok(());
    }
    let legal = match (was, is) {
        (None, Some(is)) => is == Step::Prepared,
        (Some(Step::Switched), Some(Step::FlippingBack)) => {
            matches!(
                command,
                RingCommand::Abort { .. } | RingCommand::Requeue { .. }
            )
        }
        (Some(Step::Joint), Some(Step::Verified)) => {
            matches!(command, RingCommand::Unseal { .. }) && before.config.replication.rf == 1
        }
        (Some(was), Some(is)) => {
            was.next() == Some(is) && matches!(command, RingCommand::Advance { .. })
        }
        (_, None) => true,
    };
    ensure(legal, || format!("step {was:?} -> {is:?}"))
}
