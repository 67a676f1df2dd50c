//! Runs the load balancer in some seeds: shifts the hot slots, changes the mode, and aims faults at its
//! handovers.

use std::{collections::BTreeSet, ops::Range, time::Duration};

use annulus_client::AdminError;
use annulus_proto::v1::BalanceMode;
use annulus_ring::Slot;

use crate::{
    admin::Admin,
    faults::{Fault, Schedule},
    layouts::Layouts,
    record::Record,
    run::until,
    world::World,
};

const MOVED: &str = "slot moved by load";
const AIMED: &str = "fault at a handover of the balancer";
const SUGGEST: &str = "balancer that only suggests";
const OFF: &str = "balancer turned off";
/// The names of the balancer's events in the coverage statistics.
pub const KINDS: [&str; 4] = [MOVED, AIMED, SUGGEST, OFF];

/// The shortest round that a ring allows.
const ROUND: Duration = Duration::from_secs(2);
/// The time between two of the driver's choices.
const CHOICE_MS: Range<u64> = 500..2_500;
/// Covers the rounds for which a moved slot stays, and a slow node receives nothing.
pub const ROUND_WITHIN: Duration = Duration::from_secs(40);
const MODE_WITHIN: Duration = Duration::from_secs(30);
/// A node may get no slots until its hold-down ends, which is 120 s after its third failure.
const EVEN_WITHIN: Duration = Duration::from_secs(150);

/// Whether a seed of the sweep runs the balancer. Half of those whose ring supports it do.
#[must_use]
pub fn balances(seed: u64) -> bool {
    let layouts = Layouts::of_sweep(seed);
    layouts.initial.is_slots() && !layouts.single && seed / 8 % 2 == 1
}

/// The balancer's part of one run. It has its own generator.
#[derive(Debug)]
pub struct Balancing {
    random: fastrand::Rng,
    is_on: bool,
    next_choice: Duration,
    /// The last round that the driver has seen.
    rounds: u64,
    /// Whether that round's next handover gets a fault.
    aims: bool,
}

impl Balancing {
    /// Keeps the operator from changing the ring until [`Self::start`] returns.
    #[must_use]
    pub fn new(world: &World<'_>, seed: u64) -> Self {
        world.shared.with(|state| state.stop_changes = true);
        Self {
            random: fastrand::Rng::with_seed(seed ^ 0xba1a),
            is_on: true,
            next_choice: Duration::ZERO,
            rounds: 0,
            aims: false,
        }
    }

    /// Turns the balancer on, and runs until its first round begins. It would hardly ever get to one amid
    /// changes and faults.
    ///
    /// # Errors
    /// No round began, or a process failed.
    pub fn start(&mut self, world: &mut World<'_>) -> Result<(), String> {
        shift_load(world, &mut self.random);
        set_mode(world, BalanceMode::On)?;
        until(world, ROUND_WITHIN, "the balancer's first round", |world| {
            world.balance().rounds > 0
        })?;
        world.shared.with(|state| state.stop_changes = false);
        self.schedule_choice(world);
        Ok(())
    }

    /// Call this after each step of the random-fault phase.
    pub fn step(&mut self, world: &mut World<'_>, schedule: &mut Schedule) {
        let progress = world.balance();
        if progress.moved > 0 {
            note(world, MOVED);
        }
        if progress.rounds > self.rounds {
            (self.rounds, self.aims) = (progress.rounds, self.random.bool());
        }
        if self.aims {
            self.aim(world, schedule);
        }
        if world.sim.elapsed() >= self.next_choice {
            self.choose(world);
        }
    }

    /// Leaves the balancer on, with new hot slots, for the run's long failure.
    pub fn leave_on(&mut self, world: &World<'_>) {
        shift_load(world, &mut self.random);
        request_mode(world, BalanceMode::On);
    }

    fn schedule_choice(&mut self, world: &World<'_>) {
        self.next_choice = world.sim.elapsed() + Duration::from_millis(self.random.u64(CHOICE_MS));
    }

    fn choose(&mut self, world: &World<'_>) {
        self.schedule_choice(world);
        self.aims = false;
        // The balancer waits during a change, so the operator sometimes requests none.
        let rests = self.random.u8(..4) == 0;
        world.shared.with(|state| state.stop_changes = rests);
        if !std::mem::replace(&mut self.is_on, true) {
            return request_mode(world, BalanceMode::On);
        }
        let (mode, kind) = match self.random.u8(..6) {
            0 => (BalanceMode::Off, OFF),
            1 => (BalanceMode::Suggest, SUGGEST),
            2..=3 => return shift_load(world, &mut self.random),
            _ => return,
        };
        self.is_on = false;
        request_mode(world, mode);
        note(world, kind);
    }

    /// Stops or isolates the owner, the successor or the leader, once a handover is open.
    fn aim(&mut self, world: &mut World<'_>, schedule: &mut Schedule) {
        let mut batches = world.ownership().into_iter().flat_map(|now| now.batches);
        let batch = batches.find(|batch| !batch.is_failover);
        let Some((batch, leader)) = batch.zip(world.leader()) else {
            return;
        };
        self.aims = false;
        let host = [batch.owner, batch.successor, leader][self.random.usize(..3)].clone();
        let kind = [Fault::Killed, Fault::PowerCut, Fault::Isolated][self.random.usize(..3)];
        if !schedule.has_fault(&host) {
            schedule.begin(world, kind(host));
            note(world, AIMED);
        }
    }
}

fn note(world: &World<'_>, kind: &'static str) {
    world.shared.with(|state| state.drawn.insert(kind));
}

/// All slots of a random owner that has several, so that a move can relieve it. `None` without a leader.
pub(crate) fn draw_hot_slots(
    world: &World<'_>,
    random: &mut fastrand::Rng,
) -> Option<BTreeSet<Slot>> {
    let mut owned = world.leader_peek()?.slots_by_owner(&world.ring);
    owned.retain(|slots| slots.len() > 1);
    let hot = random.choice(owned)?;
    let numbers = Vec::from_iter(hot.iter().map(|slot| slot.0));
    world.say(&format!("HOT slots {numbers:?}"));
    Some(hot)
}

/// Makes one node's slots the hot ones, if there is a leader.
pub fn shift_load(world: &World<'_>, random: &mut fastrand::Rng) {
    if let Some(hot) = draw_hot_slots(world, random) {
        world.shared.with(|state| state.hot_slots = hot);
    }
}

fn request_mode(world: &World<'_>, mode: BalanceMode) {
    world.shared.with(|state| state.balance_mode = Some(mode));
}

/// Has the operator set the balancer's mode, and waits for the response.
///
/// # Errors
/// The time ran out, or a process failed.
pub fn set_mode(world: &mut World<'_>, mode: BalanceMode) -> Result<(), String> {
    request_mode(world, mode);
    until(world, MODE_WITHIN, "the balancer's mode", |world| {
        world.shared.with(|state| state.balance_mode.is_none())
    })
}

/// Sends the mode, and returns whether the control plane accepted or rejected it.
pub(crate) async fn send_mode(admin: &Admin, mode: BalanceMode, record: &Record) -> bool {
    let response = admin.client.set_balance(&admin.ring, mode, Some(ROUND));
    let outcome = response.await.map(|response| response.epoch);
    record.say("operator", &format!("balance {mode:?}: {outcome:?}"));
    matches!(outcome, Ok(_) | Err(AdminError::Refused { .. }))
}

/// Turns the balancer off, and runs until ownership is balanced by count again.
///
/// # Errors
/// The time ran out, or a process failed.
pub fn finish(world: &mut World<'_>) -> Result<(), String> {
    set_mode(world, BalanceMode::Off)?;
    until(world, EVEN_WITHIN, "equal slot counts", |world| {
        let leader = world.leader_peek();
        leader.is_some_and(|peek| peek.has_even_owners(&world.ring))
    })
}
