//! The members' data and records, and the store's own replication and elections.
//!
//! Replication is ideal. It reaches stopped replicas too, as if each caught up before it answered again.

use std::collections::{BTreeMap, BTreeSet};

/// A generation and a counter.
pub type Token = (u64, u64);
/// The keys and values of one slot.
pub type Rows = BTreeMap<String, u64>;

/// The state of a slot on one member.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum SlotState {
    /// No task has put a copy here.
    #[default]
    Absent,
    /// The copy may be incomplete.
    Staged,
    /// The member is a replica. It answers requests if it is the owner.
    Serving,
    /// The slot was stopped for a switch.
    Fenced,
    /// The slot has moved away.
    Retained,
}

impl SlotState {
    /// The name in a survey.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Absent => "absent",
            Self::Staged => "staged",
            Self::Serving => "serving",
            Self::Fenced => "fenced",
            Self::Retained => "retained",
        }
    }
}

/// What one member stores about one slot.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Record {
    /// The slot's state.
    pub state: SlotState,
    /// The highest token seen.
    pub token: Token,
    /// The token of the last activation.
    pub activation: Option<Token>,
    /// The name and address of the member for which the slot was last fenced.
    pub destination: Option<(String, String)>,
    /// The replica set, owner first.
    pub replicas: Vec<String>,
    /// The data.
    pub rows: Rows,
    /// While changes are tracked, the keys that the incoming copy may lack.
    pub changed: Option<BTreeSet<String>>,
    /// An incoming replica that receives every write until its activation.
    pub learner: Option<String>,
}

impl Record {
    pub(super) fn is_replica(&self) -> bool {
        matches!(self.state, SlotState::Serving | SlotState::Fenced)
    }

    /// Serves, with no trace of a move.
    pub(super) fn serve(&mut self) {
        self.state = SlotState::Serving;
        (self.destination, self.changed, self.learner) = (None, None, None);
    }
}

/// One member's process and disk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Node {
    /// Where it listens. Changing this promotes a synchronous standby.
    pub address: String,
    /// Whether clients and movers can reach it.
    pub is_up: bool,
    /// The node name that a task has recorded.
    pub identity: Option<String>,
    /// Its records, by slot.
    pub slots: Vec<Record>,
}

/// Why a request was not served. It had no effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Refusal {
    /// Nothing answers at the address.
    Unreachable,
    /// The slot is fenced or staged.
    Sealed,
    /// Another member owns the slot.
    Moved,
}

/// All members of one ring's store.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Store {
    /// The members, by name.
    pub nodes: BTreeMap<String, Node>,
}

impl Store {
    /// Starts an empty member.
    pub fn add(&mut self, name: &str, address: &str, slot_count: usize) {
        let node = Node {
            address: address.to_owned(),
            is_up: true,
            identity: None,
            slots: vec![Record::default(); slot_count],
        };
        self.nodes.insert(name.to_owned(), node);
    }

    /// The member with this name, which must exist.
    pub fn node(&mut self, name: &str) -> &mut Node {
        self.nodes.get_mut(name).expect("the node was added")
    }

    /// That member's record of a slot.
    pub fn record(&mut self, name: &str, slot: u32) -> &mut Record {
        &mut self.node(name).slots[slot as usize]
    }

    /// Reads a key at the slot's owner.
    pub fn read(&self, address: &str, slot: u32, key: &str) -> Result<Option<u64>, Refusal> {
        Ok(self.admit(address, slot)?.rows.get(key).copied())
    }

    /// Writes a key at the slot's owner, which replicates it.
    pub fn write(
        &mut self,
        address: &str,
        slot: u32,
        key: &str,
        value: u64,
    ) -> Result<(), Refusal> {
        let owner = self.admit(address, slot)?;
        for name in Vec::from_iter(owner.replicas.iter().chain(&owner.learner).cloned()) {
            let record = self.record(&name, slot);
            record.rows.insert(key.to_owned(), value);
            if let Some(changed) = &mut record.changed {
                changed.insert(key.to_owned());
            }
        }
        Ok(())
    }

    /// The members that answer requests for a slot, or would if they were up.
    pub fn serving(&self, slot: u32) -> impl Iterator<Item = &str> {
        self.nodes.iter().filter_map(move |(name, node)| {
            let record = &node.slots[slot as usize];
            (record.state == SlotState::Serving && record.replicas[0] == *name).then_some(&**name)
        })
    }

    /// The replica set that the store itself uses for a slot, owner first. Empty before the first activation.
    #[must_use]
    pub fn replicas(&self, slot: u32) -> &[String] {
        let records = self.nodes.values().map(|node| &node.slots[slot as usize]);
        let newest = records.max_by_key(|record| record.activation);
        newest.map_or(&[], |record| &record.replicas)
    }

    /// Makes a follower the owner, with the old owner's fence, tracking and token. Returns false if `name` is
    /// not a follower that is up, or if the replicas have not all been activated.
    pub fn elect(&mut self, slot: u32, name: &str) -> bool {
        let mut set = self.replicas(slot).to_vec();
        let Some(at @ 1..) = set.iter().position(|it| it == name) else {
            return false;
        };
        if !self.node(name).is_up || set.iter().any(|it| self.record(it, slot).replicas != set) {
            return false;
        }
        let old = self.record(&set[0], slot).clone();
        self.record(&set[0], slot).serve();
        let new = self.record(name, slot);
        *new = Record {
            token: new.token.max(old.token),
            activation: new.activation,
            rows: std::mem::take(&mut new.rows),
            ..old
        };
        set[..=at].rotate_right(1);
        for replica in &set {
            self.record(replica, slot).replicas.clone_from(&set);
        }
        true
    }

    /// The name of the member that answers at `address`.
    pub(super) fn at(&self, address: &str) -> Option<&String> {
        let mut nodes = self.nodes.iter();
        Some(
            nodes
                .find(|(_, node)| node.is_up && node.address == address)?
                .0,
        )
    }

    fn admit(&self, address: &str, slot: u32) -> Result<&Record, Refusal> {
        let name = self.at(address).ok_or(Refusal::Unreachable)?;
        let record = &self.nodes[name].slots[slot as usize];
        match record.state {
            SlotState::Serving if record.replicas[0] == *name => Ok(record),
            SlotState::Fenced | SlotState::Staged => Err(Refusal::Sealed),
            _ => Err(Refusal::Moved),
        }
    }
}
