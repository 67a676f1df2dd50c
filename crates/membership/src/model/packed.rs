//! The compact encoding of replica sets in log entries.
//!
//! Entries are JSON, and a bootstrap lists every slot in one entry. As plain JSON, 2^18 sets of seven
//! replicas take 15 to 17 MB, but an entry may have only 8 MiB. So they are stored as base64 of these
//! rows:
//!
//! ```text
//!   slot: 4 bytes | handle count: 1 byte | handles: 2 bytes each        little-endian
//! ```
//!
//! Older entries hold plain JSON arrays, which must always remain readable.

use std::fmt;

use annulus_ring::{Handle, List, Slot, SlotChange};
use base64::{Engine, prelude::BASE64_STANDARD_NO_PAD};
use serde::{
    Deserialize, Deserializer, Serializer,
    de::{Error, SeqAccess, Visitor, value::SeqAccessDeserializer},
};

pub(crate) fn serialize<S: Serializer>(lists: &[SlotChange], to: S) -> Result<S::Ok, S::Error> {
    let mut rows = Vec::with_capacity(lists.len() * 12);
    for SlotChange { slot, to: list } in lists {
        let count = u8::try_from(list.len()).map_err(serde::ser::Error::custom)?;
        rows.extend(slot.0.to_le_bytes());
        rows.push(count);
        rows.extend(list.iter().flat_map(|handle| handle.0.to_le_bytes()));
    }
    to.serialize_str(&BASE64_STANDARD_NO_PAD.encode(rows))
}

pub(crate) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<SlotChange>, D::Error> {
    from.deserialize_any(Lists)
}

struct Lists;

impl<'de> Visitor<'de> for Lists {
    type Value = Vec<SlotChange>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("replica sets in packed or expanded form")
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<Self::Value, E> {
        unpack(text)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, lists: A) -> Result<Self::Value, A::Error> {
        Vec::deserialize(SeqAccessDeserializer::new(lists))
    }
}

fn unpack<E: Error>(text: &str) -> Result<Vec<SlotChange>, E> {
    let rows = BASE64_STANDARD_NO_PAD.decode(text).map_err(E::custom)?;
    let mut rest = &rows[..];
    let mut lists = Vec::new();
    while !rest.is_empty() {
        let (list, after) =
            row(rest).ok_or_else(|| E::custom("a packed replica set is truncated"))?;
        lists.push(list);
        rest = after;
    }
    Ok(lists)
}

fn row(bytes: &[u8]) -> Option<(SlotChange, &[u8])> {
    let (slot, rest) = bytes.split_first_chunk()?;
    let (count, rest) = rest.split_first()?;
    let (handles, rest) = rest.split_at_checked(2 * usize::from(*count))?;
    let (handles, _) = handles.as_chunks();
    let to: List = handles
        .iter()
        .map(|handle| Handle(u16::from_le_bytes(*handle)))
        .collect();
    let slot = Slot(u32::from_le_bytes(*slot));
    Some((SlotChange { slot, to }, rest))
}

#[cfg(test)]
mod tests {
    use serde::Serialize;

    use super::*;
    use crate::model::SLOT_BITS;

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Carries(#[serde(with = "super")] Vec<SlotChange>);

    fn list(slot: u32, handles: &[u16]) -> SlotChange {
        SlotChange {
            slot: Slot(slot),
            to: handles.iter().copied().map(Handle).collect(),
        }
    }

    #[test]
    fn packed_replica_sets_round_trip_and_truncated_input_is_rejected() {
        // Includes sets that `decide` rejects: unsorted, empty, or with more than seven replicas.
        let lists = [
            list(3, &[1, 65_535, 0]),
            list(0, &[]),
            list(u32::MAX, &[9; 200]),
        ];
        for some in [&lists[..0], &lists[..1], &lists] {
            let carried = Carries(some.to_vec());
            let text = serde_json::to_string(&carried).unwrap();
            assert_eq!(serde_json::from_str::<Carries>(&text).unwrap(), carried);
        }
        let text = serde_json::to_string(&Carries(lists[..1].to_vec())).unwrap();
        for cut in 2..text.len() - 1 {
            let part = format!("{}\"", &text[..cut]);
            assert!(serde_json::from_str::<Carries>(&part).is_err(), "{part}");
        }
    }

    #[test]
    fn unpacked_replica_sets_in_older_log_entries_are_readable() {
        let text = r#"[{"slot":3,"to":[1,2]},{"slot":4,"to":[]}]"#;
        let expected = Carries(vec![list(3, &[1, 2]), list(4, &[])]);
        assert_eq!(serde_json::from_str::<Carries>(text).unwrap(), expected);
    }

    #[test]
    #[ignore = "slow"]
    fn bootstrap_of_the_largest_ring_fits_in_one_log_entry() {
        let slots = 0..1_u32 << SLOT_BITS.end();
        let lists = slots.map(|slot| list(slot, &[60_000; 7])).collect();
        let bytes = serde_json::to_vec(&Carries(lists)).unwrap().len();
        // The entry limit of 8 MiB, minus the space for 10,000 initial members.
        assert!(bytes < 7 << 20, "{bytes}");
    }
}
