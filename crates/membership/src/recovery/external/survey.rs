//! What the stores report, and the checks that need no comparison of their slots.

use std::collections::{BTreeMap, BTreeSet};

use annulus_ring::{Endpoint, NodeId, Slot, Weight, Zone};

use super::{cannot_adopt, outdated::Pending};
use crate::model::{
    MAX_MEMBERS, Rejection, RingState,
    external::{Origin, Token},
};

/// The most nodes that one error names.
const MAX_NAMED: usize = 8;

/// What one store has recorded.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Survey {
    /// The node.
    pub node: NodeId,
    /// Where the survey reached its store.
    pub address: Endpoint,
    /// Its zone. Required if the servers do not know the node.
    pub zone: Option<Zone>,
    /// Its weight. `None` keeps the known one, or else means 100.
    pub weight: Option<Weight>,
    /// The token under which the survey ran.
    pub token: Token,
    /// A slot without a record is absent, and was never activated on this store.
    pub records: Vec<Record>,
}

/// Slots for which a store has recorded the same.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record {
    /// The slots, in any order.
    pub slots: Vec<Slot>,
    /// Their state.
    pub state: SlotState,
    /// The token of their last activation on this store, even if they have left since.
    pub activation: Option<Token>,
    /// The node for which they were last fenced, and its address if the store has recorded it.
    pub destination: Option<(NodeId, Option<Endpoint>)>,
    /// Their current replica set, owner first. Ignored with rf 1.
    pub replicas: Vec<NodeId>,
}

/// The state of a slot on one store. A more current copy sorts later.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum SlotState {
    /// The store has no copy.
    Absent,
    /// The copy may be incomplete.
    Staged,
    /// The slot has moved away.
    Retained,
    /// The slot was stopped for a switch, which may have happened.
    Fenced,
    /// The store answers requests.
    Serving,
}

impl Record {
    /// Orders the stores that have ever served a slot. A survey that was written by hand may lack the tokens.
    pub(super) fn activated(&self) -> Option<Token> {
        self.activation
            .or_else(|| (self.state > SlotState::Staged).then(Token::default))
    }

    fn is_blank(&self) -> bool {
        self.state == SlotState::Absent && self.activation.is_none()
    }
}

/// The records of one slot.
pub(super) type Records<'a> = BTreeMap<&'a NodeId, &'a Record>;

/// Well-formed surveys that account for every member that the servers know.
pub(super) struct Surveys<'a> {
    /// The servers' state, which may be old.
    pub known: &'a RingState,
    pub by_node: BTreeMap<&'a NodeId, &'a Survey>,
    pub by_slot: Vec<Records<'a>>,
    pub absent: BTreeSet<&'a NodeId>,
    /// The members that still await the bootstrap's activation, by both their own and the servers' account.
    pub unactivated: BTreeSet<&'a NodeId>,
    pub pending: Pending<'a>,
}

impl<'a> Surveys<'a> {
    pub(super) fn check(
        known: &'a RingState,
        token: Token,
        surveys: &'a [Survey],
        absent: &'a [NodeId],
    ) -> Result<Self, Rejection> {
        if surveys.is_empty() {
            return Err(cannot_adopt(
                "an external ring is recovered from the surveys of its stores, and the request has none; \
                 `annulus ring recover RING` shows the steps",
            ));
        }
        if surveys.len() > MAX_MEMBERS {
            return Err(Rejection::TooManyMembers { limit: MAX_MEMBERS });
        }
        let mut all = Self {
            known,
            by_node: BTreeMap::new(),
            by_slot: vec![Records::new(); known.slots.slot_count()],
            absent: absent.iter().collect(),
            unactivated: BTreeSet::new(),
            pending: Pending::of(known),
        };
        let mut addresses = BTreeMap::new();
        for survey in surveys {
            let Survey { node, address, .. } = survey;
            all.insert(survey, token)
                .map_err(|fault| cannot_adopt(format!("the survey of {node} {fault}")))?;
            if let Some(other) = addresses.insert(address, node) {
                return Err(cannot_adopt(format!(
                    "{other} and {node} were both surveyed at {address}"
                )));
            }
        }
        let members = known.members.iter();
        all.require(
            members.map(|(node, member)| (node, Some(&member.endpoint))),
            "the servers list",
        )?;
        all.unactivated = all.find_unactivated();
        Ok(all)
    }

    fn insert(&mut self, survey: &'a Survey, token: Token) -> Result<(), String> {
        let node = &survey.node;
        if survey.token != token {
            return Err(format!(
                "ran under token {}, but this recovery has {token}; survey every store again",
                survey.token
            ));
        }
        if self.by_node.insert(node, survey).is_some() {
            return Err("appears twice".to_owned());
        }
        if self.absent.contains(node) {
            return Err("shows that it is not absent; omit one or the other".to_owned());
        }
        let count = self.by_slot.len();
        for record in survey.records.iter().filter(|record| !record.is_blank()) {
            self.check_record(node, record, token)?;
            for slot in &record.slots {
                let records = self.by_slot.get_mut(slot.index()).ok_or_else(|| {
                    format!("lists slot {slot}, but the ring has only {count} slots")
                })?;
                if records.insert(node, record).is_some() {
                    return Err(format!("lists slot {slot} twice"));
                }
            }
        }
        Ok(())
    }

    fn check_record(&self, node: &NodeId, record: &Record, token: Token) -> Result<(), String> {
        if let Some(newer) = record.activation.filter(|activation| *activation > token) {
            return Err(format!(
                "has the activation {newer}, which is above its own token; begin the recovery again \
                 with generation {}",
                newer.generation.0.saturating_add(1)
            ));
        }
        let (rf, set) = (usize::from(self.known.slots.rf()), &record.replicas);
        let is_valid = set.len() <= rf
            && (rf == 1 || set.contains(node))
            && BTreeSet::from_iter(set).len() == set.len();
        match record.slots.first() {
            Some(slot) if record.state >= SlotState::Fenced && !is_valid => Err(format!(
                "lists {} replica(s) for slot {slot}; expected at most {rf} different nodes, including {node}",
                set.len()
            )),
            _ => Ok(()),
        }
    }

    /// Checks that each node is surveyed or absent. `evidence` says what names them.
    pub(super) fn require(
        &self,
        nodes: impl IntoIterator<Item = (&'a NodeId, Option<&'a Endpoint>)>,
        evidence: &str,
    ) -> Result<(), Rejection> {
        let missing = nodes
            .into_iter()
            .filter(|(node, _)| !self.by_node.contains_key(node) && !self.absent.contains(node));
        let mut names: Vec<_> = missing
            .map(|(node, address)| match address {
                Some(address) => format!("{node} at {address}"),
                None => node.to_string(),
            })
            .collect();
        if names.is_empty() {
            return Ok(());
        }
        if names.len() > MAX_NAMED {
            let more = names.split_off(MAX_NAMED).len();
            names.push(format!("{more} more"));
        }
        Err(cannot_adopt(format!(
            "{evidence} members that have no survey: {}; survey each one, or name it as absent if its \
             store is gone for good",
            names.join(", ")
        )))
    }

    fn find_unactivated(&self) -> BTreeSet<&'a NodeId> {
        let moves = self.known.external.moves.values();
        let pending = moves.filter(|slot_move| slot_move.origin == Origin::Bootstrap);
        let unactivated = pending.filter_map(|slot_move| {
            let survey = *self.by_node.get(slot_move.target.as_ref()?)?;
            // An interrupted activation leaves some of the slots serving.
            let mut served = 0;
            for record in survey.records.iter().filter(|record| !record.is_blank()) {
                if record.state != SlotState::Serving {
                    return None;
                }
                served += record.slots.len();
            }
            (served < slot_move.slots.len().max(1)).then_some(&survey.node)
        });
        unactivated.collect()
    }

    /// A slot's replica set in the servers' state.
    pub(super) fn known_set(&self, slot: Slot) -> Vec<&'a NodeId> {
        let known = self.known;
        let members = known
            .slots
            .list(slot)
            .iter()
            .filter_map(|handle| known.by_handle(*handle));
        members.map(|member| &member.node_id).collect()
    }
}
