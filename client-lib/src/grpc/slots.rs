//! The headers in which a caller names slots, and a node names those that it has covered.

use annulus_ring::{Epoch, HashName, Lookup, Slot, admission::Reason};
use tonic::{
    Response, Status,
    metadata::{MetadataMap, MetadataValue},
};

use super::{headers, node};

/// The slots of one call lie within a range of this many, so that their bitmap takes at most 4 KiB.
pub(super) const MAX_SPAN: u32 = 1 << 15;

/// The settings that decide which keys a slot number stands for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Numbering {
    /// The number of slots.
    pub slot_count: usize,
    /// The hash function.
    pub hash: HashName,
    /// Its seed.
    pub seed: u64,
}

impl Numbering {
    /// The numbering of a map.
    #[must_use]
    pub fn of(map: &Lookup) -> Self {
        let layout = &map.snapshot().layout;
        Self {
            slot_count: layout.slots.slot_count(),
            hash: layout.hash,
            seed: layout.seed,
        }
    }

    fn text(self) -> String {
        format!("{}/{}/{}", self.slot_count, self.hash, self.seed)
    }

    /// The metadata of a request for `slots`, which must ascend.
    pub(super) fn ask(self, slots: &[Slot]) -> MetadataMap {
        let mut request = MetadataMap::new();
        let text = self.text().parse().expect("numbers and a name are ASCII");
        request.insert(headers::NUMBERING, text);
        write(&mut request, slots);
        request
    }

    /// The slots that `request` names, in ascending order. There is at least one, and the request is routed by the first.
    ///
    /// # Errors
    /// `INVALID_ARGUMENT` if it names none, and a refusal if they have another numbering.
    pub fn asked_slots(self, request: &MetadataMap) -> Result<Vec<Slot>, Status> {
        let (Some(numbering), Some(slots)) = (request.get(headers::NUMBERING), read(request))
        else {
            return Err(Status::invalid_argument(
                "the request names no slots; make it through RingChannel::ask_every_slot",
            ));
        };
        let own = self.text();
        if *numbering != *own.as_str() {
            let message =
                format!("the slots are numbered {own}, but the request has {numbering:?}");
            return Err(node::refusal(Reason::Stale, Epoch(0), None, &message));
        }
        match slots.iter().all(|slot| slot.index() < self.slot_count) {
            true => Ok(slots),
            false => Err(node::malformed(headers::SLOTS)),
        }
    }
}

/// A response that covers `slots`, which must ascend.
pub fn covering<T>(slots: &[Slot], message: T) -> Response<T> {
    let mut response = Response::new(message);
    write(response.metadata_mut(), slots);
    response
}

fn write(metadata: &mut MetadataMap, slots: &[Slot]) {
    let first = slots.first().map_or(0, |slot| slot.0);
    let mut bitmap = Vec::new();
    for offset in slots.iter().map(|slot| (slot.0 - first) as usize) {
        bitmap.resize(offset / 8 + 1, 0);
        bitmap[offset / 8] |= 1 << (offset % 8);
    }
    let value = [&first.to_be_bytes()[..], &bitmap].concat();
    metadata.insert_bin(headers::SLOTS, MetadataValue::from_bytes(&value));
}

/// `None` if the header is missing, malformed or names no slot.
pub(super) fn read(metadata: &MetadataMap) -> Option<Vec<Slot>> {
    let value = metadata.get_bin(headers::SLOTS)?.to_bytes().ok()?;
    let (first, bitmap) = value.split_first_chunk()?;
    let bits = bitmap
        .iter()
        .flat_map(|byte| (0..8).map(move |bit| byte >> bit & 1 == 1));
    let numbers = (u32::from_be_bytes(*first)..u32::MAX).zip(bits);
    let slots: Vec<Slot> = numbers
        .filter_map(|(number, is_set)| is_set.then_some(Slot(number)))
        .collect();
    (!slots.is_empty()).then_some(slots)
}

#[cfg(test)]
mod tests {
    use tonic::Code;

    use super::*;

    const NUMBERING: Numbering = Numbering {
        slot_count: 1 << 18,
        hash: HashName::Xxh3_64,
        seed: 0,
    };

    #[test]
    fn a_node_reads_the_slots_that_a_caller_names() {
        let widest = [5, 6, 13, 4 + MAX_SPAN].map(Slot);
        for slots in [&[Slot(0)][..], &[Slot((1 << 18) - 1)], &widest] {
            assert_eq!(NUMBERING.asked_slots(&NUMBERING.ask(slots)).unwrap(), slots);
        }
    }

    #[test]
    fn slots_of_another_numbering_are_refused_and_invalid_ones_are_rejected() {
        let doubled = Numbering {
            slot_count: 1 << 19,
            ..NUMBERING
        };
        for (request, expected) in [
            (doubled.ask(&[Slot(0)]), Code::Unavailable),
            (NUMBERING.ask(&[Slot(1 << 18)]), Code::InvalidArgument),
            (NUMBERING.ask(&[]), Code::InvalidArgument),
            (MetadataMap::new(), Code::InvalidArgument),
        ] {
            let status = NUMBERING.asked_slots(&request).unwrap_err();
            assert_eq!(status.code(), expected, "{status}");
        }
    }
}
