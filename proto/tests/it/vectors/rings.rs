//! The snapshots in the vectors: several ring histories, epoch by epoch, and single edge cases.

use annulus_proto::{
    snapshot::{Expect, encode, verify_and_decode},
    v1,
};
use annulus_ring::{
    Availability, Candidate, Checksum, ClusterId, Endpoint, Epoch, Generation, Handle, HashName,
    Incarnation, Layout, List, Member, MemberState, NodeId, Replication, RingName, Slot,
    SlotChange, SlotTable, Snapshot, Step, Transition, TransitionId, Weight, Zone,
    node::MAX_WEIGHT,
    place::{ASSIGNER_VERSION, assign},
    placement,
    snapshot::FORMAT,
};
use prost::Message as _;

use crate::common;

const SEED: u64 = 0x0123_4567_89ab_cdef;

/// A snapshot with the name that the vector files use for it.
pub struct Entry {
    pub name: String,
    pub bytes: v1::SnapshotBytes,
    pub snapshot: Snapshot,
    /// The ring history that the entry belongs to. Deltas are generated between entries of one history.
    pub history: &'static str,
}

/// All snapshots in the vectors.
pub struct Rings {
    pub entries: Vec<Entry>,
    history: &'static str,
}

impl Rings {
    pub fn all() -> Self {
        let mut rings = Self {
            entries: Vec::new(),
            history: "",
        };
        rings.small();
        rings.growth();
        rings.walk();
        rings.replication();
        rings.large();
        rings.converted();
        rings.shapes();
        rings.edges();
        rings.future();
        rings
    }

    pub fn named(&self, name: &str) -> &Entry {
        let found = self.entries.iter().find(|entry| entry.name == name);
        found.unwrap_or_else(|| panic!("no snapshot is named {name:?}"))
    }

    fn begin(&mut self, history: &'static str, name: &str, snapshot: Snapshot) {
        self.history = history;
        self.push(
            name,
            encode(&snapshot, &Default::default()).message(),
            snapshot,
        );
    }

    fn push(&mut self, name: &str, bytes: v1::SnapshotBytes, snapshot: Snapshot) {
        assert_eq!(snapshot.check(), Ok(()), "{name}");
        self.entries.push(Entry {
            name: format!("{}: {name}", self.history),
            bytes,
            snapshot,
            history: self.history,
        });
    }

    /// Appends the next epoch to the current history.
    fn publish(&mut self, name: &str, change: impl FnOnce(&mut Snapshot)) {
        let last = self.entries.last().expect("a history has begun");
        let mut next = last.snapshot.clone();
        next.epoch = next.epoch.next();
        next.previous_checksum = Checksum(last.bytes.checksum[..].try_into().unwrap());
        next.created_at_ms += 1_500;
        change(&mut next);
        let bytes = encode(&next, &Default::default()).message();
        self.push(name, bytes, next);
    }

    /// Publishes the given steps of the running transition, then its end.
    fn walk_through(&mut self, name: &str, steps: &[Step]) {
        for step in steps {
            self.publish(&format!("{name}, step {}", step.number()), |next| {
                next.transition.as_mut().unwrap().step = *step;
            });
        }
        self.publish(&format!("{name}, settled"), |next| {
            let transition = next.transition.take().unwrap();
            if let Some(replication) = transition.replication {
                next.layout.replication = replication;
                next.layout.slots = next.layout.slots.resized(replication.rf);
            }
            placement::apply(&mut next.layout.slots, &transition.target);
        });
    }

    /// The fixture ring and its next two epochs. The rejection cases are derived from these.
    fn small(&mut self) {
        self.begin("small", "epoch 7", common::small());
        self.publish("epoch 8", |next| {
            next.transition.as_mut().unwrap().step = Step::Copying;
        });
        self.publish("epoch 9", |next| {
            next.transition = None;
            next.members[1].availability = Availability::Down;
        });
    }

    /// A ring that grows from no members to one in every state, empties, and is restored from a backup.
    fn growth(&mut self) {
        self.begin("growth", "no members, epoch 1", empty("growth", 3, 3));
        self.publish("1 member", |next| {
            next.members = vec![common::member("a", 0)];
            fill(next);
        });
        self.publish("3 members in 3 zones", |next| {
            next.members = ["a", "b", "c"].into_iter().zip(0..).map(plain).collect();
            fill(next);
        });
        self.publish("weight 0 owns nothing", |next| {
            next.members[1].weight = Weight::ZERO;
            fill(next);
        });
        self.publish("the largest weight beside the smallest", |next| {
            next.members[1].weight = Weight::new(MAX_WEIGHT).unwrap();
            next.members[2].weight = Weight::new(1).unwrap();
            fill(next);
        });
        self.publish("lists with missing members, some empty", |next| {
            let lists: [&[u16]; 8] = [
                &[0, 1, 2],
                &[2, 1],
                &[1],
                &[],
                &[0],
                &[2, 0],
                &[],
                &[1, 0, 2],
            ];
            for (slot, list) in (0..).map(Slot).zip(lists) {
                next.layout.slots.set(slot, &handles(list));
            }
        });
        self.publish("every state", |next| {
            use MemberState::{Active, CatchingUp, Copying, Draining, Joining, Removed};
            let states = [Active, CatchingUp, Copying, Draining, Joining, Removed];
            let ids = ["a", "b", "c", "d", "e", "f"];
            next.members = ids.into_iter().zip(0..).map(plain).collect();
            for (member, state) in next.members.iter_mut().zip(states) {
                member.state = state;
            }
        });
        self.publish("every second one down", |next| {
            for member in next.members.iter_mut().step_by(2) {
                member.availability = Availability::Down;
            }
        });
        self.publish("all lists empty again", |next| {
            let table = &next.layout.slots;
            next.layout.slots = SlotTable::empty(table.bits(), table.rf());
        });
        self.publish("nobody again", |next| next.members.clear());
        self.publish("restored from a backup: generation 2", |next| {
            next.generation = Generation(2);
            next.epoch = Epoch(4);
            next.members = ["a", "b", "c"].into_iter().zip(0..).map(plain).collect();
            fill(next);
        });
        self.publish("generation 2, the epoch after", |next| {
            next.members[0].endpoint = Endpoint::new("[2001:db8::7]:7000").unwrap();
        });
    }

    /// Twelve members: a join and a drain through every step, an abort and a rollback.
    fn walk(&mut self) {
        let mut first = empty("walk", 8, 3);
        first.members = (0..12).map(in_zone(&[0, 1, 2])).collect();
        fill(&mut first);
        self.begin("walk", "12 members, epoch 1", first);
        self.publish("join, step 1", |next| {
            next.members.push(in_zone(&[0, 1, 2])(12));
            next.members[12].state = MemberState::Joining;
            announce(next, 1, |_| true);
        });
        let all = &Step::ALL[1..7];
        self.walk_through("join", all);
        self.publish("a member is down", |next| {
            next.members[4].availability = Availability::Down;
        });
        self.publish("a hand-over of three ranges", |next| {
            for slot in [0, 100, 255].map(Slot) {
                let mut list = List::from(next.layout.slots.list(slot));
                list.swap(0, 1);
                next.layout.slots.set(slot, &list);
            }
        });
        self.publish("drain, step 1", |next| {
            next.members[4].state = MemberState::Draining;
            announce(next, 2, |member| member.state != MemberState::Draining);
        });
        self.walk_through("drain", all);
        self.publish("the drained one is removed", |next| {
            next.members.remove(4);
        });
        self.publish("another join, step 1", |next| {
            next.members.insert(4, in_zone(&[0, 1, 2])(13));
            next.members.sort_by(|a, b| a.node_id.cmp(&b.node_id));
            announce(next, 3, |_| true);
        });
        self.publish("another target at the same step", |next| {
            next.members[0].weight = Weight::new(300).unwrap();
            announce(next, 3, |_| true);
        });
        self.publish("aborted", |next| next.transition = None);
        self.publish("again, step 7", |next| {
            announce(next, 4, |_| true);
            next.transition.as_mut().unwrap().step = Step::Switched;
        });
        self.publish("the way back, step 9", |next| {
            next.transition.as_mut().unwrap().step = Step::FlippingBack;
        });
        self.publish("back", |next| next.transition = None);
        self.publish("two go, one moves", |next| {
            next.members
                .retain(|member| ![2, 9].contains(&member.handle.0));
            next.members[3].endpoint = Endpoint::new("moved.example:7003").unwrap();
            fill(next);
        });
    }

    /// Replication changes: rf 3 to 5, then only the quorums, then rf 2.
    fn replication(&mut self) {
        let mut first = empty("replication", 6, 3);
        first.members = (0..9).map(in_zone(&[0, 1, 2, 3, 4])).collect();
        fill(&mut first);
        self.begin("replication", "rf 3 w 2 r 2, 9 members", first);
        let announced = |next: &mut Snapshot, id, replication: Replication| {
            let mut wider = next.clone();
            wider.layout.slots = next.layout.slots.resized(replication.rf);
            fill(&mut wider);
            let table = &wider.layout.slots;
            let change = |slot| SlotChange {
                slot,
                to: List::from(table.list(slot)),
            };
            next.transition = Some(Transition {
                id: TransitionId(id),
                step: Step::Prepared,
                target: table.slots().map(change).collect(),
                replication: Some(replication),
            });
        };
        self.publish("to rf 5 w 3 r 3, step 1", |next| {
            announced(next, 1, Replication { rf: 5, w: 3, r: 3 });
        });
        let steps = [Step::Writing, Step::Joint, Step::Switched];
        self.walk_through("to rf 5", &steps);
        self.publish("to w 4 alone, step 1", |next| {
            announced(next, 2, Replication { rf: 5, w: 4, r: 2 });
        });
        self.walk_through("to w 4", &steps);
        self.publish("to rf 2, step 1", |next| {
            announced(next, 3, Replication { rf: 2, w: 2, r: 1 });
        });
        self.walk_through("to rf 2", &steps);
    }

    /// Fifty members, uneven zones and weights, handles above 255, several slot sections.
    fn large(&mut self) {
        let zones: Vec<u16> = (0..50)
            .map(|at| u16::from(at >= 30) + u16::from(at >= 45))
            .collect();
        let weights = [0, 1, 100, 250, 1_000, MAX_WEIGHT / 100];
        let mut first = empty("large", 11, 3);
        first.members = (0..50).map(in_zone(&zones)).collect();
        for (at, member) in first.members.iter_mut().enumerate() {
            member.weight = Weight::new(weights[at % weights.len()]).unwrap();
            if at >= 40 {
                member.handle = Handle(member.handle.0 + 300);
            }
        }
        first.members[49].handle = Handle(Handle::NONE.0 - 1);
        fill(&mut first);
        self.begin("large", "50 members, k 11, uneven zones and weights", first);
        self.publish("a join, step 3", |next| {
            next.members.push(common::member("x", 256));
            announce(next, 1, |_| true);
            next.transition.as_mut().unwrap().step = Step::Copying;
        });
        self.publish("a join, step 7", |next| {
            next.transition.as_mut().unwrap().step = Step::Switched;
        });
        self.publish("settled", |next| {
            let transition = next.transition.take().unwrap();
            placement::apply(&mut next.layout.slots, &transition.target);
        });
        self.publish("the member of the highest handle is gone", |next| {
            next.members
                .retain(|member| member.handle.0 != Handle::NONE.0 - 1);
            fill(next);
        });

        // More changed slots than one target section holds.
        let mut first = empty("target", 11, 1);
        first.members = (0..3).map(in_zone(&[0])).collect();
        for slot in first.layout.slots.slots() {
            first.layout.slots.set(slot, &[Handle((slot.0 % 2) as u16)]);
        }
        self.begin("target", "k 11, rf 1", first);
        self.publish("1,500 slots change, step 6", |next| {
            let change = |slot: u32| SlotChange {
                slot: Slot(slot + slot / 3),
                to: handles(&[2]),
            };
            next.transition = Some(Transition {
                id: TransitionId(u64::MAX),
                step: Step::Joint,
                target: (0..1_500).map(change).collect(),
                replication: None,
            });
        });
        self.walk_through("1,500 slots", &[Step::Switched]);
    }

    /// Slot doubling, then a new hash. Neither uses a transition, and no delta can express them.
    fn converted(&mut self) {
        self.begin("converted", "k 3", bootstrapped("converted", 3, 2, 4));
        self.publish("k 4", |next| {
            next.layout.slots = next.layout.slots.split().unwrap();
        });
        self.publish("hash siphash-2-4, seed 9", |next| {
            (next.layout.hash, next.layout.seed) = (HashName::SipHash24, 9);
        });
    }

    /// Every hash, every replication factor and several slot counts.
    fn shapes(&mut self) {
        for (hash, seed) in HashName::ALL
            .into_iter()
            .flat_map(|hash| [(hash, 0), (hash, SEED)])
        {
            let mut ring = bootstrapped("hashes", 4, 2, 3);
            (ring.layout.hash, ring.layout.seed) = (hash, seed);
            self.begin("hash", &format!("{hash}, seed {seed:x}"), ring);
        }
        for rf in 1..=7 {
            let ring = bootstrapped("factors", 3, rf, 9);
            self.begin("factor", &format!("rf {rf}, 9 members"), ring);
        }
        for bits in [1, 2, 9, 10, 11, 12, 14] {
            let ring = bootstrapped("slots", bits, 1, 2);
            self.begin("slots", &format!("k {bits}, 2 members"), ring);
        }
        // Every packed handle width, each with the highest handle that fits.
        for bits in 1..=16_u32 {
            let highest = ((1_u32 << bits) - 2) as u16;
            let mut ring = empty("widths", 1, 2);
            ring.members = [(0, "a"), (highest, "b")]
                .map(|(at, id)| wide(id, at))
                .into();
            ring.members.dedup_by_key(|member| member.handle);
            ring.layout.slots.set(Slot(0), &handles(&[highest]));
            let both: Vec<_> = ring.members.iter().map(|member| member.handle).collect();
            ring.layout.slots.set(Slot(1), &both);
            self.begin("width", &format!("handles of {bits} bits"), ring);
        }
    }

    /// The largest numbers, the longest names and the sort order of names.
    fn edges(&mut self) {
        let mut ring = bootstrapped("edges", 2, 3, 3);
        ring.generation = Generation(u64::MAX);
        ring.epoch = Epoch(u64::MAX);
        ring.created_at_ms = u64::MAX;
        ring.cluster_id = ClusterId(u128::MAX);
        ring.layout.seed = u64::MAX;
        ring.layout.placement_version = u32::MAX;
        for member in &mut ring.members {
            member.incarnation = Incarnation(u64::MAX);
        }
        self.begin("edge", "the largest numbers", ring);

        let mut ring = bootstrapped("edges", 2, 3, 3);
        ring.epoch = Epoch((1 << 53) + 1);
        ring.layout.seed = (1 << 53) + 1;
        ring.previous_checksum = Checksum([7; 32]);
        self.begin("edge", "numbers that a double does not hold", ring);

        let mut ring = bootstrapped("edges", 2, 3, 3);
        ring.generation = Generation(0);
        ring.cluster_id = ClusterId(0);
        ring.created_at_ms = 0;
        ring.layout.placement_version = 0;
        ring.layout.seed = 0;
        self.begin("edge", "zeroes, which protobuf leaves out", ring);

        let mut ring = empty(&"r".repeat(63), 2, 3);
        let ids = [
            "0",
            "A",
            "Z-9",
            "a",
            "a-1",
            "a.1",
            "a1",
            "a_1",
            &"z".repeat(63),
        ];
        ring.members = ids.into_iter().zip(0..).map(plain).collect();
        let zones = [
            "Z1",
            "z1",
            "z",
            "zz",
            "z-1",
            "z.1",
            "z_1",
            &"y".repeat(63),
            "0",
        ];
        for (member, zone) in ring.members.iter_mut().zip(zones) {
            member.zone = Zone::new(zone).unwrap();
        }
        let host = "h".repeat(249);
        let ends = [
            "[::1]:1",
            "a:65535",
            &format!("{host}:65535"),
            "a:b:7",
            "~!$&'()*+,;=@:9",
        ];
        for (member, endpoint) in ring.members.iter_mut().zip(ends) {
            member.endpoint = Endpoint::new(endpoint).unwrap();
        }
        fill(&mut ring);
        self.begin(
            "edge",
            "long names, and names in order of their bytes",
            ring,
        );
    }

    /// Snapshots from a future version, with unknown fields and values that this build must accept.
    fn future(&mut self) {
        let ring = || {
            let mut ring = bootstrapped("future", 2, 2, 3);
            for slot in ring.layout.slots.slots() {
                ring.layout.slots.set(slot, &handles(&[1, 0]));
            }
            ring
        };
        self.corrupted(
            "a field of the header and one of a member",
            &ring(),
            |bytes| {
                // Unknown fields, which any parser skips: field 1000 with bytes and field 900 with a
                // number.
                append(bytes, 0, &[0xc2, 0x3e, 3, 1, 2, 3]);
                append(bytes, 1, &[0xa0, 0x38, 0xff, 0xff, 0x03]);
            },
        );
        self.corrupted("a signature", &ring(), |bytes| {
            let mut header = v1::SnapshotHeader::decode(bytes.sections[0].clone()).unwrap();
            header.signature = vec![0x5a; 64].into();
            bytes.sections[0] = header.encode_to_vec().into();
        });
        let member = |bytes: &mut v1::SnapshotBytes, corrupt: fn(&mut v1::MemberSection)| {
            let mut member = v1::MemberSection::decode(bytes.sections[3].clone()).unwrap();
            corrupt(&mut member);
            bytes.sections[3] = member.encode_to_vec().into();
        };
        self.corrupted("a state, listed nowhere", &ring(), |bytes| {
            member(bytes, |member| member.state = 99);
        });
        self.corrupted("an availability", &ring(), |bytes| {
            member(bytes, |member| member.availability = 9);
        });
        let mut gaining = ring();
        gaining.transition = Some(Transition {
            id: TransitionId(1),
            step: Step::Verified,
            target: vec![SlotChange {
                slot: Slot(2),
                to: handles(&[2, 1]),
            }],
            replication: None,
        });
        self.corrupted(
            "a state, in a new list that is not read yet",
            &gaining,
            |bytes| {
                member(bytes, |member| member.state = 99);
            },
        );
    }

    /// Adds a snapshot whose bytes are edited into a form that this build's encoder never produces.
    fn corrupted(
        &mut self,
        name: &str,
        ring: &Snapshot,
        corrupt: impl FnOnce(&mut v1::SnapshotBytes),
    ) {
        let mut bytes = encode(ring, &Default::default()).message();
        corrupt(&mut bytes);
        bytes.checksum = common::checksum_of(&bytes);
        let expect = Expect {
            cluster_id: None,
            ring: &ring.ring,
            held: None,
        };
        let snapshot = verify_and_decode(&bytes, expect).unwrap();
        self.history = "future";
        self.push(name, bytes, snapshot);
    }
}

fn append(bytes: &mut v1::SnapshotBytes, section: usize, more: &[u8]) {
    bytes.sections[section] = [&bytes.sections[section][..], more].concat().into();
}

pub fn handles(numbers: &[u16]) -> List {
    numbers.iter().copied().map(Handle).collect()
}

fn plain((id, handle): (&str, u16)) -> Member {
    common::member(id, handle)
}

/// Builds members `n000`, `n001` and so on, assigned round-robin to the given zones.
fn in_zone(zones: &[u16]) -> impl Fn(u16) -> Member {
    let zones = zones.to_vec();
    move |at| Member {
        node_id: NodeId::new(format!("n{at:03}")).unwrap(),
        zone: Zone::new(format!("z{}", zones[usize::from(at) % zones.len()])).unwrap(),
        endpoint: Endpoint::new(format!("10.0.0.{}:7000", at + 1)).unwrap(),
        ..common::member("n", at)
    }
}

/// Epoch 1 of a ring without members.
fn empty(ring: &str, bits: u8, rf: u8) -> Snapshot {
    let quorum = rf / 2 + 1;
    Snapshot {
        format: FORMAT,
        cluster_id: ClusterId(0x00c1_0573_a7e5_0000_0000_0000_0000_0001),
        ring: RingName::new(ring).unwrap(),
        generation: Generation(1),
        epoch: Epoch(1),
        previous_checksum: Checksum::default(),
        created_at_ms: 1_700_000_000_000,
        layout: Layout {
            placement_version: ASSIGNER_VERSION,
            hash: HashName::Xxh3_64,
            seed: SEED,
            replication: Replication {
                rf,
                w: quorum,
                r: quorum,
            },
            slots: SlotTable::empty(bits, rf),
        },
        members: Vec::new(),
        transition: None,
    }
}

fn bootstrapped(ring: &str, bits: u8, rf: u8, members: u16) -> Snapshot {
    let mut ring = empty(ring, bits, rf);
    ring.members = (0..members).map(in_zone(&[0, 1, 2])).collect();
    fill(&mut ring);
    ring
}

/// Assigns the slots to all current members.
fn fill(snapshot: &mut Snapshot) {
    snapshot.layout.slots = assigned(snapshot, |_| true);
}

fn assigned(snapshot: &Snapshot, counts: impl Fn(&Member) -> bool) -> SlotTable {
    let members = snapshot.members.iter().filter(|member| counts(member));
    let candidate = |member: &Member| Candidate {
        handle: member.handle,
        zone: member.zone.clone(),
        weight: member.weight,
    };
    let candidates: Vec<_> = members.map(candidate).collect();
    assign(&snapshot.layout.slots, &candidates, &Default::default())
        .unwrap()
        .table
}

/// Starts a transition to the table for the members that `counts` accepts.
fn announce(snapshot: &mut Snapshot, id: u64, counts: impl Fn(&Member) -> bool) {
    let table = assigned(snapshot, counts);
    snapshot.transition = Some(Transition {
        id: TransitionId(id),
        step: Step::Prepared,
        target: placement::diff(&snapshot.layout.slots, &table),
        replication: None,
    });
}

/// A member with any handle. `common::member` derives a port from the handle, so large ones overflow.
fn wide(id: &str, handle: u16) -> Member {
    Member {
        handle: Handle(handle),
        ..common::member(id, 0)
    }
}
