//! The evidence that a transition step needs: which nodes must report, and the hashes over their reports.
//!
//! The leader builds evidence from reports. `decide` checks on every server that it is complete and
//! current, and that owners and receivers agree, so a deposed leader cannot skip a check.

use std::collections::BTreeMap;

use annulus_ring::{Epoch, Handle, NodeId, Slot, Step};

pub(crate) use crate::model::roots::RootBuilder;
use crate::model::{RingState, Root, TransitionState};

/// The acknowledgements and proofs that a step needs before it can end.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Barrier {
    /// The epoch that each node must have adopted, with no earlier request still in flight.
    pub nodes: BTreeMap<NodeId, Epoch>,
    /// The slots that need a proof, by receiving node.
    pub copies: BTreeMap<NodeId, Sources>,
    /// The kind of proof that those slots need.
    pub proof: Proof,
}

/// The slots that one member copies, sorted and grouped by the owner that supplies them.
pub type Sources = BTreeMap<NodeId, Vec<Slot>>;

/// What a step requires of each copied slot.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Proof {
    /// The step needs no proof about copies.
    #[default]
    Nothing,
    /// The incoming replica has durably opened its staging replica.
    Staged,
    /// The incoming replica has completed the copy, at a reported cut.
    Copied,
    /// The owner and the incoming replica have equal digests at the same cut.
    Digests,
    /// The incoming replica holds everything up to the owner's last position when it acknowledged the
    /// joint step in the current term. If [`annulus_ring::RangeSets::stayers_must_prove`] holds, replicas
    /// that stay must also match the owner's digest at or after that position.
    Joint,
}

impl Proof {
    /// Whether the proof needs a report from the owner as well as from the receiver.
    #[must_use]
    pub fn both_sides(self) -> bool {
        match self {
            Self::Nothing | Self::Staged | Self::Copied => false,
            Self::Digests | Self::Joint => true,
        }
    }
}

/// What the current step waits for before the transition advances or ends. O(moving slots x rf).
#[must_use]
pub fn barrier(ring: &RingState, transition: &TransitionState) -> Barrier {
    let mut owners = BTreeMap::new();
    let mut incoming = BTreeMap::new();
    let mut outgoing = BTreeMap::new();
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
        // A change of owner invalidates earlier reports from both sides. They must come from the current
        // ownership term, even if the same node owns the slot again.
        let of_term = since.max(ring.reigns[slot.index()]);
        let require_ack = |nodes: &mut BTreeMap<Handle, Epoch>, node| {
            let epoch = nodes.entry(node).or_insert(of_term);
            *epoch = of_term.max(*epoch);
        };
        if transition.requorum.is_some() {
            // The slot may have no incoming replica, but its owner must still adopt the new quorum.
            require_ack(&mut owners, owner);
        }
        if joint && sets.stayers_must_prove(quorums) {
            let stays = |handle: &Handle| sets.old[1..].contains(handle);
            for stayer in sets.new.iter().copied().filter(stays) {
                require_ack(&mut owners, stayer);
                copied.entry((stayer, owner)).or_default().push(*slot);
            }
        }
        for gainer in sets.gainers() {
            require_ack(&mut owners, owner);
            require_ack(&mut incoming, gainer);
            copied.entry((gainer, owner)).or_default().push(*slot);
        }
        outgoing.extend(sets.losers().map(|handle| (handle, since)));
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
    let (nodes, proof) = match transition.step {
        // A target must track writes before the copy. After it, each ack shows whether the node was emptied meanwhile.
        Step::Writing | Step::CatchingUp if transition.is_refill() => {
            owners.extend(incoming);
            (named(owners), Proof::Nothing)
        }
        Step::Prepared => (named(incoming), Proof::Staged),
        Step::Writing => (named(owners), Proof::Nothing),
        Step::Copying => (named(incoming), Proof::Copied),
        Step::CatchingUp => (named(incoming), Proof::Digests),
        Step::Verified => (BTreeMap::new(), Proof::Nothing),
        Step::Joint => {
            owners.extend(incoming);
            (named(owners), Proof::Joint)
        }
        // An incoming replica may serve reads until it acknowledges the rollback. If the quorums changed,
        // any member of the new replica set may still be using them.
        Step::FlippingBack => {
            if transition.requorum.is_some() {
                incoming.extend(holders);
            }
            let nodes = without_dead_members(ring, transition, named(incoming));
            (nodes, Proof::Nothing)
        }
        Step::Switched => {
            // With one replica, wait for the new owner even if it is dead: ending the transition would
            // lose slots that a rollback can still save.
            let rolls_back = ring.seals_at_switch() && !ring.is_past_rollback();
            let needed = rolls_back.then(|| named(holders.clone()));
            holders.extend(outgoing);
            let mut nodes = without_dead_members(ring, transition, named(holders));
            nodes.extend(needed.into_iter().flatten());
            (nodes, Proof::Nothing)
        }
    };
    if proof == Proof::Nothing {
        copies.clear();
    }
    Barrier {
        nodes,
        copies,
        proof,
    }
}

/// Removes from `nodes` the members that were declared dead and can no longer serve outdated reads. That
/// holds if the member is confirmed stopped or its safety window expired. It also holds if, in each of
/// its moving slots, n - r + 1 replicas of the former read set remain in the barrier and so reject such
/// reads.
fn without_dead_members(
    ring: &RingState,
    transition: &TransitionState,
    mut nodes: BTreeMap<NodeId, Epoch>,
) -> BTreeMap<NodeId, Epoch> {
    let dead = ring.dead_handles();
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
            let left = read.iter().filter(|handle| !dead.contains(*handle)).count();
            let is_fenced = left + r > read.len();
            !read.contains(&node) || is_fenced
        })
    };
    for (node, _) in ring.forced_removals() {
        if ring.is_known_stopped(node) || ring.handle(node).is_some_and(fenced) {
            nodes.remove(node);
        }
    }
    nodes
}

/// The hash for a proof that names only slots, which `decide` can therefore compute itself.
#[must_use]
pub fn slots_root(sources: &Sources) -> Root {
    let mut root = RootBuilder::default();
    for (source, slots) in sources {
        slots.iter().for_each(|slot| root.add(*slot, None, None));
        root.end_source(source);
    }
    root.finish()
}

/// The number of slots that a member copies.
#[must_use]
pub fn ranges_of(sources: &Sources) -> u32 {
    let ranges = sources.values().map(Vec::len).sum::<usize>();
    u32::try_from(ranges).unwrap_or(u32::MAX)
}

#[cfg(test)]
mod tests {
    use annulus_ring::{Incarnation, SessionId};

    use super::*;
    use crate::model::{CopyEvidence, Evidence, NodeEvidence};

    fn id(node: impl AsRef<str>) -> NodeId {
        NodeId::new(node).unwrap()
    }

    /// Older entries list the copies of slots 1 to 3 per pair of owner and receiver.
    #[test]
    fn per_pair_copy_evidence_in_older_entries_yields_the_current_hashes() {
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
        let reported = |source_root| CopyEvidence {
            gainer: id("c"),
            ranges: 3,
            source_root,
            gainer_root: root,
        };
        assert_eq!(entry("null", "null"), [reported(None)]);
        let both = entry(&format!("\"{of_a}\""), &format!("\"{of_b}\""));
        assert_eq!(both, [reported(Some(root))]);
        let swapped = entry(&format!("\"{of_b}\""), &format!("\"{of_a}\""));
        assert_ne!(swapped[0].source_root, Some(root));
    }

    #[test]
    #[ignore = "slow"]
    fn step_evidence_of_the_largest_ring_fits_in_one_log_entry() {
        let root = Root([7; 32]);
        let node = |at| id(format!("{at:063}"));
        let members = 0..crate::model::MAX_MEMBERS;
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
