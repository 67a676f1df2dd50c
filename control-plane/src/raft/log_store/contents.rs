//! Tracks what the store holds, to detect writes that are missing from the middle of its history.
//!
//! When sled meets a damaged record in an older segment, it skips the rest of that segment and applies the later
//! ones. The write counter then survives, although entries or a vote are gone. The `mark` file therefore also
//! keeps a [`Summary`], which the store must cover when it opens.

use std::collections::BTreeMap;
use std::ops::Range;

use serde::{Deserialize, Serialize};

use super::store::{Change, Loaded};
use crate::raft::types::{LogId, Vote};

/// What a store held at a sync. The field names are part of the `mark` file's format.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Summary {
    entries: Range<u64>,
    /// A checksum of the entries' terms. In Raft, an index and a term identify an entry.
    terms: u32,
    /// The last entry's term. Unlike `terms`, it can still be compared after a purge.
    last_term: Option<u64>,
    /// The vote's term, and whether it is committed. This pair never decreases.
    vote: Option<(u64, bool)>,
    has_cluster: bool,
    history: Option<u64>,
}

/// The state from which a [`Summary`] is computed.
pub(super) struct Contents {
    entries: Range<u64>,
    /// The term of each run of entries, by its first index.
    terms: BTreeMap<u64, u64>,
    vote: Option<Vote>,
    has_cluster: bool,
    history: Option<u64>,
}

impl Contents {
    pub(super) fn of(loaded: &Loaded) -> Self {
        let first = loaded.purged.map_or(0, |id| id.index + 1);
        let mut contents = Self {
            entries: first..first,
            terms: BTreeMap::new(),
            vote: loaded.vote,
            has_cluster: loaded.cluster_id.is_some(),
            history: loaded.history,
        };
        for (entry, _) in loaded.entries.values() {
            contents.append(entry.log_id);
        }
        contents
    }

    pub(super) fn apply(&mut self, change: &Change) {
        match change {
            Change::Put { log_id, .. } => self.append(*log_id),
            Change::TruncateFrom(from) => {
                self.entries.end = (*from).clamp(self.entries.start, self.entries.end);
                self.terms.split_off(from);
            }
            Change::Purged(upto) => {
                let first = self.entries.start.max(upto.index + 1);
                self.entries = first..self.entries.end.max(first);
                let term = self.last_term_below(first + 1);
                self.terms = self.terms.split_off(&first);
                if let Some(term) = term.filter(|_| !self.entries.is_empty()) {
                    self.terms.insert(first, term);
                }
            }
            Change::Vote(vote) => self.vote = Some(*vote),
            Change::Cluster(_) => self.has_cluster = true,
            Change::History(history) => self.history = Some(*history),
            Change::Committed(_) | Change::Level(_) | Change::Attest(_) => {}
        }
    }

    fn append(&mut self, id: LogId) {
        if id.index < self.entries.start {
            return;
        }
        self.entries.end = id.index + 1;
        if self.terms.values().next_back() != Some(&id.leader_id.term) {
            self.terms.insert(id.index, id.leader_id.term);
        }
    }

    fn terms_below(&self, end: u64) -> u32 {
        let mut hasher = crc32fast::Hasher::new();
        for (first, term) in self.terms.range(..end) {
            hasher.update(&first.to_be_bytes());
            hasher.update(&term.to_be_bytes());
        }
        hasher.finalize()
    }

    fn last_term_below(&self, end: u64) -> Option<u64> {
        self.terms.range(..end).next_back().map(|run| *run.1)
    }

    pub(super) fn summary(&self) -> Summary {
        Summary {
            entries: self.entries.clone(),
            terms: self.terms_below(self.entries.end),
            last_term: self.last_term_below(self.entries.end),
            vote: self.vote.map(|vote| (vote.leader_id.term, vote.committed)),
            has_cluster: self.has_cluster,
            history: self.history,
        }
    }

    /// Checks that nothing in `durable` is missing. The store may also hold later writes, except truncations.
    pub(super) fn check(&self, durable: &Summary) -> Result<(), String> {
        let found = self.summary();
        let Range { start, end } = durable.entries;
        if found.entries.end < end {
            let (first, last) = (found.entries.end, end - 1);
            return Err(format!("the store has lost log entries {first} to {last}"));
        }
        let has_other_terms = if found.entries.start == start {
            self.terms_below(end) != durable.terms
        } else {
            found.entries.start < end && self.last_term_below(end) != durable.last_term
        };
        let lost = if found.entries.start < start {
            "a purge of the log"
        } else if has_other_terms {
            "log entries that replaced those of another term"
        } else if found.vote < durable.vote {
            "its latest vote"
        } else if durable.has_cluster && !found.has_cluster {
            "its cluster ID"
        } else if found.history < durable.history {
            "its restore number"
        } else {
            return Ok(());
        };
        Err(format!("the store has lost {lost}"))
    }
}

#[cfg(test)]
mod tests {
    use annulus_ring::ClusterId;
    use bytes::Bytes;

    use super::*;
    use crate::raft::types::log_id;

    fn put(term: u64, index: u64) -> Change {
        Change::Put {
            log_id: log_id(term, index),
            payload: Bytes::new(),
        }
    }

    fn after<'a>(changes: impl IntoIterator<Item = &'a Change>) -> Contents {
        let mut contents = Contents::of(&Loaded::default());
        changes
            .into_iter()
            .for_each(|change| contents.apply(change));
        contents
    }

    #[test]
    fn every_skipped_stretch_of_writes_is_named() {
        let changes = [
            Change::Cluster(ClusterId(1)),
            Change::History(1),
            Change::Vote(Vote::new(1, 1)),
            put(1, 0),
            put(1, 1),
            Change::Vote(Vote::new(2, 1)),
            Change::TruncateFrom(1),
            put(2, 1),
            put(2, 2),
            Change::Purged(log_id(1, 0)),
        ];
        let durable = after(&changes).summary();
        for (skipped, named) in [
            (0..1, "cluster ID"),
            (1..2, "restore number"),
            (5..6, "vote"),
            (6..8, "another term"),
            (8..9, "entries 2 to 2"),
            (9..10, "purge"),
        ] {
            let (before, later) = (&changes[..skipped.start], &changes[skipped.end..]);
            let error = after(before.iter().chain(later)).check(&durable);
            assert!(error.unwrap_err().contains(named), "{named}");
        }
    }

    #[test]
    fn a_later_purge_does_not_hide_lost_replacements() {
        let durable = after(&[put(1, 0), put(2, 1)]).summary();
        let found = after(&[put(1, 0), put(1, 1), Change::Purged(log_id(1, 0))]);
        assert!(found.check(&durable).unwrap_err().contains("another term"));
    }

    #[test]
    fn a_reopened_log_covers_every_summary_since_its_last_truncation() {
        let mut random = fastrand::Rng::with_seed(1);
        let (mut running, mut summaries) = (after([]), Vec::new());
        let (mut log, mut purge, mut term) = (BTreeMap::new(), None, 1);
        for _ in 0..5_000 {
            let Range { start, end } = running.entries;
            let index = random.u64(start..end + 2);
            term += u64::from(random.u8(..4) == 0);
            let change = match random.u8(..10) {
                0 => {
                    log.split_off(&index);
                    summaries.clear();
                    Change::TruncateFrom(index)
                }
                1 => {
                    log = log.split_off(&(index + 1));
                    purge.insert(Change::Purged(log_id(term, index))).clone()
                }
                _ => log.entry(end).or_insert(put(term, end)).clone(),
            };
            running.apply(&change);
            summaries.push(running.summary());
            let reopened = after(purge.iter().chain(log.values()));
            assert_eq!(reopened.summary(), running.summary());
            for summary in &summaries {
                reopened.check(summary).unwrap();
            }
        }
    }
}
