//! Bootstrapping a ring: all initial members become `active` in one epoch. It can happen only once.

use std::collections::{BTreeMap, BTreeSet};

use annulus_ring::{
    Candidate, MemberState, NodeId, RingName, SlotChange, Strategy, Zone, place::Rules,
};

use super::Decision;
use crate::{
    model::{Change, ChangePhase, ChangeRecord, Event, Founder, Rejection, RingState},
    rules::{fold, strategy, target},
};

pub(super) fn decide(
    name: &RingName,
    ring: &RingState,
    founders: &[Founder],
    accept: bool,
    lists: &[SlotChange],
) -> Result<Decision, Rejection> {
    if ring.founded {
        return Err(Rejection::AlreadyFounded { ring: name.clone() });
    }
    let (mut nodes, mut buckets) = (BTreeSet::new(), Vec::new());
    for founder in founders {
        let current = ring
            .registered(&founder.node)
            .ok_or_else(|| Rejection::NotRegistered {
                node: founder.node.clone(),
            })?;
        if current.incarnation != founder.incarnation {
            return Err(Rejection::FounderChanged {
                node: founder.node.clone(),
                incarnation: founder.incarnation,
            });
        }
        if nodes.insert(founder.node.clone()) && ring.config.strategy == Strategy::Jump {
            buckets.push(founder.node.clone());
        }
    }
    if nodes.is_empty() {
        return Err(Rejection::NoFounders);
    }
    let members = fold::new_members(ring, &nodes, MemberState::Active);
    let mut endpoints = BTreeMap::new();
    for member in &members {
        if let Some(by) = endpoints.insert(&member.endpoint, &member.node_id) {
            return Err(Rejection::EndpointTaken {
                node: member.node_id.clone(),
                endpoint: member.endpoint.clone(),
                by: by.clone(),
            });
        }
    }
    let weighted: Vec<_> = members
        .iter()
        .filter(|member| member.weight.get() > 0)
        .collect();
    if weighted.is_empty() {
        return Err(Rejection::NoWeight);
    }
    let rf = ring.config.replication.rf;
    let zones: BTreeSet<&Zone> = weighted.iter().map(|member| &member.zone).collect();
    let config = &ring.config;
    strategy::check(config, members.iter().map(|member| member.weight))?;
    let mut notes = Vec::new();
    if !config.strategy.is_slots() {
        notes.extend(strategy::too_few_slots(
            ring,
            config.strategy,
            config.slot_bits,
            weighted.len(),
        ));
    }
    if weighted.len() < usize::from(rf) {
        if !accept {
            return Err(Rejection::TooFewNodes {
                found: weighted.len(),
                rf,
            });
        }
        notes.push(format!(
            "bootstrapped with {} node(s) for rf {rf}: every slot is under-replicated until more \
             nodes join",
            weighted.len()
        ));
    }
    if zones.len() < usize::from(rf) {
        if !accept {
            return Err(Rejection::TooFewZones {
                found: zones.len(),
                rf,
            });
        }
        notes.push(format!(
            "{} zone(s) for rf {rf}: a zone failure may lose several replicas of a slot",
            zones.len()
        ));
    }
    let candidates: Vec<Candidate> = members.iter().map(Candidate::from).collect();
    target::check(ring, &candidates, &Rules::default(), (false, false), lists)?;
    let changes = ring
        .changes
        .iter()
        .filter(|(_, record)| record.phase == ChangePhase::Queued)
        .filter(|(_, record)| {
            matches!(&record.change, Change::Join { node, .. } if nodes.contains(node))
        })
        .map(|(id, _)| *id)
        .collect();
    let events = vec![Event::Founded {
        members,
        target: lists.to_vec(),
        buckets,
        changes,
    }];
    Ok(Decision { events, notes })
}

/// The nodes whose joins were queued before the bootstrap, in the order of their joins.
pub(crate) fn collected(ring: &RingState) -> Vec<NodeId> {
    let joiner = |record: &ChangeRecord| match (&record.phase, &record.change) {
        (ChangePhase::Queued, Change::Join { node, .. }) => Some(node.clone()),
        _ => None,
    };
    ring.changes.values().filter_map(joiner).collect()
}
