//! Delta vectors: valid deltas between the epochs of each history, and deltas that must be rejected.

use annulus_proto::{
    delta::{self, Held},
    snapshot::encode,
    v1,
};
use annulus_ring::Checksum;
use bytes::Bytes;
use prost::Message as _;

use super::{
    refusals::{self, CorruptionWithReason, Header, Refusal, Refusals, Sent},
    rings::{Entry, Rings},
};
use crate::common::checksum_of;

/// The distances, in entries, between the two snapshots of a delta.
const SPANS: [usize; 4] = [1, 2, 5, 11];

/// Every pair of snapshots at one of those distances for which the encoder produces a delta.
pub fn pairs(rings: &Rings) -> Vec<(&Entry, v1::Delta, &Entry)> {
    let mut pairs = Vec::new();
    for span in SPANS {
        for (base, to) in rings.entries.iter().zip(rings.entries.iter().skip(span)) {
            if base.history == to.history
                && let Some(delta) = delta::between(base.held(), to.held())
            {
                pairs.push((base, delta, to));
            }
        }
    }
    pairs
}

impl Entry {
    pub fn held(&self) -> Held<'_> {
        Held {
            bytes: &self.bytes,
            snapshot: &self.snapshot,
        }
    }
}

type Corruption = refusals::Corruption<v1::Delta>;
/// The receiver's snapshot, a valid delta, the case's name and its corruption.
type CorruptCase<'a> = (&'static str, &'a v1::Delta, &'static str, Corruption);

impl Refusals<'_> {
    fn refused_delta(
        &mut self,
        held: &'static str,
        why: &'static str,
        name: &str,
        delta: v1::Delta,
    ) {
        let snapshot = &self.rings.named(held).snapshot;
        self.cases.push(Refusal {
            name: name.to_owned(),
            ring: snapshot.ring.to_string(),
            cluster: Some(snapshot.cluster_id),
            held: Some(held),
            sent: Sent::Delta(Box::new(delta)),
            why,
        });
    }

    pub fn deltas(&mut self) {
        let between = |base: &str, to: &str| {
            let (base, to) = (self.rings.named(base), self.rings.named(to));
            delta::between(base.held(), to.held()).expect("the encoder makes a delta of these")
        };
        let (steady, joining) = ("walk: join, settled", "walk: join, step 3");
        let down = "walk: a member is down";
        // Valid deltas to corrupt: a changed member, changed replica sets, a new target, and so on.
        let member = between(steady, down);
        let lists = between(down, "walk: a hand-over of three ranges");
        let target = between("walk: a hand-over of three ranges", "walk: drain, step 1");
        let moved = "walk: a hand-over of three ranges";
        let removed = between("walk: drain, settled", "walk: the drained one is removed");
        let settled = between("walk: join, step 7", steady);
        let step = between(joining, "walk: join, step 4");

        self.refused_delta(joining, "base", "a delta from another epoch", lists.clone());
        self.refused_delta(
            "small: epoch 7",
            "base",
            "a delta of another ring",
            lists.clone(),
        );
        self.refused_delta(
            moved,
            "base",
            "a delta that is applied already",
            lists.clone(),
        );
        let bases: [(&str, Corruption); 5] = [
            ("no base", |delta| delta.base = None),
            ("another epoch", |delta| base(delta).epoch += 1),
            ("another generation", |delta| base(delta).generation = 2),
            ("another checksum", |delta| {
                base(delta).checksum = vec![7; 32].into()
            }),
            ("a checksum of 31 bytes", |delta| {
                base(delta).checksum.truncate(31)
            }),
        ];
        for (name, corrupt) in bases {
            let name = format!("a delta whose base has {name}");
            self.refused_delta(down, "base", &name, corrupted(&lists, corrupt));
        }

        // Malformed deltas, which cannot be applied.
        let shapes: [CorruptCase<'_>; 21] = [
            (down, &lists, "another format", |delta| delta.format = 2),
            (down, &lists, "no header", |delta| delta.header.clear()),
            (down, &lists, "half a header", |delta| {
                delta.header.truncate(70)
            }),
            (down, &lists, "another k", |delta| {
                header(delta, |header| header.slot_bits = 9)
            }),
            (down, &lists, "another rf", |delta| {
                header(delta, |header| header.rf = 2)
            }),
            (down, &lists, "a slot twice", |delta| {
                slots(delta).gaps[1] = 0
            }),
            (down, &lists, "a slot out of bounds", |delta| {
                slots(delta).gaps[2] = 156
            }),
            (down, &lists, "a slot beyond any number", |delta| {
                slots(delta).gaps[2] = u32::MAX
            }),
            (down, &lists, "one list too many", |delta| {
                slots(delta).gaps.truncate(2)
            }),
            (down, &lists, "one list too few", |delta| {
                slots(delta).gaps.push(1)
            }),
            (down, &lists, "handles of 0 bits", |delta| {
                slots(delta).bits = 0
            }),
            (down, &lists, "handles of 17 bits", |delta| {
                slots(delta).bits = 17
            }),
            (down, &lists, "bits behind the last handle", |delta| {
                let mut bytes = slots(delta).handles.to_vec();
                *bytes.last_mut().unwrap() |= 1;
                slots(delta).handles = bytes.into();
            }),
            (
                down,
                &lists,
                "a missing handle before a present one",
                |delta| {
                    let mut bytes = slots(delta).handles.to_vec();
                    bytes[0] |= 0xf0;
                    slots(delta).handles = bytes.into();
                },
            ),
            (
                down,
                &lists,
                "a target that settles, of no transition",
                |delta| delta.settled = true,
            ),
            (down, &lists, "a target and no transition", |delta| {
                delta.target = delta.slots.clone()
            }),
            (moved, &target, "a transition and no target", |delta| {
                delta.target = None
            }),
            (steady, &member, "a member that is no message", |delta| {
                delta.members[0] = Bytes::from_static(&[0x0a, 0x7f])
            }),
            (steady, &member, "a member twice", |delta| {
                delta.members.push(delta.members[0].clone())
            }),
            (
                steady,
                &member,
                "a member is gone that the base has not",
                |delta| delta.removed.push("n099".into()),
            ),
            (
                "walk: drain, settled",
                &removed,
                "a member is gone twice",
                |delta| delta.removed.push(delta.removed[0].clone()),
            ),
        ];
        for (held, delta, name, corrupt) in shapes {
            let name = format!("a delta with {name}");
            self.refused_delta(held, "malformed", &name, corrupted(delta, corrupt));
        }

        // Deltas that apply, but give bytes that do not match the sender's checksum.
        let leads: [CorruptCase<'_>; 16] = [
            (down, &lists, "another checksum", |delta| {
                delta.checksum = vec![7; 32].into()
            }),
            (down, &lists, "no checksum", |delta| delta.checksum.clear()),
            (down, &lists, "a list less", |delta| delta.slots = None),
            (down, &lists, "a list of another slot", |delta| {
                slots(delta).gaps[1] -= 1
            }),
            (down, &lists, "another list", |delta| {
                let mut bytes = slots(delta).handles.to_vec();
                bytes[0] ^= 0x10;
                slots(delta).handles = bytes.into();
            }),
            (down, &lists, "another time in its header", |delta| {
                header(delta, |header| header.created_at_ms += 1)
            }),
            (down, &lists, "a field more in its header", |delta| {
                delta.header = [&delta.header[..], &[0xa0, 0x38, 1]].concat().into();
            }),
            (steady, &member, "no members", |delta| delta.members.clear()),
            (steady, &member, "another member", |delta| {
                let mut member = v1::MemberSection::decode(delta.members[0].clone()).unwrap();
                member.weight += 1;
                delta.members[0] = member.encode_to_vec().into();
            }),
            (steady, &member, "a member gone besides", |delta| {
                delta.removed.push("n003".into())
            }),
            (steady, &member, "a member besides", |delta| {
                let mut member = v1::MemberSection::decode(delta.members[0].clone()).unwrap();
                member.node_id = "n099".into();
                delta.members.push(member.encode_to_vec().into());
            }),
            ("walk: drain, settled", &removed, "nobody gone", |delta| {
                delta.removed.clear()
            }),
            ("walk: join, step 7", &settled, "nothing settled", |delta| {
                delta.settled = false
            }),
            (moved, &target, "a slot of the target less", |delta| {
                let slots = delta.slots.take();
                (delta.slots, delta.target) = (
                    slots,
                    Some(v1::SlotPairs {
                        bits: 1,
                        ..Default::default()
                    }),
                );
            }),
            (joining, &step, "another step", |delta| {
                header(delta, |header| {
                    header.transition.as_mut().unwrap().step = 6;
                })
            }),
            (joining, &step, "no transition", |delta| {
                header(delta, |header| header.transition = None)
            }),
        ];
        for (held, delta, name, corrupt) in leads {
            let name = format!("a delta with {name}");
            self.refused_delta(held, "checksum", &name, corrupted(delta, corrupt));
        }
        self.deltas_to_invalid_snapshots();
    }

    /// Deltas with a matching checksum whose resulting snapshot is invalid.
    fn deltas_to_invalid_snapshots(&mut self) {
        let held = "walk: a member is down";
        let base = self.rings.named(held);
        let lead = |corrupt: fn(&mut Header)| {
            let mut next = base.snapshot.clone();
            next.epoch = next.epoch.next();
            next.previous_checksum = Checksum(base.bytes.checksum[..].try_into().unwrap());
            let mut bytes = encode(&next, &Default::default()).message();
            let held = base.held();
            let mut delta = delta::between(
                held,
                Held {
                    bytes: &bytes,
                    snapshot: &next,
                },
            )
            .unwrap();
            header(&mut delta, corrupt);
            bytes.sections[0] = delta.header.clone();
            delta.checksum = checksum_of(&bytes);
            delta
        };
        let cases: [CorruptionWithReason<Header>; 11] = [
            ("cluster", "another cluster", |header| {
                header.cluster_id = vec![1; 16].into()
            }),
            ("ring", "another ring", |header| {
                header.ring = "other".into()
            }),
            ("format", "a format from the future", |header| {
                header.format = 2
            }),
            ("fork", "the held epoch", |header| header.epoch -= 1),
            ("not_newer", "an epoch before", |header| header.epoch = 3),
            ("not_newer", "a generation before", |header| {
                header.generation = 0
            }),
            ("predecessor", "another predecessor", |header| {
                header.previous_checksum = vec![1; 32].into()
            }),
            ("unknown_hash", "an unknown hash", |header| {
                header.hash = "md6".into()
            }),
            ("unknown_layout", "an unknown layout", |header| {
                header.layout = 2
            }),
            ("malformed", "another number of members", |header| {
                header.member_count -= 1
            }),
            ("sense", "w 4 of rf 3", |header| header.w = 4),
        ];
        for (why, name, corrupt) in cases {
            self.refused_delta(
                held,
                why,
                &format!("a delta that leads to {name}"),
                lead(corrupt),
            );
        }
        // A delta that skips epochs has no predecessor check, but its result is still validated.
        let gone = lead(|header| {
            header.epoch += 3;
            header.w = 4;
        });
        self.refused_delta(held, "sense", "a delta over a gap to w 4 of rf 3", gone);
        // Remove all members but keep their replica sets.
        let mut nobody = lead(|header| header.member_count = 0);
        nobody.removed = base
            .snapshot
            .members
            .iter()
            .map(|member| member.node_id.to_string())
            .collect();
        let mut bytes = base.bytes.clone();
        bytes.sections.drain(1..=base.snapshot.members.len());
        bytes.sections[0] = nobody.header.clone();
        nobody.checksum = checksum_of(&bytes);
        self.refused_delta(
            held,
            "sense",
            "a delta that leads to lists and no members",
            nobody,
        );
    }
}

fn corrupted(delta: &v1::Delta, corrupt: Corruption) -> v1::Delta {
    let mut delta = delta.clone();
    corrupt(&mut delta);
    delta
}

fn base(delta: &mut v1::Delta) -> &mut v1::EpochRef {
    delta.base.as_mut().unwrap()
}

fn slots(delta: &mut v1::Delta) -> &mut v1::SlotPairs {
    delta.slots.as_mut().unwrap()
}

fn header(delta: &mut v1::Delta, corrupt: fn(&mut Header)) {
    let mut header = Header::decode(delta.header.clone()).unwrap();
    corrupt(&mut header);
    delta.header = header.encode_to_vec().into();
}
