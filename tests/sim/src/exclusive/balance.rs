//! Runs the load balancer on an exclusive ring, and interrupts its transitions.

use annulus_proto::v1::BalanceMode;

use super::{
    STEPS,
    driver::{Driver, RESPOND_WITHIN},
};
use crate::{
    admin::AdminRequest,
    balance::{ROUND_WITHIN, draw_hot_slots},
};

const MOVED: &str = "slot moved by load";
const INTERRUPTED: &str = "request during a balancing transition";
const FAULTED: &str = "fault in a balancing transition";
/// The names of the balancer's events in the coverage statistics.
pub(super) const KINDS: [&str; 3] = [MOVED, INTERRUPTED, FAULTED];

/// Longer than an admin request takes, and shorter than a batch may take.
const SLOW_CATCH_UP_MS: u64 = 600;

impl Driver<'_> {
    /// Stands in for the run's first change: a round of the balancer, with a fault at one of its steps.
    /// Returns whether the fault was the one that may remove a node.
    pub(super) fn play_round(
        &mut self,
        random: &mut fastrand::Rng,
        may_remove: bool,
    ) -> Result<bool, String> {
        self.set_mode(BalanceMode::On)?;
        self.begin_round(random)?;
        let removes = may_remove && random.bool();
        // A balancing transition has no soak.
        if self.reach(STEPS[random.usize(..STEPS.len() - 1)])? {
            if !removes && random.bool() {
                self.drew(INTERRUPTED);
                match random.u8(..3) {
                    0 => self.set_mode(BalanceMode::Off)?,
                    _ => self.drain_any_node(random)?,
                }
            } else {
                self.drew(FAULTED);
            }
            self.inject(removes)?;
        }
        self.settle()?;
        Ok(removes)
    }

    /// Shifts the load and draws the mode for the next change.
    pub(super) fn vary_balancer(&mut self, random: &mut fastrand::Rng) -> Result<(), String> {
        self.shift_load(random);
        self.set_mode(match random.u8(..6) {
            0 => BalanceMode::Off,
            1 => BalanceMode::Suggest,
            _ => BalanceMode::On,
        })
    }

    pub(super) fn note_moves(&self) {
        if self.world.balance().moved > 0 {
            self.drew(MOVED);
        }
    }

    /// Lets one round end, and queues a drain while the next one has sealed slots.
    pub(super) fn play_drain_during_a_round(&mut self) -> Result<(), String> {
        let random = &mut self.random.fork();
        self.start();
        self.settle()?;
        self.set_mode(BalanceMode::On)?;
        self.begin_round(random)?;
        self.end_round()?;
        if self.world.balance().moved == 0 {
            return Err("the first round moved no slot".to_owned());
        }

        self.shared.with(|state| {
            state.hooks.clear();
            state.catch_up_delay_ms = SLOW_CATCH_UP_MS;
        });
        self.begin_round(random)?;
        self.wait(RESPOND_WITHIN, "catch_up", |_, state| {
            state.hooks.contains("catch_up")
        })?;
        self.drain_any_node(random)?;
        self.shared.with(|state| state.catch_up_delay_ms = 0);
        self.end_round()?;
        if self.world.balance().unmoved == 0 {
            return Err("the drain did not stop the second round".to_owned());
        }

        self.settle()?;
        let members = self.members();
        if members.len() != self.nodes.len() - 1 {
            return Err(format!("the members after the drain are {members:?}"));
        }
        self.stop_clients()
    }

    pub(super) fn set_mode(&mut self, mode: BalanceMode) -> Result<(), String> {
        self.shared.with(|state| state.balance_mode = Some(mode));
        self.wait(RESPOND_WITHIN, "the balancer's mode", |_, state| {
            state.balance_mode.is_none()
        })
    }

    pub(super) fn shift_load(&self, random: &mut fastrand::Rng) {
        if let Some(hot) = draw_hot_slots(&self.world, random) {
            self.shared.with(|state| state.hot_slots = hot);
        }
    }

    fn begin_round(&mut self, random: &mut fastrand::Rng) -> Result<(), String> {
        self.shift_load(random);
        self.wait(ROUND_WITHIN, "a round of the balancer", |world, _| {
            world.balance().has_transition
        })?;
        // The last status shows the ring at rest.
        self.shared.with(|state| state.status = None);
        Ok(())
    }

    fn end_round(&mut self) -> Result<(), String> {
        self.wait(RESPOND_WITHIN, "the round to end", |world, _| {
            !world.balance().has_transition
        })
    }

    fn drain_any_node(&mut self, random: &mut fastrand::Rng) -> Result<(), String> {
        let node = self.nodes[random.usize(..self.nodes.len())].clone();
        let change = self.ask(AdminRequest::Drain(node))?;
        change.ok_or("the drain was rejected")?;
        Ok(())
    }
}
