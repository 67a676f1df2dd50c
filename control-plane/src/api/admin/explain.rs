//! Explains where a key is stored and what moved it, how far a change has progressed, and why a replica
//! is still retained. Uses the state, the snapshot store and, on the leader, the nodes' reports.

use std::collections::BTreeSet;

use annulus_membership::{
    Change, ChangeId, ChangePhase, Kept, Rejection, RingState, change_waits, moved, why_kept,
};
use annulus_proto::{
    convert,
    snapshot_store::KeptList,
    v1::{self, explain_range_request::What},
};
use annulus_ring::{Handle, NodeId, RingName, Slot, TransitionId};

use super::{Admin, decode_stored, unknown_ring};
use crate::api::{
    balance, check_not_recovering,
    forwarding::{Call, Place, forward},
    known_slot, moves, show,
    status::ApiError,
};
use crate::hints;

pub(super) async fn range(
    admin: &Admin,
    call: &Call,
    request: v1::ExplainRangeRequest,
) -> Result<v1::ExplainRangeResponse, ApiError> {
    let name = convert::ring_name("ring", &request.ring)?;
    let what = convert::required("what", request.what)?;
    let freshness = admin.freshness(call, request.mode).await?;
    check_not_recovering(&admin.context, &name)?;
    let (now_ms, wall_ms) = (admin.context.clock.now_ms(), admin.context.node.wall_ms());
    let shared = admin.context.node.shared();
    let (view, hash, slot, lists, oldest) = shared.read(|state, snapshot_store| {
        let view = admin.context.view_in(state, &name);
        let view = view.ok_or_else(|| unknown_ring(&name))?;
        let ring = view.ring();
        let (hash, slot) = match &what {
            What::Key(key) => {
                let hashed = if ring.config.hash_tags {
                    annulus_ring::hash::hash_tag(key)
                } else {
                    &key[..]
                };
                let hash = ring.config.hash.hash(ring.config.seed, hashed);
                (Some(hash), Slot::of(hash, ring.config.slot_bits))
            }
            What::Slot(slot) => (None, known_slot(ring, "slot", *slot)?),
        };
        let lists = snapshot_store.lists(&name, slot);
        let oldest = snapshot_store
            .epochs(&name)
            .first()
            .map_or(0, |kept| kept.1.0);
        Ok::<_, ApiError>((view, hash, slot, lists, oldest))
    })?;
    let ring = view.ring();
    let sets = ring.sets(slot);
    let running = ring.transition.as_ref().filter(|_| sets.step.is_some());
    let list = |list: &[Handle]| {
        if running.is_some() {
            names(ring, list)
        } else {
            Vec::new()
        }
    };
    let placement = ring.placement();
    let token = placement.token_of(slot, ring.config.slot_bits);
    Ok(v1::ExplainRangeResponse {
        external: ring.capabilities().has_movers,
        moves: moves::of_slot(&view, slot, now_ms, wall_ms),
        freshness: Some(freshness),
        epoch: ring.epoch.0,
        hash,
        slot: slot.0,
        slot_bits: ring.config.slot_bits.into(),
        replicas: names(ring, sets.read_set()),
        reign: ring.reigns[slot.index()].0,
        last_change: ring.last_changes[slot.index()].0,
        transition: running.map(|running| running.id.0),
        step: sets.step.map_or(0, |step| step.number().into()),
        old_list: list(sets.old),
        new_list: list(sets.new),
        history: history(ring, slot, &lists),
        oldest_epoch: oldest,
        token: token.map(|(token, _)| token.0),
        token_node: token.map_or_else(String::new, |(_, node)| node.to_string()),
    })
}

pub(super) async fn change(
    admin: &Admin,
    call: &Call,
    request: v1::ExplainChangeRequest,
) -> Result<v1::ExplainChangeResponse, ApiError> {
    let name = convert::ring_name("ring", &request.ring)?;
    let (place, freshness) = admin.place(call, request.mode).await?;
    if let Place::Leader(leader) = place {
        return forward!(admin, call, leader.explain_change(request), Read);
    }
    let id = ChangeId(request.change_id);
    let now_ms = admin.context.clock.now_ms();
    let shared = admin.context.node.shared();
    let (view, first, end, began) = shared.read(|state, snapshot_store| {
        let view = admin.context.view_in(state, &name);
        let view = view.ok_or_else(|| unknown_ring(&name))?;
        let record = view.ring().changes.get(&id);
        let record = record.ok_or(Rejection::UnknownChange { change: id })?;
        let (first, end) = match record.transition {
            Some(transition) => snapshot_store.transition(&name, transition),
            None => (None, None),
        };
        let began = first.and_then(|epoch| snapshot_store.get(&name, epoch));
        Ok::<_, ApiError>((view, first, end, began))
    })?;
    let (ring, reports) = (view.ring(), view.reports());
    let record = &ring.changes[&id];
    let runs = matches!(record.phase, ChangePhase::Running(_));
    let running = ring.transition.as_ref().filter(|_| runs);
    let waits = reports.map(|reports| change_waits(&view.state, ring, reports, id, now_ms));
    let mut answer = v1::ExplainChangeResponse {
        freshness: Some(freshness),
        change: Some(show::change(id.0, record)),
        transition: record.transition.map(|transition| transition.0),
        together_with: together(ring, record.transition, id),
        // The response lists the wait reasons once, under the change, so omit them from the transition.
        running: running.map(|running| show::transition(&view, running, Vec::new())),
        moves: Vec::new(),
        first_epoch: first.map(|epoch| epoch.0),
        end_epoch: end.map(|epoch| epoch.0),
        behind: behind(ring, id, &record.phase),
        waiting_for: hints::fill_all(&waits.unwrap_or_default(), name.as_str()),
    };
    let nodes = nodes_of(&record.change);
    drop(view);
    // The transition's first snapshot holds both the old and the new replica sets.
    if let Some(bytes) = began {
        answer.moves = moves(&name, &bytes, &nodes);
    }
    Ok(answer)
}

pub(super) async fn retained(
    admin: &Admin,
    call: &Call,
    request: v1::WhyKeptRequest,
) -> Result<v1::WhyKeptResponse, ApiError> {
    let name = convert::ring_name("ring", &request.ring)?;
    let node = request.node.as_deref();
    let node = node
        .map(|node| convert::node_id("node", node))
        .transpose()?;
    let (place, freshness) = admin.place(call, request.mode).await?;
    if let Place::Leader(leader) = place {
        return forward!(admin, call, leader.why_kept(request), Read);
    }
    let view = admin.view(&name)?;
    let ring = view.ring();
    let slot = request
        .slot
        .map(|slot| known_slot(ring, "slot", slot))
        .transpose()?;
    // A follower has no reports, so a local read shows every member as disconnected.
    let no_reports = annulus_membership::Reports::default();
    let reports = view.reports().unwrap_or(&no_reports);
    let copies = why_kept(&view.state, ring, reports, node.as_ref(), slot);
    let external = ring.capabilities().has_movers;
    Ok(v1::WhyKeptResponse {
        freshness: Some(freshness),
        copies: copies
            .into_iter()
            .map(|copies| kept(copies, &name, external))
            .collect(),
    })
}

fn names(ring: &RingState, list: &[Handle]) -> Vec<String> {
    let members = list.iter().filter_map(|handle| ring.by_handle(*handle));
    members.map(|member| member.node_id.to_string()).collect()
}

/// A slot's past replica sets and the event that produced each, as far back as the snapshot store goes.
fn history(ring: &RingState, slot: Slot, lists: &[KeptList]) -> Vec<v1::RangeEvent> {
    let mut before: Option<&KeptList> = None;
    let mut events = Vec::new();
    for kept in lists {
        let (cause, transition) = cause(before, kept);
        let was = before.replace(kept);
        // Skip the empty replica set that a slot has before the ring is bootstrapped.
        if kept.nodes.is_empty() && was.is_none() {
            continue;
        }
        events.push(v1::RangeEvent {
            generation: kept.generation.0,
            epoch: kept.epoch.0,
            created_at_ms: kept.created_at_ms,
            replicas: kept.nodes.iter().map(ToString::to_string).collect(),
            cause: cause.into(),
            transition: transition.map(|transition| transition.0),
            changes: changes_of(ring, transition),
            balance: ring
                .balance
                .cause(slot, kept.epoch)
                .filter(|_| kept.generation == ring.generation)
                .map(|(round, transfer)| balance::transfer(round, transfer)),
        });
    }
    events
}

fn cause(before: Option<&KeptList>, kept: &KeptList) -> (v1::RangeCause, Option<TransitionId>) {
    let Some(before) = before else {
        return (v1::RangeCause::OldestKept, None);
    };
    if before.nodes.is_empty() {
        return (v1::RangeCause::Founded, None);
    }
    let set = |list: &KeptList| list.nodes.iter().cloned().collect::<BTreeSet<NodeId>>();
    if set(before) == set(kept) {
        (v1::RangeCause::HandOver, kept.transition)
    } else {
        (v1::RangeCause::Transition, kept.transition_before)
    }
}

/// The changes that `transition` carries out. Empty without a transition.
fn changes_of(ring: &RingState, transition: Option<TransitionId>) -> Vec<v1::ChangeStatus> {
    ring.changes
        .iter()
        .filter(|(_, record)| transition.is_some() && record.transition == transition)
        .map(|(id, record)| show::change(id.0, record))
        .collect()
}

/// The IDs of the other changes that share a transition with change `id`.
fn together(ring: &RingState, transition: Option<TransitionId>, id: ChangeId) -> Vec<u64> {
    let changes = changes_of(ring, transition).into_iter();
    let ids = changes.map(|change| change.id);
    ids.filter(|other| *other != id.0).collect()
}

/// The changes ahead of a queued change: those that are running or were queued earlier.
fn behind(ring: &RingState, id: ChangeId, phase: &ChangePhase) -> Vec<u64> {
    if *phase != ChangePhase::Queued {
        return Vec::new();
    }
    ring.changes
        .iter()
        .filter(|(other, record)| match record.phase {
            ChangePhase::Running(_) => true,
            ChangePhase::Queued => **other < id,
            ChangePhase::Done | ChangePhase::Aborted | ChangePhase::Refused(_) => false,
        })
        .map(|(other, _)| other.0)
        .collect()
}

fn nodes_of(change: &Change) -> Vec<NodeId> {
    let mut nodes: Vec<NodeId> = change.node().into_iter().cloned().collect();
    let joiner = change
        .joiner()
        .filter(|joiner| !nodes.contains(joiner))
        .cloned();
    nodes.extend(joiner);
    nodes
}

fn moves(name: &RingName, bytes: &v1::SnapshotBytes, nodes: &[NodeId]) -> Vec<v1::NodeMoves> {
    let Some(snapshot) = decode_stored(name, bytes) else {
        return Vec::new();
    };
    let Some(transition) = &snapshot.transition else {
        return Vec::new();
    };
    let of = |node: &NodeId| {
        let handle = snapshot.member(node)?.handle;
        let target = transition
            .target
            .iter()
            .map(|change| (change.slot, &change.to));
        let moved = moved(&snapshot.layout.slots, target, handle);
        Some(v1::NodeMoves {
            node: node.to_string(),
            gained: moved.gained,
            lost: moved.lost,
            handed_over: moved.handed_over,
            taken_over: moved.taken_over,
        })
    };
    nodes.iter().filter_map(of).collect()
}

fn kept(kept: Kept, ring: &RingName, external: bool) -> v1::KeptCopies {
    v1::KeptCopies {
        external,
        node: kept.node.to_string(),
        session: kept.session.0,
        since_epoch: kept.since_epoch.0,
        age_ms: kept.age_ms,
        grace_left_ms: kept.grace_left_ms,
        kept: kept.kept,
        permitted: kept.permitted,
        waits: kept
            .waits
            .into_iter()
            .map(|(lack, ranges)| v1::KeptFor {
                name: lack.name().to_owned(),
                words: hints::fill(&lack.words(), ring.as_str()),
                ranges,
            })
            .collect(),
    }
}
