//! The view of `annulus ring dump`.

use std::{
    collections::BTreeMap,
    io::{self, Write},
};

use annulus_ring::{Member, Placement, Snapshot, Strategy, Transition};
use serde::Serialize;

use crate::{
    input::map::Hashing,
    output::render::{self, Hex64, Render, Wide},
};

/// The printed form of a complete snapshot.
#[derive(Serialize)]
pub struct Dump {
    cluster_id: String,
    ring: String,
    generation: Wide,
    epoch: Wide,
    checksum: String,
    previous_checksum: String,
    created_at_ms: Wide,
    hash: &'static str,
    hash_tags: bool,
    seed: Wide,
    rf: u8,
    w: u8,
    r: u8,
    slot_bits: u8,
    strategy: String,
    /// Token rings: the tokens of a node of weight 100.
    tokens: Option<u32>,
    members: Vec<DumpMember>,
    ranges: Vec<DumpRange>,
    transition: Option<DumpTransition>,
}

#[derive(Serialize)]
struct DumpMember {
    node: String,
    incarnation: Wide,
    zone: String,
    weight: u32,
    endpoint: String,
    service: Option<String>,
    state: &'static str,
    /// The member's tokens, sorted. Empty unless the ring is a token ring.
    tokens: Vec<Hex64>,
    /// Jump rings: the member's number, from 0.
    bucket: Option<u32>,
}

/// A slot's hash range `(start, end]` and its replicas, owner first.
#[derive(Serialize)]
struct DumpRange {
    slot: u32,
    start: Hex64,
    end: Hex64,
    replicas: Vec<String>,
    /// The slot's replica set after the running transition.
    #[serde(skip_serializing_if = "Option::is_none")]
    target: Option<Vec<String>>,
}

#[derive(Serialize)]
struct DumpTransition {
    id: Wide,
    step: u8,
    step_name: &'static str,
    changed_ranges: usize,
    /// The new rf, w and r, if the transition changes them.
    #[serde(skip_serializing_if = "Option::is_none")]
    replication: Option<annulus_ring::Replication>,
}

impl Dump {
    pub fn new(
        snapshot: &Snapshot,
        strategy: String,
        placement: &Placement,
        checksum: String,
    ) -> Self {
        let table = &snapshot.layout.slots;
        let replication = snapshot.layout.replication;
        let members = snapshot.members.iter();
        let nodes: BTreeMap<_, _> = members
            .map(|member| (member.handle, &member.node_id))
            .collect();
        let names = |list: &[annulus_ring::Handle]| -> Vec<String> {
            list.iter()
                .filter_map(|handle| nodes.get(handle))
                .map(ToString::to_string)
                .collect()
        };
        let waiting: Vec<_> = placement.waiting(snapshot).collect();
        let target = |slot: annulus_ring::Slot| {
            let at = waiting
                .binary_search_by_key(&slot, |change| change.slot)
                .ok()?;
            Some(names(&waiting[at].to))
        };
        let member = |member: &Member| {
            let node = &member.node_id;
            let tokens = placement.tokens.get(node).into_iter().flatten();
            DumpMember {
                node: node.to_string(),
                incarnation: Wide(member.incarnation.0),
                zone: member.zone.to_string(),
                weight: member.weight.get(),
                endpoint: member.endpoint.to_string(),
                service: placement.services.get(node).map(ToString::to_string),
                state: member.state.as_str(),
                tokens: tokens.map(|token| Hex64(token.0)).collect(),
                bucket: placement.buckets.get(node).copied(),
            }
        };
        let range = |slot: annulus_ring::Slot| {
            let range = slot.range(table.bits());
            DumpRange {
                slot: slot.0,
                start: Hex64(range.start.0),
                end: Hex64(range.end.0),
                replicas: names(table.list(slot)),
                target: target(slot),
            }
        };
        let transition = |transition: &Transition| DumpTransition {
            id: Wide(transition.id.0),
            step: transition.step.number(),
            step_name: transition.step.as_str(),
            changed_ranges: transition
                .target
                .len()
                .saturating_sub(placement.finished_slots),
            replication: transition.replication,
        };
        Self {
            cluster_id: snapshot.cluster_id.to_string(),
            ring: snapshot.ring.to_string(),
            generation: Wide(snapshot.generation.0),
            epoch: Wide(snapshot.epoch.0),
            checksum,
            previous_checksum: snapshot.previous_checksum.to_string(),
            created_at_ms: Wide(snapshot.created_at_ms),
            hash: snapshot.layout.hash.as_str(),
            hash_tags: snapshot.layout.hash_tags(),
            seed: Wide(snapshot.layout.seed),
            rf: replication.rf,
            w: replication.w,
            r: replication.r,
            slot_bits: table.bits(),
            strategy,
            tokens: match placement.strategy {
                Strategy::Tokens { count } => Some(count),
                _ => None,
            },
            members: snapshot.members.iter().map(member).collect(),
            ranges: table.slots().map(range).collect(),
            transition: snapshot.transition.as_ref().map(transition),
        }
    }
}

impl Render for Dump {
    fn table(&self, out: &mut dyn Write) -> io::Result<()> {
        writeln!(
            out,
            "ring {}  epoch {}  checksum {}",
            self.ring, self.epoch, self.checksum
        )?;
        let hashing = Hashing {
            hash: self.hash,
            seed: self.seed.0,
            hash_tags: self.hash_tags,
        };
        writeln!(out, "{hashing}")?;
        if self.strategy != Strategy::Slots.name() {
            writeln!(out, "layout {}", self.strategy)?;
        }
        if let Some(running) = &self.transition {
            write!(
                out,
                "transition {} at step {} {}: {} slot(s)",
                running.id, running.step, running.step_name, running.changed_ranges
            )?;
            match &running.replication {
                Some(new) => writeln!(out, ", to rf {} w {} r {}", new.rf, new.w, new.r)?,
                None => writeln!(out)?,
            }
        }
        writeln!(out)?;
        let mut header = vec!["NODE", "ZONE", "WEIGHT", "STATE", "ENDPOINT"];
        header.extend(self.tokens.map(|_| "TOKENS"));
        header.extend((self.strategy == Strategy::Jump.name()).then_some("BUCKET"));
        let mut table = render::columns(&header);
        for member in &self.members {
            let mut row = vec![
                member.node.clone(),
                member.zone.clone(),
                member.weight.to_string(),
                member.state.to_owned(),
                member.endpoint.clone(),
            ];
            row.extend(self.tokens.map(|_| member.tokens.len().to_string()));
            row.extend(member.bucket.map(|bucket| bucket.to_string()));
            table.add_row(row);
        }
        render::write_table(out, &table)?;
        writeln!(out)?;
        for range in &self.ranges {
            let replicas = range.replicas.join(" ");
            write!(out, "({},{}]  {replicas}", range.start, range.end)?;
            match &range.target {
                Some(target) => writeln!(out, "  ->  {}", target.join(" "))?,
                None => writeln!(out)?,
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use annulus_ring::{
        Checksum, ClusterId, Epoch, Generation, Handle, HashName, Layout, Replication, Slot,
        SlotTable, Token,
    };
    use serde_json::Value;

    use super::*;

    /// Simulates a JSON parser that stores every number as a double.
    fn through_doubles(value: Value) -> Value {
        match value {
            Value::Number(number) => {
                let double = number.as_f64().expect("a number");
                Value::from(double as u64)
            }
            Value::Array(items) => items.into_iter().map(through_doubles).collect(),
            Value::Object(fields) => fields
                .into_iter()
                .map(|(key, value)| (key, through_doubles(value)))
                .collect(),
            other => other,
        }
    }

    #[test]
    fn ring_dump_loses_no_precision_in_json_parsers_that_use_doubles() {
        let mut slots = SlotTable::empty(4, 1);
        slots.slots().for_each(|slot| slots.set(slot, &[Handle(7)]));
        let member = Member {
            node_id: "n1".parse().expect("a name"),
            incarnation: annulus_ring::Incarnation(u64::MAX - 2),
            handle: Handle(7),
            zone: "z1".parse().expect("a name"),
            weight: annulus_ring::Weight::new(1).expect("in range"),
            endpoint: "127.0.0.1:7101".parse().expect("an endpoint"),
            state: annulus_ring::MemberState::Active,
            availability: annulus_ring::Availability::Up,
        };
        let snapshot = Snapshot {
            format: annulus_ring::snapshot::FORMAT,
            cluster_id: ClusterId::default(),
            ring: "users".parse().expect("a name"),
            generation: Generation(u64::MAX - 1),
            epoch: Epoch((1 << 53) + 1),
            previous_checksum: Checksum([0xfe; 32]),
            created_at_ms: u64::MAX - 3,
            layout: Layout {
                placement_version: 1,
                hash: HashName::Xxh3_64,
                seed: (1 << 62) + 1,
                replication: Replication { rf: 1, w: 1, r: 1 },
                slots,
            },
            members: vec![member],
            transition: None,
        };
        let mut placement = Placement::default();
        placement.strategy = Strategy::Tokens { count: 200 };
        let tokens = vec![Token(1), Token(u64::MAX - 1)];
        placement
            .tokens
            .insert("n1".parse().expect("a name"), tokens);
        let dump = Dump::new(
            &snapshot,
            "tokens".to_owned(),
            &placement,
            Checksum([0xab; 32]).to_string(),
        );
        let json = serde_json::to_value(&dump).expect("serializes");
        assert_eq!(through_doubles(json.clone()), json);
        // The string values are also correct.
        assert_eq!(json["epoch"], ((1_u64 << 53) + 1).to_string());
        assert_eq!(json["seed"], ((1_u64 << 62) + 1).to_string());
        assert_eq!(json["strategy"], "tokens");
        assert_eq!(
            json["members"][0]["tokens"],
            serde_json::json!(["0000000000000001", "fffffffffffffffe"])
        );
        let ranges = json["ranges"].as_array().expect("ranges");
        for (slot, range) in (0..).map(Slot).zip(ranges) {
            let token = |field: &str| {
                let text = range[field].as_str().expect("hexadecimal");
                u64::from_str_radix(text, 16).expect("hexadecimal")
            };
            let expected = slot.range(4);
            assert_eq!(
                (token("start"), token("end")),
                (expected.start.0, expected.end.0)
            );
        }
        assert_eq!(ranges.len(), 16);
    }
}
