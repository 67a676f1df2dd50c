//! Builds the evidence for a transition's next step from the nodes' reports, or lists what is missing.

use std::sync::Arc;

use annulus_ring::{Epoch, Handle, NodeId, Position, SessionId, Slot, Step};

use super::{current, tally, unknown_joiners, warm_up};
use crate::{
    model::{CopyEvidence, Evidence, NodeEvidence, RingState, State, TransitionState},
    reports::{NodeReport, Reports},
    rules::{
        cache,
        evidence::{Barrier, Proof, RootBuilder, ranges_of},
    },
};

/// A piece of evidence that one node has not supplied yet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Gap {
    /// The node that the step waits for.
    pub node: NodeId,
    /// The missing evidence.
    pub what: Missing,
    /// If slots lack their proof, the owners that they are copied from.
    pub from: Vec<NodeId>,
}

/// The kind of evidence that a node has not supplied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Missing {
    /// The member's current incarnation is not connected.
    Link,
    /// The node has not adopted this epoch.
    Ack(Epoch),
    /// This many slots lack this kind of proof.
    Ranges(usize, Proof),
}

/// The evidence for the next step, or the gaps in it. O(moving slots x rf), but O(members) while a durable ring
/// waits for its copies.
pub(crate) fn gather(
    state: &State,
    ring: &RingState,
    transition: &TransitionState,
    reports: &Reports,
) -> Result<Evidence, Vec<Gap>> {
    let session_hits = |node: &NodeId| {
        let asked =
            transition.step == Step::Copying && ring.config.warm_up.hit_ratio_permille().is_some();
        let report = current(ring, reports, node).filter(|_| asked)?;
        report
            .hits
            .filter(|(session, _)| *session == transition.session())
    };
    let hits = |node: &NodeId| session_hits(node).map(|(_, permille)| permille);
    let tally = tally::of(ring, transition, reports);
    let barrier: Arc<Barrier> = match &tally {
        Some(tally) => Arc::clone(&tally.barrier),
        None => Arc::new(cache::barrier(state, ring, transition, hits)),
    };
    let session = transition.session();
    let mut nodes = Vec::new();
    let mut gaps: Vec<_> = unknown_joiners::gap(ring, transition, reports)
        .into_iter()
        .collect();
    for (node, required) in &barrier.nodes {
        let mut gap = |what| {
            gaps.push(Gap {
                node: node.clone(),
                what,
                from: Vec::new(),
            })
        };
        let Some(report) = current(ring, reports, node) else {
            gap(Missing::Link);
            continue;
        };
        if transition.step == Step::Switched && !report.linked {
            // Every replica must be connected at the end, after which a rollback is no longer possible.
            gap(Missing::Link);
        }
        // A handshake has the node's epoch, but only a report has the entries that it dropped.
        let needs_report = matches!(transition.step, Step::Joint | Step::Switched)
            && (warm_up::applies(ring, reports) || ring.refills_replicas());
        if report.adopted < *required || (needs_report && !report.has_reported()) {
            gap(Missing::Ack(*required));
        }
        nodes.push(NodeEvidence {
            hit_permille: hits(node),
            ..report.evidence(node, session)
        });
    }
    if let Some(tally) = tally {
        gaps.extend(tally::gaps(&tally));
        if !gaps.is_empty() {
            return Err(gaps);
        }
    }
    let copies = copies(ring, transition, reports, &barrier, &mut gaps);
    if gaps.is_empty() {
        Ok(Evidence { nodes, copies })
    } else {
        Err(gaps)
    }
}

/// The evidence for each receiving node's copies. The result is meaningless once `gaps` has an entry.
fn copies(
    ring: &RingState,
    transition: &TransitionState,
    reports: &Reports,
    barrier: &Barrier,
    gaps: &mut Vec<Gap>,
) -> Vec<CopyEvidence> {
    let no_report = NodeReport::default();
    let mut copies = Vec::new();
    for (gainer, sources) in &barrier.copies {
        let to = current(ring, reports, gainer).unwrap_or(&no_report);
        let mut root = RootBuilder::default();
        let (mut missing, mut lacks_from) = (0, Vec::new());
        for (source, slots) in sources {
            let from = current(ring, reports, source).unwrap_or(&no_report);
            let missed = missing;
            for slot in slots {
                match prove(ring, transition, *slot, barrier.proof, from, to, gainer) {
                    Some((position, digest)) if gaps.is_empty() && missing == 0 => {
                        root.add(*slot, position, digest.as_ref());
                    }
                    Some(_) => {}
                    None => missing += 1,
                }
            }
            root.end_source(source);
            if missing > missed {
                lacks_from.push(source.clone());
            }
        }
        if missing > 0 {
            gaps.push(Gap {
                node: gainer.clone(),
                what: Missing::Ranges(missing, barrier.proof),
                from: lacks_from,
            });
        }
        let root = root.finish();
        copies.push(CopyEvidence {
            gainer: gainer.clone(),
            ranges: ranges_of(sources),
            source_root: barrier.proof.both_sides().then_some(root),
            gainer_root: root,
        });
    }
    copies
}

type Proven = (Option<Position>, Option<[u8; 32]>);

/// One slot's position and digest, if the owner's and the receiver's reports satisfy `proof`.
pub(super) fn prove(
    ring: &RingState,
    transition: &TransitionState,
    slot: Slot,
    proof: Proof,
    from: &NodeReport,
    to: &NodeReport,
    gainer: &NodeId,
) -> Option<Proven> {
    let key = (transition.session(), slot);
    let reign = ring.reigns[slot.index()];
    match proof {
        Proof::Nothing => Some((None, None)),
        Proof::Staged => to.slots.get(&key)?.staged.then_some((None, None)),
        Proof::Copied => {
            let cut = to.slots.get(&key)?.copied?;
            Some((Some(cut), None))
        }
        Proof::Digests => {
            let standing = to.slots.get(&key)?;
            let here = standing.digest.as_ref()?;
            let there = from.source_digest(key.0, slot, gainer)?;
            let same = here.cut == there.cut
                && here.digest == there.digest
                && here.records == there.records;
            // The cut must be no older than the copy, in the current term, and have no gaps below it.
            let old = here.cut < standing.copied?;
            let good = !old && here.cut.reign == reign && standing.watermark? >= here.cut;
            (same && good).then_some((Some(here.cut), Some(here.digest)))
        }
        Proof::Joint => {
            let joint = from.slots.get(&key)?.joint?;
            let gains = |handle| {
                ring.sets(slot)
                    .gainers()
                    .any(|gainer: Handle| gainer == handle)
            };
            let holds = if gains(ring.members.get(gainer)?.handle) {
                to.slots.get(&key)?.watermark? >= joint
            } else {
                let since = transition.step_epoch;
                equal_live(from, to, gainer, slot, since)? >= joint
            };
            (joint.reign == reign && holds).then_some((Some(joint), None))
        }
    }
}

/// The cut at which a member's live replica matched the owner's, if both digests date from `since` or
/// later.
pub(super) fn equal_live(
    owner: &NodeReport,
    member: &NodeReport,
    node: &NodeId,
    slot: Slot,
    since: Epoch,
) -> Option<Position> {
    let live = SessionId(0);
    let here = member.slots.get(&(live, slot))?.digest.as_ref()?;
    let there = owner.source_digest(live, slot, node)?;
    let young = here.adopted >= since && there.adopted >= since;
    let same = here.cut == there.cut && here.digest == there.digest;
    (young && same).then_some(here.cut)
}
