//! The leader's failure detector: which members are up, suspect, down or recovering.

use super::fleet::Fleet;
use std::collections::BTreeSet;

use annulus_ring::{Availability, Member, MemberState, NodeId};

use crate::{
    model::{DOWN_MS, RingState},
    reports::{Reports, Severity, history::DownRecord},
};

/// A little more than the heartbeat interval, in ms.
const HEARTBEAT_SPREAD_MS: u64 = 1_200;
/// How long a node that was down must send heartbeats before it is marked up, in ms. This hold-down
/// doubles each time the node goes down again within [`HOLD_DOWN_MAX_MS`] of its return.
pub const HOLD_DOWN_MS: u64 = 30_000;
/// The longest hold-down, in ms.
pub const HOLD_DOWN_MAX_MS: u64 = 60 * 60 * 1000;

/// A member's liveness, as the leader judges it by its own monotonic clock. It drives [`Availability`],
/// status and the start of failovers, but safety never depends on it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum LivenessState {
    /// The member has sent a heartbeat recently.
    Up,
    /// The member has sent no heartbeat for the ring's suspect time.
    Suspect,
    /// The member has been unresponsive, unreachable by all peers, or without its store for the down
    /// time.
    Down,
    /// The member sends heartbeats again, but is not marked up until its hold-down ends.
    Recovering,
}

impl LivenessState {
    /// The lowercase name that status output and the API use.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Up => "up",
            Self::Suspect => "suspect",
            Self::Down => "down",
            Self::Recovering => "recovering",
        }
    }
}

impl Reports {
    /// Expires old reports of stalled disks, and finds the peers that each node has failed to call for
    /// the down time.
    pub(crate) fn refresh_faults(&mut self, ring: &RingState, now_ms: u64) {
        let down_ms = self.liveness.down_ms;
        self.last_stall_ms
            .retain(|_, at_ms| now_ms.saturating_sub(*at_ms) < 2 * down_ms);
        self.damped.retain(|_, until_ms| now_ms < *until_ms);
        // If an owner failed over because it cannot call its replicas, give it no slots for a while: the
        // fault shows only under writes and would recur.
        for batch in ring.batches.values().filter(|batch| batch.intent.is_some()) {
            let owner = ring.members.get(&batch.owner);
            let cut_off = self
                .nodes
                .get(&batch.owner)
                .is_some_and(|node| !node.cut_off.is_empty());
            if cut_off && owner.is_some_and(|member| member.availability == Availability::Up) {
                self.damped
                    .insert(batch.owner.clone(), now_ms + HOLD_DOWN_MS);
            }
        }
        let nodes = self.nodes.iter().filter(|(_, report)| !report.linked);
        let away: BTreeSet<NodeId> = nodes.map(|(node, _)| node.clone()).collect();
        for report in self.nodes.values_mut() {
            report.cut_off.clear();
            for (peer, since_ms) in &mut report.failing {
                // Calls to a stopped peer say nothing about the caller.
                if away.contains(peer) {
                    *since_ms = now_ms;
                } else if now_ms.saturating_sub(*since_ms) >= down_ms {
                    report.cut_off.insert(peer.clone());
                }
            }
        }
    }

    /// Whether rebalancing gives a member no slots for now, although it is marked up.
    #[must_use]
    pub fn is_damped(&self, node: &NodeId) -> bool {
        self.damped.contains_key(node)
    }

    /// How long a connected node's oldest unfinished disk write has lasted, if it reports a stall.
    #[must_use]
    pub fn stalled_ms(&self, node: &NodeId, now_ms: u64) -> Option<u64> {
        let report = self.node(node).filter(|report| report.linked)?;
        Some(now_ms.saturating_sub(report.stalled_since_ms?))
    }

    /// The hold-down left for a recovering member, in ms. Zero means that it is still catching up.
    #[must_use]
    pub fn recovering_ms(&self, node: &NodeId, now_ms: u64) -> Option<u64> {
        let watched = self.watched.get(node)?;
        Some((watched.back_since_ms? + watched.hold_down_ms()).saturating_sub(now_ms))
    }

    /// The leader did not run for `stall_ms`, so that time does not count as missed heartbeats.
    pub fn discount_stall(&mut self, stall_ms: u64, now_ms: u64) {
        let heard = self.nodes.values_mut().map(|report| &mut report.heard_ms);
        for at_ms in heard.chain(&mut self.leader_since_ms) {
            *at_ms = (*at_ms + stall_ms).min(now_ms);
        }
    }

    pub(crate) fn watch(&mut self, member: &Member, ring: &RingState, now_ms: u64) {
        let epoch = ring.epoch;
        let heard = self.nodes.contains_key(&member.node_id);
        // However short the down time, agents need time to find a new leader.
        let down_ms = self.liveness.down_ms.max(if heard { 0 } else { DOWN_MS });
        let mut unheard = self.unresponsive_ms(member, now_ms);
        if self.probes.is_down(&member.node_id) {
            unheard = unheard.max(down_ms);
        }
        if let Some(store_down_ms) = self.store_down_ms(&member.node_id, now_ms) {
            // No hold-down runs while the store is down, however recently that was reported.
            unheard = unheard.max(match member.availability {
                Availability::Up => store_down_ms,
                Availability::Down => down_ms,
            });
        }
        if let Some(stalled_ms) = self.stalled_ms(&member.node_id, now_ms) {
            // When half of the disks are slow, failovers would only add to their load.
            let is_outlier = 2 * self.last_stall_ms.len() < ring.members.len();
            if is_outlier && stalled_ms >= down_ms {
                unheard = unheard.max(down_ms);
            }
        }
        // A busy store is no reason to mark a member down, nor to mark it up.
        let stays_down = member.availability == Availability::Down
            && self
                .problem(&member.node_id)
                .is_some_and(|problem| problem.severity == Severity::Busy);
        if stays_down || self.restarts.announced.contains(&member.node_id) {
            unheard = unheard.max(down_ms);
        }
        // Maintenance excuses missed heartbeats, but does not mark up a member that was already down.
        let excused_ms = self.excused.get(&member.node_id).copied().unwrap_or(0);
        let unresponsive_ms = unheard.min(now_ms.saturating_sub(excused_ms));
        let committed_down = member.availability == Availability::Down;
        let planned = ring.maintenance.contains_key(&member.node_id)
            || self
                .node(&member.node_id)
                .is_some_and(|report| report.stopping_ms.is_some());
        let Some(watched) = self.watched.get_mut(&member.node_id) else {
            // A new leader inherits the committed availability, and marks others down only after a full
            // timeout.
            if committed_down || unresponsive_ms >= down_ms {
                let watched = DownRecord {
                    down: true,
                    down_since_ms: now_ms,
                    back_since_ms: (heard && unheard < self.liveness.suspect_ms).then_some(now_ms),
                    hold_down_ms: HOLD_DOWN_MS,
                    returned_ms: 0,
                    incarnation: member.incarnation,
                    planned,
                };
                self.watched.insert(member.node_id.clone(), watched);
            }
            return;
        };
        let is_rebuilt =
            std::mem::replace(&mut watched.incarnation, member.incarnation) != member.incarnation;
        watched.planned = planned || (watched.down && (watched.planned || is_rebuilt));
        // A proposal to mark a cache node down can commit after the node has recovered. Writers then skip it, so
        // it must see that epoch before it is marked up.
        let adopted = self.nodes.get(&member.node_id).map(|report| report.adopted);
        let down_epoch = ring.down_epochs.get(&member.node_id);
        let is_unaware = down_epoch.is_some_and(|down_epoch| adopted < Some(*down_epoch));
        if !watched.down {
            if unresponsive_ms >= down_ms || is_unaware {
                if !planned {
                    watched.hold_down_ms = (watched.hold_down_ms * 2).min(HOLD_DOWN_MAX_MS);
                }
                watched.down = true;
                watched.down_since_ms = now_ms;
                watched.back_since_ms = None;
            } else if now_ms.saturating_sub(watched.returned_ms) >= HOLD_DOWN_MAX_MS {
                self.watched.remove(&member.node_id);
            }
        } else if !heard || unheard >= self.liveness.suspect_ms {
            watched.back_since_ms = None;
        } else {
            let since = *watched.back_since_ms.get_or_insert(now_ms);
            let current = self
                .nodes
                .get(&member.node_id)
                .is_some_and(|report| report.adopted >= epoch && report.behind == 0);
            if current && now_ms.saturating_sub(since) >= watched.hold_down_ms() {
                watched.down = false;
                watched.back_since_ms = None;
                watched.returned_ms = now_ms;
            }
        }
    }

    pub(crate) fn schedule_probes(&mut self, ring: &RingState, now_ms: u64) {
        let is_live = |node: &NodeId| {
            let report = self.nodes.get(node).filter(|report| report.linked);
            report.is_some_and(|report| {
                now_ms.saturating_sub(report.heard_ms) < self.liveness.suspect_ms
            })
        };
        // Probes by joining nodes do not count, because those nodes might reach only each other.
        let may_witness = |node: &NodeId| {
            let member = ring.members.get(node);
            member.map_or(!ring.founded, |member| member.state != MemberState::Joining)
        };
        self.probes.schedule(is_live, may_witness, now_ms);
    }

    /// Ends the hold-downs that would delay a failover or an urgent drain. Rebalancing still waits them out.
    pub(crate) fn end_needed_hold_downs(&mut self, ring: &RingState, now_ms: u64) {
        let mut needed = BTreeSet::from_iter(Fleet::of(ring, self, now_ms).needed_early());
        needed.extend(self.needed_by_drains(ring, now_ms));
        for node in needed {
            // A cache drops the entries that writers have skipped only when it sees itself marked down.
            let is_current = self
                .node(&node)
                .is_some_and(|report| report.adopted >= ring.epoch);
            if !ring.capabilities().seals_handovers && !is_current {
                continue;
            }
            let left_ms = self.recovering_ms(&node, now_ms).unwrap_or(0);
            if let Some(watched) = self.watched.get_mut(&node) {
                (watched.down, watched.back_since_ms) = (false, None);
                watched.returned_ms = now_ms;
            }
            self.damped.insert(node, now_ms + left_ms);
        }
    }

    /// The time since the last message from the member's current incarnation, in ms.
    pub(crate) fn unresponsive_ms(&mut self, member: &Member, now_ms: u64) -> u64 {
        let leader_since_ms = *self.leader_since_ms.get_or_insert(now_ms);
        let heard_ms = self
            .nodes
            .get(&member.node_id)
            .filter(|report| report.incarnation == member.incarnation)
            .map_or(leader_since_ms, |report| report.heard_ms);
        now_ms.saturating_sub(heard_ms)
    }

    /// A member's liveness, as of the last refresh.
    #[must_use]
    pub fn liveness_of(&self, member: &Member, now_ms: u64) -> LivenessState {
        match self.watched.get(&member.node_id) {
            Some(watched) if watched.down && watched.back_since_ms.is_some() => {
                LivenessState::Recovering
            }
            Some(watched) if watched.down => LivenessState::Down,
            _ => {
                let heard_ms = self
                    .nodes
                    .get(&member.node_id)
                    .map(|report| report.heard_ms)
                    .or(self.leader_since_ms)
                    .max(self.excused.get(&member.node_id).copied());
                let unresponsive_ms = heard_ms.map_or(0, |heard| now_ms.saturating_sub(heard));
                let store_down_ms = self.store_down_ms(&member.node_id, now_ms).unwrap_or(0);
                if unresponsive_ms.max(store_down_ms) >= self.liveness.suspect_ms {
                    LivenessState::Suspect
                } else {
                    LivenessState::Up
                }
            }
        }
    }

    /// How long a member has been down, in ms; `None` if it is up or sends heartbeats again.
    pub(crate) fn down_ms(&self, node: &NodeId, now_ms: u64) -> Option<u64> {
        let watched = self.watched.get(node)?;
        let down = watched.down && watched.back_since_ms.is_none();
        down.then(|| now_ms.saturating_sub(watched.down_since_ms))
    }

    /// The availability that the snapshot should publish for a member.
    pub(crate) fn availability(&self, node: &NodeId) -> Availability {
        if self.watched.get(node).is_some_and(|watched| watched.down) {
            Availability::Down
        } else {
            Availability::Up
        }
    }

    /// Whether to delay marking `node` down because others are about to follow. Nodes that fail
    /// together sent their last heartbeats at different times, and should share their epochs.
    pub(crate) fn awaits_more_failures(
        &self,
        ring: &RingState,
        node: &NodeId,
        now_ms: u64,
    ) -> bool {
        let down_ms = self.liveness.down_ms;
        let nearly_down = down_ms
            .saturating_sub(HEARTBEAT_SPREAD_MS)
            .max(HEARTBEAT_SPREAD_MS)..down_ms;
        let mut members = ring
            .members
            .keys()
            .filter_map(|other| self.nodes.get(other));
        self.down_ms(node, now_ms)
            .is_some_and(|down| down < HEARTBEAT_SPREAD_MS)
            && members.any(|report| nearly_down.contains(&now_ms.saturating_sub(report.heard_ms)))
    }

    /// Since when a recovering member has sent heartbeats without a gap.
    pub(crate) fn back_since_ms(&self, node: &NodeId) -> Option<u64> {
        self.watched.get(node)?.back_since_ms
    }
}
