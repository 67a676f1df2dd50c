//! What the leader wants of each data node, and what a change waits for, in words.

use std::collections::BTreeMap;

use annulus_ring::{Availability, Epoch, Handle, Member, NodeId, Position, SessionId, Slot, Step};

use crate::{
    NodeReport, Reports, RingState, State, TransitionState, Wave, WaveId, Word,
    burial::{self, drained},
    cache::warm_up_left_ms,
    conversion,
    decide::{leaving_owners, soak_left_ms},
    due::{Missing, auto_remove, current, failover, gather, unverified_joiners},
    evidence::Proof,
    repartition, single, window,
};

/// How many running batches a status names.
const LISTED_BATCHES: usize = 3;

/// The whole wanted set for one node; what follows from the snapshot itself is not repeated.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Directive {
    /// Every member has adopted at least this epoch; as of the leader's last look.
    pub everyone_adopted: Epoch,
    /// All running batches that this node takes part in, oldest first.
    pub waves: Vec<WaveOrder>,
    /// A batch up to this ID that `waves` omits is over, or does not involve this node. 0 at a
    /// feature level without concurrent batches.
    pub last_wave: WaveId,
    /// Waves up to this one are over.
    pub waves_over: WaveId,
    /// As gainer: merge up to J.
    pub joint: Vec<(Slot, Position)>,
    /// Compare these live copies with their owner's.
    pub verify: Vec<Slot>,
    /// Copies that may be deleted.
    pub permits: Vec<(SessionId, Vec<Slot>)>,
    /// Copy nothing for now; writes and repairs go on.
    pub paused: bool,
    /// The age at which an owner may collect a tombstone, in ms; `None` if it must collect none.
    pub tombstone_grace_ms: Option<u64>,
}

/// One node's part in a running batch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WaveOrder {
    /// The batch.
    pub wave: Wave,
    /// For the successor of a handover: F of each slot, once the owner has sealed.
    pub sealed: Vec<Position>,
    /// For the successor of a failover, once enough replicas have fenced the owner: the other nodes
    /// whose tails it must store. Empty if the successor alone is enough.
    pub tails: Option<Vec<NodeId>>,
}

/// What `node` should do, besides what its view tells it. O(its own ranges + log members) while nobody is
/// silent; whoever asks first in an epoch pays for all.
#[must_use]
pub fn directive(
    state: &State,
    ring: &RingState,
    reports: &mut Reports,
    node: &NodeId,
) -> Directive {
    if reports.chores().epoch() != ring.epoch {
        reports.see_chores(state, ring);
    }
    reports.batches.index(ring);
    let (reports, chores) = (&*reports, reports.chores());
    let own = ring.members.get(node).map(|member| member.handle);
    // A cache's wave asks nothing of nodes: no seal, no F.
    let sealing = own.filter(|_| !ring.config.is_cache());
    let ids = sealing.map_or(&[][..], |own| reports.batches.of(own));
    let waves = ids.iter().map(|id| {
        let wave = &ring.waves[id];
        let succeeds = wave.successor == *node;
        let owner = current(ring, reports, &wave.owner).filter(|_| succeeds);
        WaveOrder {
            wave: wave.clone(),
            sealed: owner
                .and_then(|report| report.sealed.get(id))
                .cloned()
                .unwrap_or_default(),
            tails: wave
                .intent
                .filter(|_| succeeds)
                .and_then(|_| failover::tails(ring, reports, wave)),
        }
    });
    let waves_over = ring
        .waves
        .first()
        .map_or(ring.last_wave, |oldest| WaveId(oldest.id.0 - 1));
    let concurrent = state.rules().concurrent_batches;
    let collects = state.rules().collects_tombstones
        && !ring.config.is_cache()
        && ring.paused.is_none()
        && ring.held.is_none()
        && ring.repartition.is_none();
    Directive {
        tombstone_grace_ms: collects.then_some(ring.config.grace_ms),
        everyone_adopted: reports.everyone_adopted(),
        waves: waves.collect(),
        last_wave: if concurrent {
            ring.last_wave
        } else {
            WaveId(0)
        },
        waves_over,
        joint: own.map_or_else(Vec::new, |own| joint(ring, reports, chores.joint(own))),
        verify: own.map_or(&[][..], |own| chores.verify(own)).to_vec(),
        permits: chores.permits(node).to_vec(),
        paused: ring.paused.is_some(),
    }
}

/// J of these ranges, as far as their owners said it in the present reign.
fn joint(ring: &RingState, reports: &Reports, gained: &[Slot]) -> Vec<(Slot, Position)> {
    let Some(transition) = &ring.transition else {
        return Vec::new();
    };
    let session = transition.session();
    let said = gained.iter().filter_map(|slot| {
        let owner = ring.by_handle(*ring.slots.list(*slot).first()?)?;
        let report = current(ring, reports, &owner.node_id)?;
        let joint = report.slots.get(&(session, *slot))?.joint?;
        (joint.reign == ring.reigns[slot.index()]).then_some((*slot, joint))
    });
    said.collect()
}

/// What the ring waits for: one sentence each, with the command that would help where one would.
/// Empty when nothing is waited for.
#[must_use]
pub fn waiting_for(state: &State, ring: &RingState, reports: &Reports, now_ms: u64) -> Vec<String> {
    if let Some(recovery) = &ring.recovery {
        return vec![format!(
            "the ring is in recovery ({}); see `annulus ring recover RING`",
            recovery.reason
        )];
    }
    let mut sentences = Vec::new();
    if let Some(brake) = &ring.paused {
        sentences.push(format!(
            "movement is paused ({}); continue with `annulus ring resume RING`",
            brake.reason
        ));
    }
    if let Some(running) = &ring.repartition {
        let done = repartition::summary(ring, running, Some(reports));
        sentences.push(format!(
            "the ring is changing to hash {} with seed {}: {}, {}% copied, {}% verified",
            running.hash,
            running.seed,
            done.phase.replace('_', " "),
            done.copied_percent,
            done.verified_percent
        ));
        sentences.extend(repartition::obstacles(ring, reports, now_ms));
    }
    if let Some(running) = &ring.conversion {
        let owing = conversion::gather(ring, running, reports).1;
        let nodes: Vec<&str> = owing.iter().map(|gap| gap.node.as_str()).collect();
        let seconds = conversion::CONVERSION_BUDGET_MS / 1000;
        sentences.push(match nodes[..] {
            [] => "the ring is being converted".to_owned(),
            [..] => format!(
                "the ring is being converted: waiting for {} to stop serving; the conversion is \
                 canceled after {seconds} s",
                nodes.join(", ")
            ),
        });
    }
    if ring.chain.is_some()
        && ring.transition.is_none()
        && let Some(node) = crate::chain::blocker(ring)
    {
        sentences.push(if is_running(reports, node, now_ms) {
            format!("the next transition waits for {node} to be marked up")
        } else {
            format!(
                "the next transition waits for {node}, which is down; restart it, or run \
                 `annulus node remove RING {node} --dead`"
            )
        });
    }
    if let Some(brake) = &ring.held {
        sentences.push(format!(
            "deletion is on hold ({}); release the hold with `annulus ring unhold RING`",
            brake.reason
        ));
    }
    for (node, maintenance) in &ring.maintenance {
        let left_ms = maintenance.until_ms.saturating_sub(state.ring_time_ms);
        let owned = owned(ring, node);
        let what = if owned > 0 {
            format!("it still has {owned} slot(s) to hand over")
        } else {
            "it owns nothing and can be stopped".to_owned()
        };
        sentences.push(format!(
            "{node} is in maintenance for another {} s: {what}; end maintenance with \
             `annulus node maintain RING {node} --end`",
            left_ms.div_ceil(1000)
        ));
    }
    if ring.auto_remove_ms.is_some() && auto_remove::frozen(ring) {
        sentences.push(
            "automatic removal is suspended because too many members are down; check the network, \
             then remove each dead node with `annulus node remove RING NODE --dead`"
                .to_owned(),
        );
    }
    for node in ring.members.keys() {
        let lost = current(ring, reports, node).map_or(0, |report| report.unheld);
        if lost > 0 {
            sentences.push(format!(
                "{node} lost the data of {lost} assigned slot(s) and does not serve them; restore \
                 its disk or check its log"
            ));
        }
        sentences.extend(reports.unreachable(node));
        sentences.extend(recovering(reports, node, now_ms));
        // The network is a likely cause only while both ends are up.
        let is_up = |node: &NodeId| {
            current(ring, reports, node).is_some_and(|report| report.linked)
                && reports.word(&ring.members[node], now_ms) == Word::Up
        };
        let unreached = current(ring, reports, node).map(|report| &report.unreached);
        for (owner, why) in unreached.into_iter().flatten() {
            if !is_up(node) || !is_up(owner) {
                continue;
            }
            sentences.push(format!(
                "{node} cannot reach {owner} and is routing through other members; check the \
                 network between them ({why})"
            ));
        }
    }
    if ring.waves.len() > LISTED_BATCHES {
        let slots: usize = ring.waves.values().map(|wave| wave.slots.len()).sum();
        sentences.push(format!(
            "{slots} slots are changing owner in {} batches; the oldest follow",
            ring.waves.len()
        ));
    }
    for wave in ring.waves.values().take(LISTED_BATCHES) {
        let (id, owner, ranges, successor) =
            (wave.id, &wave.owner, wave.slots.len(), &wave.successor);
        sentences.push(match wave.intent {
            None => format!(
                "handover batch {id}: {owner} is handing over {ranges} slot(s) to {successor}"
            ),
            Some(_) => format!(
                "failover batch {id}: {successor} is taking over {ranges} slot(s) from {owner}, \
                 which is unresponsive"
            ),
        });
    }
    for (_, node, left_ms) in window::awaited(ring, reports, now_ms) {
        sentences.push(format!(
            "{node} was declared dead, but may serve until its safety window expires in at most {} \
             s; slots with too few replicas to fence it wait until then",
            left_ms.div_ceil(1000)
        ));
    }
    sentences.extend(beginning(ring));
    for outage in crate::outages(ring, reports, now_ms) {
        if outage.cause == crate::OutageCause::OwnerDown && !outage.recoverable {
            let (owner, stuck) = (&outage.node, outage.slots.len());
            sentences.push(format!(
                "{stuck} slot(s) reject writes: their owner {owner} is down, and too few replicas \
                 are up for failover; restart {owner} or another replica"
            ));
        }
    }
    for node in ring.members.keys() {
        let member = drained(ring, node);
        if member.is_some_and(|member| member.availability == Availability::Down)
            && !is_running(reports, node, now_ms)
        {
            let kept = ring.retained.iter().filter(|copies| copies.node == *node);
            let ranges: usize = kept.map(|one| one.kept.len() + one.permitted.len()).sum();
            sentences.push(format!(
                "{node} was drained and is down: it stays a member until it deletes its retained \
                 copies of {ranges} slot(s); if it is permanently lost, run \
                 `annulus node remove RING {node} --dead`"
            ));
        }
    }
    let Some(transition) = &ring.transition else {
        return sentences;
    };
    for (node, problem) in reports.blocking_problems(ring, transition) {
        sentences.push(format!("node {node}: {}", problem.message));
    }
    for (node, message) in unverified_joiners(transition, reports) {
        if !reports.node(node).is_some_and(|report| report.linked) {
            let heard = heard(reports.node(node), now_ms);
            sentences.push(format!("waiting for {node} to reconnect, {heard}"));
        } else if !sentences.contains(&message) {
            sentences.push(message);
        }
    }
    if transition.step == Step::Prepared && leaving_owners(ring, transition) > 0 {
        sentences.extend(leaving(ring, transition, reports, now_ms));
        return sentences;
    }
    sentences.extend(single::delay(ring, transition, reports, now_ms));
    if transition.step == Step::Switched {
        let left_ms = soak_left_ms(ring, transition, state.ring_time_ms);
        if left_ms > 0 {
            sentences.push(format!(
                "soak: {} s left; end it now with `annulus node settle RING`",
                left_ms.div_ceil(1000)
            ));
        }
    }
    let left_ms = warm_up_left_ms(ring, transition, state.ring_time_ms);
    if left_ms > 0 {
        sentences.push(format!("warm-up: {} s left", left_ms.div_ceil(1000)));
    }
    let evidence = gather(state, ring, transition, reports);
    for gap in evidence.err().into_iter().flatten() {
        let heard = heard(reports.node(&gap.node), now_ms);
        let node = &gap.node;
        let is_down = |member: &Member| member.availability == Availability::Down;
        if transition.step == Step::Switched
            && ring.seals_at_switch()
            && !ring.is_past_rollback()
            && (ring.members.get(node))
                .is_some_and(|one| is_down(one) && transition.lists(one.handle))
            && !is_running(reports, node, now_ms)
        {
            sentences.push(format!(
                "{node} is down, and would be the only replica of the slots that moved; restart it, \
                 or roll back with `annulus node abort RING {}`",
                (transition.changes.first()).map_or("CHANGE".to_owned(), ToString::to_string)
            ));
            continue;
        }
        if ring.buried(node) && ring.config.safety_window_ms.is_some() {
            // Said above.
            continue;
        }
        if ring.buried(node) {
            sentences.push(format!(
                "{node} was declared dead, but too few replicas remain to fence its stale reads; \
                 abort the removal, make sure its process is stopped, then run \
                 `annulus node remove RING {node} --dead --stopped REASON`"
            ));
            continue;
        }
        // It is waited for without end: nothing but its return or an operator's word helps.
        let gone =
            if ring.members.get(node).is_some_and(is_down) && !is_running(reports, node, now_ms) {
                format!("; if it is permanently lost, run `annulus node remove RING {node} --dead`")
            } else {
                String::new()
            };
        sentences.push(match gap.what {
            Missing::Link => {
                format!("waiting for {node} to report, {heard}; check its agent{gone}")
            }
            Missing::Ack(epoch) => {
                format!("waiting for {node} to acknowledge epoch {epoch}, {heard}{gone}")
            }
            Missing::Ranges(count, proof) => {
                let what = match proof {
                    Proof::Nothing => "report",
                    Proof::Staged => "prepare to receive",
                    Proof::Copied => "copy",
                    Proof::Digests => "verify",
                    Proof::Joint => "catch up on",
                };
                let from = silent_among(&gap.from, ring, reports, now_ms);
                let report = current(ring, reports, node).filter(|_| proof == Proof::Digests);
                let lag = report.and_then(|report| outrun(report, transition.session()));
                let lag = lag.unwrap_or_default();
                format!("waiting for {node} to {what} {count} slot(s), {heard}{from}{lag}{gone}")
            }
        });
    }
    sentences
}

/// Whether a member that is marked down sends heartbeats, so that removing it is bad advice.
fn is_running(reports: &Reports, node: &NodeId, now_ms: u64) -> bool {
    reports.recovering_ms(node, now_ms).is_some() || reports.unreachable(node).is_some()
}

fn recovering(reports: &Reports, node: &NodeId, now_ms: u64) -> Option<String> {
    reports.node(node).filter(|report| report.linked)?;
    Some(match reports.recovering_ms(node, now_ms)?.div_ceil(1000) {
        0 => format!("{node} is recovering: it will be marked up once it has caught up"),
        seconds => format!("{node} is recovering: {seconds} s left until it is marked up"),
    })
}

/// What ranges wait for that are to begin anew.
fn beginning(ring: &RingState) -> Option<String> {
    let slots = burial::given_up(ring);
    let listed = |member: &&Member| {
        let mut lists = slots.iter().map(|slot| ring.slots.list(*slot));
        lists.any(|list| list.contains(&member.handle))
    };
    let members = ring.members.values().filter(listed);
    let missing: Vec<&str> = members
        .filter(|member| !ring.buried(&member.node_id))
        .map(|member| member.node_id.as_str())
        .collect();
    let count = slots.len();
    (count > 0).then(|| match missing[..] {
        [] if burial::living(ring).is_empty() => format!(
            "cannot recreate {count} slot(s) that have no surviving replica: no live node has a \
             nonzero weight; restart a node"
        ),
        [] => format!("{count} slot(s) have no surviving replica and will be recreated empty"),
        [..] => format!(
            "all changes are blocked until {count} slot(s) with no live replica are recreated \
             empty; restart {}, or remove each with `annulus node remove RING NODE --dead`",
            missing.join(", ")
        ),
    })
}

/// How many ranges a member is the owner of now.
fn owned(ring: &RingState, node: &NodeId) -> usize {
    let Some(member) = ring.members.get(node) else {
        return 0;
    };
    let owner = |slot: &Slot| ring.sets(*slot).owner() == Some(member.handle);
    ring.slots.slots().filter(owner).count()
}

/// Why two that are linked cannot begin a hand-over yet, if anything of them is in its way.
fn unready(ring: &RingState, reports: &Reports, owner: &NodeId, successor: &NodeId) -> String {
    let is_up = |node: &&NodeId| {
        let member = ring.members.get(*node);
        member.is_some_and(|member| member.availability == Availability::Up)
    };
    if let Some(away) = [owner, successor].into_iter().find(|node| !is_up(node)) {
        return format!("; {away} stays marked down until its heartbeats are stable");
    }
    match current(ring, reports, successor) {
        Some(report) if report.unheld > 0 => {
            let count = report.unheld;
            format!("; {successor} is still restoring {count} lost slot(s)")
        }
        Some(report) if report.behind > 0 => {
            let count = report.behind;
            format!("; {successor} is still catching up on {count} slot(s)")
        }
        _ => String::new(),
    }
}

/// One sentence for each owner that leaves and each of its successors; who is not linked is named
/// with what to do, for without it nothing goes on.
fn leaving(
    ring: &RingState,
    transition: &TransitionState,
    reports: &Reports,
    now_ms: u64,
) -> Vec<String> {
    let mut pairs: BTreeMap<(Handle, Handle), usize> = BTreeMap::new();
    for (slot, new) in &transition.target {
        let Some(owner) = ring.slots.list(*slot).first() else {
            continue;
        };
        if !new.contains(owner) {
            *pairs.entry((*owner, new[0])).or_default() += 1;
        }
    }
    let name = |handle| ring.by_handle(handle).map(|member| &member.node_id);
    let sentence = |((owner, successor), ranges): ((Handle, Handle), usize)| {
        let (owner, successor) = (name(owner)?, name(successor)?);
        let linked = |node: &NodeId| current(ring, reports, node).is_some_and(|r| r.linked);
        let silent = [owner, successor].into_iter().find(|node| !linked(node));
        Some(match silent {
            None => {
                let lacking = unready(ring, reports, owner, successor);
                format!("waiting for {owner} to hand over {ranges} slot(s) to {successor}{lacking}")
            }
            Some(silent) => format!(
                "waiting for {silent} to connect ({}) so that {owner} can hand over {ranges} \
                 slot(s) to {successor}; restart its agent, or run \
                 `annulus node abort RING {change}`",
                heard(reports.node(silent), now_ms),
                change = transition
                    .changes
                    .first()
                    .map_or("CHANGE".to_owned(), ToString::to_string)
            ),
        })
    };
    pairs.into_iter().filter_map(sentence).collect()
}

/// Those of the sources that a gainer may wait for in vain.
fn silent_among(from: &[NodeId], ring: &RingState, reports: &Reports, now_ms: u64) -> String {
    let silent = from.iter().filter(|node| {
        let member = ring.members.get(*node);
        member.is_some_and(|member| reports.word(member, now_ms) != Word::Up)
    });
    let told = silent.map(|node| {
        let heard = heard(reports.node(node), now_ms);
        format!("; source {node}, {heard}")
    });
    told.collect()
}

/// Why a gainer that has its copies does not come to compare them: writes that do not let up.
fn outrun(report: &NodeReport, session: SessionId) -> Option<String> {
    let copies = report
        .slots
        .range((session, Slot(0))..=(session, Slot(u32::MAX)));
    let lags = copies.filter_map(|((_, slot), standing)| Some((standing.lag?, *slot)));
    let (lag, slot) = lags.max()?;
    Some(format!(
        "; slot {slot} lags new writes by {lag} record(s) and will catch up when the write rate drops"
    ))
}

fn heard(report: Option<&NodeReport>, now_ms: u64) -> String {
    match report {
        None => "no heartbeat received by this leader".to_owned(),
        Some(report) => {
            let seconds = now_ms.saturating_sub(report.heard_ms) / 1000;
            let link = if report.linked { "" } else { "not connected, " };
            format!("{link}last heartbeat {seconds} s ago")
        }
    }
}
