//! Derives snapshots and operator status from the state.

use std::collections::{BTreeMap, BTreeSet};

use annulus_ring::{
    Availability, Candidate, Layout, List, Member, MemberState, NodeId, Replication, RingName,
    Slot, SlotChange, Snapshot, Transition, Weight,
    place::{self, Shortfall},
};

use crate::{
    model::{QuorumChange, RingState, State},
    rules::{cache::warm_up_left_ms, strategy, totals::SlotTotals, transition::soak_left_ms},
};

impl State {
    /// A copy for reading one ring, which it shares. It lacks the other rings, the outcomes, the audit records and
    /// the other lists of the cluster, so its cost does not depend on them.
    #[must_use]
    pub fn with_only(&self, ring: &RingName) -> Self {
        Self {
            cluster_id: self.cluster_id,
            wall_ms: self.wall_ms,
            ring_time_ms: self.ring_time_ms,
            rings: self.rings.only(ring),
            feature_level: self.feature_level,
            generation_floor: self.generation_floor,
            ..Self::default()
        }
    }

    /// The newest snapshot of a ring; none before the cluster and the ring exist. O(slots x rf).
    #[must_use]
    pub fn snapshot(&self, name: &RingName) -> Option<Snapshot> {
        let ring = self.rings.get(name).filter(|ring| !ring.epoch.is_zero())?;
        self.snapshot_of(name, ring)
    }

    pub(crate) fn snapshot_of(&self, name: &RingName, ring: &RingState) -> Option<Snapshot> {
        Some(Snapshot {
            format: self.rules().snapshot_format,
            cluster_id: self.cluster_id?,
            ring: name.clone(),
            generation: ring.generation,
            epoch: ring.epoch,
            previous_checksum: ring.previous_checksum,
            created_at_ms: ring.published_at_ms,
            layout: Layout {
                placement_version: self.rules().placement_version,
                hash: ring.config.hash,
                seed: ring.config.seed,
                replication: ring.replication(),
                slots: ring.slots.clone(),
            }
            .with_hash_tags(ring.config.hash_tags),
            members: ring.members.values().cloned().collect(),
            transition: ring.transition.as_ref().map(|transition| Transition {
                id: transition.id,
                step: transition.step,
                target: merged(&transition.target, &ring.external.finished),
                replication: transition.requorum.map(|both| both.to),
            }),
        })
    }
}

/// The goals of two disjoint sets of slots, in order.
fn merged(waiting: &BTreeMap<Slot, List>, finished: &BTreeMap<Slot, List>) -> Vec<SlotChange> {
    let change = |(slot, to): (&Slot, &List)| SlotChange {
        slot: *slot,
        to: to.clone(),
    };
    let mut target = Vec::with_capacity(waiting.len() + finished.len());
    let mut finished = finished.iter().peekable();
    for goal in waiting {
        while let Some(earlier) = finished.next_if(|(slot, _)| *slot < goal.0) {
            target.push(change(earlier));
        }
        target.push(change(goal));
    }
    target.extend(finished.map(change));
    target
}

/// The number of candidates with a nonzero weight.
pub(crate) fn weighted(candidates: &[Candidate]) -> usize {
    let weighted = candidates
        .iter()
        .filter(|candidate| candidate.weight.get() > 0);
    weighted.count()
}

/// The configured replication settings, with the quorums capped if there are fewer than w nodes.
pub(crate) fn with_nodes(configured: Replication, nodes: usize) -> Replication {
    match u8::try_from(nodes) {
        Ok(few) if few > 0 && few < configured.w => Replication {
            rf: configured.rf,
            w: few,
            r: configured.r.min(few),
        },
        _ => configured,
    }
}

impl RingState {
    /// The published replication settings of the current replica sets, which hold until a running
    /// transition ends. A ring that was bootstrapped with fewer than w nodes publishes lower quorums
    /// until it has grown.
    #[must_use]
    pub fn replication(&self) -> Replication {
        let running = self.transition.as_ref();
        if let Some(both) = running.and_then(|transition| transition.requorum) {
            return both.from;
        }
        with_nodes(self.config.replication, self.holders())
    }

    /// Counts the members with a nonzero weight, up to w, as they were before the running transition:
    /// joining members do not count yet, and leaving ones still do. Otherwise the quorums could change
    /// mid-transition when one node gains weight as another leaves.
    fn holders(&self) -> usize {
        let running = self.transition.as_ref();
        let counts = |member: &&Member| {
            let id = &member.node_id;
            let joins = running.is_some_and(|transition| transition.joining.contains(id));
            let leaves = running.is_some_and(|transition| transition.draining.contains(id));
            member.weight.get() > 0 && !joins && (member.state != MemberState::Draining || leaves)
        };
        // Stop early: only a count below w matters, and the leader calls this once per batch.
        let w = usize::from(self.config.replication.w);
        self.members.values().filter(counts).take(w).count()
    }

    /// How many slots have too few replicas, or span fewer zones than the members allow.
    #[must_use]
    pub fn shortfall(&self) -> Shortfall {
        let mut candidates = self.candidates();
        // With weight 0, a draining member counts in its current replica sets but is not expected in
        // others.
        let draining = self
            .members
            .values()
            .filter(|member| member.state == MemberState::Draining);
        candidates.extend(draining.map(|member| Candidate {
            handle: member.handle,
            zone: member.zone.clone(),
            weight: Weight::ZERO,
        }));
        place::shortfall(&self.full_table(), &candidates)
    }

    /// For each member, how many slots it has a replica of and how many it owns, by the current read
    /// sets.
    #[must_use]
    pub fn shares(&self) -> BTreeMap<NodeId, (u32, u32)> {
        let mut by_handle = vec![(0_u32, 0_u32); self.handle_limit()];
        for slot in self.slots.slots() {
            for (at, handle) in self.sets(slot).read_set().iter().enumerate() {
                if let Some(share) = by_handle.get_mut(handle.index()) {
                    share.0 += 1;
                    share.1 += u32::from(at == 0);
                }
            }
        }
        let share = |member: &Member| by_handle[member.handle.index()];
        self.members
            .values()
            .map(|member| (member.node_id.clone(), share(member)))
            .collect()
    }

    /// Whether the running transition's soak or warm-up has time left.
    #[must_use]
    pub fn waits_for_timer(&self, ring_time_ms: u64) -> bool {
        self.step_timer_ms(ring_time_ms) > 0
    }

    /// The ring time left in the running transition's soak or warm-up, in ms. No step has both.
    pub(crate) fn step_timer_ms(&self, now_ms: u64) -> u64 {
        self.transition.as_ref().map_or(0, |running| {
            soak_left_ms(self, running, now_ms).max(warm_up_left_ms(self, running, now_ms))
        })
    }

    /// The members' service addresses.
    #[must_use]
    pub fn services(&self) -> annulus_ring::Services {
        let services = self.roster.iter().filter_map(|(node, entry)| {
            let service = entry.registered.as_ref()?.service.clone()?;
            self.members
                .contains_key(node)
                .then(|| (node.clone(), service))
        });
        services.collect()
    }

    /// The warning for a change that gives slots to a node of a cache ring without a warm-up.
    #[must_use]
    pub fn cold_start_warning(&self) -> Option<String> {
        let is_cold =
            self.founded && !self.capabilities().seals_handovers && self.config.warm_up.is_none();
        is_cold.then(|| "this ring has no warm-up, so a move cannot copy its entries".to_owned())
    }

    /// Warnings for operators about balance, zone spread and replication, one sentence each.
    #[must_use]
    pub fn warnings(&self, totals: &SlotTotals) -> Vec<String> {
        if !self.founded {
            return Vec::new();
        }
        let mut warnings = Vec::new();
        let (config, nodes) = (&self.config, weighted(&self.candidates()));
        // An external ring has a condition for this.
        if !self.capabilities().has_movers {
            warnings.extend(strategy::too_few_slots(
                self,
                config.strategy,
                config.slot_bits,
                nodes,
            ));
        }
        let mut by_service = BTreeMap::new();
        for (node, service) in self.services() {
            if let Some(other) = by_service.insert(service.clone(), node.clone()) {
                warnings.push(format!(
                    "{other} and {node} have the same service address, {service}"
                ));
            }
        }
        if self.chain.is_some() {
            warnings.push(format!(
                "replicas are still moving to their places in the {} layout",
                config.strategy.name()
            ));
        }
        let Shortfall { short, unspread } = totals.shortfall(self);
        if short > 0 {
            warnings.push(format!("{short} slot(s) are under-replicated"));
        }
        if unspread > 0 {
            warnings.push(format!("{unspread} slot(s) span fewer zones than possible"));
        }
        let down: Vec<&Member> = self
            .members
            .values()
            .filter(|member| member.availability == Availability::Down)
            .collect();
        if !down.is_empty() {
            let names: Vec<_> = down.iter().map(|member| member.node_id.as_str()).collect();
            let (count, names) = (totals.degraded(self), names.join(", "));
            if count > 0 {
                warnings.push(format!(
                    "{count} slot(s) have a replica on a node that is down ({names})"
                ));
            }
        }
        let pinned: BTreeSet<&NodeId> = self.pins.iter().map(|(_, node, _)| node).collect();
        for node in pinned {
            let slots = self.pins.of(node);
            let handle = self.handle(node);
            let lacks = |slot: &Slot| {
                handle.is_some_and(|handle| !self.slots.list(*slot).contains(&handle))
            };
            let waiting = slots.slots().filter(lacks).count();
            if waiting > 0 {
                warnings.push(format!(
                    "{waiting} slot(s) pinned to {node} are not on it yet; they move once it is up \
                     and other nodes also hold them"
                ));
            }
        }
        let running = self.transition.as_ref();
        if let Some(QuorumChange { from, to }) = running.and_then(|transition| transition.requorum)
        {
            warnings.push(format!(
                "the running transition changes replication from rf {} w {} r {} to rf {} w {} r {}",
                from.rf, from.w, from.r, to.rf, to.w, to.r
            ));
        }
        let (published, configured) = (self.replication(), self.config.replication);
        if published.w < configured.w {
            warnings.push(format!(
                "w is {} instead of {} until more nodes join",
                published.w, configured.w
            ));
        }
        let zones: BTreeSet<_> = self
            .members
            .values()
            .filter(|member| member.weight.get() > 0)
            .map(|member| &member.zone)
            .collect();
        let rf = usize::from(configured.rf);
        if zones.len() < rf {
            warnings.push(format!(
                "zone spread is not met: {} zone(s) for rf {rf}; a zone failure may lose several \
                 replicas of a slot",
                zones.len()
            ));
        }
        let total = u32::try_from(self.slots.slot_count()).unwrap_or(u32::MAX);
        let full: Vec<_> = totals
            .shares(self)
            .iter()
            .filter(|(_, (replicas, _))| *replicas == total)
            .map(|(node, _)| node.to_string())
            .collect();
        let alone = self.candidates().len() > rf;
        if alone && !full.is_empty() {
            warnings.push(format!("every slot has a replica on {}", full.join(", ")));
        }
        warnings
    }
}
