//! Whether the load balancer may move slots, and what it is doing.

use annulus_balance::{NodeLoad, Plan};
use annulus_ring::{Availability, Member, MemberState};

pub use crate::reports::{
    loads::{Activity, EVEN_PERMILLE, LoadReport, Loads, PLAN_HOLD_MS, UNMEASURED_LIMIT_MS, Wait},
    sizes::Sizes,
};
use crate::{
    health::Purpose,
    model::{
        RingState,
        balance::{Measure, Mode},
    },
    reports::{Reports, loads::WARM_UP_ROUNDS},
};

impl Reports {
    /// The members that should carry load, without those that have a standing fault.
    pub(crate) fn serving<'a>(&self, ring: &'a RingState) -> impl Iterator<Item = &'a Member> {
        ring.members.values().filter(|member| {
            member.state != MemberState::Draining
                && member.weight.get() > 0
                && (ring.capabilities().has_movers || !self.is_set_aside(&member.node_id))
        })
    }

    /// Advances the balancer's rounds, and notes what it is doing.
    pub(crate) fn see_loads(&mut self, ring: &RingState, wall_ms: u64, now_ms: u64) {
        self.loads.see_stored_plan(ring, wall_ms, now_ms);
        self.loads.advance(ring, now_ms);
        if ring.capabilities().has_agents {
            self.see_unmeasured(ring, now_ms);
        }
        let activity = self.activity(ring, now_ms);
        if activity != self.loads.activity {
            (self.loads.activity, self.loads.activity_since_ms) = (activity, now_ms);
        }
        if matches!(self.loads.activity, Activity::Waiting(_)) {
            // The round's remaining moves may have waited for this refill.
            self.loads.own_round.take_if(|_| !self.repairs.is_recent());
            // Its figures would describe a ring that has changed.
            self.loads.plan = None;
        }
    }

    fn see_unmeasured(&mut self, ring: &RingState, now_ms: u64) {
        let is_on = self.loads.round_began_ms.is_some();
        let serving = self.serving(ring);
        let unmeasured =
            serving.filter(|member| is_on && !self.loads.is_measured(&member.node_id, now_ms));
        let unmeasured: Vec<_> = unmeasured.collect();
        let loads = &mut self.loads;
        // A member's samples count from the end of their round. Until then it would look idle.
        loads.is_due &= unmeasured.is_empty();
        let running = unmeasured.iter().find(|member| {
            member.availability == Availability::Up
                && !ring.maintenance.contains_key(&member.node_id)
        });
        loads.unmeasured_since_ms = running.map(|_| loads.unmeasured_since_ms.unwrap_or(now_ms));
        let waited_ms = loads
            .unmeasured_since_ms
            .map_or(0, |since| now_ms.saturating_sub(since));
        let overdue = running.filter(|_| waited_ms >= UNMEASURED_LIMIT_MS);
        loads.long_unmeasured = overdue.map(|member| member.node_id.clone());
    }

    fn activity(&self, ring: &RingState, now_ms: u64) -> Activity {
        let (loads, mode) = (&self.loads, ring.balance.settings.mode);
        if mode == Mode::Off {
            return Activity::Off;
        }
        if let Some(reason) = loads.obstacle(ring) {
            return Activity::Unsupported(reason);
        }
        if let Some(wait) = self.wait(ring, now_ms) {
            return Activity::Waiting(wait);
        }
        if ring.transition.is_some() {
            return Activity::Moving;
        }
        let unmeasured = self
            .serving(ring)
            .find_map(|member| self.missing_figure(ring, member, now_ms));
        match (unmeasured, &loads.plan) {
            (Some(wait @ Wait::NoCapacity(_)), _) => Activity::Waiting(wait),
            (Some(wait), _) if loads.planner.rounds() >= WARM_UP_ROUNDS => Activity::Waiting(wait),
            (_, None) => Activity::Measuring,
            (_, Some(plan)) if !plan.moves.is_empty() && mode == Mode::On => Activity::Moving,
            (_, Some(plan)) if !plan.moves.is_empty() => Activity::Suggesting,
            (_, Some(plan)) if self.lacks_memory(ring, plan) => Activity::Full,
            (_, Some(plan)) if plan.is_idle => Activity::Idle,
            (_, Some(plan))
                if (plan.is_uneven && !ring.balances_by_copying())
                    || plan.before_permille > EVEN_PERMILLE =>
            {
                Activity::Limited
            }
            (_, Some(_)) => Activity::Balanced,
        }
    }

    /// What the balancer has yet to learn about a member.
    fn missing_figure(&self, ring: &RingState, member: &Member, now_ms: u64) -> Option<Wait> {
        let node = &member.node_id;
        if ring.capabilities().has_agents {
            return (!self.loads.is_measured(node, now_ms)).then(|| Wait::Unmeasured(node.clone()));
        }
        match self.movers.sizes.current(node, now_ms) {
            None => Some(Wait::Unmeasured(node.clone())),
            Some(size) => size
                .room_bytes
                .is_none()
                .then(|| Wait::NoCapacity(node.clone())),
        }
    }

    /// Whether the members below their share are all full, or the sizes are even only because every member is.
    fn lacks_memory(&self, ring: &RingState, plan: &Plan) -> bool {
        let is_full = |node: &NodeLoad| {
            let sizes = ring
                .by_handle(node.handle)
                .and_then(|member| self.loads.sizes(&member.node_id));
            sizes.is_some_and(Sizes::is_full)
        };
        let is_uneven = !plan.is_idle && plan.before_permille > EVEN_PERMILLE;
        let counts = |node: &&NodeLoad| match is_uneven {
            true => node.before < node.share,
            false => node.share > 0 && ring.balance_measure() != Measure::Requests,
        };
        let mut nodes = plan.nodes.iter().filter(counts).peekable();
        nodes.peek().is_some() && nodes.all(is_full)
    }

    /// What keeps the balancer from moving slots, whatever the load.
    pub(crate) fn wait(&self, ring: &RingState, now_ms: u64) -> Option<Wait> {
        if !ring.founded
            || ring.open_changes().next().is_some()
            || ring
                .transition
                .as_ref()
                .is_some_and(|transition| !transition.balances)
            || ring.chain.is_some()
            || ring.conversion.is_some()
            || ring.repartition.is_some()
        {
            return Some(Wait::Change);
        }
        if ring.paused.is_some() {
            return Some(Wait::Paused);
        }
        let is_degraded = |member: &&Member| match ring.capabilities().has_movers {
            true => ring.is_away(member.handle),
            false => !self
                .health(ring, member)
                .at(now_ms)
                .allows(Purpose::Balancing),
        };
        if let Some(member) = self.serving(ring).find(is_degraded) {
            return Some(Wait::Degraded(member.node_id.clone()));
        }
        let (id, until_ms) = self.loads.stored_plan;
        let is_open = ring
            .plans
            .get(&id)
            .filter(|plan| {
                ring.capabilities().has_agents || plan.base_layout_epoch == ring.layout_epoch
            })
            .is_some_and(|plan| plan.committed.is_empty());
        if is_open && now_ms < until_ms && ring.balances_load() {
            return Some(Wait::Plan(id));
        }
        (now_ms < self.loads.replan_until_ms).then_some(Wait::Change)
    }
}
