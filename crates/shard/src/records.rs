//! A node's identity and slot records, their stored form, and the checks that every step shares.

use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
};

use annulus_client::{
    RingSnapshot,
    grpc::{SlotRecord, node::Numbering},
};
use annulus_mover::{TaskError, Token};
use annulus_ring::{
    Epoch, Generation, HashName, Layout, Lookup, Replication, Slot, SlotTable, slots::SLOT_BITS,
};
use prost::Message as _;

use crate::{
    error::{StepResult, at_row, fail},
    wire::{self, Record, State},
};

/// The first byte of the stored form.
const FORMAT: u8 = 1;

/// Immutable once published. Slots with equal records share one allocation.
#[derive(Clone, Debug, Default)]
pub(crate) struct Records {
    pub(crate) identity: Option<wire::Address>,
    /// Whether every row was found to be stored under the slot of its key.
    pub(crate) is_filing_checked: bool,
    hashing: Option<Hashing>,
    slots: Vec<Arc<Record>>,
}

/// How keys map to slots.
#[derive(Clone, Debug)]
pub(crate) struct Hashing {
    settings: wire::Layout,
    /// Only its hash is used.
    layout: Layout,
}

impl Hashing {
    pub(crate) fn new(settings: wire::Layout) -> Result<Self, String> {
        let bits = u8::try_from(settings.slot_bits).unwrap_or(0);
        if !SLOT_BITS.contains(&bits) {
            return Err(format!(
                "a ring cannot have {} slot bits",
                settings.slot_bits
            ));
        }
        let hash = settings.hash.parse::<HashName>();
        let layout = Layout {
            placement_version: annulus_ring::ASSIGNER_VERSION,
            hash: hash.map_err(|error| error.to_string())?,
            seed: settings.seed,
            replication: Replication { rf: 1, w: 1, r: 1 },
            slots: SlotTable::empty(1, 1),
        };
        let layout = layout.with_hash_tags(settings.hash_tags);
        Ok(Self { settings, layout })
    }

    pub(crate) fn slot_count(&self) -> usize {
        1 << self.settings.slot_bits
    }

    pub(crate) fn slot(&self, key: &[u8]) -> Slot {
        // `new` has checked the range.
        Slot::of(self.layout.hash_key(key), self.settings.slot_bits as u8)
    }
}

impl Records {
    pub(crate) fn slot_of(&self, key: &[u8]) -> Option<Slot> {
        Some(self.hashing.as_ref()?.slot(key))
    }

    pub(crate) fn numbering(&self) -> Option<Numbering> {
        let hashing = self.identity.as_ref().and(self.hashing.as_ref())?;
        Some(Numbering {
            slot_count: hashing.slot_count(),
            hash: hashing.layout.hash,
            seed: hashing.layout.seed,
        })
    }

    /// Fails if a row of `slot` has the key of another slot. It would not move with the requests for that key.
    pub(crate) fn check_filing(&self, slot: Slot, key: &[u8]) -> StepResult {
        match self.slot_of(key).filter(|own| *own != slot) {
            None => Ok(()),
            Some(own) => Err(at_row(
                key,
                format!(
                    "a row is stored under slot {slot}, but its key belongs to slot {own}; store each row under \
                     the slot that `annulus lookup RING KEY` gives for its key"
                ),
            )),
        }
    }

    /// The slot must exist.
    pub(crate) fn get(&self, slot: Slot) -> &Record {
        &self.slots[slot.index()]
    }

    pub(crate) fn has(&self, slot: Slot) -> bool {
        slot.index() < self.slots.len()
    }

    pub(crate) fn all_slots(&self) -> impl Iterator<Item = Slot> + use<> {
        // A ring has at most 2^20 slots.
        (0..self.slots.len() as u32).map(Slot)
    }

    /// `change` runs once for each distinct record.
    pub(crate) fn update(&mut self, slots: &[Slot], change: impl Fn(&mut Record)) {
        // Each entry keeps the old record, so that no new one reuses its address.
        let mut changed = HashMap::new();
        for slot in slots {
            let record = &mut self.slots[slot.index()];
            let (_, new) = changed.entry(Arc::as_ptr(record)).or_insert_with(|| {
                let mut new = Record::clone(record);
                change(&mut new);
                (Arc::clone(record), Arc::new(new))
            });
            *record = Arc::clone(new);
        }
    }

    /// Fails if the storage belongs to another node than `address`. One without an identity passes.
    pub(crate) fn check_identity(&self, address: &wire::Address) -> StepResult {
        match &self.identity {
            Some(own) if own != address => fail(format!(
                "this node is {own}, but the request is for {address}; check the member's address"
            )),
            _ => Ok(()),
        }
    }

    /// Takes the ring's hash settings, which are fixed once the storage has an identity.
    pub(crate) fn adopt(&mut self, hashing: &Hashing) -> StepResult {
        let (own, asked) = (self.hashing.as_ref(), &hashing.settings);
        match own.map(|own| &own.settings) {
            Some(own) if own == asked => return Ok(()),
            Some(own) if self.identity.is_some() => {
                return fail(format!(
                    "its rows are stored by {own}, but the ring has {asked}; use the original settings, or \
                     empty storage"
                ));
            }
            _ => {}
        }
        let token = self.slots.iter().map(|record| record.token()).max();
        let absent = Arc::new(Record::absent(token.unwrap_or_default()));
        self.slots = vec![absent; hashing.slot_count()];
        self.hashing = Some(hashing.clone());
        Ok(())
    }

    /// Fails if a later task has worked on one of `slots`.
    pub(crate) fn check_token(&self, slots: &[Slot], token: Token) -> StepResult {
        match slots.iter().map(|slot| self.get(*slot).token()).max() {
            Some(stored) if stored > token => Err(TaskError {
                stored_token: Some(stored),
                ..TaskError::new(format!(
                    "the task has token {token}, but one with token {stored} has run"
                ))
            }),
            _ => Ok(()),
        }
    }

    /// The node's name, if `map` is of the ring that these records belong to.
    pub(crate) fn name_in(&self, map: &Lookup) -> Option<&str> {
        let (snapshot, own) = (map.snapshot(), self.identity.as_ref()?);
        let is_own_ring = own.cluster == snapshot.cluster_id.to_string()
            && snapshot.layout.slots.slot_count() == self.slots.len();
        is_own_ring.then_some(own.node.as_str())
    }

    /// Whether the storage lacks the move to this node that had the token `fence`, and every later one.
    fn predates(&self, fence: Token) -> bool {
        !self.slots.iter().any(|record| {
            record.activation() > Some(fence) || (record.is_final && record.token() >= fence)
        })
    }

    /// The serving slots that `map` shows to be from storage that was restored from before a move. Those are the
    /// ones that it has given to another owner since their activation. If the storage lacks a move to this node,
    /// they are all of them, because any may have left and returned.
    pub(crate) fn revoked_by(&self, map: &RingSnapshot) -> Vec<Slot> {
        let (received, map) = (map.placement().unwrap_or_default().received, map.table());
        let Some(own) = self.name_in(map) else {
            return Vec::new();
        };
        let snapshot = map.snapshot();
        let lacks_move = received.into_iter().any(|(node, (generation, counter))| {
            let generation = generation.0;
            node.as_str() == own
                && self.predates(Token {
                    generation,
                    counter,
                })
        });
        let is_revoked = |slot: &Slot| {
            let record = self.get(*slot);
            let owner = || map.member(*map.read_list(*slot).first()?);
            let has_left = || {
                (snapshot.generation, snapshot.epoch) >= record.as_of()
                    && owner().is_some_and(|owner| owner.node_id.as_str() != own)
            };
            record.is_serving() && (lacks_move || has_left())
        };
        self.all_slots().filter(is_revoked).collect()
    }

    /// Whether `map` gives the node `own` a slot whose rows it neither has nor is receiving.
    pub(crate) fn lacks_slot_of(&self, map: &Lookup, own: &str) -> bool {
        let snapshot = map.snapshot();
        let is_owned = |slot: &Slot| {
            let owner = map.read_list(*slot).first();
            let owner = owner.and_then(|owner| map.member(*owner));
            owner.is_some_and(|owner| owner.node_id.as_str() == own)
        };
        let is_missing = |slot: Slot| {
            let Some(record) = self.slots.get(slot.index()) else {
                return true;
            };
            match record.state() {
                State::Staged | State::Fenced => false,
                State::Serving => record.is_revoked,
                // An older map does not know that the slot has left.
                State::Absent | State::Retained => {
                    (snapshot.generation, snapshot.epoch) >= record.as_of()
                }
            }
        };
        snapshot
            .layout
            .slots
            .slots()
            .filter(is_owned)
            .any(is_missing)
    }

    /// The records of `slots`, without those that say no more than the message's `token`.
    pub(crate) fn message(&self, slots: impl Iterator<Item = Slot>) -> wire::Records {
        let token = self.slots.iter().map(|record| record.token()).min();
        let unlisted = Record::absent(token.unwrap_or_default());
        let (mut positions, mut groups) = (HashMap::new(), Vec::new());
        for slot in slots {
            let record = &self.slots[slot.index()];
            let position = positions.entry(Arc::as_ptr(record)).or_insert_with(|| {
                (**record != unlisted).then(|| {
                    groups.push(wire::records::Group {
                        record: Some(Record::clone(record)),
                        slots: Vec::new(),
                    });
                    groups.len() - 1
                })
            });
            if let Some(position) = position {
                groups[*position].slots.push(slot.0);
            }
        }
        wire::Records {
            identity: self.identity.clone(),
            layout: self.hashing.as_ref().map(|own| own.settings.clone()),
            groups,
            token: unlisted.token,
            is_filing_checked: self.is_filing_checked,
            awaits_map: false,
        }
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut bytes = vec![FORMAT];
        bytes.extend(self.message(self.all_slots()).encode_to_vec());
        bytes.extend(crc32fast::hash(&bytes).to_be_bytes());
        bytes
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, String> {
        const DAMAGED: &str = "they are damaged; restore the storage from a backup";
        let (content, checksum) = bytes.split_last_chunk().ok_or(DAMAGED)?;
        if crc32fast::hash(content) != u32::from_be_bytes(*checksum) {
            return Err(DAMAGED.to_owned());
        }
        let message = match content.split_first().ok_or(DAMAGED)? {
            (&FORMAT, message) => wire::Records::decode(message).map_err(|_| DAMAGED)?,
            (format, _) => {
                return Err(format!(
                    "they have format {format}, expected {FORMAT}; run the release that wrote them"
                ));
            }
        };
        let hashing = Hashing::new(message.layout.ok_or(DAMAGED)?)?;
        let unlisted = Arc::new(Record::absent(message.token.unwrap_or_default().into()));
        let mut slots = vec![unlisted; hashing.slot_count()];
        for group in message.groups {
            let record = Arc::new(group.record.ok_or(DAMAGED)?);
            for slot in group.slots {
                *slots.get_mut(Slot(slot).index()).ok_or(DAMAGED)? = Arc::clone(&record);
            }
        }
        Ok(Self {
            identity: message.identity,
            is_filing_checked: message.is_filing_checked,
            hashing: Some(hashing),
            slots,
        })
    }
}

impl wire::Records {
    pub(crate) fn by_slot(&self) -> BTreeMap<u32, &Record> {
        let groups = self.groups.iter();
        let listed = groups.filter_map(|group| Some((&group.slots, group.record.as_ref()?)));
        let records =
            listed.flat_map(|(slots, record)| slots.iter().map(move |slot| (*slot, record)));
        records.collect()
    }
}

impl Record {
    fn absent(token: Token) -> Self {
        Self {
            token: Some(token.into()),
            ..Self::default()
        }
    }

    pub(crate) fn token(&self) -> Token {
        self.token.unwrap_or_default().into()
    }

    pub(crate) fn activation(&self) -> Option<Token> {
        self.activation.map(Token::from)
    }

    pub(crate) fn is_serving(&self) -> bool {
        self.state() == State::Serving && !self.is_revoked
    }

    pub(crate) fn as_of(&self) -> (Generation, Epoch) {
        (Generation(self.generation), Epoch(self.epoch))
    }

    /// Whether the node has the slot's only complete copy.
    pub(crate) fn is_source(&self) -> bool {
        self.is_serving() || self.state() == State::Fenced
    }

    /// The state, for a message.
    pub(crate) fn describe(&self) -> &'static str {
        match self.state() {
            State::Serving if self.is_revoked => "revoked by the map",
            state => state.name(),
        }
    }

    /// What the layer routes by.
    pub(crate) fn routing(&self) -> SlotRecord {
        if self.is_serving() {
            return SlotRecord::Serving;
        }
        let as_of = self.as_of();
        let owner = self.owner.as_ref();
        match owner.map(|owner| (owner.node.parse(), owner.address.parse())) {
            Some((Ok(node), Ok(endpoint))) => SlotRecord::Elsewhere {
                as_of,
                node,
                endpoint,
            },
            _ => SlotRecord::Closed { as_of },
        }
    }
}

impl State {
    /// The name in a survey.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Absent => "absent",
            Self::Staged => "staged",
            Self::Serving => "serving",
            Self::Fenced => "fenced",
            Self::Retained => "retained",
        }
    }
}

impl From<wire::Token> for Token {
    fn from(token: wire::Token) -> Self {
        Self {
            generation: token.generation,
            counter: token.counter,
        }
    }
}

impl From<Token> for wire::Token {
    fn from(token: Token) -> Self {
        Self {
            generation: token.generation,
            counter: token.counter,
        }
    }
}

impl std::fmt::Display for wire::Address {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let [node, ring, cluster] =
            [&self.node, &self.ring, &self.cluster].map(|name| name.escape_debug());
        write!(f, "{node} of ring {ring} in cluster {cluster}")
    }
}

impl std::fmt::Display for wire::Layout {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let tags = if self.hash_tags { "with" } else { "without" };
        let (bits, hash, seed) = (self.slot_bits, &self.hash, self.seed);
        write!(
            f,
            "{bits} slot bits of {hash} with seed {seed}, {tags} hash tags"
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn storage_has_a_move_from_its_last_changes_on() {
        let token = |counter| Token {
            generation: 1,
            counter,
        };
        for (stored, activation, is_final, lacks_move) in [
            (2, 2, false, true),
            (9, 2, false, true),
            (4, 2, true, true),
            (5, 2, true, false),
            (6, 6, false, false),
        ] {
            let record = Record {
                activation: Some(token(activation).into()),
                is_final,
                ..Record::absent(token(stored))
            };
            let records = Records {
                slots: vec![Arc::new(Record::absent(token(1))), Arc::new(record)],
                ..Records::default()
            };
            assert_eq!(records.predates(token(5)), lacks_move, "{records:?}");
        }
    }
}
