//! The reports of a node that stores no data. Every slot is empty, so each position is the first of its
//! ownership term, all digests are equal, and copying takes no time.

use std::collections::{BTreeMap, BTreeSet};

use annulus_proto::{
    delta::{self, Held},
    snapshot::{Expect, verify_and_decode},
    v1,
};
use annulus_ring::{Handle, RangeSets, RingName, Slot, SlotChange, Snapshot, Step};
use bytes::Bytes;

use crate::agent::Reporter;

/// The ring of most tests.
pub fn ring() -> RingName {
    RingName::new("r").expect("a name")
}

/// Verification settings that accept any snapshot of `ring`.
pub fn expect(ring: &RingName) -> Expect<'_> {
    Expect {
        cluster_id: None,
        ring,
        held: None,
    }
}

/// The state of one stub node.
#[derive(Debug)]
pub struct Work {
    ring: RingName,
    node: String,
    view: Option<(Snapshot, Vec<u64>)>,
    /// The last view, with any delta expanded.
    whole: Option<v1::View>,
    directive: v1::Directive,
    /// The slots of retained replicas, by session.
    retained: BTreeMap<u64, BTreeSet<u32>>,
}

impl Reporter for Work {
    fn adopt(&mut self, view: &mut v1::View) -> u64 {
        *view = self.whole(std::mem::take(view));
        let bytes = view.snapshot.as_ref().expect("a view has a snapshot");
        let now = verify_and_decode(bytes, expect(&self.ring)).expect("a whole snapshot");
        let epoch = now.epoch.0;
        if let Some((before, _)) = self.view.take() {
            assert!(
                before.epoch <= now.epoch,
                "views never fall, across leaders too"
            );
            self.retain(&before, &now);
        }
        self.view = Some((now, view.reigns.clone()));
        epoch
    }

    /// Stores a directive, and deletes the retained replicas that it has permits for.
    fn on_directive(&mut self, directive: &v1::Directive) {
        for permit in &directive.permits {
            if let Some(kept) = self.retained.get_mut(&permit.session) {
                permit.slots.iter().for_each(|slot| {
                    kept.remove(slot);
                });
            }
        }
        self.directive.clone_from(directive);
    }

    fn next_report(&mut self) -> Option<v1::Report> {
        Some(self.report())
    }
}

impl Work {
    pub fn new(hello: &v1::Hello) -> Self {
        Self {
            // The server refuses a handshake with an invalid name, so that node never gets a view.
            ring: RingName::new(&hello.ring).unwrap_or_else(|_| ring()),
            node: hello.node_id.clone(),
            view: None,
            whole: None,
            directive: v1::Directive::default(),
            retained: BTreeMap::new(),
        }
    }

    /// Expands a delta into a full view. Returns a full view unchanged.
    fn whole(&mut self, mut view: v1::View) -> v1::View {
        if let Some(delta) = view.delta.take() {
            let before = self.whole.take().expect("one came before");
            let bytes = before.snapshot.expect("it was whole");
            let snapshot = verify_and_decode(&bytes, expect(&self.ring)).expect("it was read");
            let base = Held {
                bytes: &bytes,
                snapshot: &snapshot,
            };
            let led = delta::apply(base, &delta, expect(&self.ring)).expect("it leads on");
            view.snapshot = Some(led.0);
            let changed = std::mem::take(&mut view.changed);
            for (table, old) in [
                (&mut view.reigns, before.reigns),
                (&mut view.last_changes, before.last_changes),
            ] {
                let new = std::mem::replace(table, old);
                assert_eq!(new.len(), changed.len(), "one for each slot that is named");
                for (slot, epoch) in changed.iter().zip(new) {
                    table[*slot as usize] = epoch;
                }
            }
        }
        self.whole = Some(view.clone());
        view
    }

    /// When a transition completes, its outgoing replicas become retained replicas.
    fn retain(&mut self, before: &Snapshot, now: &Snapshot) {
        let (Some(ended), None) = (&before.transition, &now.transition) else {
            return;
        };
        let Some(me) = handle(before, &self.node) else {
            return;
        };
        for SlotChange { slot, to } in &ended.target {
            let old = before.layout.slots.list(*slot);
            let settled = now.layout.slots.list(*slot) == to.as_slice();
            if settled && old.contains(&me) && !to.contains(&me) {
                self.retained.entry(ended.id.0).or_default().insert(slot.0);
            }
        }
    }

    /// The node's full report.
    fn report(&self) -> v1::Report {
        let node = self.node.as_str();
        let Some((snapshot, reigns)) = &self.view else {
            return v1::Report::default();
        };
        let mut report = v1::Report {
            adopted_epoch: snapshot.epoch.0,
            retained: self
                .retained
                .iter()
                .map(|(session, slots)| v1::SlotSet {
                    session: *session,
                    slots: slots.iter().copied().collect(),
                })
                .collect(),
            ..v1::Report::default()
        };
        if node == super::NODE_WITHOUT_SPACE {
            report.reserve_bytes = Some(1_000);
        }
        let Some(me) = handle(snapshot, node) else {
            return report;
        };
        // Every replica of a slot has 1,000 bytes and 10 keys.
        let table = &snapshot.layout.slots;
        let held = table.slots().filter(|slot| table.list(*slot).contains(&me));
        let held = held.count() as u64;
        if node != super::NODE_WITHOUT_SIZES {
            report.held_bytes = Some(1_000 * held);
            report.held_keys = Some(10 * held);
        }
        let at = |slot: u32| v1::Position {
            reign: reigns[slot as usize],
            seq: 0,
        };
        for batch in self.directive.wave.iter().chain(&self.directive.more_waves) {
            let positions = batch.slots.iter().map(|slot| at(*slot)).collect();
            let batch_report = v1::WaveReport {
                wave: batch.id,
                positions,
            };
            if batch.owner == node {
                report.more_sealed.push(batch_report);
            } else if !batch.sealed.is_empty() {
                report.more_confirmed.push(batch_report);
            }
        }
        for slot in snapshot.layout.slots.slots() {
            let sets = snapshot.sets(slot);
            let session = snapshot.transition.as_ref().map(|running| running.id.0);
            match (sets.step, session) {
                (Some(step), Some(session)) => {
                    moving(
                        &mut report,
                        snapshot,
                        me,
                        slot,
                        &sets,
                        step,
                        session,
                        at(slot.0),
                    );
                    // The leader may also ask for a digest from replicas that the transition does not move.
                    steady(&mut report, snapshot, me, slot, at(slot.0));
                }
                _ => steady(&mut report, snapshot, me, slot, at(slot.0)),
            }
        }
        report
    }
}

fn handle(snapshot: &Snapshot, node: &str) -> Option<Handle> {
    let member = snapshot
        .members
        .iter()
        .find(|member| member.node_id.as_str() == node)?;
    Some(member.handle)
}

fn name(snapshot: &Snapshot, handle: Handle) -> String {
    snapshot
        .member_by_handle(handle)
        .expect("a member")
        .node_id
        .to_string()
}

fn digest(cut: v1::Position, peer: String) -> Option<v1::SlotDigest> {
    Some(v1::SlotDigest {
        cut: Some(cut),
        digest: Bytes::from(vec![0; 32]),
        peer,
        records: 0,
    })
}

#[allow(clippy::too_many_arguments, reason = "one slot's facts")]
fn moving(
    report: &mut v1::Report,
    snapshot: &Snapshot,
    me: Handle,
    slot: Slot,
    sets: &RangeSets<'_>,
    step: Step,
    session: u64,
    at: v1::Position,
) {
    let blank = v1::SlotReport {
        slot: slot.0,
        session,
        attempt: 1,
        ..Default::default()
    };
    let copying = step >= Step::Copying;
    if sets.gainers().any(|gainer| gainer == me) {
        report.slots.push(v1::SlotReport {
            staged: true,
            copied: copying.then_some(at),
            watermark: copying.then_some(at),
            digest: copying
                .then(|| digest(at, name(snapshot, sets.old[0])))
                .flatten(),
            ..blank
        });
    } else if sets.old.first() == Some(&me) {
        for gainer in sets.gainers().filter(|_| copying) {
            report.slots.push(v1::SlotReport {
                digest: digest(at, name(snapshot, gainer)),
                ..blank.clone()
            });
        }
        if step == Step::Joint {
            report.slots.push(v1::SlotReport {
                joint: Some(at),
                ..blank
            });
        }
    }
}

/// Reports matching digests for the owner and each replica, whether or not the leader asked for them.
fn steady(report: &mut v1::Report, snapshot: &Snapshot, me: Handle, slot: Slot, at: v1::Position) {
    let list = snapshot.layout.slots.list(slot);
    let blank = v1::SlotReport {
        slot: slot.0,
        ..Default::default()
    };
    if list.first() == Some(&me) {
        for member in &list[1..] {
            let digest = digest(at, name(snapshot, *member));
            report.slots.push(v1::SlotReport {
                digest,
                ..blank.clone()
            });
        }
    } else if list.contains(&me) {
        let digest = digest(at, name(snapshot, list[0]));
        report.slots.push(v1::SlotReport {
            digest,
            watermark: Some(at),
            ..blank
        });
    }
}
