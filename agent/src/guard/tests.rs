use std::sync::atomic::{AtomicBool, Ordering};

use annulus_ring::{
    Availability, ClusterId, Endpoint, HashName, Incarnation, Layout, Lookup, Member, MemberState,
    NodeId, Replication, RingName, SessionId, SlotChange, SlotTable, Snapshot, Step, Transition,
    TransitionId, Weight, Zone,
};
use futures::FutureExt;

use super::*;

const SLOT: Slot = Slot(0);
const OTHER: Slot = Slot(1);
const SESSION: SessionId = SessionId(7);
const NODES: [&str; 4] = ["a", "b", "c", "g"];

/// Builds one node's view. Slots are on [a, b, c], and slot 0 moves to [a, b, g] if `step` is set.
struct ViewBuilder {
    node: &'static str,
    epoch: u64,
    step: Option<Step>,
    settled: bool,
    last_change: u64,
    reign: u64,
}

impl ViewBuilder {
    fn of(node: &'static str, epoch: u64) -> Self {
        Self {
            node,
            epoch,
            step: None,
            settled: false,
            last_change: 1,
            reign: 1,
        }
    }

    fn at(node: &'static str, epoch: u64, step: Step, last_change: u64) -> Self {
        Self {
            step: Some(step),
            last_change,
            ..Self::of(node, epoch)
        }
    }

    fn view(&self) -> NodeView {
        let mut slots = SlotTable::empty(1, 3);
        let old = [Handle(0), Handle(1), Handle(2)];
        let new = [Handle(0), Handle(1), Handle(3)];
        slots.set(SLOT, if self.settled { &new } else { &old });
        slots.set(OTHER, &old);
        let members = (0..).zip(NODES).map(|(handle, node)| Member {
            node_id: NodeId::new(node).unwrap(),
            incarnation: Incarnation(1),
            handle: Handle(handle),
            zone: Zone::new(node).unwrap(),
            weight: Weight::new(1).unwrap(),
            endpoint: Endpoint::new(format!("{node}:1")).unwrap(),
            state: MemberState::Active,
            availability: Availability::Up,
        });
        let snapshot = Snapshot {
            format: annulus_ring::snapshot::FORMAT,
            cluster_id: ClusterId(1),
            ring: RingName::new("r").unwrap(),
            generation: Generation(1),
            epoch: Epoch(self.epoch),
            previous_checksum: annulus_ring::Checksum::default(),
            created_at_ms: 0,
            layout: Layout {
                placement_version: 1,
                hash: HashName::Xxh3_64,
                seed: 0,
                replication: Replication { rf: 3, w: 2, r: 2 },
                slots,
            },
            members: members.collect(),
            transition: self.step.map(|step| Transition {
                replication: None,
                id: TransitionId(SESSION.0),
                step,
                target: vec![SlotChange {
                    slot: SLOT,
                    to: new.as_slice().into(),
                }],
            }),
        };
        let own = NODES.iter().position(|node| *node == self.node);
        NodeView {
            incarnation: Some(Incarnation(1)),
            lookup: Some(Arc::new(Lookup::compile(Arc::new(snapshot)).unwrap())),
            reigns: Arc::from([Epoch(self.reign), Epoch(1)]),
            last_changes: Arc::from([Epoch(self.last_change), Epoch(1)]),
            own: own.map(|at| Handle(u16::try_from(at).unwrap())),
            ..NodeView::unknown(RingName::new("r").unwrap(), NodeId::new(self.node).unwrap())
        }
    }

    fn guard(&self) -> EpochGuard {
        EpochGuard::detached(self.view())
    }
}

/// The slot's place in a ring that was never converted.
fn place(slot: Slot) -> Place {
    let converted = Epoch(0);
    Place { slot, converted }
}

fn stamp(epoch: u64) -> Stamp {
    Stamp {
        generation: Generation(1),
        epoch: Epoch(epoch),
    }
}

fn replica(epoch: u64, reign: u64, session: Option<u64>) -> ReplicaStamp {
    ReplicaStamp {
        generation: Generation(1),
        epoch: Epoch(epoch),
        reign: Epoch(reign),
        session: session.map(SessionId),
    }
}

/// Checks admission for every combination of transition step, node and intent.
#[tokio::test(start_paused = true)]
async fn admission_matches_the_read_and_write_sets_of_each_transition_step() {
    let steps = [
        (None, 1),
        (Some(Step::Prepared), 1),
        (Some(Step::Writing), 5),
        (Some(Step::CatchingUp), 5),
        (Some(Step::Joint), 8),
        (Some(Step::Switched), 9),
    ];
    for (step, last_change) in steps {
        for node in NODES {
            let guard = ViewBuilder {
                step,
                last_change,
                ..ViewBuilder::of(node, 9)
            }
            .guard();
            let seen = |done: Result<Admission, Refusal>| match done {
                Ok(_) => "yes",
                Err(refusal) => refusal.kind(),
            };
            let write = seen(guard.admit(place(SLOT), stamp(9), Intent::Write).await);
            let exact = seen(guard.admit(place(SLOT), stamp(9), Intent::ReadExact).await);
            let any = seen(guard.admit(place(SLOT), stamp(9), Intent::ReadAny).await);
            let owner = if node == "a" { "yes" } else { "not_owner" };
            assert_eq!((write, exact), (owner, owner), "{step:?} {node}");
            let switched = step == Some(Step::Switched);
            let reads = match node {
                "a" | "b" => true,
                "c" => !switched,
                _ => switched,
            };
            assert_eq!(
                any,
                if reads { "yes" } else { "not_owner" },
                "{step:?} {node}"
            );

            let session = (node == "g" && !switched).then_some(SESSION.0);
            let copy = guard
                .admit_replica(SLOT, replica(9, 1, session))
                .await
                .map(|one| one.copy);
            let expected = match (node, step) {
                ("g", None | Some(Step::Prepared)) => None,
                ("g", Some(Step::Switched)) => Some(Copy::Live),
                ("g", Some(_)) => Some(Copy::Staging(SESSION)),
                _ => Some(Copy::Live),
            };
            assert_eq!(copy.ok(), expected, "{step:?} {node}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_stale_client_is_served_by_the_right_owner_and_refused_by_a_wrong_node() {
    let owner = ViewBuilder::at("a", 9, Step::Joint, 9).guard();
    let admission = owner
        .admit(place(SLOT), stamp(2), Intent::Write)
        .await
        .unwrap();
    assert_eq!(admission.epoch, Epoch(9));
    assert_eq!(admission.groups.len(), 2);
    assert_eq!(admission.replicas().count(), 3);

    let wrong = ViewBuilder::at("b", 9, Step::Joint, 9).guard();
    let refusal = wrong
        .admit(place(SLOT), stamp(2), Intent::Write)
        .await
        .unwrap_err();
    assert_eq!(refusal.kind(), "stale");
    assert_eq!(refusal.owner().unwrap().node_id.as_str(), "a");
    // This slot has not changed since the client's epoch, so the client just chose the wrong node.
    let refusal = wrong
        .admit(place(OTHER), stamp(2), Intent::Write)
        .await
        .unwrap_err();
    assert_eq!(refusal.kind(), "not_owner");
}

/// While a transition changes w, the old and the new replica set each use their own w for writes. Reads
/// use the w of the current read set.
#[tokio::test(start_paused = true)]
async fn old_and_new_replica_sets_use_their_own_write_quorums() {
    let of = |step| {
        let mut view = ViewBuilder::at("a", 9, step, 9).view();
        let mut snapshot = (**view.lookup.as_ref().unwrap().snapshot()).clone();
        let transition = snapshot.transition.as_mut().unwrap();
        let rf = Replication { rf: 3, w: 3, r: 1 };
        transition.replication = Some(rf);
        transition.target.push(SlotChange {
            slot: OTHER,
            to: snapshot.layout.slots.list(OTHER).into(),
        });
        transition.target.sort_by_key(|change| change.slot);
        view.lookup = Some(Arc::new(Lookup::compile(Arc::new(snapshot)).unwrap()));
        EpochGuard::detached(view)
    };
    for (step, needs, confirmations) in [
        (Step::Verified, &[2][..], 2),
        (Step::Joint, &[2, 3][..], 2),
        (Step::Switched, &[2, 3][..], 3),
        (Step::FlippingBack, &[2, 3][..], 2),
    ] {
        let guard = of(step);
        for slot in [SLOT, OTHER] {
            let admission = guard
                .admit(place(slot), stamp(9), Intent::Write)
                .await
                .unwrap();
            let found: Vec<_> = admission.groups.iter().map(|group| group.need).collect();
            assert_eq!(
                (found.as_slice(), admission.confirmations),
                (needs, confirmations)
            );
            // Two old replicas suffice only while the old replica set's quorum is the only one.
            let two = [Handle(0), Handle(1)];
            assert_eq!(admission.satisfied(&two), needs.len() == 1, "{step}");
            assert!(admission.satisfied(&[Handle(0), Handle(1), Handle(2), Handle(3)]));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn replicated_writes_are_checked_for_epoch_term_membership_and_session() {
    let guard = ViewBuilder {
        reign: 4,
        ..ViewBuilder::at("c", 9, Step::Writing, 6)
    }
    .guard();
    let kind = |stamp| {
        let guard = guard.clone();
        async move {
            guard
                .admit_replica(SLOT, stamp)
                .await
                .map_or_else(|one| one.kind(), |_| "yes")
        }
    };
    assert_eq!(kind(replica(6, 4, None)).await, "yes", "not changed since");
    assert_eq!(kind(replica(5, 4, None)).await, "stale");
    assert_eq!(kind(replica(10, 4, None)).await, "behind");
    assert_eq!(kind(replica(9, 3, None)).await, "deposed");
    assert_eq!(kind(replica(9, 4, Some(6))).await, "session_closed");

    let incoming = ViewBuilder::at("g", 9, Step::Writing, 6).guard();
    let late = incoming
        .admit_replica(SLOT, replica(9, 1, Some(SESSION.0 - 1)))
        .await
        .unwrap_err();
    assert_eq!(
        late.kind(),
        "session_closed",
        "a late packet of an old session"
    );
    let unmarked = incoming
        .admit_replica(SLOT, replica(9, 1, None))
        .await
        .unwrap_err();
    assert_eq!(
        unmarked.kind(),
        "session_closed",
        "an incoming replica is not a member yet"
    );
    incoming.adopt(
        ViewBuilder {
            last_change: 10,
            ..ViewBuilder::of("g", 10)
        }
        .view(),
    );
    let aborted = incoming
        .admit_replica(SLOT, replica(10, 1, Some(SESSION.0)))
        .await
        .unwrap_err();
    assert_eq!(aborted.kind(), "session_closed", "aborted");
    let settled = ViewBuilder {
        settled: true,
        last_change: 11,
        ..ViewBuilder::of("g", 11)
    }
    .view();
    incoming.adopt(settled);
    let after = incoming
        .admit_replica(SLOT, replica(11, 1, Some(SESSION.0)))
        .await
        .unwrap_err();
    assert_eq!(after.kind(), "session_closed", "closed by the end too");
    let member = incoming
        .admit_replica(SLOT, replica(11, 1, None))
        .await
        .unwrap();
    assert_eq!(member.copy, Copy::Live);
}

#[tokio::test(start_paused = true)]
async fn former_replicas_and_non_members_reject_requests() {
    let settled = |node| ViewBuilder {
        settled: true,
        last_change: 9,
        ..ViewBuilder::of(node, 9)
    };
    let outgoing = settled("c").guard();
    assert_eq!(
        outgoing
            .admit(place(SLOT), stamp(9), Intent::ReadAny)
            .await
            .unwrap_err()
            .kind(),
        "not_owner"
    );
    assert_eq!(
        outgoing
            .admit(place(SLOT), stamp(8), Intent::ReadAny)
            .await
            .unwrap_err()
            .kind(),
        "stale"
    );
    let refusal = outgoing
        .admit_replica(SLOT, replica(9, 1, None))
        .await
        .unwrap_err();
    assert_eq!(refusal.kind(), "not_member");

    let mut stranger = ViewBuilder::of("x", 9).view();
    stranger.own = None;
    let guard = EpochGuard::detached(stranger);
    for intent in [Intent::Write, Intent::ReadExact, Intent::ReadAny] {
        assert_eq!(
            guard
                .admit(place(SLOT), stamp(9), intent)
                .await
                .unwrap_err()
                .kind(),
            "not_member"
        );
    }
    // The node ID has rejoined with another incarnation, so this one counts as removed.
    let mut over = ViewBuilder::of("a", 9).view();
    (over.own, over.incarnation) = (None, Some(Incarnation(0)));
    let guard = EpochGuard::detached(over);
    assert_eq!(
        guard
            .admit(place(SLOT), stamp(9), Intent::Write)
            .await
            .unwrap_err()
            .kind(),
        "removed"
    );
}

#[tokio::test(start_paused = true)]
async fn a_seal_stops_new_writes_and_lets_old_ones_finish() {
    let guard = ViewBuilder::of("a", 9).guard();
    let write = guard
        .admit(place(SLOT), stamp(9), Intent::Write)
        .await
        .unwrap();
    let mut sealed = ViewBuilder::of("a", 9).view();
    sealed.seals = Arc::new([(SLOT, Epoch(1))].into());
    guard.adopt(sealed);
    for intent in [Intent::Write, Intent::ReadExact] {
        assert_eq!(
            guard
                .admit(place(SLOT), stamp(9), intent)
                .await
                .unwrap_err()
                .kind(),
            "sealed"
        );
    }
    assert!(
        guard
            .admit(place(SLOT), stamp(9), Intent::ReadAny)
            .await
            .is_ok()
    );
    assert!(
        guard
            .admit(place(OTHER), stamp(9), Intent::Write)
            .await
            .is_ok()
    );
    // A write that is restamped after the seal still blocks draining, because it has not finished.
    let again = write.restamp().unwrap();
    drop(write);
    let mut quiet = Box::pin(guard.quiet(vec![SLOT]));
    assert!(quiet.as_mut().now_or_never().is_none());
    drop(again);
    quiet.await;
    // A seal applies to one ownership term only.
    let mut next = ViewBuilder {
        reign: 10,
        last_change: 10,
        ..ViewBuilder::of("a", 10)
    }
    .view();
    next.seals = Arc::new([(SLOT, Epoch(1))].into());
    guard.adopt(next);
    assert!(
        guard
            .admit(place(SLOT), stamp(10), Intent::Write)
            .await
            .is_ok()
    );
}

#[tokio::test(start_paused = true)]
async fn an_epoch_change_waits_only_for_older_requests_on_the_slots_that_changed() {
    let guard = ViewBuilder::of("a", 5).guard();
    let write = guard
        .admit(place(SLOT), stamp(5), Intent::Write)
        .await
        .unwrap();
    let elsewhere = guard
        .admit(place(OTHER), stamp(5), Intent::Write)
        .await
        .unwrap();
    let view = guard.adopt(ViewBuilder::at("a", 6, Step::Writing, 6).view());
    let mut drained = Box::pin(guard.drained(vec![SLOT], view.seq));
    assert!(
        drained.as_mut().now_or_never().is_none(),
        "a write of epoch 5 is in flight"
    );
    // Draining does not wait for a write of the new epoch, or for one on another slot.
    let younger = guard
        .admit(place(SLOT), stamp(6), Intent::Write)
        .await
        .unwrap();
    assert!(write.outdated() && !younger.outdated());
    let restamped = write.restamp().unwrap();
    assert_eq!((restamped.epoch, restamped.write_set.len()), (Epoch(6), 4));
    drop(write);
    drained.await;
    drop((elsewhere, younger, restamped));
}

#[tokio::test(start_paused = true)]
async fn an_in_flight_write_cannot_continue_in_a_newer_ownership_term() {
    let guard = ViewBuilder::of("a", 5).guard();
    let write = guard
        .admit(place(SLOT), stamp(5), Intent::Write)
        .await
        .unwrap();
    guard.adopt(
        ViewBuilder {
            reign: 6,
            last_change: 6,
            ..ViewBuilder::of("a", 6)
        }
        .view(),
    );
    assert_eq!(write.restamp().unwrap_err().kind(), "deposed");
}

#[tokio::test]
async fn waiting_for_in_flight_requests_covers_those_admitted_during_a_view_change() {
    let guard = ViewBuilder::of("a", 1).guard();
    let stop = Arc::new(AtomicBool::new(false));
    let writers: Vec<_> = (0..4)
        .map(|_| {
            let (guard, stop) = (guard.clone(), stop.clone());
            std::thread::spawn(move || {
                while !stop.load(Ordering::Relaxed) {
                    let done = guard
                        .admit(place(SLOT), stamp(1), Intent::Write)
                        .now_or_never();
                    let admission = done.expect("no wait for a known epoch").unwrap();
                    std::hint::black_box(&admission);
                }
            })
        })
        .collect();
    for epoch in 2..200 {
        let view = guard.adopt(
            ViewBuilder {
                last_change: epoch,
                ..ViewBuilder::of("a", epoch)
            }
            .view(),
        );
        guard.drained(vec![SLOT], view.seq).await;
        // All requests in flight now were admitted by this view.
        assert!(guard.drained(vec![SLOT], view.seq).now_or_never().is_some());
    }
    stop.store(true, Ordering::Relaxed);
    writers
        .into_iter()
        .for_each(|writer| writer.join().unwrap());
}

#[tokio::test(start_paused = true)]
async fn an_owner_serves_a_newer_client_at_once_but_other_requests_wait_briefly_for_their_epoch() {
    let guard = EpochGuard::detached(NodeView::unknown(
        RingName::new("r").unwrap(),
        NodeId::new("a").unwrap(),
    ));
    let early = guard
        .admit(place(SLOT), stamp(3), Intent::Write)
        .await
        .unwrap_err();
    assert_eq!(
        early.kind(),
        "behind",
        "after the wait, and before any view"
    );
    let [client, internal] = [true, false].map(|is_client| {
        let (guard, place) = (guard.clone(), place(SLOT));
        tokio::spawn(async move {
            let admission = match is_client {
                true => guard.admit(place, stamp(3), Intent::Write).await,
                false => guard.admit_internal(place, stamp(3), Intent::Write).await,
            };
            admission.map(|one| one.epoch)
        })
    });
    tokio::task::yield_now().await;
    guard.adopt(ViewBuilder::of("a", 2).view());
    assert_eq!(client.await.unwrap(), Ok(Epoch(2)));
    guard.adopt(ViewBuilder::of("a", 3).view());
    assert_eq!(internal.await.unwrap(), Ok(Epoch(3)));
}

#[tokio::test(start_paused = true)]
async fn a_node_confirms_an_owners_term_only_if_it_is_a_replica_and_knows_no_newer_term() {
    let member = ViewBuilder {
        reign: 4,
        last_change: 6,
        ..ViewBuilder::of("b", 9)
    }
    .guard();
    let ask = |reign, epoch| member.confirm_reign(SLOT, Epoch(reign), Epoch(epoch));
    assert_eq!(ask(4, 6).await, Ok(()));
    assert_eq!(ask(3, 9).await.unwrap_err().kind(), "deposed");
    assert_eq!(ask(4, 5).await.unwrap_err().kind(), "stale");
    assert_eq!(ask(4, 10).await.unwrap_err().kind(), "behind");
    let outsider = ViewBuilder {
        reign: 4,
        ..ViewBuilder::of("g", 9)
    }
    .guard();
    let refusal = outsider
        .confirm_reign(SLOT, Epoch(4), Epoch(9))
        .await
        .unwrap_err();
    assert_eq!(refusal.kind(), "not_member");
}

#[tokio::test(start_paused = true)]
async fn only_the_current_owner_serves_records_and_only_to_the_slots_replicas() {
    let owner = ViewBuilder {
        reign: 4,
        ..ViewBuilder::at("a", 9, Step::Copying, 6)
    }
    .guard();
    let asks = |node: &str, reign, session: Option<u64>| SourceStamp {
        generation: Generation(1),
        epoch: Epoch(9),
        reign: Epoch(reign),
        session: session.map(SessionId),
        node: NodeId::new(node).unwrap(),
        incarnation: Incarnation(1),
        copies: session.is_some(),
    };
    let kind = |guard: &EpochGuard, stamp| {
        let guard = guard.clone();
        async move {
            guard
                .admit_source(SLOT, stamp)
                .await
                .map_or_else(|one| one.kind(), |()| "yes")
        }
    };
    assert_eq!(kind(&owner, asks("g", 4, Some(SESSION.0))).await, "yes");
    assert_eq!(kind(&owner, asks("b", 4, None)).await, "yes");
    assert_eq!(kind(&owner, asks("g", 4, Some(3))).await, "session_closed");
    assert_eq!(kind(&owner, asks("g", 3, Some(SESSION.0))).await, "deposed");
    assert_eq!(
        kind(&owner, asks("b", 4, Some(SESSION.0))).await,
        "session_closed"
    );
    assert_eq!(kind(&owner, asks("x", 4, None)).await, "not_member");
    let stranger = SourceStamp {
        incarnation: Incarnation(2),
        ..asks("b", 4, None)
    };
    assert_eq!(kind(&owner, stranger).await, "not_member");
    let replica = ViewBuilder {
        reign: 4,
        ..ViewBuilder::at("b", 9, Step::Copying, 6)
    }
    .guard();
    assert_eq!(
        kind(&replica, asks("g", 4, Some(SESSION.0))).await,
        "not_owner"
    );
    let early = ViewBuilder {
        reign: 4,
        ..ViewBuilder::at("a", 9, Step::Writing, 6)
    }
    .guard();
    assert_eq!(
        kind(&early, asks("g", 4, Some(SESSION.0))).await,
        "session_closed",
        "before step 3"
    );
}

#[tokio::test(start_paused = true)]
async fn a_missing_replica_rejects_reads_and_joint_writes_need_both_quorums() {
    let mut view = ViewBuilder::of("a", 9).view();
    view.unheld = Arc::new([SLOT].into());
    let guard = EpochGuard::detached(view);
    let refusal = guard
        .admit(place(SLOT), stamp(9), Intent::ReadAny)
        .await
        .unwrap_err();
    assert_eq!(refusal.kind(), "no_copy");

    let admission = ViewBuilder::at("a", 9, Step::Joint, 9).guard();
    let admission = admission
        .admit(place(SLOT), stamp(9), Intent::Write)
        .await
        .unwrap();
    let [a, b, c, g] = [0, 1, 2, 3].map(Handle);
    assert!(!admission.satisfied(&[a, c]), "w of O and not w of N");
    assert!(!admission.satisfied(&[a]) && !admission.satisfied(&[a, g]));
    assert!(admission.satisfied(&[a, b]) && admission.satisfied(&[a, c, g]));
}

#[tokio::test]
async fn an_isolated_node_serves_clients_only_if_the_ring_policy_allows() {
    let guard = ViewBuilder::of("a", 9).guard();
    let kinds = async || {
        let mut kinds = Vec::new();
        for intent in [Intent::Write, Intent::ReadExact, Intent::ReadAny] {
            let admitted = guard.admit(place(SLOT), stamp(9), intent).await;
            kinds.push(admitted.map_or_else(|refusal| refusal.kind(), |_| "yes"));
        }
        kinds
    };
    for (serves_when_isolated, isolated, answer) in [
        (true, false, "yes"),
        (true, true, "yes"),
        (false, false, "yes"),
        (false, true, "isolated"),
    ] {
        guard.set_terms(RingPolicy {
            serves_when_isolated,
            ..RingPolicy::default()
        });
        guard.isolate(isolated);
        assert_eq!(
            kinds().await,
            [answer; 3],
            "{serves_when_isolated} {isolated}"
        );
        // Isolation does not affect replicated writes, which are checked by epoch and term.
        assert!(guard.admit_replica(SLOT, replica(9, 1, None)).await.is_ok());
    }
}

const LONG: Duration = Duration::from_secs(3_600);

fn with_window(window: Duration) -> RingPolicy {
    RingPolicy {
        safety_window: Some(window),
        ..RingPolicy::default()
    }
}

#[tokio::test]
async fn a_node_serves_only_stale_reads_after_its_safety_window_expires() {
    let guard = ViewBuilder::of("a", 9).guard();
    let kinds = async || {
        let mut kinds = Vec::new();
        for intent in [Intent::ReadAny, Intent::ReadExact, Intent::Write] {
            let admitted = guard.admit(place(SLOT), stamp(9), intent).await;
            kinds.push(admitted.map_or_else(|refusal| refusal.kind(), |_| "yes"));
        }
        let taken = guard.admit_replica(SLOT, replica(9, 1, None)).await;
        kinds.push(taken.map_or_else(|refusal| refusal.kind(), |_| "yes"));
        let confirmed = guard.confirm_reign(SLOT, Epoch(1), Epoch(9)).await;
        kinds.push(confirmed.map_or_else(|refusal| refusal.kind(), |()| "yes"));
        kinds
    };
    let over = [
        "yes",
        "window_over",
        "window_over",
        "window_over",
        "window_over",
    ];
    assert_eq!(kinds().await, ["yes"; 5], "its ring has no window");
    guard.set_terms(with_window(LONG));
    assert_eq!(kinds().await, over, "nobody has confirmed this process");
    guard.renewed(Moment::now());
    assert_eq!(kinds().await, ["yes"; 5]);
    guard.set_terms(with_window(Duration::ZERO));
    assert_eq!(kinds().await, over, "long ago");
}

/// Another node may own the slot by the time that w replicas hold the write.
#[tokio::test]
async fn an_admitted_write_is_not_acknowledged_after_the_safety_window_expires() {
    let guard = ViewBuilder::of("a", 9).guard();
    guard.set_terms(with_window(LONG));
    guard.renewed(Moment::now());
    let admission = guard.admit(place(SLOT), stamp(9), Intent::Write).await;
    let admission = admission.unwrap();
    assert_eq!(admission.may_answer(), Ok(()));
    guard.set_terms(with_window(Duration::ZERO));
    let refused = admission.may_answer().unwrap_err();
    assert_eq!(refused.kind(), "window_over");
}

#[tokio::test(start_paused = true)]
async fn a_cutover_blocks_all_requests_and_waiting_ones_proceed_if_it_is_canceled() {
    let guard = ViewBuilder::of("a", 5).guard();
    let converting = NodeView {
        converting: true,
        ..ViewBuilder::of("a", 6).view()
    };
    guard.adopt(converting);
    for intent in [Intent::Write, Intent::ReadExact, Intent::ReadAny] {
        let refused = guard.admit(place(SLOT), stamp(5), intent).await;
        let refused = refused.expect_err("nobody is served");
        assert!(matches!(refused, Refusal::Converting { .. }), "{refused:?}");
    }
    // If the conversion is canceled, a waiting request proceeds normally.
    let waits = guard.admit(place(SLOT), stamp(5), Intent::Write);
    tokio::pin!(waits);
    assert!(waits.as_mut().now_or_never().is_none(), "it waits");
    guard.adopt(ViewBuilder::of("a", 7).view());
    assert_eq!(waits.await.expect("served").epoch, Epoch(7));
}

#[tokio::test(start_paused = true)]
async fn a_slot_number_computed_before_a_repartition_is_rejected_after_it() {
    let guard = ViewBuilder::of("a", 5).guard();
    let before = guard.view().locate(b"k").unwrap();
    let converting = NodeView {
        converting: true,
        ..ViewBuilder::of("a", 6).view()
    };
    guard.adopt(converting);
    let waits = guard.admit(before, stamp(5), Intent::Write);
    tokio::pin!(waits);
    assert!(waits.as_mut().now_or_never().is_none(), "it waits");
    let converted = NodeView {
        converted: Epoch(7),
        ..ViewBuilder::of("a", 7).view()
    };
    guard.adopt(converted);
    let refused = waits.await.expect_err("another slot has that number");
    assert!(matches!(refused, Refusal::Converted { .. }), "{refused:?}");
    let now = guard.view().locate(b"k").unwrap();
    assert!(guard.admit(now, stamp(7), Intent::Write).await.is_ok());
}

#[tokio::test(start_paused = true)]
async fn only_requests_that_follow_ownership_are_charged_to_their_slot() {
    let guard = ViewBuilder::of("a", 1).guard();
    let admit = |slot, intent| guard.admit(place(slot), stamp(1), intent);
    let write = admit(SLOT, Intent::Write).await.unwrap();
    let exact = admit(SLOT, Intent::ReadExact).await.unwrap();
    let any = admit(OTHER, Intent::ReadAny).await.unwrap();
    let internal = guard.admit_internal(place(OTHER), stamp(1), Intent::Write);
    let internal = internal.await.unwrap();
    let restamped = write.restamp().unwrap();
    restamped.charge(10);
    exact.charge(0);
    any.charge(4);
    tokio::time::advance(Duration::from_millis(5)).await;
    drop((write, exact, any, internal, restamped));

    let mut expected = crate::store::SlotLoad::new();
    expected.add(SLOT, 11);
    expected.add_fixed(4);
    expected.add_requests(3, Duration::from_millis(15));
    let metered = guard.take_metered();
    assert_eq!(metered.load, expected);
    assert_eq!(metered.admitted, [(SLOT, 2), (OTHER, 1)]);
    let next = guard.take_metered();
    assert_eq!(next.load, crate::store::SlotLoad::new());
    assert!(next.admitted.is_empty());
}
