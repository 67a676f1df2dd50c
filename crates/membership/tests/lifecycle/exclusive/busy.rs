//! A slot that cannot move holds up only itself.

use annulus_membership::SlotTotals;
use annulus_membership::{
    Change, MoveProgress, RingState,
    condition::{Code, conditions},
};
use annulus_ring::Slot;

use super::{Ring, id};

/// How a service responds to a batch with a stuck slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Answer {
    Nothing,
    Busy,
    Failure,
}

impl Answer {
    pub fn progress(self, stuck: Vec<Slot>) -> Option<MoveProgress> {
        (self != Self::Nothing).then(|| MoveProgress {
            failed: true,
            busy: if self == Self::Busy {
                stuck
            } else {
                Vec::new()
            },
            ..MoveProgress::default()
        })
    }
}

#[test]
#[ignore = "slow"]
fn a_drain_moves_every_slot_but_the_stuck_ones_and_names_those_that_are_busy() {
    for answer in [Answer::Nothing, Answer::Busy, Answer::Failure] {
        let mut ring = Ring::new();
        let a = ring.get().members[&id("a")].handle;
        let left = |ring: &RingState| {
            ring.slots
                .slots()
                .filter(|slot| ring.slots.list(*slot) == [a])
                .collect::<Vec<_>>()
        };
        let owned = left(ring.get());
        let stuck = [owned[0], owned[1], owned[9]];
        (ring.stuck, ring.answer) = (stuck.into(), answer);
        ring.change(Change::Drain { node: id("a") });
        ring.until(|ring| left(ring) == stuck);

        let until_ms = ring.now_ms + 30_000;
        while ring.now_ms < until_ms {
            ring.round();
        }
        let found = conditions(
            &ring.state,
            ring.get(),
            &SlotTotals::new(ring.get()),
            &ring.reports,
            ring.now_ms,
        );
        let busy = found
            .iter()
            .filter(|condition| condition.code() == Code::SlotsBusy);
        let named: Vec<_> = busy.flat_map(|condition| condition.slots.slots()).collect();
        let expected = if answer == Answer::Failure {
            &[][..]
        } else {
            &stuck
        };
        assert_eq!(named, expected, "{answer:?}");

        // One that is still stuck does not delay one that no longer is.
        ring.stuck.remove(&stuck[2]);
        ring.until(|ring| left(ring).len() == 2);
        ring.stuck.clear();
        ring.ends_with(&["b", "c"]);
    }
}
