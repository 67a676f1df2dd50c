//! EVIDENCE: a step starts only with true evidence from every node that it waits for, from the current
//! incarnation, session and epoch. NO-EARLY-READ: an incoming replica is read only after the switch.

use std::collections::{BTreeMap, BTreeSet};

use annulus_membership::{Evidence, RingCommand, RingState, TransitionState, evidence::slots_root};
use annulus_ring::{Handle, NodeId, Slot, Step};

use super::{Memory, Seen, as_set, ensure, is_single};
use crate::node::Node;

pub fn check(seen: &Seen<'_>, _: &Memory) -> Result<(), String> {
    let Some((before, _)) = seen.rings() else {
        return Ok(());
    };
    let Some(RingCommand::Advance { evidence, .. }) = seen.done() else {
        return Ok(());
    };
    let Some(transition) = &before.transition else {
        return Err("a step was entered without a transition".to_owned());
    };
    let roles = Roles::of(before, transition);
    claimed(before, transition, &roles, evidence)?;
    soaked(seen, before, transition)?;
    for (slot, source, gainer) in &roles.gains {
        truly_held(seen, before, transition, *slot, *source, *gainer)?;
    }
    if transition.step == Step::Joint {
        for (slot, source, stayer) in &roles.stays {
            truly_stays(seen, before, transition, *slot, *source, *stayer)?;
        }
    }
    for handle in roles.waited_for(transition.step) {
        if is_excused(before, transition, handle) {
            continue;
        }
        let Some(node) = seen.holder(before, handle) else {
            return Err(format!("nobody has the life of handle {}", handle.0));
        };
        let (id, adopted, required) = (node.id(), node.adopted, transition.step_epoch);
        ensure(adopted >= required, || {
            format!("{id} adopted {adopted}, and {required} was taken for acked")
        })?;
    }
    Ok(())
}

/// Checks that no incoming replica is in a read set before the switch or during a rollback.
pub fn no_early_read(seen: &Seen<'_>, _: &Memory) -> Result<(), String> {
    let Some((_, after)) = seen.rings() else {
        return Ok(());
    };
    let Some(transition) = &after.transition else {
        return Ok(());
    };
    for slot in transition.target.keys() {
        let sets = after.sets(*slot);
        let early = transition.step != Step::Switched
            && sets
                .gainers()
                .any(|gainer| sets.read_set().contains(&gainer));
        ensure(!early, || {
            format!("slot {slot} is read from a gainer at {}", transition.step)
        })?;
    }
    Ok(())
}

/// The nodes' roles in a transition, derived only from the replica sets.
struct Roles {
    owners: BTreeSet<Handle>,
    gainers: BTreeSet<Handle>,
    losers: BTreeSet<Handle>,
    holders: BTreeSet<Handle>,
    /// Replicas that stay and must prove completeness, because the new quorums rely on them.
    stayers: BTreeSet<Handle>,
    /// Each copy as (slot, source, incoming replica).
    gains: Vec<(Slot, Handle, Handle)>,
    /// Each proof of completeness as (slot, source, replica that stays).
    stays: Vec<(Slot, Handle, Handle)>,
    /// Whether the transition changes the quorums, which affects every slot.
    requorum: bool,
}

impl Roles {
    fn of(ring: &RingState, transition: &TransitionState) -> Self {
        let mut roles = Self {
            owners: BTreeSet::new(),
            gainers: BTreeSet::new(),
            losers: BTreeSet::new(),
            holders: BTreeSet::new(),
            stayers: BTreeSet::new(),
            gains: Vec::new(),
            stays: Vec::new(),
            requorum: transition.requorum.is_some(),
        };
        let quorums = ring.quorums();
        for (slot, new) in &transition.target {
            let (was, is) = (as_set(ring.slots.list(*slot)), as_set(new));
            roles.losers.extend(was.difference(&is));
            roles.holders.extend(&is);
            let Some(owner) = ring.slots.list(*slot).first() else {
                continue;
            };
            if roles.requorum {
                roles.owners.insert(*owner);
            }
            if ring.sets(*slot).stayers_must_prove(quorums) {
                for stayer in is.intersection(&was).filter(|handle| *handle != owner) {
                    roles.owners.insert(*owner);
                    roles.stayers.insert(*stayer);
                    roles.stays.push((*slot, *owner, *stayer));
                }
            }
            for gainer in is.difference(&was) {
                roles.owners.insert(*owner);
                roles.gainers.insert(*gainer);
                roles.gains.push((*slot, *owner, *gainer));
            }
        }
        roles
    }

    /// The members whose acknowledgement is needed to leave `step`.
    fn waited_for(&self, step: Step) -> BTreeSet<Handle> {
        match step {
            Step::FlippingBack if self.requorum => {
                self.gainers.union(&self.holders).copied().collect()
            }
            Step::Prepared | Step::Copying | Step::CatchingUp | Step::FlippingBack => {
                self.gainers.clone()
            }
            Step::Writing => self.owners.clone(),
            Step::Verified => BTreeSet::new(),
            Step::Joint => {
                let all = self.owners.iter().chain(&self.gainers).chain(&self.stayers);
                all.copied().collect()
            }
            Step::Switched => self.losers.union(&self.holders).copied().collect(),
        }
    }
}

/// Checks that the command's evidence is complete and current, and that its hashes match.
fn claimed(
    ring: &RingState,
    transition: &TransitionState,
    roles: &Roles,
    evidence: &Evidence,
) -> Result<(), String> {
    let mut speakers = BTreeSet::new();
    for entry in &evidence.nodes {
        let id = &entry.node;
        let Some(member) = ring.members.get(id) else {
            return Err(format!("{id} is no member"));
        };
        speakers.insert(member.handle);
        ensure(entry.incarnation == member.incarnation, || {
            format!("{id} spoke in incarnation {}", entry.incarnation)
        })?;
        ensure(entry.session.0 == transition.id.0, || {
            format!("{id} spoke of session {}", entry.session)
        })?;
        ensure(entry.acked_epoch >= transition.step_epoch, || {
            format!("{id} acked epoch {} only", entry.acked_epoch)
        })?;
    }
    let required = roles.waited_for(transition.step);
    let absent: Vec<&Handle> = required.difference(&speakers).collect();
    let excused = absent
        .iter()
        .all(|handle| is_excused(ring, transition, **handle));
    let complete =
        speakers.is_subset(&required) && evidence.nodes.len() == speakers.len() && excused;
    ensure(complete, || {
        format!("{speakers:?} spoke, {required:?} were to")
    })?;

    let (staged, both) = match transition.step {
        Step::Prepared => (true, false),
        Step::Copying => (false, false),
        Step::CatchingUp | Step::Joint => (false, true),
        Step::Writing | Step::Verified | Step::Switched | Step::FlippingBack => {
            return ensure(evidence.copies.is_empty(), || "gainers spoke".to_owned());
        }
    };
    let id = |handle: &Handle| ring.by_handle(*handle).map(|member| member.node_id.clone());
    let mut copies: BTreeMap<Option<NodeId>, BTreeMap<NodeId, Vec<Slot>>> = BTreeMap::new();
    let stays = roles
        .stays
        .iter()
        .filter(|_| transition.step == Step::Joint);
    for (slot, source, gainer) in roles.gains.iter().chain(stays) {
        let sources = copies.entry(id(gainer)).or_default();
        let source = id(source).ok_or("an owner is no member")?;
        sources.entry(source).or_default().push(*slot);
    }
    ensure(copies.len() == evidence.copies.len(), || {
        "a gainer is missing".to_owned()
    })?;
    for entry in &evidence.copies {
        let gainer = &entry.gainer;
        let Some(sources) = copies.get(&Some(gainer.clone())) else {
            return Err(format!("{gainer} gains nothing"));
        };
        let ranges = sources.values().map(Vec::len).sum::<usize>();
        ensure(ranges == entry.ranges as usize, || {
            format!("{gainer} speaks of {} ranges, not {ranges}", entry.ranges)
        })?;
        let equal = !both || entry.source_root == Some(entry.gainer_root);
        let open = !staged || entry.gainer_root == slots_root(sources);
        ensure(equal && open, || {
            format!("{gainer} and its sources do not agree")
        })?;
    }
    Ok(())
}

/// Whether the step need not wait for a member that is being removed by force. Either an operator
/// confirmed that it is stopped, or n - r + 1 others in each read set reject reads under older epochs.
fn is_excused(ring: &RingState, transition: &TransitionState, handle: Handle) -> bool {
    let Some(member) = ring.by_handle(handle) else {
        return false;
    };
    let is_back = transition.step == Step::FlippingBack;
    if !is_back && transition.step != Step::Switched {
        return false;
    }
    let dead: BTreeSet<Handle> = ring
        .forced_removals()
        .filter_map(|(node, _)| Some(ring.members.get(node)?.handle))
        .collect();
    let quorums = ring.quorums();
    let r = usize::from(if is_back {
        quorums.new.r
    } else {
        quorums.old.r
    });
    let fenced = transition.target.iter().all(|(slot, new)| {
        let old = ring.slots.list(*slot);
        let read = if is_back { new.as_slice() } else { old };
        let left = read.iter().filter(|handle| !dead.contains(handle)).count();
        !read.contains(&handle) || left + r > read.len()
    });
    let mut open = ring.changes.values().filter(|record| !record.phase.ended());
    open.any(|record| {
        let removal = record
            .change
            .forced_removal()
            .filter(|(node, _)| **node == member.node_id);
        removal.is_some_and(|(_, removal)| removal.stopped.is_some() || record.ran_out || fenced)
    })
}

/// Checks that a replica that stays has every write up to the joint position, since quorums rely on it.
fn truly_stays(
    seen: &Seen<'_>,
    ring: &RingState,
    transition: &TransitionState,
    slot: Slot,
    source: Handle,
    stayer: Handle,
) -> Result<(), String> {
    let (Some(from), Some(to)) = (seen.holder(ring, source), seen.holder(ring, stayer)) else {
        return Err(format!("slot {slot}: nobody has the life of its ends"));
    };
    let joint = from.joint.get(&(transition.session(), slot));
    ensure(joint.is_some() && to.live.get(&slot) >= joint, || {
        format!(
            "{} stays in slot {slot} and lacks writes up to J of {}",
            to.id(),
            from.id()
        )
    })
}

/// Checks that the transition ends only after the soak, unless an operator settled it early.
fn soaked(seen: &Seen<'_>, ring: &RingState, transition: &TransitionState) -> Result<(), String> {
    let over_at = transition.step_since_ms + ring.config.soak_ms;
    let over = transition.settle_now || seen.before.ring_time_ms >= over_at;
    // If no replica set changed, there is nothing to roll back, so no soak is needed.
    let over = over || transition.target.is_empty();
    ensure(transition.step != Step::Switched || over, || {
        format!(
            "ended {} ms before its soak",
            over_at - seen.before.ring_time_ms
        )
    })?;
    let leaves = |(slot, new): (&Slot, &annulus_ring::List)| {
        let owner = ring.slots.list(*slot).first();
        owner.is_some_and(|owner| !new.contains(owner))
    };
    let waits = transition.step == Step::Prepared
        && !is_single(seen, ring)
        && transition.target.iter().any(leaves);
    ensure(!waits, || {
        "writes begin while an owner that leaves has not handed over".to_owned()
    })
}

/// Checks that an incoming replica really holds what the step claims for one slot.
fn truly_held(
    seen: &Seen<'_>,
    ring: &RingState,
    transition: &TransitionState,
    slot: Slot,
    source: Handle,
    gainer: Handle,
) -> Result<(), String> {
    let (Some(from), Some(to)) = (seen.holder(ring, source), seen.holder(ring, gainer)) else {
        return Err(format!("slot {slot}: nobody has the life of its ends"));
    };
    let key = (transition.session(), slot);
    let staged = to.staging.get(&key);
    let lacks = |what: &str| {
        let Node { adopted, .. } = to;
        format!(
            "{} (epoch {adopted}) has not {what} slot {slot} in session {}",
            to.id(),
            key.0
        )
    };
    match transition.step {
        Step::Prepared => ensure(staged.is_some(), || lacks("opened staging for")),
        Step::Copying => {
            let copied = staged.is_some_and(|staged| staged.cut.is_some());
            ensure(copied, || lacks("copied"))
        }
        Step::CatchingUp => {
            let good =
                staged.is_some_and(|staged| !staged.damaged && staged.watermark >= staged.cut);
            ensure(good, || lacks("verified"))
        }
        Step::Joint => {
            let joint = from.joint.get(&key);
            let good =
                staged.is_some_and(|staged| !staged.damaged && staged.watermark.as_ref() >= joint);
            ensure(joint.is_some() && good, || lacks("merged up to J of"))
        }
        Step::Writing | Step::Verified | Step::Switched | Step::FlippingBack => Ok(()),
    }
}
