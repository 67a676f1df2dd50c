//! Decides the response to an agent's handshake.

use annulus_ring::{Incarnation, NodeId, Weight, Zone};

use crate::{Birth, Registered, Registration, Rejection, RingCommand, RingState};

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
    /// Whether this is the directory of a roster record.
    pub(crate) fn is_from(&self, birth: Birth, incarnation: Incarnation) -> bool {
        birth == self.registration.birth
            || (birth == Birth::UNKNOWN && incarnation == self.incarnation)
    }
}

/// The leader's decision on a handshake.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Greeting {
    /// Accept the control stream.
    Welcome {
        /// The node's incarnation.
        incarnation: Incarnation,
        /// Whether the node must set aside its data, which no slot depends on, and create a new
        /// data-directory ID.
        discard: bool,
    },
    /// Propose this command, then evaluate the handshake again.
    Propose(RingCommand),
    /// Refuse the agent. Retrying will not help until an operator intervenes.
    Refuse(Rejection),
}

/// Checks a handshake against the roster. Do not call it for a ring in recovery, whose roster is
/// outdated.
#[must_use]
pub fn greet(ring: &RingState, hello: &Hello) -> Greeting {
    let said = &hello.registration;
    let node = &said.node;
    let entry = ring.roster.get(node);
    let living = entry.and_then(|entry| entry.registered.as_ref());
    if ring.buried(node) {
        return Greeting::Refuse(Rejection::TakenForDead { node: node.clone() });
    }
    if let Some(living) = living.filter(|living| hello.is_from(living.birth, living.incarnation)) {
        let differs = |what: &str, registered: String, found: String| {
            Greeting::Refuse(Rejection::FactsDiffer {
                node: node.clone(),
                what: what.to_owned(),
                registered,
                found,
            })
        };
        // An agent keeps its configured zone and weight until its file is edited, so accept both the old
        // and the new values after an operator has changed them.
        let (zones, weights) = known_facts(ring, living, node);
        if !zones.contains(&&said.zone) {
            return differs("zone", living.zone.to_string(), said.zone.to_string());
        }
        if !weights.contains(&said.weight) {
            return differs("weight", living.weight.to_string(), said.weight.to_string());
        }
        let never_told = Incarnation(0);
        if hello.incarnation != never_told && hello.incarnation != living.incarnation {
            return Greeting::Refuse(Rejection::WrongIncarnation {
                node: node.clone(),
                expected: living.incarnation,
                found: hello.incarnation,
            });
        }
        // The directory ID matches but the data is gone, so the node must not count as a replica.
        let holds = ring.founded && ring.members.contains_key(node);
        if hello.empty && holds && has_data(ring, node) && hello.incarnation == never_told {
            return Greeting::Refuse(Rejection::EmptiedDirectory {
                node: node.clone(),
                endpoint: living.endpoint.clone(),
            });
        }
        if living.endpoint != said.endpoint {
            return Greeting::Propose(RingCommand::SetEndpoint {
                node: node.clone(),
                incarnation: living.incarnation,
                endpoint: said.endpoint.clone(),
            });
        }
        return Greeting::Welcome {
            incarnation: living.incarnation,
            discard: false,
        };
    }
    let known = entry.and_then(|entry| {
        entry
            .births
            .iter()
            .find(|known| hello.is_from(known.birth, known.incarnation))
    });
    if let Some(known) = known {
        if known.aborted {
            return Greeting::Welcome {
                incarnation: known.incarnation,
                discard: true,
            };
        }
        return Greeting::Refuse(Rejection::RemovedIncarnation {
            node: node.clone(),
            incarnation: known.incarnation,
        });
    }
    if let Some(member) = ring.members.get(node) {
        return Greeting::Refuse(Rejection::EmptiedDirectory {
            node: node.clone(),
            endpoint: member.endpoint.clone(),
        });
    }
    if !hello.empty {
        return Greeting::Refuse(Rejection::ForeignData { node: node.clone() });
    }
    if !hello.incarnation.is_zero() && hello.incarnation <= ring.incarnation_floor {
        // Its registration was forgotten or lost. It holds nothing, so it can start over.
        return Greeting::Welcome {
            incarnation: hello.incarnation,
            discard: true,
        };
    }
    Greeting::Propose(RingCommand::Register(said.clone()))
}

/// The zones and weights that a member's handshake may report: the current ones, previous ones, and those
/// that the running transition sets.
fn known_facts<'a>(
    ring: &'a RingState,
    living: &'a Registered,
    node: &NodeId,
) -> (Vec<&'a Zone>, Vec<Weight>) {
    let mut zones: Vec<_> = living.former_zones.iter().collect();
    let mut weights = living.former_weights.clone();
    zones.push(&living.zone);
    weights.push(living.weight);
    if let Some(transition) = &ring.transition {
        zones.extend(transition.afterwards.zones.get(node));
        weights.extend(transition.weights.get(node));
    }
    (zones, weights)
}

fn has_data(ring: &RingState, node: &NodeId) -> bool {
    ring.members.get(node).is_some_and(|member| {
        ring.slots
            .slots()
            .any(|slot| ring.slots.list(slot).contains(&member.handle))
    })
}
