//! A sender's mistakes: snapshots with a valid checksum and invalid content.

use annulus_proto::v1;
use annulus_ring::{Handle, Replication, Slot, SlotChange, Step, Transition, TransitionId};
use bytes::Bytes;

use super::{
    refusals::{
        CorruptionWithReason, Header, NamedCorruption, Refusals, corrupt_and_rehash, edit_section,
    },
    rings::handles,
};
use crate::common::small;

type Member = v1::MemberSection;
type Slots = v1::SlotSection;
type Target = v1::TargetSection;

/// Section indexes in the snapshot `small: epoch 7` and its variants.
const MEMBER: usize = 1;
const SLOTS: usize = 4;
const TARGET: usize = 5;

impl Refusals<'_> {
    pub fn headers(&mut self) {
        for format in [0, 2, u32::MAX] {
            self.sender_mistake(
                "format",
                &format!("format {format} of the message"),
                |bytes| {
                    bytes.format = format;
                },
            );
            self.corrupted(
                "format",
                0,
                &format!("format {format} in the header"),
                |header: &mut Header| {
                    header.format = format;
                },
            );
        }
        let raw: [(&str, &[u8]); 6] = [
            ("no message: a cut number", &[0x08]),
            ("no message: a length beyond its end", &[0x1a, 0x7f, b'x']),
            (
                "no message: a number of 11 bytes",
                &[0x20, 255, 255, 255, 255, 255, 255, 255, 255, 255, 255, 1],
            ),
            ("no message: field 0", &[0x00, 0x00]),
            (
                "no message: the ring is no UTF-8",
                &[0x08, 0x01, 0x1a, 0x02, 0xc3, 0x28],
            ),
            ("no message: a wire type that does not exist", &[0x0f]),
        ];
        for (name, raw) in raw {
            self.sender_mistake("malformed", &format!("header is {name}"), |bytes| {
                bytes.sections[0] = Bytes::copy_from_slice(raw);
            });
        }
        self.sender_mistake("malformed", "header cut short", |bytes| {
            let half = bytes.sections[0].len() / 2;
            bytes.sections[0].truncate(half);
        });
        self.sender_mistake("format", "header is empty", |bytes| {
            bytes.sections[0].clear()
        });
        for bytes in [0, 15, 17] {
            let name = format!("cluster id of {bytes} bytes");
            self.corrupted("malformed", 0, &name, |header: &mut Header| {
                header.cluster_id = vec![1; bytes].into();
            });
        }
        for bytes in [0, 31, 33] {
            let name = format!("predecessor of {bytes} bytes");
            self.corrupted("malformed", 0, &name, |header: &mut Header| {
                header.previous_checksum = vec![1; bytes].into();
            });
        }
        for hash in ["md6", "", "XXH3-64", "xxh3_64", "xxh3-64 ", "xxh64"] {
            self.corrupted(
                "unknown_hash",
                0,
                &format!("hash {hash:?}"),
                |header: &mut Header| {
                    header.hash = hash.into();
                },
            );
        }
        for layout in [0, 2, 3, 99] {
            self.corrupted(
                "unknown_layout",
                0,
                &format!("layout {layout}"),
                |header: &mut Header| {
                    header.layout = layout;
                },
            );
        }
        let numbers: [CorruptionWithReason<Header>; 16] = [
            ("malformed", "rf 0", |header| header.rf = 0),
            ("malformed", "rf 8", |header| header.rf = 8),
            ("malformed", "rf 259", |header| header.rf = 259),
            ("malformed", "w 0", |header| header.w = 0),
            ("malformed", "w 8", |header| header.w = 8),
            ("malformed", "r 0", |header| header.r = 0),
            ("malformed", "r 8", |header| header.r = 8),
            ("malformed", "k 0", |header| header.slot_bits = 0),
            ("malformed", "k 21", |header| header.slot_bits = 21),
            ("malformed", "k 3 and the slots of k 2", |header| {
                header.slot_bits = 3
            }),
            ("malformed", "rf 2 and the lists of rf 3", |header| {
                header.rf = 2
            }),
            ("malformed", "4,294,967,295 members", |header| {
                header.member_count = u32::MAX
            }),
            ("malformed", "as many members as sections", |header| {
                header.member_count = 6
            }),
            ("sense", "epoch 0", |header| header.epoch = 0),
            ("sense", "w 4 of rf 3", |header| header.w = 4),
            ("sense", "r 4 of rf 3", |header| header.r = 4),
        ];
        for (why, name, corrupt) in numbers {
            self.corrupted(why, 0, name, corrupt);
        }
    }

    pub fn members(&mut self) {
        let long = "n".repeat(64);
        let host = format!("{}:1", "h".repeat(254));
        for id in ["", "-a", "a b", "a/b", "\u{e9}", "a\0", ".a", &long] {
            let name = format!("node id {id:?}");
            self.corrupted("malformed", MEMBER, &name, |member: &mut Member| {
                member.node_id = id.into()
            });
        }
        for zone in ["", "_z", "z 1", &long] {
            let name = format!("zone {zone:?}");
            self.corrupted("malformed", MEMBER, &name, |member: &mut Member| {
                member.zone = zone.into()
            });
        }
        let ends = [
            "",
            "host",
            "host:",
            "host:0",
            "host:65536",
            "host:-1",
            ":1",
            "http://h:1",
            "h o:1",
            "h\u{e9}:1",
            "h:1\n",
            &host,
        ];
        for end in ends {
            let name = format!("endpoint {end:?}");
            self.corrupted("malformed", MEMBER, &name, |member: &mut Member| {
                member.endpoint = end.into()
            });
        }
        let corruptions: [CorruptionWithReason<Member>; 7] = [
            ("malformed", "handle 65536", |member| member.handle = 65_536),
            ("sense", "handle 65535, which pads lists", |member| {
                member.handle = 65_535
            }),
            ("malformed", "weight 1,000,001", |member| {
                member.weight = 1_000_001
            }),
            ("malformed", "state 0", |member| member.state = 0),
            ("malformed", "availability 0", |member| {
                member.availability = 0
            }),
            ("unknown_state", "state 99, and listed", |member| {
                member.state = 99
            }),
            ("unknown_state", "state -1, and listed", |member| {
                member.state = -1
            }),
        ];
        for (why, name, corrupt) in corruptions {
            self.corrupted(why, MEMBER, name, corrupt);
        }
        self.sender_mistake("malformed", "a member that is no message", |bytes| {
            bytes.sections[MEMBER] = Bytes::from_static(&[0x0a, 0x7f, b'a']);
        });
        let mut switched = small();
        switched.layout.slots.set(Slot(0), &handles(&[0, 1]));
        switched.layout.slots.set(Slot(2), &handles(&[0, 1]));
        switched.transition.as_mut().unwrap().step = Step::Switched;
        let bytes = corrupt_and_rehash(&switched, |bytes| {
            edit_section(bytes, 3, &|member: &mut Member| member.state = 99);
        });
        self.first(
            "unknown_state",
            "state 99, read in the new list from step 7 on",
            bytes,
        );

        self.invalid_snapshot("members out of order", |snapshot| {
            snapshot.members.swap(0, 1)
        });
        self.invalid_snapshot("a member twice", |snapshot| {
            let twin = snapshot.members[1].clone();
            snapshot.members.insert(1, twin);
        });
        self.invalid_snapshot("a node id twice, another handle", |snapshot| {
            snapshot.members[1].node_id = snapshot.members[0].node_id.clone();
        });
        self.invalid_snapshot("a handle of two members", |snapshot| {
            snapshot.members[1].handle = Handle(0)
        });
        self.invalid_snapshot("lists and no members", |snapshot| snapshot.members.clear());
        self.invalid_snapshot("a list names a handle that nobody has", |snapshot| {
            snapshot.members[1].handle = Handle(9);
        });
    }

    pub fn lists(&mut self) {
        let corruptions: [NamedCorruption<Slots>; 10] = [
            ("slots from 1 on", |slots| slots.first = 1),
            ("3 slots of 4", |slots| slots.count = 3),
            ("5 slots of 4", |slots| slots.count = 5),
            ("handles of 0 bits", |slots| slots.bits = 0),
            ("handles of 17 bits", |slots| slots.bits = 17),
            ("handles of 40 bits", |slots| slots.bits = 40),
            ("handles of 3 bits in the bytes of 2", |slots| {
                slots.bits = 3
            }),
            ("a byte of handles short", |slots| slots.handles.truncate(2)),
            ("a byte of handles too many", |slots| {
                slots.handles = [&slots.handles[..], &[0]].concat().into();
            }),
            // Slot 0's handles change from 00 01 10 to 11 01 10, and 11 means "missing".
            ("a missing handle before a present one", |slots| {
                let mut bytes = slots.handles.to_vec();
                bytes[0] |= 0xc0;
                slots.handles = bytes.into();
            }),
        ];
        for (name, corrupt) in corruptions {
            self.corrupted("malformed", SLOTS, name, corrupt);
        }
        // The handles do not fill their last byte, so it has padding bits.
        let mut odd = small();
        odd.layout.slots = annulus_ring::SlotTable::empty(1, 3);
        odd.transition = None;
        let padded = corrupt_and_rehash(&odd, |bytes| {
            edit_section(bytes, SLOTS, &|slots: &mut Slots| {
                let mut bytes = slots.handles.to_vec();
                *bytes.last_mut().unwrap() |= 1;
                slots.handles = bytes.into();
            });
        });
        self.first("malformed", "bits set behind the last handle", padded);
        self.sender_mistake("malformed", "the slots are missing", |bytes| {
            bytes.sections.truncate(SLOTS);
        });
        self.sender_mistake("malformed", "the slots come twice", |bytes| {
            bytes.sections.insert(SLOTS, bytes.sections[SLOTS].clone());
        });
        let many = &self.rings.named("slots: k 11, 2 members").snapshot.clone();
        let swapped = corrupt_and_rehash(many, |bytes| bytes.sections.swap(3, 4));
        self.first("malformed", "slot sections swapped", swapped);
        self.cases.last_mut().expect("pushed just now").ring = many.ring.to_string();
        self.invalid_snapshot("a list names a member twice", |snapshot| {
            snapshot.layout.slots.set(Slot(1), &handles(&[1, 1]));
        });
    }

    pub fn targets(&mut self) {
        let transition: [CorruptionWithReason<v1::TransitionHeader>; 9] = [
            ("malformed", "step 0", |header| header.step = 0),
            ("malformed", "step 8, which is the end", |header| {
                header.step = 8
            }),
            ("malformed", "step 10", |header| header.step = 10),
            ("malformed", "step 263", |header| header.step = 263),
            ("malformed", "more changed slots than slots", |header| {
                header.changed_slots = 5
            }),
            (
                "malformed",
                "2 changed slots in the header, 1 in its section",
                |header| header.changed_slots = 2,
            ),
            (
                "malformed",
                "no changed slots in the header, 1 in its section",
                |header| header.changed_slots = 0,
            ),
            ("malformed", "to rf 0", |header| {
                header.replication = Some(v1::ReplicationHeader { rf: 0, w: 1, r: 1 });
            }),
            ("malformed", "to rf 8", |header| {
                header.replication = Some(v1::ReplicationHeader { rf: 8, w: 1, r: 1 });
            }),
        ];
        for (why, name, corrupt) in transition {
            self.corrupted(why, 0, name, |header: &mut Header| {
                corrupt(header.transition.as_mut().unwrap());
            });
        }
        let corruptions: [NamedCorruption<Target>; 4] = [
            ("target: two slots and one list", |target| {
                target.slots.push(3)
            }),
            ("target: no slots and one list", |target| {
                target.slots.clear()
            }),
            ("target: handles of 0 bits", |target| target.bits = 0),
            ("target: a byte of handles too many", |target| {
                target.handles = [&target.handles[..], &[0]].concat().into();
            }),
        ];
        for (name, corrupt) in corruptions {
            self.corrupted("malformed", TARGET, name, corrupt);
        }
        self.sender_mistake("malformed", "the target is missing", |bytes| {
            bytes.sections.truncate(TARGET);
        });
        self.sender_mistake("malformed", "the target comes twice", |bytes| {
            bytes.sections.push(bytes.sections[TARGET].clone());
        });
        self.corrupted(
            "malformed",
            0,
            "a target, and no transition",
            |header: &mut Header| {
                header.transition = None;
            },
        );
        self.corrupted(
            "sense",
            TARGET,
            "target: slot 4 of 4",
            |target: &mut Target| target.slots = vec![4],
        );

        let target = |pairs: &[(u32, &[u16])], replication| {
            let change = |(slot, to): &(u32, &[u16])| SlotChange {
                slot: Slot(*slot),
                to: handles(to),
            };
            Some(Transition {
                id: TransitionId(1),
                step: Step::Writing,
                target: pairs.iter().map(change).collect(),
                replication,
            })
        };
        let wider = Some(Replication { rf: 4, w: 2, r: 2 });
        let cases = [
            (
                "target: out of order",
                target(&[(2, &[0]), (1, &[0])], None),
            ),
            (
                "target: a slot twice",
                target(&[(1, &[0]), (1, &[1])], None),
            ),
            ("target: an empty list", target(&[(1, &[])], None)),
            (
                "target: a handle that nobody has",
                target(&[(1, &[0, 5])], None),
            ),
            (
                "target: a member twice in a list",
                target(&[(1, &[2, 2])], None),
            ),
            (
                "another rf for some slots only",
                target(&[(0, &[0]), (1, &[0, 1])], wider),
            ),
            ("to w 5 of rf 4", {
                let all: [(u32, &[u16]); 4] = [(0, &[0]), (1, &[1]), (2, &[2]), (3, &[0])];
                target(&all, Some(Replication { rf: 4, w: 5, r: 2 }))
            }),
        ];
        for (name, transition) in cases {
            self.invalid_snapshot(name, |snapshot| snapshot.transition.clone_from(&transition));
        }
    }
}
