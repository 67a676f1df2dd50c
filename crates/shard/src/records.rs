//! A node's identity and slot records, their stored form, and the checks that every step shares.

use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
};

use annulus_client::grpc::SlotRecord;
use annulus_mover::{TaskError, Token};
use annulus_ring::{
    Epoch, Generation, HashName, Layout, Lookup, Replication, Slot, SlotTable, slots::SLOT_BITS,
};
use prost::Message as _;

use crate::{
    error::{StepResult, fail},
    wire::{self, Record, State},
};

/// The first byte of the stored form.
const FORMAT: u8 = 1;

/// Immutable once published. Slots with equal records share one allocation.
#[derive(Clone, Debug, Default)]
pub(crate) struct Records {
    pub(crate) identity: Option<wire::Address>,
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

    fn slot(&self, key: &[u8]) -> Slot {
        // `new` has checked the range.
        Slot::of(self.layout.hash_key(key), self.settings.slot_bits as u8)
    }
}

impl Records {
    pub(crate) fn slot_of(&self, key: &[u8]) -> Option<Slot> {
        Some(self.hashing.as_ref()?.slot(key))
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

    /// The serving slots to which `map` has given another owner since their activation. Such a storage was
    /// restored from before a move, and must not accept writes.
    pub(crate) fn revoked_by(&self, map: &Lookup) -> Vec<Slot> {
        let snapshot = map.snapshot();
        let Some(own) = self.identity.as_ref().filter(|own| {
            own.cluster == snapshot.cluster_id.to_string()
                && snapshot.layout.slots.slot_count() == self.slots.len()
        }) else {
            return Vec::new();
        };
        let is_revoked = |slot: &Slot| {
            let record = self.get(*slot);
            let owner = || map.member(*map.read_list(*slot).first()?);
            record.is_serving()
                && (snapshot.generation, snapshot.epoch) >= record.as_of()
                && owner().is_some_and(|owner| owner.node_id.as_str() != own.node)
        };
        self.all_slots().filter(is_revoked).collect()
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

    fn as_of(&self) -> (Generation, Epoch) {
        (Generation(self.generation), Epoch(self.epoch))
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
