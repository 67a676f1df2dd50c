//! The hashes by which evidence sums up a member's copies.

use std::collections::BTreeMap;

use annulus_ring::{NodeId, Position, Slot};
use serde::{Deserialize, Deserializer};
use sha2::{Digest as _, Sha256};

use crate::model::{CopyEvidence, Root};

/// Builds the hash over one member's copies. It is SHA-256 over a domain prefix and one hash per source
/// owner, in node ID order. Each of those covers a prefix, one hash per slot in slot order, and the
/// count.
///
/// A deeper tree is unnecessary, because a mismatch is traced through the reports themselves.
#[derive(Debug)]
pub(crate) struct RootBuilder {
    sources: Sha256,
    ranges: Sha256,
    count: u32,
}

fn ranges() -> Sha256 {
    Sha256::new_with_prefix(b"annulus evidence leaves v1")
}

impl Default for RootBuilder {
    fn default() -> Self {
        Self {
            sources: Sha256::new_with_prefix(b"annulus evidence sources v1"),
            ranges: ranges(),
            count: 0,
        }
    }
}

impl RootBuilder {
    /// Adds one slot's reported position, and its digest if the step has one.
    pub fn add(&mut self, slot: Slot, position: Option<Position>, digest: Option<&[u8; 32]>) {
        let position = position.unwrap_or_default();
        let mut leaf = Sha256::new_with_prefix(b"annulus evidence leaf v1");
        leaf.update(slot.0.to_be_bytes());
        leaf.update(position.reign.0.to_be_bytes());
        leaf.update(position.seq.to_be_bytes());
        leaf.update(digest.unwrap_or(&[0; 32]));
        self.ranges.update(leaf.finalize());
        self.count += 1;
    }

    /// Closes the group of slots that were added for one source owner.
    pub(crate) fn end_source(&mut self, source: &NodeId) {
        let mut ranges = std::mem::replace(&mut self.ranges, ranges());
        ranges.update(self.count.to_be_bytes());
        self.count = 0;
        self.add_source(source, Root(ranges.finalize().into()));
    }

    fn add_source(&mut self, source: &NodeId, root: Root) {
        // The zero byte is a safe separator, because node IDs never contain one.
        self.sources.update(source.as_str());
        self.sources.update([0]);
        self.sources.update(root.0);
    }

    /// Returns the hash over everything that was added.
    #[must_use]
    pub fn finish(self) -> Root {
        Root(self.sources.finalize().into())
    }
}

/// Deserializes copy evidence. Older log entries have one item per pair of owner and receiver, and
/// merging those yields exactly the per-receiver hashes of the current format.
pub(crate) fn copies<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<CopyEvidence>, D::Error> {
    #[derive(Deserialize)]
    struct Stored {
        source: Option<NodeId>,
        // Not flattened: that would hide unknown fields from the log decoder.
        gainer: NodeId,
        ranges: u32,
        source_root: Option<Root>,
        gainer_root: Root,
    }
    #[derive(Default)]
    struct Merged {
        ranges: u32,
        source_root: Option<RootBuilder>,
        gainer_root: RootBuilder,
    }
    let mut copies = Vec::new();
    let mut merged: BTreeMap<NodeId, Merged> = BTreeMap::new();
    for reported in Vec::<Stored>::deserialize(from)? {
        let Some(source) = reported.source else {
            copies.push(CopyEvidence {
                gainer: reported.gainer,
                ranges: reported.ranges,
                source_root: reported.source_root,
                gainer_root: reported.gainer_root,
            });
            continue;
        };
        let so_far = merged.entry(reported.gainer).or_default();
        so_far.ranges = so_far.ranges.saturating_add(reported.ranges);
        so_far.gainer_root.add_source(&source, reported.gainer_root);
        if let Some(root) = reported.source_root {
            let roots = so_far.source_root.get_or_insert_default();
            roots.add_source(&source, root);
        }
    }
    copies.extend(merged.into_iter().map(|(gainer, merged)| CopyEvidence {
        gainer,
        ranges: merged.ranges,
        source_root: merged.source_root.map(RootBuilder::finish),
        gainer_root: merged.gainer_root.finish(),
    }));
    Ok(copies)
}
