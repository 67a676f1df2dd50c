//! Builds status responses for operators from the replicated state and the leader's in-memory state.

use std::{
    cmp::Ordering,
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
};

use annulus_membership::{
    Change, ChangePhase, ChangeRecord, Mode, NodeReport, PinKind, Reports, RingState, Spans,
    TransitionState, condition, external::Task, fold, proven_replicas, restart,
};
use annulus_proto::{convert, v1};
use annulus_ring::{Availability, Epoch, Member, NodeId, RingName, Slot, Step, place::Shortfall};

use super::{
    AffectedSlots, ListLimits, RingLoad, changes::span_messages, conditions, count,
    forwarding::Trouble, layout, moves,
};
use crate::{
    context::{Context, clock::whole_ms, view::RingView},
    health, hints,
};

/// The status of one ring. A follower omits the fields that only the leader knows.
pub(crate) fn ring(
    context: &Context,
    view: &RingView,
    limits: ListLimits,
    freshness: v1::Freshness,
) -> v1::RingStatus {
    let (state, name, ring, reports) = (&view.state, &view.name, view.ring(), view.reports());
    let now_ms = context.clock.now_ms();
    let recovery = context.recoveries.reason(state, name);
    let load = RingLoad::of(context, view);
    let wall_ms = context.node.wall_ms();
    let has_agents = ring.capabilities().has_agents;
    let shortfall = shortfall(view);
    let replication = ring.config.replication;
    let affected = AffectedSlots::of(view, now_ms, wall_ms);
    let found = reports.map(|reports| ring_conditions(view, reports, now_ms));
    // The deletion of old copies blocks no change, so its problems are only warnings.
    let (cleanup, blockers): (Vec<_>, Vec<_>) =
        found.iter().flatten().cloned().partition(|condition| {
            condition.is_reset()
                || condition.is_cleanup()
                || condition.is_missing_keys()
                || condition.code() == condition::Code::DrainedNodeDown
        });
    let waiting = hints::fill_all(&condition::sentences(&blockers), name.as_str());
    let mut removals = condition::stored_losses(ring, reports);
    removals.extend(condition::removal_notices(ring, wall_ms));
    let notices = reports.map_or_else(Vec::new, |reports| condition::store_notices(ring, reports));
    let mut warnings = condition::sentences(&removals);
    warnings.extend(hints::fill_all(&ring.warnings(&view.totals), name.as_str()));
    warnings.extend(hints::fill_all(
        &condition::sentences(&cleanup),
        name.as_str(),
    ));
    warnings.extend(
        ring.roster
            .keys()
            .filter_map(|node| Some(format!("node {node}: {}", reports?.problem(node)?.message))),
    );
    if ring.transition.is_none() && recovery.is_none() {
        // Primary rebalancing runs without a transition, so its wait reasons are shown as warnings.
        warnings.extend(waiting.clone());
        let computed = ring.founded && ring.chain.is_none() && !ring.config.strategy.is_slots();
        if computed
            && ring.capabilities().has_agents
            && reports.is_some_and(|reports| !reports.is_tidy(ring))
        {
            warnings.push("handovers to the layout's owners are still pending".to_owned());
        }
    }
    let listed = found
        .iter()
        .flat_map(|found| removals.iter().chain(&notices).chain(found));
    let max_spans = limits.spans_per_condition(listed.clone().count());
    let mut status = v1::RingStatus {
        ring: name.to_string(),
        generation: ring.generation.0,
        epoch: ring.epoch.0,
        layout_epoch: ring.layout_epoch.0,
        checksum: convert::checksum_bytes(ring.checksum),
        slot_bits: ring.config.slot_bits.into(),
        hash: ring.config.hash.to_string(),
        hash_tags: ring.config.hash_tags,
        seed: ring.config.seed,
        rf: replication.rf.into(),
        w: replication.w.into(),
        r: replication.r.into(),
        founded: ring.founded,
        nodes: nodes(view, reports, now_ms),
        changes: ring
            .changes
            .iter()
            .map(|(id, record)| change(id.0, record))
            .collect(),
        transition: ring
            .transition
            .as_ref()
            .map(|running| transition(view, running, waiting)),
        wave: ring.batches.first().map(|batch| v1::WaveStatus {
            id: batch.id.0,
            owner: batch.owner.to_string(),
            successor: batch.successor.to_string(),
            ranges: count(batch.slots.len()),
        }),
        short_ranges: shortfall.short,
        unspread_ranges: shortfall.unspread,
        warnings,
        freshness: Some(freshness),
        retained_copies: retained_copies(ring),
        watchers_at: context
            .publisher
            .watchers
            .by_epoch(name)
            .into_iter()
            .map(|(epoch, count)| v1::EpochCount {
                epoch: epoch.0,
                count,
            })
            .collect(),
        nodes_at: nodes_at(ring, reports),
        soak_ms: ring.config.soak_ms,
        grace_ms: ring.config.grace_ms,
        paused: ring.paused.as_ref().map(|control| control.reason.clone()),
        held: ring.held.as_ref().map(|control| control.reason.clone()),
        recovery,
        pins: pins(ring),
        kind: ring.mode().kind().to_string(),
        warm_up: (!ring.config.warm_up.is_none()).then(|| v1::WarmUp {
            limit_ms: Some(ring.config.warm_up.limit_ms()),
            hit_ratio_permille: ring
                .config
                .warm_up
                .hit_ratio_permille()
                .map_or(0, u32::from),
        }),
        serve_when_isolated: ring.config.serve_when_isolated,
        safety_window_ms: ring.config.safety_window_ms,
        exclusive: ring.mode() == Mode::Exclusive,
        suspect_ms: has_agents.then_some(ring.config.liveness.suspect_ms),
        down_ms: has_agents.then_some(ring.config.liveness.down_ms),
        auto_remove_ms: has_agents.then_some(ring.auto_remove_ms.unwrap_or(0)),
        self_service: has_agents.then_some(ring.sidecars.self_service),
        state_losses: ring
            .sidecars
            .losses
            .iter()
            .filter(|(_, loss)| loss.is_recent(wall_ms))
            .map(|(node, loss)| v1::StateLoss {
                node: node.to_string(),
                slots: loss.slots,
                removed: loss.is_removal,
                at_ms: loss.at_ms,
            })
            .collect(),
        open_hooks: connected(ring, reports, |report| report.service.has_open_hooks),
        unchecked_websockets: connected(ring, reports, |report| {
            report.service.has_unchecked_websockets
        }),
        projected: Some(projected(ring)),
        external: (!has_agents).then(|| moves::status(view, limits, now_ms, wall_ms)),
        balance: (has_agents || ring.balance.settings.by.is_some())
            .then(|| super::balance::status(name, ring, reports, now_ms, false)),
        batches: count(ring.batches.len()),
        // Use the starting epoch, which stays the same while a client waits for its conversion to
        // end.
        converting_since_epoch: ring
            .repartition
            .as_ref()
            .map(|repartition| repartition.begun)
            .or(ring.conversion.as_ref().map(|conversion| conversion.begun))
            .map_or(0, |begun| begun.0),
        repartition: super::repartition::status(name.as_str(), ring, reports, now_ms),
        converted_epoch: ring.converted.0,
        adoption: adoption(context, name, ring.epoch),
        layout: ring.config.strategy.name().to_owned(),
        tokens: layout::tokens(ring.config.strategy),
        transitions_left: layout::transitions_left(ring),
        node_load: load
            .nodes
            .into_iter()
            .map(|(node, load)| (node.into(), load))
            .collect(),
        keys_skew: load.keys,
        bytes_skew: load.bytes,
        requests_skew: load.requests,
        unavailable_ranges: Some(affected.unavailable),
        degraded_ranges: Some(affected.degraded),
        health: v1::Health::Unspecified.into(),
        conditions_known: found.is_some(),
        conditions: listed
            .map(|condition| conditions::message(condition, name, wall_ms, max_spans))
            .collect(),
    };
    if let Some(running) = &mut status.transition
        && let Some(activity) = context.streams.migration(name, now_ms)
    {
        running.bytes_per_second = has_agents.then_some(activity.bytes_per_second);
        running.idle_ms = Some(activity.idle_ms);
    }
    for node in &mut status.nodes {
        node.tls = NodeId::new(&node.node_id)
            .ok()
            .and_then(|id| context.streams.tls(name, &id));
    }
    if status.conditions_known {
        let published_ms = ring.published_at_ms;
        health::judge(
            &mut status,
            Some(health::Times {
                wall_ms,
                published_ms,
            }),
        );
    }
    status
}

/// A ring's conditions. Those about a maintenance agree with `ok-to-restart`, which costs O(slots x rf).
fn ring_conditions(view: &RingView, reports: &Reports, now_ms: u64) -> Vec<condition::Condition> {
    let ring = view.ring();
    let mut found = condition::conditions(&view.state, ring, &view.totals, reports, now_ms);
    let idle: BTreeSet<NodeId> = found
        .iter()
        .filter(|found| found.code() == condition::Code::NodeMaintenance && found.slot_count == 0)
        .filter_map(|found| found.node.clone())
        .collect();
    if !idle.is_empty()
        && let Ok(mut answer) = restart::assess(ring, reports, &idle, now_ms)
    {
        // `ok-to-restart` also refuses a node that may have the only copy of evicted keys.
        for keys in answer.keys_at_risk.iter().filter(|keys| keys.is_evicted) {
            for batch in &mut answer.batches {
                batch.retain(|node| *node != keys.node);
            }
        }
        for condition in &mut found {
            condition.apply_restart_check(&answer);
        }
    }
    found
}

/// The slots that lack replicas or zones. A ring that is not bootstrapped has no replica sets, and so has none.
pub(crate) fn shortfall(view: &RingView) -> Shortfall {
    let ring = view.ring();
    if ring.founded {
        view.totals.shortfall(ring)
    } else {
        Shortfall::default()
    }
}

/// How many outgoing replicas have yet to be deleted.
pub(crate) fn retained_copies(ring: &RingState) -> u32 {
    let retained = ring.retained.iter();
    count(
        retained
            .map(|copies| copies.kept.len() + copies.permitted.len())
            .sum(),
    )
}

/// The ring after its queued and running changes.
fn projected(ring: &RingState) -> v1::ProjectedRing {
    let expected = fold::after_queue(ring);
    let buckets: BTreeMap<&NodeId, usize> = expected.buckets.iter().zip(0..).collect();
    let mut members: Vec<_> = expected.members.iter().collect();
    members.sort_by_key(|(node, _)| buckets.get(*node).copied());
    let members = members
        .into_iter()
        .map(|(node, (zone, weight))| v1::ProjectedMember {
            node: node.to_string(),
            zone: zone.to_string(),
            weight: weight.get(),
        });
    v1::ProjectedRing {
        members: members.collect(),
        rf: expected.replication.rf.into(),
        w: expected.replication.w.into(),
        r: expected.replication.r.into(),
        layout: expected.strategy.name().to_owned(),
        tokens: layout::tokens(expected.strategy),
    }
}

/// How many of the most lagging watchers to show.
const MAX_SLOWEST_WATCHERS: usize = 10;
/// The most problems of watchers in a ring's status.
const MAX_PROBLEMS: usize = 100;

fn adoption(context: &Context, ring: &RingName, epoch: Epoch) -> Option<v1::Adoption> {
    let watchers = &context.publisher.watchers;
    let fork = watchers.fork(ring);
    let adoption = watchers.adoption(ring, epoch);
    let unresponsive = watchers.unresponsive(ring, epoch);
    if adoption.is_none() && fork.is_none() && unresponsive.is_empty() {
        return None;
    }
    let adoption = adoption.unwrap_or_default();
    let address =
        |remote: Option<SocketAddr>| remote.map_or_else(String::new, |remote| remote.to_string());
    let [after_50_ms, after_99_ms, after_100_ms] = adoption.after.map(|after| after.map(whole_ms));
    let slowest = watchers.slowest(ring, MAX_SLOWEST_WATCHERS).into_iter();
    let shown = slowest.map(|watcher| v1::Watcher {
        name: watcher.text,
        address: address(watcher.remote),
        applied: watcher.applied.0,
        open_ms: whole_ms(watcher.open),
        age_ms: watcher.age.map(whole_ms),
        reported_ms_ago: watcher.since_report.map(whole_ms),
    });
    Some(v1::Adoption {
        epoch: adoption.epoch.0,
        watchers: adoption.watchers,
        adopted: adoption.adopted,
        after_50_ms,
        after_99_ms,
        after_100_ms,
        slowest: shown.collect(),
        problems: watchers
            .problems(ring)
            .into_iter()
            .chain(unresponsive)
            .take(MAX_PROBLEMS)
            .collect(),
        fork: fork.map(|fork| v1::Fork {
            name: fork.text,
            address: address(fork.remote),
            held: Some(fork.held.into()),
            ago_ms: whole_ms(fork.at.elapsed()),
        }),
    })
}

fn pins(ring: &RingState) -> Vec<v1::PinStatus> {
    let status = |((node, kind), slots): ((&NodeId, PinKind), Spans)| v1::PinStatus {
        node: node.to_string(),
        owner: kind == PinKind::Owner,
        slots: span_messages(&slots),
    };
    ring.pins.by_node().into_iter().map(status).collect()
}

/// Counts members by adopted epoch. Epoch 0 counts those that have not reported to this leader.
pub(crate) fn adopted(ring: &RingState, reports: &Reports) -> BTreeMap<u64, u32> {
    let mut counts = BTreeMap::new();
    if !ring.capabilities().has_agents {
        return counts;
    }
    for member in ring.members.values() {
        let report = reports.node(&member.node_id);
        let report = report.filter(|report| report.incarnation == member.incarnation);
        *counts
            .entry(report.map_or(0, |report| report.adopted.0))
            .or_default() += 1;
    }
    counts
}

fn nodes_at(ring: &RingState, reports: Option<&Reports>) -> Vec<v1::EpochCount> {
    let counts = reports
        .map(|reports| adopted(ring, reports))
        .unwrap_or_default();
    counts
        .into_iter()
        .map(|(epoch, count)| v1::EpochCount { epoch, count })
        .collect()
}

/// The status of all registered nodes and members, sorted by ID.
fn nodes(view: &RingView, reports: Option<&Reports>, now_ms: u64) -> Vec<v1::NodeStatus> {
    let (ring, ring_time_ms) = (view.ring(), view.state.ring_time_ms);
    let left_ms = |node: &NodeId| {
        let maintenance = ring.maintenance.get(node)?;
        Some(maintenance.until_ms.saturating_sub(ring_time_ms))
    };
    let mut graces: BTreeMap<&NodeId, u64> = BTreeMap::new();
    for copies in ring
        .retained
        .iter()
        .filter(|copies| !copies.kept.is_empty())
    {
        let longest = graces.entry(&copies.node).or_default();
        *longest = copies
            .grace_left_ms(ring.config.grace_ms, ring_time_ms)
            .max(*longest);
    }
    let shares = view.totals.shares(ring);
    let probes = reports.filter(|_| ring.capabilities().has_movers);
    let probes = probes.map(|reports| &reports.movers.probes);
    let reports = reports.filter(|_| ring.capabilities().has_agents);
    let service = |node: &NodeId| Some(ring.registered(node)?.service.as_ref()?.to_string());
    let problem = |node: &NodeId| Some(reports?.problem(node)?.message.clone());
    let data_loss = |node: &NodeId| reports?.problem(node)?.data_loss.clone();
    let unactivated = super::move_task::unactivated(ring);
    let mut nodes: Vec<v1::NodeStatus> = ring
        .members
        .values()
        .map(|member| {
            let (replicas, owned) = shares.get(&member.node_id).copied().unwrap_or_default();
            v1::NodeStatus {
                node_id: member.node_id.to_string(),
                incarnation: member.incarnation.0,
                zone: member.zone.to_string(),
                weight: member.weight.get(),
                endpoint: member.endpoint.to_string(),
                service: service(&member.node_id),
                problem: problem(&member.node_id),
                data_loss: data_loss(&member.node_id),
                state: v1::MemberState::from(member.state).into(),
                availability: v1::Availability::from(member.availability).into(),
                member: true,
                replica_ranges: replicas,
                owned_ranges: owned,
                maintenance_left_ms: left_ms(&member.node_id),
                grace_left_ms: graces.get(&member.node_id).copied().filter(|ms| *ms > 0),
                store_reached: probes.map(|probes| probes.has_reached(member, now_ms)),
                unactivated: unactivated.contains(&member.node_id),
                ..v1::NodeStatus::default()
            }
        })
        .collect();
    let non_members = ring
        .roster
        .iter()
        .filter(|(node, _)| !ring.members.contains_key(*node));
    nodes.extend(non_members.filter_map(|(node, entry)| {
        let registered = entry.registered.as_ref()?;
        Some(v1::NodeStatus {
            node_id: node.to_string(),
            incarnation: registered.incarnation.0,
            zone: registered.zone.to_string(),
            weight: registered.weight.get(),
            endpoint: registered.endpoint.to_string(),
            service: service(node),
            problem: problem(node),
            ..v1::NodeStatus::default()
        })
    }));
    nodes.sort_by(|a, b| a.node_id.cmp(&b.node_id));
    if let Some(reports) = reports {
        for node in &mut nodes {
            let id = NodeId::new(&node.node_id).ok();
            let report = id.as_ref().and_then(|id| reports.node(id));
            let report = report.filter(|report| report.incarnation.0 == node.incarnation);
            node.ready = Some(report.is_some_and(|report| report.is_ready()));
            node.linked = Some(report.is_some_and(|report| report.linked));
            node.heard_ms_ago = report.map(|report| now_ms.saturating_sub(report.heard_ms));
            node.adopted_epoch = report.map(|report| report.adopted.0);
            let member = id.as_ref().and_then(|id| ring.members.get(id));
            node.recovering_left_ms =
                member.and_then(|member| reports.recovering_ms(&member.node_id, now_ms));
            node.word = member.map(|member| liveness(ring, reports, member, now_ms).to_owned());
        }
    }
    nodes
}

/// A member's liveness as operators see it.
pub(crate) fn liveness(
    ring: &RingState,
    reports: &Reports,
    member: &Member,
    now_ms: u64,
) -> &'static str {
    if ring.maintenance.contains_key(&member.node_id) {
        "maintenance"
    } else if !ring.capabilities().has_agents {
        match member.availability {
            Availability::Up => "up",
            Availability::Down => "down",
        }
    } else {
        reports.liveness_of(member, now_ms).as_str()
    }
}

pub(super) fn change(id: u64, record: &ChangeRecord) -> v1::ChangeStatus {
    let cold = record.cold.map(|cold| cold.to_string()).unwrap_or_default();
    let unreadable = record.unreadable_on.as_ref();
    let (state, reason) = match &record.phase {
        ChangePhase::Queued => (v1::ChangeState::Queued, String::new()),
        ChangePhase::Running(_) => (v1::ChangeState::Running, String::new()),
        ChangePhase::Done => (v1::ChangeState::Done, cold),
        ChangePhase::Aborted => (
            v1::ChangeState::Aborted,
            match unreadable.map(|node| hints::dropped_key(node, record.drop_cause)) {
                Some(cause) if cold.is_empty() => cause,
                Some(cause) => format!("{cause}; {cold}"),
                None => cold,
            },
        ),
        ChangePhase::Refused(rejection) => (
            v1::ChangeState::Refused,
            annulus_membership::advice::for_refused(record, rejection),
        ),
    };
    v1::ChangeStatus {
        id,
        kind: record.change.kind().to_owned(),
        node: record
            .change
            .node()
            .map(ToString::to_string)
            .unwrap_or_default(),
        about: record.change.about(),
        requested_by: record.by.as_str().to_owned(),
        replacement: match &record.change {
            Change::Replace { by, .. } => Some(by.to_string()),
            _ => None,
        },
        state: state.into(),
        reason,
        dropped: record
            .cold
            .unwrap_or_default()
            .reasons()
            .map(|(count, name, _)| (name.to_owned(), count))
            .collect(),
        accept_command: unreadable.and_then(|_| hints::accept_command(&record.change)),
    }
}

/// The connected nodes for whose report `holds` is true.
fn connected(
    ring: &RingState,
    reports: Option<&Reports>,
    holds: fn(&NodeReport) -> bool,
) -> Vec<String> {
    let nodes = ring.roster.keys().filter(|node| {
        let report = reports.and_then(|reports| reports.node(node));
        report.is_some_and(|report| report.linked && holds(report))
    });
    nodes.map(ToString::to_string).collect()
}

pub(super) fn transition(
    view: &RingView,
    running: &TransitionState,
    waiting_for: Vec<String>,
) -> v1::TransitionStatus {
    let (ring, progress) = (view.ring(), progress(view, running));
    v1::TransitionStatus {
        id: running.id.0,
        step: running.step.number().into(),
        changed_ranges: count(changed_slots(ring, running)),
        copies: progress.copies,
        copied: progress.copied,
        verified: progress.verified,
        copied_bytes: progress.copied_bytes,
        waiting_for,
        changes: running.changes.iter().map(|change| change.0).collect(),
        bytes_per_second: None,
        idle_ms: None,
        balances: running.balances,
    }
}

/// How many slots a transition changes, including those that have switched.
fn changed_slots(ring: &RingState, running: &TransitionState) -> usize {
    let round = ring.balance.rounds.back().filter(|_| running.balances);
    let at_start = round.map_or(running.origin.len(), |round| round.moves.slot_count());
    // An external ring counts a slot at each of its switches.
    let changed = running.target.len() + ring.external.switched as usize;
    at_start.max(changed).min(ring.slots.slot_count())
}

/// The copy progress of a transition.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Progress {
    /// Replicas to copy: one for each incoming replica of each slot.
    pub(crate) copies: u32,
    /// Replicas that are completely copied.
    pub(crate) copied: u32,
    /// Replicas whose digest matches the source's at the same cut.
    pub(crate) verified: u32,
    /// Payload copied so far, in bytes.
    pub(crate) copied_bytes: u64,
}

/// Counts a transition's copied and verified replicas. On a durable ring, the later steps imply both.
pub(crate) fn progress(view: &RingView, running: &TransitionState) -> Progress {
    let (ring, reports) = (view.ring(), view.reports());
    if ring.capabilities().has_movers {
        return move_progress(view);
    }
    let current_report = |node: &NodeId| -> Option<&NodeReport> {
        let report = reports?.node(node)?;
        let member = ring.members.get(node)?;
        (report.incarnation == member.incarnation).then_some(report)
    };
    let is_counting = matches!(running.step, Step::Copying | Step::CatchingUp);
    let counted = reports.filter(|_| is_counting);
    let counted = counted.and_then(|reports| proven_replicas(ring, running, reports));
    let (proven, copies) = counted.unwrap_or_else(|| {
        let incoming = |slot: &Slot| ring.sets(*slot).gainers().count();
        (0, count(running.target.keys().map(incoming).sum()))
    });
    let done_in = |step: Step| match running.step.cmp(&step) {
        Ordering::Less => 0,
        Ordering::Equal => proven,
        Ordering::Greater => copies,
    };
    let mut progress = Progress {
        copies,
        copied: done_in(Step::Copying),
        verified: done_in(Step::CatchingUp),
        copied_bytes: 0,
    };
    if !ring.capabilities().verifies_copies {
        let copies = reports.map(|reports| condition::cache_copies(ring, running, reports));
        (progress.copied, progress.verified) = (copies.unwrap_or_default().copied, 0);
    }
    if running.step != Step::FlippingBack {
        // On an exclusive ring, slots leave the target as they switch.
        let switched = count(changed_slots(ring, running) - running.target.len());
        progress.copies += switched;
        progress.copied += switched;
        progress.verified += switched;
    }
    for report in ring.members.keys().filter_map(current_report) {
        progress.copied_bytes += report.copied_bytes;
    }
    progress
}

/// The progress of an external ring. A replica counts as verified once it has switched, and a move that only changes
/// a slot's owner counts as one copy.
fn move_progress(view: &RingView) -> Progress {
    let ring = view.ring();
    let moves = ring.external.in_transition();
    let copied =
        moves.filter(|slot_move| slot_move.task.precedes_switch() && slot_move.task != Task::Copy);
    let copied = count(copied.map(|slot_move| slot_move.slots.len()).sum());
    let copies = ring.external.switched + view.totals.moves_left(ring);
    Progress {
        copies,
        copied: copies.min(ring.external.switched + copied),
        verified: ring.external.switched,
        copied_bytes: 0,
    }
}

/// The cluster status as this server sees it. `troubles` holds the servers' problems by ID.
pub(super) fn cluster(
    context: &Context,
    rings: Vec<v1::RingStatus>,
    freshness: v1::Freshness,
    mut troubles: BTreeMap<u64, Trouble>,
) -> v1::ClusterStatus {
    let standing = context.node.standing();
    if let Some(divergence) = context.node.shared().divergence() {
        let text = format!("has diverged: {divergence}");
        let trouble = Trouble {
            text,
            diverged: true,
            timed_out: false,
        };
        troubles.insert(standing.server_id, trouble);
    }
    let answered = context.node.answered();
    let cluster_id = context.read_state(|state| state.cluster_id);
    let leader = standing.leader.as_ref();
    let unknown_rings = context.recoveries.unknown_rings();
    v1::ClusterStatus {
        freshness: Some(freshness),
        cluster_id: cluster_id
            .map(|id| convert::id128_bytes(id.0))
            .unwrap_or_default(),
        leader_id: leader.map_or(0, |leader| leader.id),
        leader_endpoint: leader
            .map(|leader| leader.endpoint.clone())
            .unwrap_or_default(),
        term: standing.term,
        servers: standing
            .servers
            .iter()
            .map(|(id, server)| v1::cluster_status::Server {
                id: *id,
                endpoint: server.endpoint.clone(),
                voter: server.voter,
                matched_index: server.matched,
                heard_ms_ago: answered.get(id).copied().map(whole_ms),
                diverged: troubles.get(id).is_some_and(|trouble| trouble.diverged),
                probe_timed_out: Some(troubles.get(id).is_some_and(|trouble| trouble.timed_out)),
                trouble: troubles.remove(id).map(|trouble| trouble.text),
                tls: None,
            })
            .collect(),
        rings,
        unknown_rings: unknown_rings.iter().map(ToString::to_string).collect(),
        feature_level: context.node.shared().level().0,
        last_log_index: standing.last_log_index.unwrap_or(0),
        watchers: context.publisher.watchers.count(),
    }
}
