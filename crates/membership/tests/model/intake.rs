//! The data nodes' part in a repartition. Every new slot takes keys from every old one, so each node
//! that hosts a slot receives a stream from every owner. Streams are tracked by old slot.

use std::collections::BTreeMap;

use annulus_membership::{RingState, repartition::Progress};
use annulus_ring::{Epoch, Handle, NodeId, Position, SessionId, Slot};

use super::{
    node::Node,
    suite::{Mutant, World},
};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Check {
    Open,
    Claimed,
    Verified,
}

#[derive(Clone, Copy, Debug)]
struct Received {
    through: Position,
    /// A record is missing, or a divergent record is present. Only a digest reveals this.
    differs: bool,
    check: Check,
}

/// A node's hidden staging replicas. The records are durable, but their verification is not.
#[derive(Clone, Debug)]
pub struct Intake {
    session: SessionId,
    hosted: Vec<Slot>,
    slots: BTreeMap<Slot, Received>,
}

impl Intake {
    pub fn restart(&mut self) {
        for received in self.slots.values_mut() {
            received.check = Check::Open;
        }
    }

    /// The position up to which the staging of `session` really equals the old slot.
    pub fn holds(&self, session: SessionId, slot: Slot) -> Option<Position> {
        let received = self.slots.get(&slot)?;
        (self.session == session && !received.differs).then_some(received.through)
    }

    fn check(&self, slot: Slot, term: Epoch) -> Check {
        let received = self
            .slots
            .get(&slot)
            .filter(|received| received.through.reign == term);
        received.map_or(Check::Open, |received| received.check)
    }

    fn count(&self, ring: &RingState, check: Check) -> usize {
        let is = |slot: &Slot| self.check(*slot, ring.reigns[slot.index()]) == check;
        ring.slots.slots().filter(is).count()
    }

    fn verify(&mut self) {
        self.slots
            .retain(|_, received| !(received.check == Check::Claimed && received.differs));
        for received in self.slots.values_mut() {
            received.check = Check::Verified;
        }
    }
}

impl Node {
    /// Applies a cutover that this node has not adopted yet, before anything else of the new epoch.
    pub fn cut_over(&mut self, ring: &RingState) {
        let Some(cutover) = ring.cutover.filter(|cutover| self.adopted < cutover.epoch) else {
            return;
        };
        let old = std::mem::take(&mut self.live).into_keys();
        self.kept.entry(cutover.session).or_default().extend(old);
        let intake = self.intake.take();
        if let Some(intake) = intake.filter(|intake| intake.session == cutover.session) {
            // The new base is above every old position. The CUTOVER invariant checks that no write is
            // missing.
            let base = Position::new(cutover.epoch, 0);
            self.live = intake.hosted.iter().map(|slot| (*slot, base)).collect();
        }
    }

    /// Opens or drops the staging replicas, and verifies what has arrived.
    pub fn stage(&mut self, ring: &RingState) {
        let (Some(running), Some(own)) = (&ring.repartition, self.view.own) else {
            self.intake = None;
            return;
        };
        self.intake
            .take_if(|intake| intake.session != running.session);
        let intake = self.intake.get_or_insert_with(|| Intake {
            session: running.session,
            hosted: hosted(ring, own).collect(),
            slots: BTreeMap::new(),
        });
        if ring.conversion.is_none() && intake.count(ring, Check::Open) == 0 {
            intake.verify();
        }
    }

    /// Whether a request under the newest epoch would be stored here.
    fn admits_stream(&self, ring: &RingState) -> bool {
        self.runs && self.view.await_epoch(ring.generation, ring.epoch).is_ok()
    }
}

pub fn hosted(ring: &RingState, member: Handle) -> impl Iterator<Item = Slot> {
    let lists = move |slot: &Slot| ring.slots.list(*slot).contains(&member);
    ring.slots.slots().filter(lists)
}

impl World {
    /// Runs one round of a repartition's copying for a node that has just adopted the newest epoch, and
    /// returns its progress.
    pub fn streams(&mut self, id: &NodeId) -> Option<Progress> {
        let ring = self.state.rings.get(&self.ring)?;
        let session = ring.repartition.as_ref()?.session;
        let sender = self.nodes.get(id)?;
        let owned = hosted(ring, sender.view.own?).filter(|slot| sender.view.owns(*slot));
        let owned: Vec<_> = owned
            .map(|slot| Some((slot, *sender.live.get(&slot)?)))
            .collect::<Option<_>>()?;
        let stopped = ring.conversion.is_some();
        let copies = !stopped && ring.paused.is_none();
        let skips = stopped && self.mutant == Some(Mutant::NoFlush);
        let mut is_current = true;
        for member in ring.members.values() {
            if owned.is_empty() || skips || hosted(ring, member.handle).next().is_none() {
                continue;
            }
            let node = self.nodes.get_mut(&member.node_id);
            let Some(node) = node.filter(|node| node.incarnation == member.incarnation) else {
                is_current = false;
                continue;
            };
            let reached = node.admits_stream(ring);
            let Some(intake) = node
                .intake
                .as_mut()
                .filter(|intake| intake.session == session)
            else {
                is_current = false;
                continue;
            };
            for (slot, last) in &owned {
                let known = intake.slots.get(slot).copied();
                let (differs, check) = match (intake.check(*slot, last.reign), known) {
                    (Check::Verified, Some(known)) if known.through == *last => continue,
                    (Check::Verified, Some(known)) if reached => (known.differs, Check::Verified),
                    (Check::Open, _) if reached && copies => {
                        let stale = |received: Received| {
                            received.differs || received.through.reign != last.reign
                        };
                        let drops = std::mem::take(&mut node.drops_a_record);
                        (drops || known.is_some_and(stale), Check::Claimed)
                    }
                    _ => {
                        is_current = false;
                        continue;
                    }
                };
                is_current &= check == Check::Verified;
                let received = Received {
                    through: *last,
                    differs,
                    check,
                };
                intake.slots.insert(*slot, received);
            }
        }
        let intake = self.nodes[id].intake.as_ref()?;
        let all = ring.slots.slot_count();
        let verified = match intake.hosted.is_empty() {
            true => all,
            false => intake.count(ring, Check::Verified),
        };
        let is_synced = is_current && verified == all;
        Some(Progress {
            session,
            copied_slots: intake.slots.len().max(verified) as u32,
            verified_slots: verified as u32,
            synced: if is_synced { ring.epoch } else { Epoch(0) },
            ..Progress::default()
        })
    }
}
