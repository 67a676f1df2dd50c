//! Balancing by bytes, on a ring with one replica.

use std::{collections::BTreeMap, time::Duration};

use annulus_membership::RingState;
use annulus_mover::TaskKind;
use annulus_proto::v1;

use super::{
    driver::{Driver, Result, ring_is},
    faults::Injection,
};

const ROUND: Duration = Duration::from_secs(2);

/// The highest ratio of a member's bytes to its share, in percent.
fn skew_percent(ring: &RingState, slot_bytes: &BTreeMap<u32, u64>) -> u64 {
    let mut held = BTreeMap::<_, u64>::new();
    for slot in ring.slots.slots() {
        *held.entry(ring.slots.list(slot)[0]).or_default() += slot_bytes[&slot.0];
    }
    let weight = |handle| u64::from(ring.by_handle(handle).expect("an owner").weight.get());
    let (weights, total): (u64, u64) = (
        held.keys().map(|owner| weight(*owner)).sum(),
        held.values().sum(),
    );
    let ratios = held
        .iter()
        .map(|(handle, bytes)| 100 * bytes * weights / weight(*handle) / total);
    ratios.max().unwrap_or(0)
}

impl Driver {
    /// One member's slots are larger than the others. The balancer evens that out through a fault.
    pub fn balance(&mut self, fault: Injection) -> Result {
        let owners = self.settled_owners.clone();
        let size = |owner: &String| {
            if *owner == owners[0] {
                32 << 20
            } else {
                16 << 20
            }
        };
        self.shared
            .with(|state| state.slot_bytes = (0..).zip(owners.iter().map(size)).collect());
        self.set_balance(v1::BalanceMode::On)?;
        self.wait("a round", |world, _| {
            ring_is(world, |ring| ring.transition.is_some())
        })?;
        self.aim = [TaskKind::Copy, TaskKind::Fence, TaskKind::Activate][self.random.usize(..3)];
        self.inject(fault)?;
        self.wait("even sizes", |world, state| {
            // A light member's share can be as small as four slots.
            ring_is(world, |ring| {
                ring.transition.is_none() && skew_percent(ring, &state.slot_bytes) <= 135
            })
        })?;
        self.set_balance(v1::BalanceMode::Off)?;
        self.drew("balancing");
        self.settle()
    }

    fn set_balance(&mut self, mode: v1::BalanceMode) -> Result {
        self.call(&format!("balance: {mode:?}"), async move |admin, _| {
            let set = admin.client.set_balance_by(
                &admin.ring,
                mode,
                Some(ROUND),
                v1::BalanceMeasure::Bytes,
            );
            set.await.map(drop)
        })
    }
}
