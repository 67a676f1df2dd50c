//! Decides the response to an agent's handshake.

use annulus_ring::{Incarnation, NodeId, Weight, Zone};

use crate::model::{Birth, Registered, Registration, Rejection, RingCommand, RingState};

/// The decoded first message of an agent's handshake.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Hello {
    /// The node's ID, data-directory ID and configuration.
    pub registration: Registration,
    /// The incarnation that the node has stored; 0 if it has none yet.
    pub incarnation: Incarnation,
    /// Whether the node's directory holds no records.
    pub empty: bool,
}

impl Hello {
    /// Whether the handshake comes from the registered directory with this ID and incarnation.
    pub(crate) fn is_from(&self, birth: Birth, incarnation: Incarnation) -> bool {
        birth == self.registration.birth
            || (birth == Birth::UNKNOWN && incarnation == self.incarnation)
    }
}

/// The leader's decision on a handshake.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum HandshakeAction {
    /// Accept the control stream.
    Welcome {
        /// The node's incarnation.
        incarnation: Incarnation,
        /// Whether the node must stop using its data, which no slot depends on, and create a new
        /// data-directory ID.
        discard: bool,
    },
    /// Propose this command, then evaluate the handshake again.
    Propose(RingCommand),
    /// Refuse the agent. Retrying will not help until an operator intervenes.
    Refuse(Rejection),
}

/// Checks a handshake against the ring's registered nodes. Do not call it for a ring in recovery, whose
/// registrations are outdated.
#[must_use]
pub fn handshake(ring: &RingState, hello: &Hello) -> HandshakeAction {
    let reported = &hello.registration;
    let node = &reported.node;
    let entry = ring.roster.get(node);
    let current = entry.and_then(|entry| entry.registered.as_ref());
    if ring.is_force_removed(node) {
        return HandshakeAction::Refuse(Rejection::TakenForDead { node: node.clone() });
    }
    if let Some(current) =
        current.filter(|current| hello.is_from(current.birth, current.incarnation))
    {
        if let Err(rejection) = check_settings(ring, current, reported) {
            return HandshakeAction::Refuse(rejection);
        }
        let unassigned = Incarnation(0);
        if hello.incarnation != unassigned && hello.incarnation != current.incarnation {
            return HandshakeAction::Refuse(Rejection::WrongIncarnation {
                node: node.clone(),
                expected: current.incarnation,
                found: hello.incarnation,
            });
        }
        // The directory ID matches but the data is gone, so the node must not count as a replica.
        let holds = ring.founded && ring.members.contains_key(node) && !current.rebuilding;
        if hello.empty && holds && has_data(ring, node) && hello.incarnation == unassigned {
            return HandshakeAction::Refuse(Rejection::EmptiedDirectory {
                node: node.clone(),
                endpoint: current.endpoint.clone(),
            });
        }
        if current.lost {
            return HandshakeAction::Propose(RingCommand::CancelRebuild { node: node.clone() });
        }
        if current.endpoint != reported.endpoint {
            return HandshakeAction::Propose(RingCommand::SetEndpoint {
                node: node.clone(),
                incarnation: current.incarnation,
                endpoint: reported.endpoint.clone(),
            });
        }
        return HandshakeAction::Welcome {
            incarnation: current.incarnation,
            discard: false,
        };
    }
    let mut directories = entry.into_iter().flat_map(|entry| &entry.births);
    if let Some(known) = directories.find(|known| hello.is_from(known.birth, known.incarnation)) {
        if known.aborted {
            return HandshakeAction::Welcome {
                incarnation: known.incarnation,
                discard: true,
            };
        }
        return HandshakeAction::Refuse(Rejection::RemovedIncarnation {
            node: node.clone(),
            incarnation: known.incarnation,
        });
    }
    if let Some(member) = ring.members.get(node) {
        if !hello.empty && current.is_some_and(|current| current.lost) {
            return HandshakeAction::Refuse(Rejection::ForeignData { node: node.clone() });
        }
        if let Some(lost) = current.filter(|current| current.lost) {
            return match check_settings(ring, lost, reported) {
                // A restore lost this directory's registration. It must forget that incarnation, or it
                // would be refused under the next one.
                Ok(()) if !hello.incarnation.is_zero() => HandshakeAction::Welcome {
                    incarnation: hello.incarnation,
                    discard: true,
                },
                Ok(()) => HandshakeAction::Propose(RingCommand::Register(reported.clone())),
                Err(rejection) => HandshakeAction::Refuse(rejection),
            };
        }
        return HandshakeAction::Refuse(Rejection::EmptiedDirectory {
            node: node.clone(),
            endpoint: member.endpoint.clone(),
        });
    }
    if !hello.empty {
        return HandshakeAction::Refuse(Rejection::ForeignData { node: node.clone() });
    }
    if !hello.incarnation.is_zero() && hello.incarnation <= ring.incarnation_floor {
        // The node's registration was forgotten or lost. It holds no data, so it can register again.
        return HandshakeAction::Welcome {
            incarnation: hello.incarnation,
            discard: true,
        };
    }
    HandshakeAction::Propose(RingCommand::Register(reported.clone()))
}

/// An agent keeps its configured zone and weight until its file is edited, so both the old and the new
/// values pass after an operator has changed them.
fn check_settings(
    ring: &RingState,
    current: &Registered,
    reported: &Registration,
) -> Result<(), Rejection> {
    let differs = |what: &str, registered: String, found: String| {
        Err(Rejection::FactsDiffer {
            node: reported.node.clone(),
            what: what.to_owned(),
            registered,
            found,
        })
    };
    let (zones, weights) = accepted_zones_and_weights(ring, current, &reported.node);
    if !zones.contains(&&reported.zone) {
        return differs("zone", current.zone.to_string(), reported.zone.to_string());
    }
    if !weights.contains(&reported.weight) {
        let (registered, found) = (current.weight, reported.weight);
        return differs("weight", registered.to_string(), found.to_string());
    }
    Ok(())
}

/// The zones and weights that a member's handshake may report: the current ones, previous ones, and those
/// that the running transition sets.
fn accepted_zones_and_weights<'a>(
    ring: &'a RingState,
    current: &'a Registered,
    node: &NodeId,
) -> (Vec<&'a Zone>, Vec<Weight>) {
    let mut zones: Vec<_> = current.former_zones.iter().collect();
    let mut weights = current.former_weights.clone();
    zones.push(&current.zone);
    weights.push(current.weight);
    if let Some(transition) = &ring.transition {
        zones.extend(transition.afterwards.zones.get(node));
        weights.extend(transition.weights.get(node));
    }
    (zones, weights)
}

fn has_data(ring: &RingState, node: &NodeId) -> bool {
    let mut lists = ring.slots.slots().map(|slot| ring.slots.list(slot));
    let handle = ring.handle(node);
    handle.is_some_and(|handle| lists.any(|list| list.contains(&handle)))
}
