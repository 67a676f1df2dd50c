//! The leader verifies a slot only if the incoming replica reports the right digest. The test's fake
//! agent pulls from the owners but stores nothing. `agent/tests/moving/` covers a real agent whose copied
//! data is faulty.
//!
//! Only the last report has a valid digest for every slot, so each earlier report isolates one defect.

use std::collections::BTreeMap;

use annulus_kv::KvClient;
use annulus_proto::v1::{self, peer_client::PeerClient};
use annulus_ring::{Slot, Snapshot, Step};
use annulus_test_doubles::servers::{Agent, hello};
use annulus_tests::{
    cluster::{CHANGE_TIMEOUT, Cluster, RingPlan, STARTUP_TIMEOUT},
    ports,
    timeline::Timeline,
    wait::until,
};

const RING: &str = "words";
const NODES: [(&str, &str); 3] = [("n1", "z1"), ("n2", "z2"), ("n3", "z3")];

/// The cut and digest that an incoming replica gets from a slot's owner.
#[derive(Clone, Debug)]
struct Proof {
    cut: v1::Position,
    digest: v1::SlotDigest,
}

struct IncomingReplica {
    agent: Agent,
    session: u64,
    epoch: u64,
    gained: Vec<u32>,
}

impl IncomingReplica {
    fn stamp(&self, slot: u32) -> v1::PeerStamp {
        v1::PeerStamp {
            cluster_id: None,
            ring: RING.to_owned(),
            generation: 1,
            epoch: self.epoch,
            reign: self.agent.term(slot),
            node_id: "liar".to_owned(),
            incarnation: self.agent.incarnation(),
        }
    }

    /// Pulls a slot from its owner and requests the digest, as a real incoming replica would.
    async fn proof(&self, snapshot: &Snapshot, slot: u32) -> Proof {
        let owner = snapshot.sets(Slot(slot)).owner().expect("an owner");
        let owner = snapshot.member_by_handle(owner).expect("a member");
        let at = format!("http://{}", owner.endpoint);
        let mut peer = PeerClient::connect(at).await.expect("the owner listens");
        let stamp = v1::PeerStamp {
            generation: snapshot.generation.0,
            ..self.stamp(slot)
        };
        let request = v1::PullRequest {
            stamp: Some(stamp.clone()),
            session: self.session,
            attempt: 1,
            slot,
            cursor: None,
        };
        let mut chunks = peer.pull(request).await.expect("a pull").into_inner();
        let (mut cut, mut records) = (None, 0);
        while let Some(chunk) = chunks.message().await.expect("a whole stream") {
            records += chunk.records.len();
            cut = cut.or(chunk.cut);
        }
        assert_ne!(
            records, 0,
            "slot {slot} has no record: nothing would be proved"
        );
        let cut = cut.expect("the last chunk has the cut");
        let request = v1::DigestRequest {
            stamp: Some(stamp),
            session: self.session,
            attempt: 1,
            slot,
            cut: Some(cut),
        };
        let digest = peer.digest(request).await.expect("a digest").into_inner();
        let digest = v1::SlotDigest {
            cut: Some(cut),
            digest: digest.digest,
            peer: String::new(),
            records: digest.records,
        };
        Proof { cut, digest }
    }

    /// Reports every slot as staged and copied, after applying `change` to each slot's report.
    async fn send_report(
        &mut self,
        proofs: &BTreeMap<u32, Proof>,
        change: impl Fn(u32, &mut v1::SlotReport),
    ) {
        let slots = self.gained.iter().map(|slot| {
            let mut report = v1::SlotReport {
                slot: *slot,
                session: self.session,
                attempt: 1,
                staged: true,
                copied: proofs.get(slot).map(|proof| proof.cut),
                watermark: proofs.get(slot).map(|proof| proof.cut),
                ..v1::SlotReport::default()
            };
            change(*slot, &mut report);
            report
        });
        let report = v1::Report {
            adopted_epoch: self.epoch,
            slots: slots.collect(),
            ..v1::Report::default()
        };
        self.agent.send_report(report).await;
    }
}

/// Waits until the status reports `ranges` unverified slots, and asserts that the step has not advanced.
async fn still_waits(cluster: &Cluster, ranges: usize) {
    until(
        STARTUP_TIMEOUT,
        format!("{ranges} ranges to be named"),
        || async {
            let show = cluster.show(RING).await;
            assert_eq!(show["transition"]["step"], 4, "{show}");
            let waits = show["transition"]["waiting_for"].to_string();
            let expected = format!("liar to verify {ranges} slot(s)");
            if waits.contains(&expected) {
                Ok(())
            } else {
                Err(waits)
            }
        },
    )
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_copy_is_verified_only_when_every_slot_has_a_matching_digest() {
    let mut cluster = Cluster::start(crate::BINARY).await;
    cluster
        .bootstrap_new_ring(RingPlan::small(RING), &NODES)
        .await;
    let kv = KvClient::new(cluster.client(RING).await);
    // Write enough keys that every slot has at least one.
    for number in 0..400 {
        let key = format!("key {number}");
        let _ = kv.put(key.as_bytes(), "value").await.expect("a write");
    }
    let claim = v1::Hello {
        ring: RING.to_owned(),
        zone: "z1".to_owned(),
        endpoint: ports::free_endpoint(),
        weight: 100,
        ..hello("liar")
    };
    let agent = Agent::scripted(&cluster.endpoints, claim).await;
    let timeline = Timeline::watch(&cluster, RING, 1).await;
    let change = cluster.change("join", RING, "liar").await;
    let prepared = timeline.at_step(CHANGE_TIMEOUT, Step::Prepared).await;
    let transition = prepared.transition.as_ref().expect("at step 1");
    let mut incoming = IncomingReplica {
        agent,
        session: transition.id.0,
        epoch: prepared.epoch.0,
        gained: transition.target.iter().map(|moved| moved.slot.0).collect(),
    };
    let nothing = BTreeMap::new();
    incoming.send_report(&nothing, |_, _| {}).await;
    let copying = timeline.at_step(CHANGE_TIMEOUT, Step::Copying).await;
    incoming.epoch = copying.epoch.0;
    let mut proofs = BTreeMap::new();
    for slot in incoming.gained.clone() {
        proofs.insert(slot, incoming.proof(&copying, slot).await);
    }
    incoming.send_report(&proofs, |_, _| {}).await;
    let catching_up = timeline.at_step(CHANGE_TIMEOUT, Step::CatchingUp).await;
    incoming.epoch = catching_up.epoch.0;

    // A report of success without any digest verifies nothing.
    let all = incoming.gained.len();
    incoming.send_report(&proofs, |_, _| {}).await;
    still_waits(&cluster, all).await;

    // Report one slot with a digest for another slot, cut, session or copy attempt. All other slots are
    // reported correctly.
    let [first, second, ..] = incoming.gained[..] else {
        panic!("two ranges move")
    };
    let other = proofs[&second].digest.clone();
    let honest = |slot: u32, report: &mut v1::SlotReport| {
        report.digest = Some(proofs[&slot].digest.clone());
    };
    type Lie<'a> = &'a dyn Fn(&mut v1::SlotReport);
    let lies: [(&str, Lie<'_>); 4] = [
        ("of another range", &|report| {
            let own = report.copied;
            report.digest = Some(v1::SlotDigest {
                cut: own,
                ..other.clone()
            });
        }),
        ("at a cut before the copy", &|report| {
            if let Some(cut) = report.digest.as_mut().and_then(|one| one.cut.as_mut()) {
                cut.seq = 0;
            }
        }),
        ("of another session", &|report| report.session += 1),
        ("of another try, not copied yet", &|report| {
            (report.attempt, report.copied) = (2, None);
        }),
    ];
    for (what, lie) in lies {
        println!("a digest {what}");
        incoming
            .send_report(&proofs, |slot, report| {
                honest(slot, report);
                if slot == first {
                    lie(report);
                }
            })
            .await;
        still_waits(&cluster, 1).await;
    }
    let own = timeline.snapshot();
    let agent = own
        .members
        .iter()
        .find(|one| one.node_id.as_str() == "liar");
    let handle = agent.expect("a member that joins").handle;
    for slot in own.layout.slots.slots() {
        let read = own.sets(slot).read_set();
        assert!(!read.contains(&handle), "slot {slot} is routed to it");
    }

    // With a valid digest for that slot too, the transition advances.
    let honest_again = |slot: u32, report: &mut v1::SlotReport| {
        honest(slot, report);
        if slot == first {
            report.attempt = 2;
        }
    };
    incoming.send_report(&proofs, honest_again).await;
    timeline
        .until(CHANGE_TIMEOUT, "the proof of every range", |snapshot| {
            let running = snapshot.transition.as_ref();
            running.is_some_and(|running| running.step >= Step::Verified)
        })
        .await;
    let _ = cluster
        .annulus(&["change", "abort", RING, &change.to_string()])
        .await
        .done();
    cluster.change_is(RING, change, "aborted").await;
    cluster.assert_no_panics();
}
