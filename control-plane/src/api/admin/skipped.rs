//! Reports what follows from a change, and what the checks that an urgent forced removal skips would have found.

use annulus_membership::{RingCommand, advice, plan::space::Shortage, skipped_checks};
use annulus_ring::RingName;

use super::{Admin, space};
use crate::{
    api::{forwarding::Call, run_blocking},
    hints,
};

/// What follows from `command`, which must not have been proposed yet. `None` unless it is a single change.
pub(super) fn consequences(
    admin: &Admin,
    name: &RingName,
    command: &RingCommand,
) -> Option<Vec<String>> {
    let RingCommand::Change { change, .. } = command else {
        return None;
    };
    let notes = admin
        .context
        .read_state(|state| Some(advice::for_change(state.rings.get(name)?, change)))?;
    Some(hints::fill_all(&notes, name.as_str()))
}

/// The findings for `command`, which must not have been proposed yet. `None` unless it is a forced removal.
pub(super) async fn findings(
    admin: &Admin,
    call: &Call,
    name: &RingName,
    command: &RingCommand,
) -> Option<Vec<String>> {
    let change = match command {
        RingCommand::Change { change, .. } if change.forced_removal().is_some() => change.clone(),
        _ => return None,
    };
    let (disks, _) = space::disks(admin, call, name).await;
    let ring = admin.context.view(name)?.ring().clone();
    let find = move || {
        let sentence: fn(&Shortage) -> String = match ring.capabilities().has_movers {
            true => Shortage::beyond_capacity,
            false => Shortage::to_string,
        };
        let lacks = space::describe(&disks.waived_shortages(&ring, &change), sentence);
        let mut findings = skipped_checks(&ring, &change);
        findings.extend(
            lacks
                .iter()
                .map(|lack| format!("the removal goes ahead, although {lack}")),
        );
        findings
    };
    let findings = run_blocking(find).await.ok()?;
    Some(hints::fill_all(&findings, name.as_str()))
}
