//! The rules by which an audit compares the stores' records of slots with the map.

use crate::{Audit, Finding, Member, Task, Token};

/// What a store's record lets it do with a slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SlotState {
    /// It serves the slot.
    Serving,
    /// The record says so, but the store has learned that the slot is another's.
    Revoked,
    /// A move has paused the slot, or has not opened it yet.
    Fenced,
    /// It does not serve the slot.
    Closed,
}

/// A store's record of one slot.
#[derive(Clone, Copy, Debug)]
pub struct SlotRecord {
    /// The slot's number.
    pub slot: u32,
    /// The token of the last task that touched the slot.
    pub token: Token,
    /// What the store does with the slot.
    pub state: SlotState,
    /// Whether another store has activated the slot later.
    pub is_outdated: bool,
    /// Whether an earlier audit found the slot open beside its owner.
    pub is_contested: bool,
}

/// The slots that `node` owns in `map`, sorted.
#[must_use]
pub fn owned_slots(map: &Task, node: &str) -> Vec<u32> {
    let mut slots: Vec<u32> = map
        .groups
        .iter()
        .filter(|group| group.new.first().is_some_and(|owner| owner == node))
        .flat_map(|group| group.slots.iter().copied())
        .collect();
    slots.sort_unstable();
    slots
}

/// One sentence for each way in which the `records` of a member contradict the map. `owned` is from [`owned_slots`].
pub fn contradictions(
    audit: &Audit,
    owned: &[u32],
    records: impl IntoIterator<Item = SlotRecord>,
) -> Vec<String> {
    let (mut unserved, mut outdated, mut foreign) = (Vec::new(), Vec::new(), Vec::new());
    // A record with a higher token is from a task that began after the map was read.
    for record in records
        .into_iter()
        .filter(|record| record.token <= audit.map.token)
    {
        let slot = record.slot;
        let is_owned = owned.binary_search(&slot).is_ok();
        let is_open = matches!(record.state, SlotState::Serving | SlotState::Revoked);
        if record.is_contested || (is_open && !is_owned) {
            foreign.push(slot);
        }
        match record.state {
            _ if !is_owned => {}
            SlotState::Serving if record.is_outdated => outdated.push(slot),
            SlotState::Serving => {}
            SlotState::Fenced if audit.fenced_slots.contains(&slot) => {}
            _ => unserved.push(slot),
        }
    }
    [
        (unserved, "belong to it, but it does not serve them"),
        (
            outdated,
            "are served from a copy that predates their last move",
        ),
        (
            foreign,
            "were open here although another member owns them, and may have taken writes",
        ),
    ]
    .into_iter()
    .filter_map(|(slots, problem)| {
        Some(format!(
            "{} slot(s), such as {}, {problem}",
            slots.len(),
            slots.first()?
        ))
    })
    .collect()
}

/// Notices stores that are ahead of the servers, as after a restore of the control plane.
#[derive(Debug, Default)]
pub struct TokenHistory {
    /// The stores' highest token at the previous audit.
    highest: Token,
}

impl TokenHistory {
    /// Takes each member's highest token. After a finding, the map is no basis for further ones.
    pub fn check<'a>(
        &mut self,
        map: &Task,
        tokens: impl IntoIterator<Item = (Token, &'a Member)>,
    ) -> Option<Finding> {
        let (token, member) = tokens.into_iter().max_by_key(|(token, _)| *token)?;
        let earlier = std::mem::replace(&mut self.highest, token);
        // That token was stored before this map was read, so no running task explains it.
        (earlier.min(token) > map.token).then(|| {
            let message = format!(
                "its token {token} is not in the servers' history, so their map may be outdated and the ring \
                 needs a recovery"
            );
            Finding::new(member, true, message)
        })
    }
}
