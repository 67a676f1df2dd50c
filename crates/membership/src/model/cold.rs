//! How far a cache's transition fell short of its warm-up.

use std::fmt;

use serde::{Deserialize, Serialize};

/// What had not reached the incoming replicas at the switch.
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
}

impl ColdMove {
    /// Whether everything was moved.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.unfinished == 0 && self.purged == 0 && self.skipped_entries == 0
    }
}

impl fmt::Display for ColdMove {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            unfinished,
            purged,
            of,
            skipped_entries,
        } = *self;
        let causes = [
            (unfinished > 0).then(|| {
                format!("the warm-up ended before {unfinished} of {of} slots were copied")
            }),
            (purged > 0).then(|| format!("{purged} of {of} slots were purged during the warm-up")),
            (skipped_entries > 0).then(|| format!("entries skipped: {skipped_entries}")),
        ];
        let causes = Vec::from_iter(causes.into_iter().flatten()).join("; ");
        write!(f, "the cache is colder than planned: {causes}")
    }
}
