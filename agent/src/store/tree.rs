//! A one-level Merkle tree over a replica. The root is the replica's digest ([`crate::digest`]), and each
//! leaf is the sum over one bucket of keys. No I/O.
//!
//! ```text
//!   root: evidence of a transition             sum of all
//!                                        /     |     ...    \
//!   leaves: 2^depth of them           sum 0  sum 1       sum 2^depth - 1
//!   records: by the first bits of a hash of their keys
//! ```
//!
//! Leaves are requested only if the roots differ, or to seed a replica from a retained one. The two nodes
//! compare leaves, and transfer only the records that differ. One level is enough: 4,096 leaves are 128
//! KiB, and in a slot of a million records one difference costs about 250 keys on the wire.
//!
//! The nodes do not read at the same cut, so a concurrent write may be fetched twice. That is harmless,
//! because merging is by version. Only the digest comparison that follows counts as proof.

use std::collections::{BTreeSet, HashMap};

use annulus_ring::Position;
use bytes::Bytes;
use sha2::{Digest as _, Sha256};

use crate::store::{
    Record, StoreError,
    digest::{self, Sum},
};

/// The maximum depth, which gives 4,096 leaves.
pub(crate) const MAX_DEPTH: u32 = 12;
/// The target number of records per leaf.
const RECORDS_PER_LEAF: u64 = 64;
/// Limits on the records and key bytes in one `Compare` request. A single leaf may exceed them.
const MAX_COMPARE_RECORDS: u64 = 16_384;
const MAX_COMPARE_KEY_BYTES: u64 = 1 << 20;

/// The leaf of a key in a tree of this depth.
pub(crate) fn leaf_of(key: &[u8], depth: u32) -> u32 {
    let hash = Sha256::new_with_prefix(b"annulus leaf v1")
        .chain_update(key)
        .finalize();
    let first = u32::from_be_bytes([hash[0], hash[1], hash[2], hash[3]]);
    first.checked_shr(u32::BITS - depth).unwrap_or(0)
}

#[derive(Clone, Copy, Debug, Default)]
struct Leaf {
    sum: Sum,
    key_bytes: u64,
}

/// The leaf sums of a set of records.
#[derive(Clone, Debug)]
pub(crate) struct Leaves {
    depth: u32,
    leaves: Vec<Leaf>,
}

impl Leaves {
    /// Builds the leaves in one pass, with two hashes per record.
    pub(crate) fn of(
        records: impl Iterator<Item = Result<Record, StoreError>>,
        depth: u32,
    ) -> Result<Self, StoreError> {
        let mut leaves = vec![Leaf::default(); 1 << depth];
        for record in records {
            let record = record?;
            let leaf = &mut leaves[leaf_of(&record.key, depth) as usize];
            leaf.sum.add(digest::hash(&record));
            leaf.key_bytes += record.key.len() as u64;
        }
        Ok(Self { depth, leaves })
    }

    /// Merges neighboring leaves until the depth suits the number of records.
    pub(crate) fn fitted(mut self) -> Self {
        let records: u64 = self.leaves.iter().map(|leaf| leaf.sum.records).sum();
        let worth = (records / RECORDS_PER_LEAF).checked_ilog2().unwrap_or(0);
        while self.depth > worth {
            self.depth -= 1;
            let pairs = self.leaves.as_chunks::<2>().0.iter().map(|pair| {
                let mut both = pair[0];
                both.sum.append(pair[1].sum);
                both.key_bytes += pair[1].key_bytes;
                both
            });
            self.leaves = pairs.collect();
        }
        self
    }

    pub(crate) fn depth(&self) -> u32 {
        self.depth
    }

    /// The wire format: 32 bytes per leaf.
    pub(crate) fn to_bytes(&self) -> Bytes {
        let sums = self.leaves.iter().flat_map(|leaf| leaf.sum.to_bytes());
        sums.collect::<Vec<u8>>().into()
    }

    /// The indexes of the leaves that differ from `other`. `None` if `other` has the wrong length.
    pub(crate) fn differing(&self, other: &[u8]) -> Option<Vec<u32>> {
        if other.len() != self.leaves.len() * 32 {
            return None;
        }
        let pairs = (0..).zip(self.leaves.iter().zip(other.as_chunks::<32>().0));
        let differ = pairs.filter(|(_, (leaf, other))| leaf.sum.to_bytes() != **other);
        Some(differ.map(|(at, _)| at).collect())
    }

    /// Groups leaves into `Compare` requests of bounded size.
    pub(crate) fn batches(&self, leaves: Vec<u32>) -> Vec<BTreeSet<u32>> {
        let mut batches: Vec<BTreeSet<u32>> = Vec::new();
        let (mut records, mut key_bytes) = (0, 0);
        for at in leaves {
            let leaf = self.leaves[at as usize];
            records += leaf.sum.records;
            key_bytes += leaf.key_bytes;
            match batches.last_mut() {
                Some(last)
                    if records <= MAX_COMPARE_RECORDS && key_bytes <= MAX_COMPARE_KEY_BYTES =>
                {
                    last.insert(at);
                }
                _ => {
                    (records, key_bytes) = (leaf.sum.records, leaf.key_bytes);
                    batches.push(BTreeSet::from([at]));
                }
            }
        }
        batches
    }
}

/// A record's key and version, with a short hash in place of its value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct RecordSummary {
    pub key: Bytes,
    pub version: Position,
    pub hash: u64,
}

impl RecordSummary {
    pub(crate) fn of(record: &Record) -> Self {
        Self {
            key: record.key.clone(),
            version: record.version,
            hash: digest::hash(record).0[0],
        }
    }
}

/// One difference between the owner's replica and the requester's.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Difference {
    /// The requester lacks this record, or has an older version.
    Missing(Record),
    /// The record at index `at` of the request is divergent. `instead` is the owner's record, if any.
    Stray { at: u32, instead: Option<Record> },
}

/// Compares the owner's `records` in `leaves` with the requester's summaries, in one pass. Stops early if
/// `found` returns false.
pub(crate) fn compare(
    records: impl Iterator<Item = Result<Record, StoreError>>,
    depth: u32,
    leaves: &BTreeSet<u32>,
    summaries: Vec<RecordSummary>,
    mut found: impl FnMut(Difference) -> bool,
) -> Result<(), StoreError> {
    let mut summaries: HashMap<Bytes, (u32, RecordSummary)> = (0..)
        .zip(summaries)
        .map(|(at, summary)| (summary.key.clone(), (at, summary)))
        .collect();
    for record in records {
        let record = record?;
        if !leaves.contains(&leaf_of(&record.key, depth)) {
            continue;
        }
        let difference = match summaries.remove(&record.key) {
            Some((_, other)) if other == RecordSummary::of(&record) => continue,
            Some((at, other)) if other.version >= record.version => Difference::Stray {
                at,
                instead: Some(record),
            },
            Some(_) | None => Difference::Missing(record),
        };
        if !found(difference) {
            return Ok(());
        }
    }
    let absent: BTreeSet<u32> = summaries.into_values().map(|(at, _)| at).collect();
    for at in absent {
        if !found(Difference::Stray { at, instead: None }) {
            return Ok(());
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use annulus_ring::Epoch;

    use super::*;

    fn record(key: u32, seq: u64, value: &'static str) -> Record {
        Record {
            key: Bytes::from(key.to_string()),
            version: Position::new(Epoch(1), seq),
            value: Some(Bytes::from_static(value.as_bytes())),
        }
    }

    fn some(count: u32) -> Vec<Record> {
        (0..count)
            .map(|n| record(n, u64::from(n) + 1, "v"))
            .collect()
    }

    fn leaves(records: &[Record], depth: u32) -> Leaves {
        Leaves::of(records.iter().cloned().map(Ok), depth).unwrap()
    }

    /// The differences that an owner with `records` reports to a requester with `held`.
    fn differences(held: &[Record], records: &[Record]) -> Vec<Difference> {
        let here = leaves(held, MAX_DEPTH).fitted();
        let there = leaves(records, here.depth()).to_bytes();
        let mut found = Vec::new();
        for batch in here.batches(here.differing(&there).unwrap()) {
            let in_question =
                |record: &&Record| batch.contains(&leaf_of(&record.key, here.depth()));
            let held = held
                .iter()
                .filter(in_question)
                .map(RecordSummary::of)
                .collect();
            let records = records.iter().cloned().map(Ok);
            compare(records, here.depth(), &batch, held, |difference| {
                found.push(difference);
                true
            })
            .unwrap();
        }
        found
    }

    #[test]
    fn merging_leaves_gives_the_same_tree_as_building_at_that_depth() {
        let records = some(10_000);
        let fitted = leaves(&records, MAX_DEPTH).fitted();
        assert_eq!(
            fitted.depth(),
            7,
            "10,000 records / 64 = 156 leaves, cut down to 128"
        );
        assert_eq!(fitted.to_bytes(), leaves(&records, 7).to_bytes());
        assert_eq!(leaves(&[], MAX_DEPTH).fitted().to_bytes().len(), 32);
        assert_eq!(leaf_of(b"any", 0), 0);
    }

    #[test]
    fn equal_replicas_have_no_differences() {
        let records = some(1_000);
        assert_eq!(differences(&records, &records), []);
        assert_eq!(differences(&[], &[]), []);
    }

    #[test]
    fn comparison_reports_exactly_the_differing_records() {
        let owner = some(5_000);
        let mut held = owner.clone();
        held.retain(|record| record.key != "17");
        let position =
            |held: &[Record], key: &str| held.iter().position(|record| record.key == key);
        let at = position(&held, "18").unwrap();
        held[at].value = Some(Bytes::from_static(b"w"));
        let at = position(&held, "19").unwrap();
        held[at].version.seq = 0;
        let at = position(&held, "20").unwrap();
        held[at].version.seq += 9_000;
        held.push(record(6_000, 1, "extra"));
        let (mut missing, mut instead, mut absent) = (Vec::new(), Vec::new(), 0);
        for difference in differences(&held, &owner) {
            match difference {
                Difference::Missing(record) => missing.push(record.key),
                Difference::Stray {
                    instead: Some(record),
                    ..
                } => instead.push(record.key),
                Difference::Stray { instead: None, .. } => absent += 1,
            }
        }
        missing.sort();
        instead.sort();
        assert_eq!(missing, ["17", "19"], "lacked, and older");
        assert_eq!(
            instead,
            ["18", "20"],
            "another value, and newer than the owner's"
        );
        assert_eq!(absent, 1, "6000");
    }

    #[test]
    fn comparison_with_an_empty_replica_reports_every_record() {
        let owner = some(300);
        assert_eq!(differences(&[], &owner).len(), 300);
        assert_eq!(differences(&owner, &[]).len(), 300);
    }

    #[test]
    fn merkle_trees_of_different_depths_cannot_be_compared() {
        let here = leaves(&some(10), 2);
        assert_eq!(here.differing(&[0; 32]), None);
        assert_eq!(here.differing(&here.to_bytes()), Some(vec![]));
    }

    #[test]
    #[ignore = "slow"]
    fn compare_requests_stay_within_the_record_limit() {
        let records = some(100_000);
        let here = leaves(&records, 8);
        let batches = here.batches((0..256).collect());
        let asked: usize = batches.iter().map(BTreeSet::len).sum();
        assert_eq!(asked, 256, "each leaf once");
        for batch in &batches {
            let leaves = batch.iter().map(|at| here.leaves[*at as usize]);
            assert!(leaves.map(|leaf| leaf.sum.records).sum::<u64>() <= MAX_COMPARE_RECORDS);
        }
        assert_eq!(batches.len(), 7, "100,000 / 16,384, rounded up");
        // A leaf that exceeds the limit gets a request of its own.
        let single = leaves(&records, 0);
        assert_eq!(single.batches(vec![0]), [BTreeSet::from([0])]);
    }
}
