//! What a gateway needs of the fence, in one small field. Reading a field per slot at each epoch would stall all of its
//! requests.

use std::{
    collections::BTreeMap,
    io::{Read as _, Write as _},
};

use annulus_ring::Slot;
use base64::{Engine as _, engine::general_purpose::STANDARD};
use flate2::{Compression, read::DeflateDecoder, write::DeflateEncoder};
use serde::{Deserialize, Serialize};

use super::state::{Open, State};

/// The fence's field for the encoded [`Summary`].
pub(crate) const SUMMARY: &str = "summary";

/// What some served slots have in common: their floor, whether they are shared, and since when they have their owner.
type Class = (u64, bool, u64);

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Summary {
    /// As in [`State`].
    pub opened: u64,
    pub reloads: u64,
    bits: u8,
    classes: Vec<Class>,
    /// Each slot's position in `classes`, counted from 1, or 0 if it is not served. The lowest bytes of all slots come
    /// first, and then the next bytes as far as needed.
    #[serde(skip)]
    positions: Vec<u8>,
}

impl Summary {
    pub(crate) fn of(state: &State) -> Self {
        let (mut classes, mut known) = (Vec::new(), BTreeMap::new());
        let (count, mut positions) = (1 << state.bits, Vec::new());
        for (slot, open) in state.slots.iter().filter(|(slot, _)| slot.index() < count) {
            let class = (open.floor, open.shared, state.owned_since(*slot));
            let mut position = *known.entry(class).or_insert_with(|| {
                classes.push(class);
                classes.len()
            });
            let mut start = 0;
            while position > 0 {
                positions.resize(positions.len().max(start + count), 0);
                positions[start + slot.index()] = position.to_le_bytes()[0];
                (position, start) = (position >> 8, start + count);
            }
        }
        Self {
            opened: state.opened,
            reloads: state.reloads,
            bits: state.bits,
            classes,
            positions,
        }
    }

    fn class(&self, slot: Slot) -> Option<&Class> {
        let count = 1_usize.checked_shl(self.bits.into())?;
        let mut planes = self.positions.chunks(count).rev();
        let position = planes.try_fold(0, |high: usize, plane| {
            Some(high << 8 | usize::from(*plane.get(slot.index())?))
        })?;
        self.classes.get(position.checked_sub(1)?)
    }

    /// `None` if the server does not serve `slot`.
    pub(crate) fn open(&self, slot: Slot) -> Option<Open> {
        (self.class(slot)).map(|&(floor, shared, _)| Open { floor, shared })
    }

    /// An epoch since which a served slot has had the same owner.
    pub(crate) fn owned_since(&self, slot: Slot) -> Option<u64> {
        self.class(slot).map(|class| class.2)
    }

    /// `TOKEN JSON POSITIONS`, for the fence with `token`. The positions are compressed, and in Base64.
    pub(super) fn encode(&self, token: &str) -> Option<String> {
        let mut encoder = DeflateEncoder::new(Vec::new(), Compression::new(2));
        encoder.write_all(&self.positions).ok()?;
        let positions = STANDARD.encode(encoder.finish().ok()?);
        let rest = serde_json::to_string(self).ok()?;
        Some(format!("{token} {rest} {positions}"))
    }

    /// `None` if `text` is damaged, or is not that of the fence with `token`.
    pub(crate) fn decode(text: &str, token: &str) -> Option<Self> {
        let (rest, positions) = text
            .strip_prefix(token)?
            .strip_prefix(' ')?
            .split_once(' ')?;
        let mut summary: Self = serde_json::from_str(rest).ok()?;
        let compressed = STANDARD.decode(positions).ok()?;
        let most = 4_u64.checked_shl(summary.bits.into())?;
        let mut decoder = DeflateDecoder::new(&compressed[..]).take(most);
        decoder.read_to_end(&mut summary.positions).ok()?;
        Some(summary)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fence::Fields;

    /// A fence of 2^14 slots that serves every third one on average, with floors below `floors`.
    fn fence(floors: u64) -> State {
        let mut random = fastrand::Rng::with_seed(floors);
        let numbers = "run holder lineage generation session down converting".split(' ');
        let mut fields = Fields::from_iter(numbers.map(|name| (name.into(), "0".into())));
        let ages = String::from_iter((0..1 << 14).map(|_| random.digit(2)));
        let header = [("bits", "14"), ("epoch", "9000"), ("ages", &ages)];
        fields.extend(header.map(|(name, value)| (name.into(), value.into())));
        for slot in 0..1 << 14 {
            let open = format!("{} {}", random.u64(..floors), random.u8(..2));
            fields.extend((random.u8(..3) == 0).then(|| (slot.to_string(), open)));
        }
        State::decode(&fields).unwrap()
    }

    #[test]
    fn a_summary_says_of_each_slot_what_the_fields_say() {
        for floors in [1, 9_000] {
            let state = fence(floors);
            let text = Summary::of(&state).encode("a1").unwrap();
            let summary = Summary::decode(&text, "a1").unwrap();
            for slot in (0..=1 << 14).map(Slot) {
                let open = state.slots.get(&slot).copied();
                assert_eq!(summary.open(slot), open);
                let since = open.map(|_| state.owned_since(slot));
                assert_eq!(summary.owned_since(slot), since);
            }
            assert!(floors > 1 || text.len() < 8 << 10, "{}", text.len());
        }
    }

    #[test]
    fn a_summary_of_another_fence_or_with_damage_is_not_used() {
        let text = Summary::of(&fence(1)).encode("a1").unwrap();
        assert_eq!(Summary::decode(&text, "a"), None);
        assert_eq!(Summary::decode(&text, "a2"), None);
        assert_eq!(Summary::decode(&text[..text.len() - 400], "a1"), None);
    }
}
