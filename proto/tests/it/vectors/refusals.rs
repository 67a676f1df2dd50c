//! Snapshots that a receiver must reject, with the expected reason. Each fault appears alone, and in
//! pairs to fix the order of the checks.

use annulus_proto::{snapshot::encode, v1};
use annulus_ring::{Checksum, ClusterId, Epoch, Generation, Slot, Snapshot};
use bytes::Bytes;
use prost::Message;
use sha2::{Digest, Sha256};

use super::rings::{Rings, handles};
use crate::common::{checksum_of, small};

pub type Header = v1::SnapshotHeader;

/// A function that corrupts a message.
pub type Corruption<M> = fn(&mut M);
/// A case's name and its corruption.
pub type NamedCorruption<M> = (&'static str, Corruption<M>);
/// The expected rejection reason, the case's name and its corruption.
pub type CorruptionWithReason<M> = (&'static str, &'static str, Corruption<M>);

/// The receiver's current snapshot, in the cases where it has one.
const HELD: &str = "small: epoch 7";

pub struct Refusal {
    pub name: String,
    pub ring: String,
    pub cluster: Option<ClusterId>,
    pub held: Option<&'static str>,
    pub sent: Sent,
    pub why: &'static str,
}

pub enum Sent {
    Snapshot(v1::SnapshotBytes),
    Delta(Box<v1::Delta>),
}

pub struct Refusals<'a> {
    pub rings: &'a Rings,
    pub cases: Vec<Refusal>,
}

impl<'a> Refusals<'a> {
    pub fn all(rings: &'a Rings) -> Self {
        let mut refusals = Self {
            rings,
            cases: Vec::new(),
        };
        refusals.damage();
        refusals.foreign_and_old();
        refusals.order_of_checks();
        refusals.headers();
        refusals.members();
        refusals.lists();
        refusals.targets();
        refusals.deltas();
        refusals
    }

    /// Adds a case for a client that watches `orders` and has no snapshot yet.
    pub fn first(&mut self, why: &'static str, name: &str, bytes: v1::SnapshotBytes) {
        self.cases.push(Refusal {
            name: name.to_owned(),
            ring: "orders".to_owned(),
            cluster: None,
            held: None,
            sent: Sent::Snapshot(bytes),
            why,
        });
    }

    /// Adds a case for a client whose current snapshot is [`HELD`].
    fn next(&mut self, why: &'static str, name: &str, bytes: v1::SnapshotBytes) {
        let cluster = self.rings.named(HELD).snapshot.cluster_id;
        self.first(why, name, bytes);
        let case = self.cases.last_mut().expect("pushed just now");
        (case.held, case.cluster) = (Some(HELD), Some(cluster));
    }

    /// Adds a sender's mistake: a corrupted snapshot with a matching checksum.
    pub fn sender_mistake(
        &mut self,
        why: &'static str,
        name: &str,
        corrupt: impl Fn(&mut v1::SnapshotBytes),
    ) {
        self.first(why, name, corrupt_and_rehash(&small(), corrupt));
    }

    /// Like [`Self::sender_mistake`], but edits the decoded message of one section.
    pub fn corrupted<M: Message + Default>(
        &mut self,
        why: &'static str,
        section: usize,
        name: &str,
        corrupt: impl Fn(&mut M),
    ) {
        self.sender_mistake(why, name, |bytes| edit_section(bytes, section, &corrupt));
    }

    /// Adds a correctly encoded snapshot that fails validation.
    pub fn invalid_snapshot(&mut self, name: &str, corrupt: impl Fn(&mut Snapshot)) {
        let mut snapshot = small();
        corrupt(&mut snapshot);
        self.first(
            "sense",
            name,
            encode(&snapshot, &Default::default()).message(),
        );
    }

    /// Corruption in transit, which the checksum must catch before any other check.
    fn damage(&mut self) {
        let good = encode(&small(), &Default::default()).message();
        let with = |corrupt: &dyn Fn(&mut v1::SnapshotBytes)| {
            let mut bytes = good.clone();
            corrupt(&mut bytes);
            bytes
        };
        let hollow = |count| {
            corrupt_and_rehash(&small(), |bytes| bytes.sections = vec![Bytes::new(); count])
        };
        self.first("length", "no sections", hollow(0));
        self.first("length", "a section of no bytes", hollow(1));
        self.first("length", "three sections of no bytes", hollow(3));

        for section in 0..good.sections.len() {
            let last = good.sections[section].len() - 1;
            for (at, bit) in [(0, 0), (last / 2, 3), (last, 7)] {
                let flipped = with(&|bytes| {
                    let mut corrupted = bytes.sections[section].to_vec();
                    corrupted[at] ^= 1 << bit;
                    bytes.sections[section] = corrupted.into();
                });
                let name = format!("section {section}, bit {bit} of byte {at} flipped");
                self.first("checksum", &name, flipped);
            }
            let cut = with(&|bytes| bytes.sections[section].truncate(last));
            self.first("checksum", &format!("section {section} cut by a byte"), cut);
            let dropped = with(&|bytes| drop(bytes.sections.remove(section)));
            self.first("checksum", &format!("section {section} missing"), dropped);
            let twice = with(&|bytes| {
                bytes
                    .sections
                    .insert(section, bytes.sections[section].clone());
            });
            self.first("checksum", &format!("section {section} twice"), twice);
        }
        type CorruptCase<'a> = (&'a str, &'a dyn Fn(&mut v1::SnapshotBytes));
        let corruptions: [CorruptCase<'_>; 10] = [
            ("two sections swapped", &|bytes| bytes.sections.swap(1, 2)),
            ("an empty section more", &|bytes| {
                bytes.sections.push(Bytes::new())
            }),
            ("two sections joined in one", &|bytes| {
                let second = bytes.sections.remove(2);
                bytes.sections[1] = [&bytes.sections[1][..], &second].concat().into();
            }),
            ("one section split in two", &|bytes| {
                let rest = bytes.sections[1].split_off(9);
                bytes.sections.insert(2, rest);
            }),
            ("another format beside the same sections", &|bytes| {
                bytes.format = 2
            }),
            ("no checksum", &|bytes| bytes.checksum.clear()),
            ("a checksum of 31 bytes", &|bytes| {
                bytes.checksum.truncate(31)
            }),
            ("a checksum of 33 bytes", &|bytes| {
                bytes.checksum = [&bytes.checksum[..], &[0]].concat().into();
            }),
            ("a checksum of zeroes", &|bytes| {
                bytes.checksum = vec![0; 32].into()
            }),
            ("the checksum of the epoch before", &|bytes| {
                bytes.checksum = vec![0xa5; 32].into()
            }),
        ];
        for (name, corrupt) in corruptions {
            self.first("checksum", name, with(corrupt));
        }
        // Checksums from plausible but wrong formulas. A client that implements one would accept these.
        type Formula<'a> = (&'a str, &'a dyn Fn(&v1::SnapshotBytes) -> Vec<u8>);
        let formulas: [Formula<'_>; 4] = [
            ("hashed without the domain", &|bytes| {
                formula(bytes, b"", true)
            }),
            ("hashed with numbers little-endian", &|bytes| {
                formula(bytes, DOMAIN, false)
            }),
            (
                "hashed with the domain's name alone, no zero byte",
                &|bytes| formula(bytes, &DOMAIN[..DOMAIN.len() - 1], true),
            ),
            ("hashed end to end", &|bytes| {
                Sha256::digest(bytes.sections.concat()).to_vec()
            }),
        ];
        for (name, formula) in formulas {
            let hashed = with(&|bytes| bytes.checksum = formula(bytes).into());
            self.first("checksum", name, hashed);
        }
    }

    /// Snapshots of another cluster or ring, outdated ones, forks and wrong predecessors.
    fn foreign_and_old(&mut self) {
        let after = |change: &dyn Fn(&mut Snapshot)| {
            let mut snapshot = small();
            snapshot.previous_checksum = encode(&small(), &Default::default()).checksum;
            snapshot.epoch = Epoch(8);
            change(&mut snapshot);
            encode(&snapshot, &Default::default()).message()
        };
        let own = self.rings.named(HELD).bytes.clone();
        self.next(
            "cluster",
            "another cluster",
            after(&|next| next.cluster_id = ClusterId(7)),
        );
        self.first(
            "cluster",
            "another cluster than was configured",
            own.clone(),
        );
        let case = self.cases.last_mut().expect("pushed just now");
        case.cluster = Some(ClusterId(7));
        let ring = |name: &str| annulus_ring::RingName::new(name).unwrap();
        for other in ["order", "orders2", "Orders", "payments"] {
            let foreign = after(&|next| next.ring = ring(other));
            self.next("ring", &format!("ring {other:?}"), foreign);
            self.first("ring", &format!("asked for ring {other:?}"), own.clone());
            self.cases.last_mut().expect("pushed just now").ring = other.to_owned();
        }
        self.next("not_newer", "the one that is held", own);
        self.next("fork", "the held epoch with another time", {
            after(&|next| {
                *next = Snapshot {
                    created_at_ms: 1,
                    ..small()
                }
            })
        });
        self.next("fork", "the held epoch with another list", {
            after(&|next| {
                *next = small();
                next.layout.slots.set(Slot(0), &handles(&[1, 0, 2]));
            })
        });
        for (epoch, generation) in [(6, 1), (1, 1), (8, 0), (u64::MAX, 0), (7, 0)] {
            let old = after(&|next| {
                (next.epoch, next.generation) = (Epoch(epoch), Generation(generation));
            });
            let name = format!("epoch {epoch} of generation {generation}");
            self.next("not_newer", &name, old);
        }
        for (name, previous) in [
            ("zeroes", [0; 32]),
            ("the predecessor's predecessor", [0xa5; 32]),
        ] {
            let stray = after(&|next| next.previous_checksum = Checksum(previous));
            self.next(
                "predecessor",
                &format!("the next epoch names {name}"),
                stray,
            );
        }
        let mut stray = after(&|_| {});
        edit_section(&mut stray, 0, &|header: &mut Header| {
            header.previous_checksum.clear()
        });
        stray.checksum = checksum_of(&stray);
        self.next("malformed", "the next epoch names no predecessor", stray);
    }

    /// Two faults at once: the earlier check must determine the reason.
    fn order_of_checks(&mut self) {
        let faults: [CorruptionWithReason<Header>; 10] = [
            ("format", "format", |header| header.format = 2),
            ("malformed", "cluster id of 15 bytes", |header| {
                header.cluster_id = vec![1; 15].into();
            }),
            ("cluster", "cluster", |header| {
                header.cluster_id = vec![1; 16].into();
            }),
            ("ring", "ring", |header| header.ring = "other".into()),
            ("not_newer", "older epoch", |header| header.epoch = 6),
            ("predecessor", "predecessor", |header| {
                header.previous_checksum = vec![0; 32].into();
            }),
            ("unknown_layout", "layout", |header| header.layout = 2),
            ("unknown_hash", "hash", |header| header.hash = "md6".into()),
            ("malformed", "rf 8", |header| header.rf = 8),
            ("sense", "w 7 of rf 3", |header| header.w = 7),
        ];
        // These pairs cannot be combined, because they edit the same field or one hides the other.
        let exclusive = [
            ("cluster id of 15 bytes", "cluster"),
            ("older epoch", "predecessor"),
        ];
        let good = self.rings.named("small: epoch 8").bytes.clone();
        for (at, (why, first, fault)) in faults.into_iter().enumerate() {
            for (_, second, other) in faults.into_iter().skip(at + 1) {
                if exclusive.contains(&(first, second)) {
                    continue;
                }
                let mut bytes = good.clone();
                edit_section(&mut bytes, 0, &|header: &mut Header| {
                    other(header);
                    fault(header);
                });
                bytes.checksum = checksum_of(&bytes);
                self.next(why, &format!("{first} before {second}"), bytes.clone());
                bytes.checksum = vec![9; 32].into();
                let name = format!("checksum before {first} and {second}");
                self.next("checksum", &name, bytes);
            }
        }
        let mut bytes = good;
        bytes.format = 2;
        edit_section(&mut bytes, 0, &|header: &mut Header| {
            header.cluster_id.clear()
        });
        bytes.checksum = checksum_of(&bytes);
        self.next(
            "format",
            "the format beside the sections comes first",
            bytes,
        );
    }
}

const DOMAIN: &[u8] = b"annulus snapshot\0";

/// Computes the checksum with a chosen domain prefix and byte order.
fn formula(bytes: &v1::SnapshotBytes, domain: &[u8], big: bool) -> Vec<u8> {
    let four = |value: u32| {
        if big {
            value.to_be_bytes()
        } else {
            value.to_le_bytes()
        }
    };
    let eight = |value: u64| {
        if big {
            value.to_be_bytes()
        } else {
            value.to_le_bytes()
        }
    };
    let mut hashed = domain.to_vec();
    hashed.extend(four(bytes.format));
    hashed.extend(four(bytes.sections.len() as u32));
    for section in &bytes.sections {
        hashed.extend(eight(section.len() as u64));
        hashed.extend(Sha256::digest(section));
    }
    Sha256::digest(&hashed).to_vec()
}

/// Changes the message in one section.
pub fn edit_section<M: Message + Default>(
    bytes: &mut v1::SnapshotBytes,
    section: usize,
    corrupt: &dyn Fn(&mut M),
) {
    let mut inner = M::decode(bytes.sections[section].clone()).unwrap();
    corrupt(&mut inner);
    bytes.sections[section] = inner.encode_to_vec().into();
}

/// Encodes a snapshot, corrupts the bytes and recomputes the checksum.
pub fn corrupt_and_rehash(
    snapshot: &Snapshot,
    corrupt: impl Fn(&mut v1::SnapshotBytes),
) -> v1::SnapshotBytes {
    let mut bytes = encode(snapshot, &Default::default()).message();
    corrupt(&mut bytes);
    bytes.checksum = checksum_of(&bytes);
    bytes
}
