//! Applies events to the state. This cannot fail, because `decide` has already rejected invalid commands.

use std::collections::{BTreeMap, BTreeSet};

use annulus_ring::{
    Checksum, Epoch, Generation, Incarnation, MemberState, NodeId, RingName, SlotChange, SlotTable,
    Step, TransitionId,
};

use crate::{
    ANSWER_AGE_MS, Applied, BatchId, ChangeId, ChangePhase, ChangeRecord, Command, Conversion,
    Event, KnownDirectory, MAX_ANSWERS, MAX_DIRECTORY_IDS, MAX_ENDED_CHANGES, MAX_FORMER,
    Maintenance, Members, Outcome, PendingSettings, Pins, Plan, PlanId, Recovery, Registered,
    RequestId, RetainedCopies, RingConfig, RingState, RosterEntry, RunningBatches, State,
    Suspension, TransitionState,
    audit::Verdict,
    balance::Balance,
    decide::{Decision, applied},
    plan::{MAX_PLAN_BYTES, MAX_PLANS},
};

impl State {
    pub(crate) fn evolve(
        &mut self,
        command: &Command,
        decision: Decision,
    ) -> (Applied, Option<RingName>) {
        if let Command::Audited { action, command } = command {
            let (applied, published) = self.evolve(command, decision);
            let verdict = Verdict::Applied {
                change: applied.change,
                plan: applied.plan,
            };
            self.record(self.wall_ms, action.clone(), verdict);
            return (applied, published);
        }
        let Command::Ring { ring: name, .. } = command else {
            for event in &decision.events {
                self.evolve_cluster(event);
            }
            return (applied(&decision, Epoch(0)), None);
        };
        for event in &decision.events {
            self.evolve_rings(name, event);
        }
        let (wall_ms, now_ms) = (self.wall_ms, self.ring_time_ms);
        let Some(ring) = self.rings.get_mut(name) else {
            return (applied(&decision, Epoch(0)), None);
        };
        let publishes = decision
            .events
            .iter()
            .any(|event| event.publishes(|node| ring.members.contains_key(node)));
        if publishes {
            // An entry creates at most one epoch, however many events it has.
            ring.epoch = ring.epoch.next();
            ring.previous_checksum = ring.checksum;
            ring.published_at_ms = wall_ms;
        }
        for event in &decision.events {
            ring.evolve(event, now_ms, wall_ms);
        }
        ring.trim_ended_changes();
        let published = publishes.then(|| name.clone());
        (applied(&decision, ring.epoch), published)
    }

    /// Adds or removes a ring.
    fn evolve_rings(&mut self, name: &RingName, event: &Event) {
        match event {
            Event::RingCreated { config } => {
                self.rings
                    .insert(name.clone(), self.new_ring(name, config.clone()));
            }
            Event::RecoveryBegun { .. } if !self.rings.contains_key(name) => {
                self.rings.insert(name.clone(), self.placeholder(name));
            }
            Event::RingDeleted { generation } => {
                self.rings.remove(name);
                self.deleted.insert(name, *generation);
            }
            _ => {}
        }
    }

    fn evolve_cluster(&mut self, event: &Event) {
        match event {
            Event::Initialised { cluster_id } => self.cluster_id = Some(*cluster_id),
            Event::LevelRaised { level } => {
                self.feature_level = *level;
                let rules = self.rules();
                for ring in self.rings.values_mut() {
                    ring.moves_single_replicas = rules.moves_single_replicas;
                }
            }
            Event::ServerRetired { id } => {
                self.retired_servers.insert(*id);
            }
            Event::Recorded { action, verdict } => {
                self.record(self.wall_ms, action.clone(), verdict.clone());
            }
            Event::IdentityRevoked {
                identity,
                revocation,
            } => {
                let revoked = &mut self.revocations;
                revoked
                    .identities
                    .insert(identity.clone(), revocation.clone());
                revoked.version += 1;
            }
            Event::IdentityRestored { identity } => {
                self.revocations.identities.remove(identity);
                self.revocations.version += 1;
            }
            Event::Ticked { elapsed_ms } => {
                self.ring_time_ms += elapsed_ms;
                let now_ms = self.ring_time_ms;
                let lasts = |one: &Maintenance| one.until_ms > now_ms;
                self.rings.edit_if(
                    |ring| !ring.maintenance.values().all(lasts),
                    |ring| ring.maintenance.retain(|_, one| lasts(one)),
                );
            }
            _ => {}
        }
    }

    /// Caches a request's outcome, and evicts outcomes that exceed the age or count limit.
    pub(crate) fn remember(&mut self, id: RequestId, outcome: Outcome) {
        self.answers.push((self.ring_time_ms, id, outcome));
        while let Some(&(given_ms, ..)) = self.answers.queue().get(0) {
            let old = self.ring_time_ms.saturating_sub(given_ms) > ANSWER_AGE_MS;
            if !old && self.answers.len() <= MAX_ANSWERS {
                break;
            }
            self.answers.evict();
        }
    }
}

impl RingState {
    pub(crate) fn new(config: RingConfig) -> Self {
        let slots = SlotTable::empty(config.slot_bits, config.replication.rf);
        let count = slots.slot_count();
        Self {
            config,
            generation: Generation(1),
            epoch: Epoch(0),
            checksum: Checksum::default(),
            previous_checksum: Checksum::default(),
            published_at_ms: 0,
            layout_epoch: Epoch(1),
            founded: false,
            roster: BTreeMap::new(),
            members: Members::default(),
            slots,
            reigns: vec![Epoch(0); count],
            last_changes: vec![Epoch(0); count],
            changes: BTreeMap::new(),
            next_change: ChangeId(1),
            transition: None,
            last_transition: TransitionId(0),
            batches: RunningBatches::default(),
            last_batch: BatchId(0),
            retained: Vec::new(),
            paused: None,
            auto_remove_ms: None,
            held: None,
            pins: Pins::default(),
            maintenance: BTreeMap::new(),
            plans: BTreeMap::new(),
            last_plan: PlanId(0),
            begun_empty: BTreeMap::new(),
            conversion: None,
            converted: Epoch(0),
            buckets: Vec::new(),
            chain: None,
            recovery: None,
            ancestors: BTreeMap::new(),
            deleted_generation: Generation(0),
            incarnation_floor: Incarnation(0),
            repartition: None,
            cutover: None,
            moves_single_replicas: false,
            balance: Balance::default(),
        }
    }

    /// Applies one event. If the entry publishes a snapshot, `self.epoch` is already the new epoch.
    fn evolve(&mut self, event: &Event, now_ms: u64, wall_ms: u64) {
        match event {
            Event::Initialised { .. }
            | Event::Ticked { .. }
            | Event::LevelRaised { .. }
            | Event::ServerRetired { .. }
            | Event::Recorded { .. }
            | Event::IdentityRevoked { .. }
            | Event::IdentityRestored { .. }
            | Event::RingDeleted { .. }
            | Event::RingCreated { .. } => {}
            Event::RecoveryBegun { reason, generation } => {
                self.recovery = Some(Recovery::new(reason, wall_ms, *generation));
            }
            Event::AdoptionStaged { text } => {
                if let Some(recovery) = &mut self.recovery {
                    recovery.staged.clone_from(text);
                }
            }
            Event::Adopted { ring } => self.clone_from(ring),
            Event::RepartitionBegun(repartition) => {
                self.last_transition = TransitionId(repartition.session.0);
                self.repartition = Some(repartition.clone());
            }
            Event::RepartitionAborted => self.repartition = None,
            Event::Unsealed => {
                self.enter(Step::Verified, now_ms);
                for slot in self.transition.iter().flat_map(|one| one.target.keys()) {
                    self.last_changes[slot.index()] = self.epoch;
                }
            }
            Event::TimesSet { soak_ms, grace_ms } => {
                self.config.soak_ms = *soak_ms;
                self.config.grace_ms = *grace_ms;
            }
            Event::NodeForgotten { node } => {
                if let Some(entry) = self.roster.remove(node) {
                    self.incarnation_floor = self.incarnation_floor.max(entry.incarnation);
                }
            }
            Event::Registered { node, registered } => self.register(node, registered),
            Event::ServiceChanged { node, service } => {
                if let Some(registered) = self.registered_mut(node) {
                    registered.service.clone_from(service);
                }
            }
            Event::EndpointChanged { node, endpoint } => {
                if let Some(registered) = self.registered_mut(node) {
                    registered.endpoint = endpoint.clone();
                }
                if let Some(member) = self.members.get_mut(node) {
                    member.endpoint = endpoint.clone();
                }
            }
            Event::Founded {
                members,
                target,
                buckets,
                changes,
            } => {
                self.buckets.clone_from(buckets);
                self.members.extend(members.iter().cloned());
                annulus_ring::placement::apply(&mut self.slots, target);
                self.reigns.fill(self.epoch);
                self.last_changes.fill(self.epoch);
                self.founded = true;
                self.layout_epoch = self.epoch;
                changes
                    .iter()
                    .for_each(|id| self.set_phase(*id, ChangePhase::Done));
            }
            Event::ChangeAccepted { id, change, after } => {
                let record = ChangeRecord {
                    change: change.clone(),
                    phase: ChangePhase::Queued,
                    after: *after,
                    transition: None,
                    ran_out: false,
                    undo: None,
                };
                self.changes.insert(*id, record);
                self.next_change = ChangeId(id.0 + 1);
            }
            Event::ChangeRefused { id, rejection } => {
                self.set_phase(*id, ChangePhase::Refused(rejection.clone()));
            }
            Event::ChangeDone { id } => self.set_phase(*id, ChangePhase::Done),
            Event::ChangeWithdrawn { id } => self.set_phase(*id, ChangePhase::Aborted),
            Event::TransitionStarted {
                id,
                changes,
                joiners,
                leavers,
                weights,
                afterwards,
                requorum,
                target,
            } => {
                for id_of_change in changes.iter().chain(&Vec::from_iter(self.chained())) {
                    self.set_phase(*id_of_change, ChangePhase::Running(*id));
                    if let Some(record) = self.changes.get_mut(id_of_change) {
                        record.transition = Some(*id);
                    }
                }
                self.members.extend(joiners.iter().cloned());
                for leaver in leavers {
                    if let Some(member) = self.members.get_mut(leaver) {
                        member.state = MemberState::Draining;
                    }
                }
                self.last_transition = *id;
                self.layout_epoch = self.epoch;
                let switching = target.iter().filter(|_| self.config.exclusive);
                let origin = switching.map(|one| (one.slot, self.slots.list(one.slot)[0]));
                let target = target.iter().map(|one| (one.slot, one.to.clone()));
                self.transition = Some(TransitionState {
                    id: *id,
                    changes: changes.clone(),
                    step: Step::Prepared,
                    step_epoch: self.epoch,
                    step_since_ms: now_ms,
                    settle_now: false,
                    withdrawn: None,
                    target: target.collect(),
                    joining: joiners.iter().map(|one| one.node_id.clone()).collect(),
                    draining: leavers.iter().cloned().collect(),
                    weights: weights.clone(),
                    afterwards: afterwards.clone(),
                    requorum: *requorum,
                    origin: origin.collect(),
                    balances: false,
                });
            }
            Event::StepEntered { step } => self.enter(*step, now_ms),
            Event::FlipBackBegun { change } => {
                if self.config.exclusive {
                    self.reverse_target();
                }
                self.enter(Step::FlippingBack, now_ms);
                if let Some(transition) = &mut self.transition {
                    transition.withdrawn = Some(*change);
                }
            }
            Event::RollbackBegun => self.enter(Step::FlippingBack, now_ms),
            Event::SettleAsked => {
                if let Some(transition) = &mut self.transition {
                    transition.settle_now = true;
                }
            }
            Event::ChainEnded => self.end_chain(),
            Event::Settled => self.settle(now_ms),
            Event::TransitionAborted { change } => self.abort(*change),
            Event::TransitionInterrupted { dead } => self.interrupt(dead),
            Event::BatchStarted { batch } => {
                self.last_batch = batch.id;
                self.batches.0.insert(batch.id, batch.clone());
            }
            Event::FailoverBegun { batch } => {
                for slot in &batch.slots {
                    self.last_changes[slot.index()] = self.epoch;
                }
                self.last_batch = batch.id;
                let mut batch = batch.clone();
                batch.intent = Some(self.epoch);
                self.batches.0.insert(batch.id, batch);
            }
            Event::BatchCommitted { batch, lists } => {
                for (slot, list) in lists {
                    self.slots.set(*slot, list);
                    if let Some(transition) =
                        self.transition.as_mut().filter(|_| self.config.exclusive)
                    {
                        transition.target.remove(slot);
                        self.begun_empty.remove(slot);
                    }
                    // An owner that stays must also come first in the new replica set.
                    if let Some(transition) = &mut self.transition
                        && let Some(new) = transition.target.get_mut(slot)
                        && let Some(at) = new.iter().position(|handle| *handle == list[0])
                    {
                        new[..=at].rotate_right(1);
                    }
                    self.reigns[slot.index()] = self.epoch;
                    self.last_changes[slot.index()] = self.epoch;
                }
                self.layout_epoch = self.epoch;
                let ended = self.batches.0.remove(batch);
                if let Some(one) = ended.filter(|one| self.may_be_balancing(one)) {
                    (self.balance).note_handover(
                        &one.owner,
                        &one.successor,
                        &one.slots,
                        self.epoch,
                    );
                }
            }
            Event::BatchAborted { batch } => {
                self.batches.0.remove(batch);
            }
            Event::LivenessSet(liveness) => self.config.liveness = *liveness,
            Event::RetainedDiscarded { node } => {
                let of_it = |copies: &&mut RetainedCopies| {
                    node.as_ref().is_none_or(|node| copies.node == *node)
                };
                let copies = self.retained.iter_mut().filter(of_it);
                copies.for_each(|copies| copies.discarded = true);
            }
            Event::Permitted { copies } => {
                if let Some(cutover) = &mut self.cutover {
                    cutover.proven = true;
                }
                if let Some(known) = self.retained_mut(copies) {
                    for slot in &copies.slots {
                        known.kept.remove(slot);
                        known.permitted.insert(*slot);
                    }
                }
            }
            Event::WindowRanOut { change } => {
                if let Some(record) = self.changes.get_mut(change) {
                    record.ran_out = true;
                }
            }
            Event::BegunEmpty { lists } => {
                self.realign_later();
                annulus_ring::placement::apply(&mut self.slots, lists);
                for SlotChange { slot, .. } in lists {
                    self.reigns[slot.index()] = self.epoch;
                    self.last_changes[slot.index()] = self.epoch;
                    self.begun_empty.insert(*slot, self.epoch);
                }
                self.layout_epoch = self.epoch;
            }
            Event::Released { copies } => {
                if let Some(known) = self.retained_mut(copies) {
                    copies.slots.iter().for_each(|slot| {
                        known.permitted.remove(slot);
                    });
                }
                self.retained
                    .retain(|known| !known.kept.is_empty() || !known.permitted.is_empty());
            }
            Event::AvailabilityChanged { node, availability } => {
                if let Some(member) = self.members.get_mut(node) {
                    member.availability = *availability;
                }
            }
            Event::PauseSet { reason } => self.paused = suspension(reason.as_ref(), wall_ms),
            Event::AutoRemoveSet { after_ms } => self.auto_remove_ms = *after_ms,
            Event::BalanceSet(settings) => self.balance.settings = *settings,
            Event::BalanceRoundStarted(moves) => {
                self.balance.start_round(moves.clone(), wall_ms);
                if let Some(transition) = &mut self.transition {
                    transition.balances = true;
                    transition.origin.clear();
                }
            }
            Event::HoldSet { reason } => self.held = suspension(reason.as_ref(), wall_ms),
            Event::MaintenanceSet {
                node,
                until_ms,
                by_node,
            } => {
                self.maintenance.remove(node);
                if let Some(until_ms) = *until_ms {
                    let maintenance = Maintenance {
                        until_ms,
                        since_ms: wall_ms,
                        by_node: *by_node,
                    };
                    self.maintenance.insert(node.clone(), maintenance);
                }
            }
            Event::DirectoryLost { node, lost } => {
                if let Some(registered) = self.registered_mut(node) {
                    registered.lost = *lost;
                }
            }
            Event::RebuildFinished { node } => {
                if let Some(registered) = self.registered_mut(node) {
                    registered.rebuilding = false;
                }
            }
            Event::MemberRebuilt { node } => self.rebuild(node),
            Event::ConversionBegun { to } => {
                self.last_changes.fill(self.epoch);
                self.conversion = Some(Conversion {
                    to: *to,
                    begun: self.epoch,
                    since_ms: wall_ms,
                });
            }
            Event::Converted => self.convert(now_ms),
            Event::ConversionAborted => {
                self.last_changes.fill(self.epoch);
                self.conversion = None;
            }
            Event::PlanStored { id, plan } => self.store_plan(*id, plan, wall_ms),
            Event::PlanCommitted { id, changes } => {
                if let Some(plan) = self.plans.get_mut(id) {
                    plan.committed.clone_from(changes);
                }
            }
            Event::PlanDropped { id } => {
                self.plans.remove(id);
            }
            Event::MemberRemoved { node } => {
                self.maintenance.remove(node);
                self.members.remove(node);
                // A dead node cannot delete its retained replicas, so stop waiting for that.
                self.retained.retain(|copies| copies.node != *node);
                self.end_registration(node, false);
                self.layout_epoch = self.epoch;
            }
        }
    }

    pub(crate) fn register(&mut self, node: &NodeId, registered: &Registered) {
        let entry = self
            .roster
            .entry(node.clone())
            .or_insert_with(|| RosterEntry {
                incarnation: Incarnation(0),
                births: Vec::new(),
                registered: None,
            });
        entry.incarnation = registered.incarnation;
        entry.births.push(KnownDirectory {
            birth: registered.birth,
            incarnation: registered.incarnation,
            aborted: false,
        });
        if entry.births.len() > MAX_DIRECTORY_IDS {
            entry.births.remove(0);
        }
        entry.registered = Some(registered.clone());
    }

    /// Gives a member the incarnation and address of its new registration.
    fn rebuild(&mut self, node: &NodeId) {
        let registered = self.registered(node).cloned();
        let (Some(registered), Some(member)) = (registered, self.members.get_mut(node)) else {
            return;
        };
        (member.incarnation, member.endpoint) = (registered.incarnation, registered.endpoint);
        let handle = member.handle;
        // The old process may still run, so its peers must reject requests routed by older epochs.
        for slot in self.slots.slots() {
            if self.sets(slot).write_set().contains(&handle) {
                self.last_changes[slot.index()] = self.epoch;
            }
        }
        self.retained.retain(|copies| copies.node != *node);
    }

    /// Ends a node's incarnation, because the node was removed or its join was aborted.
    fn end_registration(&mut self, node: &NodeId, aborted: bool) {
        let Some(entry) = self.roster.get_mut(node) else {
            return;
        };
        let Some(ended) = entry.registered.take() else {
            return;
        };
        for known in &mut entry.births {
            if known.birth == ended.birth {
                known.aborted = aborted;
            }
        }
    }

    pub(crate) fn set_phase(&mut self, id: ChangeId, phase: ChangePhase) {
        if let Some(record) = self.changes.get_mut(&id) {
            record.phase = phase;
        }
    }

    fn enter(&mut self, step: Step, now_ms: u64) {
        let Some(transition) = &mut self.transition else {
            return;
        };
        transition.step = step;
        transition.step_epoch = self.epoch;
        transition.step_since_ms = now_ms;
        if step.changes_sets() {
            for slot in transition.target.keys() {
                self.last_changes[slot.index()] = self.epoch;
            }
        }
        if matches!(step, Step::Switched | Step::FlippingBack) && !self.config.exclusive {
            // The owner changes here on a cache ring, and where no replica stays.
            for (slot, new) in &transition.target {
                if new.first() != self.slots.list(*slot).first() {
                    self.reigns[slot.index()] = self.epoch;
                }
            }
        }
        let state = match step {
            Step::Prepared => MemberState::Joining,
            Step::Writing | Step::Copying => MemberState::Copying,
            Step::CatchingUp | Step::Verified | Step::Joint | Step::FlippingBack => {
                MemberState::CatchingUp
            }
            Step::Switched => MemberState::Active,
        };
        for node in &transition.joining {
            if let Some(member) = self.members.get_mut(node) {
                member.state = state;
            }
        }
    }

    pub(crate) fn settle(&mut self, now_ms: u64) {
        let Some(transition) = self.transition.take() else {
            return;
        };
        self.finish_link(&transition);
        let mut kept: BTreeMap<NodeId, BTreeSet<annulus_ring::Slot>> = BTreeMap::new();
        let rf = transition.afterwards.replication.map_or(0, |new| new.rf);
        let widest = rf.max(self.slots.rf());
        if widest > self.slots.rf() {
            self.slots = self.slots.resized(widest);
        }
        for (slot, new) in &transition.target {
            let old = self.slots.list(*slot);
            for outgoing in old.iter().filter(|handle| !new.contains(handle)) {
                if let Some(member) = self.by_handle(*outgoing) {
                    let node = member.node_id.clone();
                    kept.entry(node).or_default().insert(*slot);
                }
            }
            self.slots.set(*slot, new);
            self.last_changes[slot.index()] = self.epoch;
        }
        for (node, slots) in kept {
            let Some(member) = self.members.get(&node) else {
                continue;
            };
            self.retained.push(RetainedCopies {
                incarnation: member.incarnation,
                node,
                session: transition.session(),
                since_ms: now_ms,
                since_epoch: self.epoch,
                discarded: false,
                kept: slots,
                permitted: BTreeSet::new(),
            });
        }
        for (node, weight) in &transition.weights {
            if let Some(member) = self.members.get_mut(node) {
                member.weight = *weight;
            }
            if let Some(known) = self.registered_mut(node) {
                set_with_history(&mut known.former_weights, &mut known.weight, *weight);
            }
        }
        self.apply_settings(transition.afterwards);
        self.layout_epoch = self.epoch;
    }

    fn apply_settings(&mut self, afterwards: PendingSettings) {
        let PendingSettings {
            zones,
            replication,
            pins,
            strategy,
            buckets,
            transitions_left: _,
        } = afterwards;
        self.config.strategy = strategy.unwrap_or(self.config.strategy);
        if let Some(buckets) = buckets {
            self.buckets = buckets;
        }
        if let Some(replication) = replication {
            self.config.replication = replication;
            // The transition replaced every replica set, so none exceeds the new rf.
            self.slots = self.slots.resized(replication.rf);
        }
        for (node, zone) in zones {
            if let Some(member) = self.members.get_mut(&node) {
                member.zone = zone.clone();
            }
            if let Some(known) = self.registered_mut(&node) {
                set_with_history(&mut known.former_zones, &mut known.zone, zone);
            }
        }
        if let Some(pins) = pins {
            self.pins = pins;
        }
    }

    fn registered_mut(&mut self, node: &NodeId) -> Option<&mut Registered> {
        self.roster.get_mut(node)?.registered.as_mut()
    }

    pub(crate) fn abort(&mut self, change: Option<ChangeId>) {
        let Some(transition) = self.transition.take() else {
            return;
        };
        // The table still holds the old replica sets. Only the write sets and quorums revert.
        if transition.step >= Step::Writing {
            for slot in transition.target.keys() {
                self.last_changes[slot.index()] = self.epoch;
            }
        }
        self.layout_epoch = self.epoch;
        for node in &transition.draining {
            if let Some(member) = self.members.get_mut(node) {
                member.state = MemberState::Active;
            }
        }
        for node in &transition.joining {
            self.members.remove(node);
            self.maintenance.remove(node);
        }
        let mut joiners = Vec::new();
        for id in &transition.changes {
            let Some(record) = self.changes.get_mut(id) else {
                continue;
            };
            if Some(*id) == change {
                record.phase = ChangePhase::Aborted;
            } else if !record.phase.ended() {
                record.phase = ChangePhase::Queued;
            }
            // The join was aborted or rejected, so no slot depends on the data that the node copied.
            if record.phase.ended() {
                joiners.extend(record.change.joiner().cloned());
            }
        }
        joiners
            .iter()
            .for_each(|node| self.end_registration(node, true));
    }

    /// Stores a plan, and evicts the oldest plans beyond the count or size limit.
    fn store_plan(&mut self, id: PlanId, plan: &Plan, wall_ms: u64) {
        let plan = Plan {
            created_at_ms: wall_ms,
            ..plan.clone()
        };
        self.plans.insert(id, plan);
        self.last_plan = id;
        let mut bytes: usize = self.plans.values().map(Plan::bytes).sum();
        while self.plans.len() > 1 && (self.plans.len() > MAX_PLANS || bytes > MAX_PLAN_BYTES) {
            let Some((_, oldest)) = self.plans.pop_first() else {
                return;
            };
            bytes -= oldest.bytes();
        }
    }

    fn retained_mut(&mut self, copies: &crate::CopySet) -> Option<&mut RetainedCopies> {
        self.retained.iter_mut().find(|one| one.is_named_by(copies))
    }

    fn trim_ended_changes(&mut self) {
        let ended: Vec<ChangeId> = self
            .changes
            .iter()
            .filter(|(_, record)| record.phase.ended())
            .map(|(id, _)| *id)
            .collect();
        let excess = ended.len().saturating_sub(MAX_ENDED_CHANGES);
        ended[..excess].iter().for_each(|id| {
            self.changes.remove(id);
        });
    }
}

/// Sets `value` to `new`, and records its previous value in the bounded history `before`.
fn set_with_history<T: PartialEq>(before: &mut Vec<T>, value: &mut T, new: T) {
    let old = std::mem::replace(value, new);
    before.retain(|one| *one != old && *one != *value);
    if old != *value {
        before.push(old);
    }
    if before.len() > MAX_FORMER {
        before.remove(0);
    }
}

fn suspension(reason: Option<&String>, since_ms: u64) -> Option<Suspension> {
    reason.map(|reason| Suspension {
        reason: reason.clone(),
        since_ms,
    })
}
