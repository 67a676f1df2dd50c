//! Applies events to the state. This cannot fail, because `decide` has already rejected invalid commands.

mod auto_removals;
mod changes;
mod external;
mod nodes;
mod refill;
mod retained;
mod ring;
mod sidecars;
mod slots;
mod transition;

use annulus_ring::{Epoch, RingName};

use crate::model::{
    ANSWER_AGE_MS, Applied, Command, Decision, Event, MAX_ANSWERS, Maintenance, Outcome,
    RequestDigest, RequestId, State, answers::Answer, applied, audit::Verdict,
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
        let (wall_ms, now_ms, rules) = (self.wall_ms, self.ring_time_ms, self.rules());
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
        ring.trim_auto_removals();
        ring.prune_refills();
        ring.trim_finished_slots(&rules);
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
                self.rings.edit_if(
                    |ring| {
                        ring.refills
                            .cold
                            .values()
                            .any(|cold| cold.until_ms <= now_ms)
                    },
                    |ring| ring.refills.cold.retain(|_, cold| cold.until_ms > now_ms),
                );
                let lasts = |maintenance: &Maintenance| maintenance.until_ms > now_ms;
                self.rings.edit_if(
                    |ring| !ring.maintenance.values().all(lasts),
                    |ring| ring.maintenance.retain(|_, maintenance| lasts(maintenance)),
                );
            }
            _ => {}
        }
    }

    /// Caches a request's outcome, and evicts outcomes that exceed the age or count limit.
    pub(crate) fn remember(
        &mut self,
        id: RequestId,
        outcome: Outcome,
        digest: Option<RequestDigest>,
    ) {
        self.answers
            .push(Answer(self.ring_time_ms, id, outcome, digest));
        while let Some(&Answer(given_ms, ..)) = self.answers.queue().get(0) {
            let old = self.ring_time_ms.saturating_sub(given_ms) > ANSWER_AGE_MS;
            if !old && self.answers.len() <= MAX_ANSWERS {
                break;
            }
            self.answers.evict();
        }
    }
}
