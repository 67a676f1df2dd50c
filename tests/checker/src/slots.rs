//! Determines which slot a response refers to, on a ring whose hash, seed or slot count may change.

use annulus_client::Client;
use annulus_ring::{Slot, Snapshot};

use crate::judge::{Answer, Outcome};

/// Whether two snapshots map every key to the same slot.
#[must_use]
pub fn same_slots(one: &Snapshot, other: &Snapshot) -> bool {
    let mapping = |snapshot: &Snapshot| {
        let layout = &snapshot.layout;
        (layout.hash, layout.seed, layout.slots.bits())
    };
    mapping(one) == mapping(other)
}

/// Returns the slot of `key` in the snapshot `then`, or `None` if the slots may have been renumbered before
/// the operation took effect. Renumbering starts new ownership terms, so a client whose epoch has reached the
/// write's term has also seen any renumbering before it.
#[must_use]
pub fn certain_slot(
    then: &Snapshot,
    client: &Client,
    key: &[u8],
    outcome: &Outcome<Answer>,
) -> Option<Slot> {
    let now = client.current()?;
    let term = match outcome {
        Outcome::Ok(answer) => answer.version.map(|version| version.reign),
        Outcome::Refused(_) | Outcome::Unknown => None,
    };
    let snapshot = now.snapshot();
    (same_slots(then, snapshot) && term <= Some(snapshot.epoch)).then(|| now.slot(key))
}
