//! Views shared by all lightweight agents, so that each epoch is verified and decoded only once.

use std::{
    collections::{BTreeMap, HashMap},
    sync::{Arc, Mutex},
};

use annulus_proto::{
    delta::{self, Held},
    snapshot::{Expect, verify_and_decode},
    v1,
};
use annulus_ring::{Handle, RingName, Slot, Snapshot, Step};
use bytes::Bytes;

/// Decoded views, keyed by snapshot checksum.
#[derive(Default)]
pub struct Views(Mutex<HashMap<Bytes, Arc<View>>>);

pub struct View {
    bytes: v1::SnapshotBytes,
    pub snapshot: Snapshot,
    terms: Vec<u64>,
    /// What each node reports for the current step of the transition.
    pub progress: BTreeMap<String, Vec<v1::SlotReport>>,
}

impl Views {
    pub fn decode(&self, message: &v1::View, base: Option<&View>) -> Arc<View> {
        let checksum = match &message.delta {
            Some(delta) => &delta.checksum,
            None => &message.snapshot.as_ref().expect("a snapshot").checksum,
        };
        let mut views = self.0.lock().expect("not poisoned");
        let entry = views.entry(checksum.clone());
        Arc::clone(entry.or_insert_with(|| Arc::new(View::decode(message, base))))
    }
}

impl View {
    fn decode(message: &v1::View, base: Option<&Self>) -> Self {
        let ring = &RingName::new(super::RING).expect("a valid name");
        let expect = Expect {
            cluster_id: None,
            ring,
            held: None,
        };
        let (bytes, snapshot, terms) = if let Some(delta) = &message.delta {
            let base = base.expect("a view precedes a delta");
            let held = Held {
                bytes: &base.bytes,
                snapshot: &base.snapshot,
            };
            let (bytes, snapshot) = delta::apply(held, delta, expect).expect("a valid delta");
            let mut terms = base.terms.clone();
            for (slot, term) in message.changed.iter().zip(&message.reigns) {
                terms[*slot as usize] = *term;
            }
            (bytes, snapshot, terms)
        } else {
            let bytes = message.snapshot.clone().expect("a snapshot");
            let snapshot = verify_and_decode(&bytes, expect).expect("a valid snapshot");
            (bytes, snapshot, message.reigns.clone())
        };
        let mut view = Self {
            bytes,
            snapshot,
            terms,
            progress: BTreeMap::new(),
        };
        view.progress = view.transition_progress();
        view
    }

    fn transition_progress(&self) -> BTreeMap<String, Vec<v1::SlotReport>> {
        let mut reports: BTreeMap<_, Vec<_>> = BTreeMap::new();
        let Some(transition) = &self.snapshot.transition else {
            return reports;
        };
        for change in &transition.target {
            let (slot, owner) = (change.slot.0, self.owner(change.slot.0));
            let from = |step| (transition.step >= step).then(|| self.position(slot));
            let copied = from(Step::Copying);
            let blank = || v1::SlotReport {
                slot,
                session: transition.id.0,
                attempt: 1,
                ..Default::default()
            };
            let mut add =
                |node: &str, report| reports.entry(node.to_owned()).or_default().push(report);
            for incoming in self.snapshot.sets(change.slot).gainers() {
                let incoming = self.name(incoming);
                let digest = copied.map(|_| self.digest(slot, owner));
                add(
                    incoming,
                    v1::SlotReport {
                        staged: true,
                        copied,
                        watermark: copied,
                        digest,
                        ..blank()
                    },
                );
                let digest = copied.map(|_| self.digest(slot, incoming));
                add(owner, v1::SlotReport { digest, ..blank() });
            }
            add(
                owner,
                v1::SlotReport {
                    joint: from(Step::Joint),
                    ..blank()
                },
            );
        }
        reports
    }

    fn name(&self, handle: Handle) -> &str {
        self.snapshot
            .member_by_handle(handle)
            .expect("a member")
            .node_id
            .as_str()
    }

    pub fn owner(&self, slot: u32) -> &str {
        self.name(super::owner(&self.snapshot, Slot(slot)))
    }

    /// Without writes, a slot stays at the start of its ownership term.
    pub fn position(&self, slot: u32) -> v1::Position {
        v1::Position {
            reign: self.terms[slot as usize],
            seq: 0,
        }
    }

    pub fn digest(&self, slot: u32, peer: &str) -> v1::SlotDigest {
        v1::SlotDigest {
            cut: Some(self.position(slot)),
            digest: Bytes::from_static(&[0; 32]),
            peer: peer.to_owned(),
            records: 0,
        }
    }
}
