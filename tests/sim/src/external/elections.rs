//! The store's own elections: around running tasks, and in place of members that have failed.

use std::{collections::BTreeSet, time::Duration};

use annulus_mover::TaskKind;
use tokio::time::sleep;

use super::{
    SLOTS, Shared, State,
    driver::{Driver, Result},
};
use crate::load::ClientPlan;

/// The longest time from the cause of an election to the election.
const MAX_DELAY_MS: u64 = 60;

/// The name of an election during each kind of task.
pub(super) const ELECTIONS: [(TaskKind, &str); 7] = [
    (TaskKind::Copy, "election in copy"),
    (TaskKind::CatchUp, "election in catch_up"),
    (TaskKind::Fence, "election in fence"),
    (TaskKind::Unfence, "election in unfence"),
    (TaskKind::Activate, "election in activate"),
    (TaskKind::Cancel, "election in cancel"),
    (TaskKind::Delete, "election in delete"),
];

#[derive(Default)]
pub(super) struct Elections {
    /// How many more to hold without a cause. Each can cancel a move, so they must end.
    pub budget: u32,
    /// Whether the store holds none at all.
    pub is_suspended: bool,
    /// The slots that have had one since the ring last settled.
    pub slots: BTreeSet<u32>,
    /// The slots whose last election the reporter has yet to read.
    pub unread: BTreeSet<u32>,
    /// The slots that the reporter is reporting.
    pub in_flight: BTreeSet<u32>,
}

impl Elections {
    pub fn are_reported(&self) -> bool {
        self.unread.is_empty() && self.in_flight.is_empty()
    }
}

impl State {
    /// Makes a random follower that is up the slot's owner. Returns its name, if there is one.
    fn elect_follower(&mut self, slot: u32, random: &mut fastrand::Rng) -> Option<String> {
        if self.elections.is_suspended {
            return None;
        }
        let mut followers = self.store.replicas(slot).get(1..)?.to_vec();
        random.shuffle(&mut followers);
        let mut followers = followers.into_iter();
        let owner = followers.find(|follower| self.store.elect(slot, follower))?;
        self.elections.slots.insert(slot);
        self.elections.unread.insert(slot);
        let tasks = self.running.values().map(|(_, task)| task);
        for task in tasks.filter(|task| task.slots.contains(&slot)) {
            let names = ELECTIONS.iter().filter(|(kind, _)| *kind == task.kind);
            self.drawn.extend(names.map(|(_, name)| *name));
        }
        Some(owner)
    }

    fn slots_of_failed_owners(&self) -> Vec<u32> {
        if self.outages.failed().next().is_none() {
            return Vec::new();
        }
        let has_failed = |slot: &u32| {
            let owner = self.store.replicas(*slot).first();
            self.outages.failed().any(|node| Some(node) == owner)
        };
        (0..SLOTS).filter(has_failed).collect()
    }

    /// A slot of a running task, if the budget allows an election. Each kind of task is equally likely.
    fn contested_slot(&mut self, random: &mut fastrand::Rng) -> Option<u32> {
        let (kind, _) = random.choice(ELECTIONS)?;
        let mut tasks = self.running.values().map(|(_, task)| task);
        let task = tasks.find(|task| task.kind == kind)?;
        let slot = *random.choice(&task.slots)?;
        self.elections.budget = self.elections.budget.checked_sub(1)?;
        Some(slot)
    }
}

impl Driver {
    /// Lets the store hold some elections until the ring next settles, in half of the calls.
    pub fn allow_elections(&mut self) {
        if self.setup.rf > 1 && self.random.bool() {
            let budget = self.random.u32(1..12);
            self.shared.with(|state| state.elections.budget = budget);
        }
    }

    /// Returns once the store has held the last election that has no cause.
    pub fn end_elections(&mut self) -> Result {
        self.shared.with(|state| state.elections.budget = 0);
        self.run_for(Duration::from_millis(2 * MAX_DELAY_MS))
    }
}

pub(super) async fn run(plan: ClientPlan, shared: Shared) -> turmoil::Result {
    let mut random = fastrand::Rng::with_seed(plan.seed);
    loop {
        let contested = shared.with(|state| state.contested_slot(&mut random));
        // The task may end meanwhile, so that elections also fall between tasks.
        sleep(Duration::from_millis(random.u64(1..MAX_DELAY_MS))).await;
        shared.with(|state| {
            for slot in contested.into_iter().chain(state.slots_of_failed_owners()) {
                if let Some(owner) = state.elect_follower(slot, &mut random) {
                    let event = format!("the store elects {owner} in slot {slot}");
                    plan.record.say(&plan.host(), &event);
                }
            }
        });
    }
}
