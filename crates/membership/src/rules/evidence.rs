//! Evidence: whom a step waits for, and the roots over what both ends of copies reported.
//!
//! `due` (on the leader) builds evidence from reports; `decide` (on every server) re-checks that
//! it is complete, current and equal on both sides. A deposed leader can skip nothing.

use std::collections::BTreeMap;

use annulus_ring::{Epoch, Handle, NodeId, Position, Slot, Step};
use serde::{Deserialize, Deserializer};
use sha2::{Digest as _, Sha256};

use crate::{CopyEvidence, RingState, Root, TransitionState};

/// Whom the end of a step waits for.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Barrier {
    /// Nodes that must have adopted, and drained up to, this epoch.
    pub nodes: BTreeMap<NodeId, Epoch>,
    /// Whose copies must prove something.
    pub copies: BTreeMap<NodeId, Sources>,
    /// What.
    pub proof: Proof,
}

/// The ranges that one member copies, by the owner it has them from; each sorted by slot.
pub type Sources = BTreeMap<NodeId, Vec<Slot>>;

/// What the roots over copies are made of.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Proof {
    /// Nothing is asked of copies.
    #[default]
    Nothing,
    /// Gainer: staging is durably open.
    Staged,
    /// Gainer: the copy is complete, at this cut.
    Copied,
    /// Both: digest at the same cut.
    Digests,
    /// Both: J of the present reign, merged; of members that stay, where they must prove it
    /// ([`annulus_ring::RangeSets::stayers_must_prove`]), by a digest at J or later.
    Joint,
}

impl Proof {
    /// Whether the source speaks too.
    #[must_use]
    pub fn both_sides(self) -> bool {
        match self {
            Self::Nothing | Self::Staged | Self::Copied => false,
            Self::Digests | Self::Joint => true,
        }
    }
}

/// Whom the present step waits for before the next one (or the end) is entered.
/// O(ranges that move x rf).
#[must_use]
pub fn barrier(ring: &RingState, transition: &TransitionState) -> Barrier {
    let mut owners = BTreeMap::new();
    let mut gainers = BTreeMap::new();
    let mut losers = BTreeMap::new();
    let mut holders = BTreeMap::new();
    let mut copied: BTreeMap<(Handle, Handle), Vec<Slot>> = BTreeMap::new();
    let since = transition.step_epoch;
    let quorums = ring.quorums();
    let joint = transition.step == Step::Joint;
    for slot in transition.target.keys() {
        let sets = ring.sets(*slot);
        let Some(owner) = sets.old.first().copied() else {
            continue;
        };
        // A failover voids what both sides said before it (story F3): their word must be of the
        // reign that runs, also where the same node owns again.
        let of_reign = since.max(ring.reigns[slot.index()]);
        let must_say = |nodes: &mut BTreeMap<Handle, Epoch>, node| {
            let epoch = nodes.entry(node).or_insert(of_reign);
            *epoch = of_reign.max(*epoch);
        };
        if transition.requorum.is_some() {
            // Nobody may gain the range: what changes is how its owner acknowledges.
            must_say(&mut owners, owner);
        }
        if joint && sets.stayers_must_prove(quorums) {
            let stays = |handle: &Handle| sets.old[1..].contains(handle);
            for stayer in sets.new.iter().copied().filter(stays) {
                must_say(&mut owners, stayer);
                copied.entry((stayer, owner)).or_default().push(*slot);
            }
        }
        for gainer in sets.gainers() {
            must_say(&mut owners, owner);
            must_say(&mut gainers, gainer);
            copied.entry((gainer, owner)).or_default().push(*slot);
        }
        losers.extend(sets.losers().map(|loser| (loser, since)));
        holders.extend(sets.new.iter().map(|holder| (*holder, since)));
    }
    let id = |handle| Some(ring.by_handle(handle)?.node_id.clone());
    let named = |nodes: BTreeMap<Handle, Epoch>| -> BTreeMap<NodeId, Epoch> {
        let named = nodes.into_iter();
        named
            .filter_map(|(node, epoch)| Some((id(node)?, epoch)))
            .collect()
    };
    let mut copies: BTreeMap<NodeId, Sources> = BTreeMap::new();
    for ((gainer, owner), slots) in copied {
        if let (Some(gainer), Some(owner)) = (id(gainer), id(owner)) {
            copies.entry(gainer).or_default().insert(owner, slots);
        }
    }
    match transition.step {
        Step::Prepared => Barrier {
            nodes: named(gainers),
            copies,
            proof: Proof::Staged,
        },
        Step::Writing => Barrier {
            nodes: named(owners),
            ..Barrier::default()
        },
        Step::Copying => Barrier {
            nodes: named(gainers),
            copies,
            proof: Proof::Copied,
        },
        Step::CatchingUp => Barrier {
            nodes: named(gainers),
            copies,
            proof: Proof::Digests,
        },
        Step::Verified => Barrier::default(),
        Step::Joint => {
            owners.extend(gainers);
            Barrier {
                nodes: named(owners),
                copies,
                proof: Proof::Joint,
            }
        }
        // Their own small soak: until all have it, one of them may answer a read of before.
        // With other quorums any member of N may have answered by them.
        Step::FlippingBack => {
            if transition.requorum.is_some() {
                gainers.extend(holders);
            }
            Barrier {
                nodes: without_the_dead(ring, transition, named(gainers)),
                ..Barrier::default()
            }
        }
        Step::Switched => {
            // The end would leave slots with a dead node alone, while a rollback still saves them.
            let rolls_back = ring.seals_at_switch() && !ring.is_past_rollback();
            let needed = rolls_back.then(|| named(holders.clone()));
            holders.extend(losers);
            let mut nodes = without_the_dead(ring, transition, named(holders));
            nodes.extend(needed.into_iter().flatten());
            Barrier {
                nodes,
                ..Barrier::default()
            }
        }
    }
}

/// A barrier for reads without members that are dead, by the operator's word. In each range of such
/// a member that moves, n - r + 1 members of the lists that were read refuse reads of before by being
/// in the barrier themselves (story F7); or it surely serves nothing: the operator says that its
/// process is stopped, or its safety window ran out. Whoever lacks all that stays in.
fn without_the_dead(
    ring: &RingState,
    transition: &TransitionState,
    mut nodes: BTreeMap<NodeId, Epoch>,
) -> BTreeMap<NodeId, Epoch> {
    let handle = |node: &NodeId| ring.members.get(node).map(|member| member.handle);
    let dead: Vec<_> = ring
        .burials()
        .filter_map(|(node, _)| handle(node))
        .collect();
    let replication = match (transition.step, transition.requorum) {
        (Step::FlippingBack, Some(requorum)) => requorum.to,
        _ => ring.replication(),
    };
    let r = usize::from(replication.r);
    let fenced = |node: annulus_ring::Handle| {
        transition.target.keys().all(|slot| {
            let sets = ring.sets(*slot);
            let read = match transition.step {
                Step::FlippingBack => sets.new,
                _ => sets.old,
            };
            let left = read.iter().filter(|handle| !dead.contains(handle)).count();
            let is_fenced = left + r > read.len();
            !read.contains(&node) || is_fenced
        })
    };
    for (node, _) in ring.burials() {
        if ring.silenced(node) || handle(node).is_some_and(fenced) {
            nodes.remove(node);
        }
    }
    nodes
}

/// Builds the root over one member's copies: SHA-256 over domain and one root per source, in order of node
/// id. Each of those is SHA-256 over domain, one SHA-256 per range in order of slot, and their count.
///
/// More levels are not needed: a mismatch is traced through the reports themselves.
#[derive(Debug)]
pub struct RootBuilder {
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
    /// Adds what was reported of one slot: a cut or J, and a digest where the step has one.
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

    /// Ends the ranges of one source.
    pub fn end_source(&mut self, source: &NodeId) {
        let mut ranges = std::mem::replace(&mut self.ranges, ranges());
        ranges.update(self.count.to_be_bytes());
        self.count = 0;
        self.add_source(source, Root(ranges.finalize().into()));
    }

    fn add_source(&mut self, source: &NodeId, root: Root) {
        // No id has a zero byte.
        self.sources.update(source.as_str());
        self.sources.update([0]);
        self.sources.update(root.0);
    }

    /// The root.
    #[must_use]
    pub fn finish(self) -> Root {
        Root(self.sources.finalize().into())
    }
}

/// The root of a proof that says nothing but which slots: what `decide` can compute itself.
#[must_use]
pub fn slots_root(sources: &Sources) -> Root {
    let mut root = RootBuilder::default();
    for (source, slots) in sources {
        slots.iter().for_each(|slot| root.add(*slot, None, None));
        root.end_source(source);
    }
    root.finish()
}

/// How many ranges a member copies.
#[must_use]
pub fn ranges_of(sources: &Sources) -> u32 {
    let ranges = sources.values().map(Vec::len).sum::<usize>();
    u32::try_from(ranges).unwrap_or(u32::MAX)
}

/// Reads evidence of copies. Older entries have one for each source of a gainer's ranges; together they make
/// the very roots that are asked for now.
pub(crate) fn copies<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<CopyEvidence>, D::Error> {
    #[derive(Deserialize)]
    struct Said {
        source: Option<NodeId>,
        // Not flattened: that would hide unknown fields from the log decoder.
        gainer: NodeId,
        ranges: u32,
        source_root: Option<Root>,
        gainer_root: Root,
    }
    #[derive(Default)]
    struct Gained {
        ranges: u32,
        source_root: Option<RootBuilder>,
        gainer_root: RootBuilder,
    }
    let mut copies = Vec::new();
    let mut gained: BTreeMap<NodeId, Gained> = BTreeMap::new();
    for said in Vec::<Said>::deserialize(from)? {
        let Some(source) = said.source else {
            copies.push(CopyEvidence {
                gainer: said.gainer,
                ranges: said.ranges,
                source_root: said.source_root,
                gainer_root: said.gainer_root,
            });
            continue;
        };
        let so_far = gained.entry(said.gainer).or_default();
        so_far.ranges = so_far.ranges.saturating_add(said.ranges);
        so_far.gainer_root.add_source(&source, said.gainer_root);
        if let Some(root) = said.source_root {
            let roots = so_far.source_root.get_or_insert_default();
            roots.add_source(&source, root);
        }
    }
    copies.extend(gained.into_iter().map(|(gainer, gained)| CopyEvidence {
        gainer,
        ranges: gained.ranges,
        source_root: gained.source_root.map(RootBuilder::finish),
        gainer_root: gained.gainer_root.finish(),
    }));
    Ok(copies)
}

#[cfg(test)]
mod tests {
    use annulus_ring::{Incarnation, SessionId};

    use super::*;
    use crate::{Evidence, NodeEvidence};

    fn id(node: impl AsRef<str>) -> NodeId {
        NodeId::new(node).unwrap()
    }

    /// Copies of slots 1 to 3, as an entry of before has them: by owner and gainer.
    #[test]
    fn older_entries_say_the_same_of_copies() {
        let of_a = "71924aaaa8faeb626269536ab10ce07c71bf91b93db9f522805cd7f1948958be";
        let of_b = "6fe3f52c0f73ab64787367eab5a0716bd36a5b4add4d47c9faf77d50c8a602db";
        let entry = |a: &str, b: &str| {
            let text = format!(
                r#"{{"nodes":[],"pairs":[
                    {{"source":"a","gainer":"c","ranges":2,"source_root":{a},"gainer_root":"{of_a}"}},
                    {{"source":"b","gainer":"c","ranges":1,"source_root":{b},"gainer_root":"{of_b}"}}]}}"#
            );
            serde_json::from_str::<Evidence>(&text).unwrap().copies
        };
        let sources = [(id("a"), vec![Slot(1), Slot(2)]), (id("b"), vec![Slot(3)])];
        let root = slots_root(&sources.into());
        let said = |source_root| CopyEvidence {
            gainer: id("c"),
            ranges: 3,
            source_root,
            gainer_root: root,
        };
        assert_eq!(entry("null", "null"), [said(None)]);
        let both = entry(&format!("\"{of_a}\""), &format!("\"{of_b}\""));
        assert_eq!(both, [said(Some(root))]);
        let swapped = entry(&format!("\"{of_b}\""), &format!("\"{of_a}\""));
        assert_ne!(swapped[0].source_root, Some(root));
    }

    #[test]
    fn what_the_largest_ring_says_of_a_step_fits_an_entry() {
        let root = Root([7; 32]);
        let node = |at| id(format!("{at:063}"));
        let members = 0..crate::MAX_MEMBERS;
        let evidence = Evidence {
            nodes: members
                .clone()
                .map(|at| NodeEvidence {
                    node: node(at),
                    incarnation: Incarnation(u64::MAX),
                    session: SessionId(u64::MAX),
                    acked_epoch: Epoch(u64::MAX),
                    hit_permille: Some(1_000),
                })
                .collect(),
            copies: members
                .map(|at| CopyEvidence {
                    gainer: node(at),
                    ranges: 1 << 18,
                    source_root: Some(root),
                    gainer_root: root,
                })
                .collect(),
        };
        let text = serde_json::to_string(&evidence).unwrap();
        assert!(text.len() < 7 << 20, "{} bytes", text.len());
        assert_eq!(serde_json::from_str::<Evidence>(&text).unwrap(), evidence);
    }
}
