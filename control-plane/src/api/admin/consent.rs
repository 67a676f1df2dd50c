//! Finds every risk of a change, and refuses the change unless the request accepts them all.
//!
//! The state machine has one flag for each change, whose meaning is frozen. So the names are resolved here, before
//! the command is proposed, and the command gets only the flags that the accepted risks need.

use annulus_membership::{Change, Command, Rejection, Request, RequestId, RingCommand, State};
use annulus_proto::risk::{self, Consent, Risk, Risks};
use annulus_ring::{Replication, RingName};

use super::{Admin, foreign_keys, memory, space::is_new_and_valid};
use crate::api::{forwarding::Call, layout, status::ApiError};

/// Each risk of a change, with the refusal that describes it.
pub(super) type Found = Vec<(Risk, ApiError)>;

/// A change whose risks are accepted.
pub(super) struct Confirmed {
    /// The command to propose.
    pub(super) command: RingCommand,
    /// The names of the risks that it was found to have.
    pub(super) risks: Vec<String>,
    /// The nodes that lack memory, if they were checked.
    pub(super) warnings: Option<Vec<String>>,
}

/// Reads a request's `accept` and `accept_risks`.
pub(super) fn of(accept: bool, names: &[String]) -> Result<Consent, ApiError> {
    Consent::of(accept, names).map_err(|error| ApiError::field("accept_risks", error.to_string()))
}

/// Checks `command`, which must not have been proposed yet, against `consent`.
pub(super) async fn confirm(
    admin: &Admin,
    call: &Call,
    request_id: RequestId,
    name: &RingName,
    command: RingCommand,
    consent: &Consent,
) -> Result<Confirmed, ApiError> {
    let permissive = with_flag(command.clone(), |_| true);
    let mut found = Found::new();
    if !consent.named().contains(&Risk::ForeignKeys) {
        let check = foreign_keys::check(admin, call, request_id, name, &permissive);
        add_foreign_keys(&mut found, Box::pin(check).await)?;
    }
    let warnings = Box::pin(memory::warnings(admin, call, name, &permissive)).await;
    let shortage = memory::refusal(&command, warnings.as_deref().unwrap_or_default());
    found.extend(shortage.map(|refusal| (Risk::DroppedKeys, refusal)));

    let mut accepted = consent.named();
    let replication = change_of(&command).and_then(new_replication);
    if consent.is_given() || replication.is_some() || !found.is_empty() {
        // A follower may lack the answer to an earlier try, or the changes before this one.
        call.linearize(&admin.context).await?;
        let is_founded = admin.context.read_state(|state| {
            let strict = with_flag(command.clone(), |_| false);
            found.extend(placement_risk(state, name, strict));
            found.extend(
                replication
                    .map(|to| replication_risks(state, name, to))
                    .unwrap_or_default(),
            );
            state.rings.get(name).is_some_and(|ring| ring.founded)
        });
        if is_founded && is_new_and_valid(admin, request_id, name, &permissive) {
            accepted = resolve(&mut found, consent)?;
        } else {
            // The proposal gives the better response, or the bootstrap checks the change.
            found.clear();
            accepted.extend(Risk::ALL.into_iter().filter(|_| consent.is_unnamed()));
        }
    }
    Ok(Confirmed {
        command: marked(admin, name, command, &accepted),
        risks: risk::names(&risks_in(&found)),
        warnings,
    })
}

/// Adds the risk that `checked` has failed for. Any other error ends the call.
pub(super) fn add_foreign_keys(
    found: &mut Found,
    checked: Result<(), ApiError>,
) -> Result<(), ApiError> {
    match checked {
        Err(refusal @ (ApiError::ForeignKeys(_) | ApiError::KeysUnknown(_))) => {
            found.push((Risk::ForeignKeys, refusal));
            Ok(())
        }
        other => other,
    }
}

/// Returns the accepted risks, or the refusal that names all of `found`.
pub(super) fn resolve(found: &mut Found, consent: &Consent) -> Result<Risks, ApiError> {
    // The state machine and this module may both find weak quorums.
    let mut risks = Risks::new();
    found.retain(|(risk, _)| risks.insert(*risk));
    let accepted = consent.accepted(&risks);
    let Some(first) = found.iter().position(|(risk, _)| !accepted.contains(risk)) else {
        return Ok(accepted);
    };
    let described: Vec<_> = found
        .iter()
        .map(|(risk, refusal)| format!("({risk}) {refusal}"))
        .collect();
    let (_, refusal) = found.swap_remove(first);
    if described.len() == 1 && !consent.is_given() {
        return Err(refusal);
    }
    Err(ApiError::Risks {
        name: refusal.name(),
        described,
        risks: risk::names(&(&risks | &accepted)),
    })
}

pub(super) fn risks_in(found: &Found) -> Risks {
    found.iter().map(|(risk, _)| *risk).collect()
}

/// The risk for which the state machine rejects `command`, whose flag is not set.
pub(super) fn placement_risk(
    state: &State,
    name: &RingName,
    command: RingCommand,
) -> Option<(Risk, ApiError)> {
    let request = Request {
        request_id: None,
        command: Command::Ring {
            ring: name.clone(),
            command,
        },
    };
    let rejection = state.check(&request).err()?;
    let risk = match rejection {
        Rejection::CarriesAll { .. } => Risk::EverySlot,
        Rejection::ZoneLost { .. }
        | Rejection::EmptiesZone { .. }
        | Rejection::TooFewZones { .. } => Risk::FewerZones,
        Rejection::TooFewNodes { .. } => Risk::FewerReplicas,
        Rejection::Replication(_) => Risk::WeakQuorums,
        _ => return None,
    };
    Some((risk, rejection.into()))
}

/// The risks of a change to the replication `to` that the state machine allows without a flag.
pub(super) fn replication_risks(state: &State, name: &RingName, to: Replication) -> Found {
    let Some(ring) = state.rings.get(name) else {
        return Found::new();
    };
    let from = layout::eventual_replication(ring);
    let mut found = Found::new();
    if to.rf == 1 && from.rf > 1 {
        let removal = match ring.auto_remove_ms {
            Some(_) => ", even if the ring has removed it automatically for being unreachable",
            None => "",
        };
        let effect = format!(
            "with rf 1 the ring deletes all but one replica of each slot, and then has no failover. A lost node's \
             data is gone{removal}"
        );
        found.push((Risk::FewerReplicas, ApiError::WeakensReplication(effect)));
    }
    if let (Ok(()), Err(error)) = (from.check(), to.check()) {
        let effect = error.to_string();
        found.push((Risk::WeakQuorums, ApiError::WeakensReplication(effect)));
    }
    found
}

fn new_replication(change: &Change) -> Option<Replication> {
    match change {
        Change::Replication { to, .. } => Some(*to),
        _ => None,
    }
}

fn change_of(command: &RingCommand) -> Option<&Change> {
    match command {
        RingCommand::Change { change, .. } => Some(change),
        _ => None,
    }
}

/// `command` with its change's flag set if `accepts` one of the risks that the flag stands for.
pub(super) fn with_flag(mut command: RingCommand, accepts: impl Fn(Risk) -> bool) -> RingCommand {
    let RingCommand::Change { change, .. } = &mut command else {
        return command;
    };
    let (flag, risks): (&mut bool, &[Risk]) = match change {
        Change::Join { accept, .. } => (accept, &[Risk::EverySlot, Risk::ForeignKeys]),
        Change::Replace { accept, .. } => (accept, &[Risk::ForeignKeys]),
        Change::Remove { removal, .. } => (&mut removal.accepts_zone_loss, &[Risk::FewerZones]),
        Change::Zone { accept, .. } => (accept, &[Risk::EverySlot]),
        Change::DrainZone { accept, .. } => (accept, &[Risk::FewerZones]),
        Change::Replication { accept, .. } => (accept, &[Risk::WeakQuorums]),
        Change::Drain { .. }
        | Change::Weight { .. }
        | Change::Pin { .. }
        | Change::Unpin { .. }
        | Change::Layout { .. } => return command,
    };
    *flag = risks.iter().copied().any(accepts);
    command
}

/// `command` with the flag and the marks that tell the leader what it may do while the change runs.
fn marked(admin: &Admin, name: &RingName, command: RingCommand, accepted: &Risks) -> RingCommand {
    let mut command = with_flag(command, |risk| accepted.contains(&risk));
    if !accepted.contains(&Risk::ForeignKeys) && foreign_keys::needs_mark(admin, name, &command) {
        command = RingCommand::KeepForeignKeys(command.into());
    }
    let may_drop_entries = admin.context.read_state(|state| {
        let ring = state.rings.get(name);
        ring.is_some_and(|ring| ring.capabilities().may_drop_entries)
    });
    if accepted.contains(&Risk::DroppedKeys) && may_drop_entries {
        command = RingCommand::AcceptUnreadable(command.into());
    }
    command
}
