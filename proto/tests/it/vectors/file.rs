//! The format of a vector file: a one-sentence description, then one case per line.

use annulus_proto::v1;
use annulus_ring::{
    Availability, Lookup, Member, Replication, RingName, Slot, Snapshot, Transition,
};
use serde::Serialize;

#[derive(Default)]
pub struct File {
    lines: Vec<String>,
}

impl File {
    pub fn case(&mut self, case: &impl Serialize) {
        self.lines.push(serde_json::to_string(case).unwrap());
    }

    pub fn text(&self, what: &str) -> String {
        let what = serde_json::to_string(what).unwrap();
        let cases = self.lines.join(",\n");
        format!("{{\"format\":1,\"what\":{what},\"cases\":[\n{cases}\n]}}\n")
    }
}

/// Numbers that may exceed 2^53 are written as 16 hex digits, so that every JSON parser reads them
/// exactly.
pub fn hex64(value: u64) -> String {
    format!("{value:016x}")
}

#[derive(Serialize)]
pub struct SnapshotCase {
    name: String,
    #[serde(flatten)]
    bytes: BytesCase,
    header: HeaderCase,
    transition: Option<TransitionCase>,
    members: Vec<MemberCase>,
    lookups: Vec<LookupCase>,
}

/// A snapshot in its wire form.
#[derive(Serialize)]
pub struct BytesCase {
    format: u32,
    sections: Vec<String>,
    checksum: String,
}

impl From<&v1::SnapshotBytes> for BytesCase {
    fn from(bytes: &v1::SnapshotBytes) -> Self {
        Self {
            format: bytes.format,
            sections: bytes.sections.iter().map(hex::encode).collect(),
            checksum: hex::encode(&bytes.checksum),
        }
    }
}

#[derive(Serialize)]
struct HeaderCase {
    cluster: String,
    ring: RingName,
    generation: String,
    epoch: String,
    previous: String,
    created_at_ms: String,
    placement_version: u32,
    hash: String,
    seed: String,
    layout: &'static str,
    slot_bits: u8,
    #[serde(flatten)]
    replication: Replication,
}

#[derive(Serialize)]
struct TransitionCase {
    id: String,
    step: u8,
    changed: usize,
    replication: Option<Replication>,
}

#[derive(Serialize)]
struct MemberCase {
    id: String,
    incarnation: String,
    handle: u16,
    zone: String,
    weight: u32,
    endpoint: String,
    state: &'static str,
    availability: &'static str,
}

#[derive(Serialize)]
struct LookupCase {
    key: String,
    hash: String,
    slot: u32,
    nodes: Vec<String>,
}

#[derive(Serialize)]
pub struct DeltaCase<'a> {
    pub name: String,
    pub base: &'a str,
    pub delta: String,
    pub to: &'a str,
}

#[derive(Serialize)]
pub struct RefusalCase<'a> {
    pub name: &'a str,
    pub ring: &'a str,
    pub cluster: Option<String>,
    pub held: Option<&'a str>,
    pub kind: &'static str,
    #[serde(flatten)]
    pub sent: SentCase,
    pub why: &'static str,
}

#[derive(Serialize)]
#[serde(untagged)]
pub enum SentCase {
    Snapshot(BytesCase),
    Delta { delta: String },
}

/// Builds a case from a snapshot's bytes and this build's decoding of them.
pub fn snapshot_case(name: &str, bytes: &v1::SnapshotBytes, lookup: &Lookup) -> SnapshotCase {
    let snapshot = lookup.snapshot();
    let layout = &snapshot.layout;
    SnapshotCase {
        name: name.to_owned(),
        bytes: bytes.into(),
        header: HeaderCase {
            cluster: snapshot.cluster_id.to_string(),
            ring: snapshot.ring.clone(),
            generation: hex64(snapshot.generation.0),
            epoch: hex64(snapshot.epoch.0),
            previous: snapshot.previous_checksum.to_string(),
            created_at_ms: hex64(snapshot.created_at_ms),
            placement_version: layout.placement_version,
            hash: layout.hash.to_string(),
            seed: hex64(layout.seed),
            layout: "slots",
            slot_bits: layout.slots.bits(),
            replication: layout.replication,
        },
        transition: snapshot.transition.as_ref().map(transition_case),
        members: snapshot.members.iter().map(member_case).collect(),
        lookups: lookup_cases(lookup),
    }
}

fn transition_case(transition: &Transition) -> TransitionCase {
    TransitionCase {
        id: hex64(transition.id.0),
        step: transition.step.number(),
        changed: transition.target.len(),
        replication: transition.replication,
    }
}

fn member_case(member: &Member) -> MemberCase {
    MemberCase {
        id: member.node_id.to_string(),
        incarnation: hex64(member.incarnation.0),
        handle: member.handle.0,
        zone: member.zone.to_string(),
        weight: member.weight.get(),
        endpoint: member.endpoint.to_string(),
        state: member.state.as_str(),
        availability: match member.availability {
            Availability::Up => "up",
            Availability::Down => "down",
        },
    }
}

/// The maximum number of slots for which a matching key is searched.
const MAX_KEYS: usize = 14;

/// Lookups of a few unusual keys, and of one key in each slot that a decoder is likely to get wrong.
fn lookup_cases(lookup: &Lookup) -> Vec<LookupCase> {
    let odd: [&[u8]; 5] = [b"", b"\0", b"user:1000", "\u{e9}".as_bytes(), b"\xff\xfe"];
    let mut remaining = edge_case_slots(lookup.snapshot());
    let searched = (0..200_000).map(|at| format!("key:{at}").into_bytes());
    let keys = odd.into_iter().map(<[u8]>::to_vec).chain(searched);
    let mut cases = Vec::new();
    for key in keys {
        let slot = lookup.slot(&key);
        let found = remaining.iter().position(|other| *other == slot);
        if let Some(found) = found {
            remaining.swap_remove(found);
        }
        if found.is_some() || cases.len() < odd.len() {
            let members = lookup.route(&key).ok().into_iter();
            let nodes = members.flat_map(|route| route.members());
            cases.push(LookupCase {
                hash: hex64(lookup.hash(&key)),
                key: hex::encode(&key),
                slot: slot.0,
                nodes: nodes.map(|member| member.node_id.to_string()).collect(),
            });
        }
        if remaining.is_empty() {
            break;
        }
    }
    assert!(remaining.is_empty(), "no key for slots {remaining:?}");
    cases
}

/// The slots most likely to expose a decoding bug: the first and last, both sides of a section boundary,
/// one per replica-set size, and some that are moving. A small table is covered completely.
fn edge_case_slots(snapshot: &Snapshot) -> Vec<Slot> {
    let table = &snapshot.layout.slots;
    let last = table.slot_count() as u32 - 1;
    let mut slots: Vec<_> = [0, last, 1_023, 1_024].map(Slot).into();
    for length in 0..=usize::from(table.rf()) {
        slots.extend(table.slots().find(|slot| table.list(*slot).len() == length));
    }
    if let Some(transition) = &snapshot.transition {
        let target = &transition.target;
        let spread = target.iter().step_by(target.len().div_ceil(5).max(1));
        slots.extend(spread.map(|change| change.slot));
        slots.extend(target.last().map(|change| change.slot));
    }
    slots.extend(table.slots().take(16));
    slots.retain(|slot| slot.0 <= last);
    let mut once = Vec::new();
    for slot in slots {
        if !once.contains(&slot) {
            once.push(slot);
        }
    }
    once.truncate(MAX_KEYS);
    once
}
