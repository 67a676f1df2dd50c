//! How far a cache's transition fell short of its warm-up.

use std::fmt;

use serde::{Deserialize, Serialize};

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// Entries that a move has dropped, by reason.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DropCounts {
    /// The entry exceeds a size limit.
    pub too_large: u64,
    /// The receiver has no memory for it.
    pub full: u64,
    /// The receiver cannot read its format.
    pub unreadable: u64,
    /// Its writes reached the two stores in different orders.
    pub unordered: u64,
    /// The receiver no longer knows which entries clients wrote.
    pub untracked: u64,
    /// The sender lost it before it was copied, or the receiver did after the switch.
    pub purged: u64,
    /// The receiver evicted it during the copy. It may be one of the receiver's own entries.
    pub evicted: u64,
}

impl DropCounts {
    /// Combines the two counts of each reason.
    pub(crate) fn combine(self, other: Self, with: fn(u64, u64) -> u64) -> Self {
        Self {
            too_large: with(self.too_large, other.too_large),
            full: with(self.full, other.full),
            unreadable: with(self.unreadable, other.unreadable),
            unordered: with(self.unordered, other.unordered),
            untracked: with(self.untracked, other.untracked),
            purged: with(self.purged, other.purged),
            evicted: with(self.evicted, other.evicted),
        }
    }

    pub(crate) fn total(self) -> u64 {
        let counts = self.reasons().map(|(count, ..)| count);
        counts.into_iter().fold(0, u64::saturating_add)
    }

    /// Each count, with its reason's name and description.
    fn reasons(self) -> [(u64, &'static str, &'static str); 7] {
        [
            (self.too_large, "too_large", "too large"),
            (self.full, "full", "on a full server"),
            (self.unreadable, "unreadable", "in an unreadable format"),
            (self.unordered, "unordered", "written out of order"),
            (self.untracked, "untracked", "after write tracking stopped"),
            (self.purged, "purged", "purged during the move"),
            (self.evicted, "evicted", "evicted to make room"),
        ]
    }
}

/// What a transition failed to move, or what its rollback failed to move back.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ColdMove {
    /// Incoming replicas that were not copied in time.
    pub unfinished: u32,
    /// Incoming replicas whose entries were deleted during the transition.
    pub purged: u32,
    /// All incoming replicas that had a live source.
    pub of: u32,
    /// Entries that the other replicas lack, because a node could not send or store them.
    pub skipped_entries: u64,
    /// The skipped entries whose reason is known.
    #[serde(default, skip_serializing_if = "is_default")]
    pub dropped: DropCounts,
    /// Incoming replicas that were not copied, because the hit ratio ended the warm-up.
    #[serde(default, skip_serializing_if = "is_default")]
    pub cut_short: u32,
    /// The estimated keys of the replicas that are unfinished, purged or cut short. 0 if that is unknown.
    #[serde(default, skip_serializing_if = "is_default")]
    pub uncopied_keys: u64,
    /// Whether the entries were counted again after the switch.
    #[serde(default, skip_serializing_if = "is_default")]
    pub is_recounted: bool,
    /// Whether they were counted during a rollback, and so remain after it.
    #[serde(default, skip_serializing_if = "is_default")]
    pub is_rollback: bool,
}

impl ColdMove {
    /// Whether everything was moved.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.is_as_planned() && self.cut_short == 0
    }

    fn is_as_planned(&self) -> bool {
        self.unfinished == 0 && self.purged == 0 && self.skipped_entries == 0
    }

    /// The part that feature level 4 can record.
    pub(crate) fn without_details(self) -> Self {
        Self {
            dropped: DropCounts::default(),
            cut_short: 0,
            uncopied_keys: 0,
            is_recounted: false,
            is_rollback: false,
            ..self
        }
    }

    /// The skipped entries of each reason that occurred, with the reason's name and description.
    pub fn reasons(self) -> impl Iterator<Item = (u64, &'static str, &'static str)> {
        let other = self.skipped_entries.saturating_sub(self.dropped.total());
        let known = self.dropped.reasons().into_iter();
        let all = known.chain([(other, "other", "for other reasons")]);
        all.filter(|(count, ..)| *count > 0)
    }

    fn describe_entries(self) -> String {
        let total = format!("entries skipped: {}", self.skipped_entries);
        if is_default(&self.dropped) {
            return total;
        }
        let reasons = self
            .reasons()
            .map(|(count, _, text)| format!("{count} {text}"));
        format!("{total} ({})", reasons.collect::<Vec<_>>().join(", "))
    }
}

impl fmt::Display for ColdMove {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            unfinished,
            purged,
            of,
            cut_short,
            ..
        } = *self;
        let causes = [
            (unfinished > 0).then(|| {
                format!("the warm-up ended before {unfinished} of {of} slots were copied")
            }),
            (cut_short > 0).then(|| {
                format!("the hit ratio was reached before {cut_short} of {of} slots were copied")
            }),
            (purged > 0).then(|| format!("{purged} of {of} slots were purged during the warm-up")),
            (self.uncopied_keys > 0)
                .then(|| format!("those slots held about {} key(s)", self.uncopied_keys)),
            (self.skipped_entries > 0).then(|| self.describe_entries()),
        ];
        if !self.is_as_planned() {
            f.write_str("the cache is colder than planned: ")?;
        }
        f.write_str(&causes.into_iter().flatten().collect::<Vec<_>>().join("; "))
    }
}
