//! Bootstraps an external ring with an existing assignment. Runs on the proposer only.

use std::{collections::BTreeSet, fmt};

use annulus_ring::{
    Candidate, List, MemberState, NodeId, Slot, SlotTable, Weight, place, placement,
};

use crate::{
    model::{Founder, Members, Rejection, RingCommand, RingState, Spans, TargetFault},
    rules::{fold::new_members, target::SetConstraints},
};

/// Which nodes hold each slot today.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SlotMap {
    /// Together they list each used slot once.
    pub rows: Vec<Row>,
    /// The application uses only the slots below this number. 0 means all.
    pub used_slots: u32,
}

/// Slots with the same replica set.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Row {
    /// The slots. The intervals may be in any order.
    pub slots: Spans,
    /// The replica set, owner first.
    pub nodes: Vec<NodeId>,
    /// The row's line in its file, for error messages.
    pub line: u32,
}

fn bad_map(reason: String) -> Rejection {
    Rejection::BadMap { reason }
}

impl Row {
    fn fault(&self, what: impl fmt::Display) -> Rejection {
        bad_map(format!("line {}: {what}", self.line))
    }

    fn undeclared(&self, node: &NodeId) -> Rejection {
        self.fault(format!(
            "node {node} is not declared; correct the name, or declare it (see `annulus node add --help`)"
        ))
    }

    fn replica_set(
        &self,
        members: &Members,
        constraints: &SetConstraints,
    ) -> Result<List, Rejection> {
        let mut set = List::new();
        for node in &self.nodes {
            let member = members.get(node).ok_or_else(|| self.undeclared(node))?;
            if member.weight == Weight::ZERO {
                return Err(
                    self.fault(format!("node {node} has weight 0, so it cannot hold slots"))
                );
            }
            if set.contains(&member.handle) {
                return Err(self.fault(format!("node {node} is listed twice")));
            }
            set.push(member.handle);
        }
        match constraints.check(&set) {
            Ok(()) => Ok(set),
            Err(TargetFault::Length { found, expected }) => Err(self.fault(format!(
                "found {found} node(s), but each slot of this ring has {expected}"
            ))),
            Err(TargetFault::Spread { found, expected }) => Err(self.fault(format!(
                "the replicas are in {found} zone(s), but must span {expected}; check the nodes' zones"
            ))),
            Err(other) => Err(self.fault(other)),
        }
    }
}

impl SlotMap {
    /// The nodes that the map names. All must be among the initial members.
    ///
    /// # Errors
    /// [`Rejection::BadMap`] if it names none, or one that is not declared.
    pub fn nodes(&self, ring: &RingState) -> Result<BTreeSet<NodeId>, Rejection> {
        let mut nodes = BTreeSet::new();
        for row in &self.rows {
            for node in &row.nodes {
                ring.registered(node).ok_or_else(|| row.undeclared(node))?;
                nodes.insert(node.clone());
            }
        }
        if nodes.is_empty() {
            return Err(bad_map("it assigns no slot to a node".to_owned()));
        }
        Ok(nodes)
    }

    /// The bootstrap command, and notes for the operator. Computes a placement, so it may take a second.
    ///
    /// # Errors
    /// [`Rejection::BadMap`], with the line at fault.
    pub fn bootstrap(
        &self,
        ring: &RingState,
        founders: Vec<Founder>,
        accept: bool,
    ) -> Result<(RingCommand, Vec<String>), Rejection> {
        if !ring.config.strategy.is_slots() {
            let reason = "the ring's tokens decide its map; create the ring with the slots layout to import one";
            return Err(bad_map(reason.to_owned()));
        }
        let (count, rf) = (ring.slots.slot_count(), ring.slots.rf());
        let used = match self.used_slots as usize {
            0 => count,
            used if used <= count => used,
            used => {
                return Err(bad_map(format!(
                    "{used} slots are used, but the ring has only {count}"
                )));
            }
        };
        let nodes = founders
            .iter()
            .map(|founder| founder.node.clone())
            .collect();
        let mut members = Members::default();
        members.extend(new_members(ring, &nodes, MemberState::Active));
        let candidates: Vec<Candidate> = members.values().map(Candidate::from).collect();
        let constraints = SetConstraints::over(&candidates, rf);
        self.check_coverage(used, count)?;

        let mut table = SlotTable::empty(ring.slots.bits(), rf);
        for row in &self.rows {
            let set = row.replica_set(&members, &constraints)?;
            row.slots.slots().for_each(|slot| table.set(slot, &set));
        }
        let mut notes = Vec::new();
        if used < count {
            let filled = place::assign(&table, &candidates, &place::Rules::default())?.table;
            for slot in filled.slots().skip(used) {
                table.set(slot, filled.list(slot));
            }
            notes.push(format!(
                "{} unused slot(s) are assigned too, and count toward the balance",
                count - used
            ));
        }
        notes.push(balance_note(&table, &candidates)?);
        let is_left_out = |node: &&NodeId| !nodes.contains(*node) && !ring.joins(node);
        if let others @ 1.. = ring.roster.keys().filter(is_left_out).count() {
            notes.push(format!(
                "{others} declared node(s) are not in the map, and hold nothing until they join"
            ));
        }
        let target = placement::diff(&ring.slots, &table);
        Ok((
            RingCommand::Found {
                founders,
                accept,
                target,
            },
            notes,
        ))
    }

    /// Checks that the rows list exactly the slots below `used`, once each.
    fn check_coverage(&self, used: usize, count: usize) -> Result<(), Rejection> {
        let mut lines: Vec<Option<u32>> = vec![None; used];
        for row in &self.rows {
            if row.slots.is_empty() || row.slots.0.iter().any(|(first, last)| first > last) {
                return Err(row.fault("a range of slots is empty, or ends before it begins"));
            }
            for slot in row.slots.slots() {
                let Some(line) = lines.get_mut(slot.index()) else {
                    let which = if used < count { "used" } else { "ring's" };
                    return Err(row.fault(format!(
                        "slot {slot} is out of range; the {which} slots are 0-{}",
                        used - 1
                    )));
                };
                if let Some(other) = line.replace(row.line) {
                    return Err(
                        row.fault(format!("slot {slot} is already assigned in line {other}"))
                    );
                }
            }
        }
        let unlisted = (0..)
            .map(Slot)
            .zip(&lines)
            .filter(|(_, line)| line.is_none());
        let gaps = Spans::of(unlisted.map(|(slot, _)| slot));
        let Some(&(first, last)) = gaps.0.first() else {
            return Ok(());
        };
        let place = match (lines[..first.index()].last(), lines.get(last.index() + 1)) {
            (Some(Some(line)), None) => format!(
                "; the map ends in line {line}, so extend it, or state that only {first} slots are used"
            ),
            (Some(Some(line)), _) => format!("; the first gap follows the slots of line {line}"),
            (_, Some(Some(line))) => format!("; the first gap precedes the slots of line {line}"),
            _ => String::new(),
        };
        Err(bad_map(match gaps.count() {
            1 => format!("slot {gaps} has no node{place}"),
            _ => format!("slots {gaps} have no node{place}"),
        }))
    }
}

fn balance_note(table: &SlotTable, candidates: &[Candidate]) -> Result<String, Rejection> {
    let balanced = place::assign(table, candidates, &place::Rules::default())?.table;
    let moves = |slot: &Slot| {
        balanced
            .list(*slot)
            .iter()
            .any(|handle| !table.list(*slot).contains(handle))
    };
    Ok(match table.slots().filter(moves).count() {
        0 => "the import moves nothing, and the map is balanced by weight".to_owned(),
        moved => format!(
            "the import moves nothing, but the next change also balances the ring by weight, which alone \
             would move {moved} of {} slots",
            table.slot_count()
        ),
    })
}
