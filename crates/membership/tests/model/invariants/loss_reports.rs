//! TRUTHFUL: a stored report of lost records outlives its node. Only its own directory can withdraw it.

use annulus_membership::RingCommand;

use super::{Memory, Seen, ensure};

pub fn check(seen: &Seen<'_>, _: &Memory) -> Result<(), String> {
    let Some((before, after)) = seen.rings() else {
        return Ok(());
    };
    let mut ended = before
        .losses
        .iter()
        .filter(|loss| !after.losses.contains(loss));
    ended.try_for_each(|loss| {
        let may_end = match seen.done() {
            // The model's operators clear no report, so this command is the leader's.
            Some(RingCommand::SetLoss { node, birth, .. }) => {
                let directory = before.registered(node).map(|registered| registered.birth);
                (node, *birth) == (&loss.node, loss.birth) && directory == Some(loss.birth)
            }
            // A recovery takes the reports from the nodes' newest map.
            Some(RingCommand::Adopt(_)) => true,
            _ => false,
        };
        ensure(may_end, || format!("{loss:?} was dropped"))
    })
}
