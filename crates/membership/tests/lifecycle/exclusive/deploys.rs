//! Services that stop and restart.

use annulus_membership::Requester;

use super::*;

impl Ring {
    fn exits(&mut self, node: &str) -> ChangeId {
        let next = self.get().next_change;
        self.propose(RingCommand::Requested {
            by: Requester::Node,
            change: drain(node),
            expected_layout_epoch: None,
        })
        .unwrap();
        next
    }

    fn restarts(&mut self, node: &str, instance: &str, is_stateless: bool) {
        let report = ServiceReport {
            restarted_as: Some(instance.to_owned()),
            is_stateless,
            ..ServiceReport::default()
        };
        self.nodes.insert(id(node), report);
        self.round();
        self.round();
    }

    /// Leaves `nodes` at the start of their hold-downs.
    fn stall(&mut self, nodes: &[&str]) {
        for node in nodes {
            self.falls_silent(node);
        }
        for node in std::mem::take(&mut self.suite.silent) {
            let (incarnation, epoch) = (self.get().members[&node].incarnation, self.get().epoch);
            self.reports
                .hello(node, incarnation, false, epoch, self.now_ms);
        }
        (0..5).for_each(|_| self.round());
        assert!(nodes.iter().all(|node| self.is_marked_down(node)));
    }

    fn is_marked_down(&self, node: &str) -> bool {
        self.get().members[&id(node)].availability == Availability::Down
    }

    fn requests_drain(&mut self, node: &str) {
        self.reports.request_drain(&id(node), self.now_ms);
        (0..2).for_each(|_| self.round());
    }

    /// Runs until `node` has no slots, which must fit a grace period.
    fn hands_over(&mut self, node: &str) {
        let began_ms = self.now_ms;
        self.until(|ring| ring.owned_count(&id(node)) == 0);
        assert!(
            self.now_ms - began_ms < 15_000,
            "{}",
            self.now_ms - began_ms
        );
    }
}

#[test]
fn a_restarted_service_gets_higher_terms_once_in_its_own_slots() {
    for is_stateless in [false, true] {
        let mut ring = Ring::new();
        for instance in ["second", "third"] {
            let before = ring.get().clone();
            ring.restarts("a", instance, is_stateless);
            let handle = before.members[&id("a")].handle;
            let is_own = |slot| before.slots.list(slot) == [handle];
            for slot in before.slots.slots() {
                let has_risen = ring.get().reigns[slot.index()] > before.reigns[slot.index()];
                assert_eq!(has_risen, is_own(slot), "{slot}");
            }
            let epoch = ring.get().epoch;
            ring.restarts("a", instance, is_stateless);
            assert_eq!(ring.get().epoch, epoch);
            let loss = ring.get().sidecars.losses.get(&id("a"));
            assert_eq!(
                loss.map(|loss| (loss.slots, loss.is_removal)),
                (!is_stateless).then_some((before.owned_count(&id("a")), false))
            );
        }
    }
}

#[test]
fn a_restart_ends_the_batches_that_the_earlier_process_took_part_in() {
    for is_source in [true, false] {
        let mut ring = Ring::new();
        ring.releases = false;
        ring.change(join());
        ring.until(|ring| !ring.batches.is_empty());
        let batch = ring.get().batches.values().next().unwrap().clone();
        let node = if is_source {
            &batch.owner
        } else {
            &batch.successor
        };
        ring.propose(RingCommand::RenewTerms {
            node: node.clone(),
            incarnation: ring.get().registered(node).unwrap().incarnation,
            instance: "second".to_owned(),
            loses_state: true,
        })
        .unwrap();
        assert!(
            ring.get()
                .batches
                .values()
                .all(|running| running.id != batch.id)
        );
        ring.releases = true;
        ring.ends_with(&["a", "b", "c", "d"]);
    }
}

#[test]
fn a_removal_records_how_many_slots_started_empty() {
    let mut ring = Ring::new();
    let owned = ring.get().owned_count(&id("c"));
    ring.dies("c");
    let loss = ring.get().sidecars.losses[&id("c")];
    assert_eq!((loss.slots, loss.is_removal), (owned, true));
    assert!(loss.is_recent(ring.now_ms) && !loss.is_recent(ring.now_ms + 15 * 60_000));
    ring.restarts("b", "stateless", true);
    ring.dies("b");
    assert!(!ring.get().sidecars.losses.contains_key(&id("b")));
}

#[test]
fn a_returning_node_may_cancel_an_automatic_removal_but_not_an_operators() {
    let mut ring = Ring::new();
    ring.declare_dead("c");
    assert_eq!(ring.get().automatic_removal(&id("c")), None);

    let mut ring = Ring::new();
    let before = ring.get().slots.clone();
    let after_ms = Some(1_000);
    ring.propose(RingCommand::AutoRemove { after_ms }).unwrap();
    ring.falls_silent("c");
    ring.until(|ring| ring.is_force_removed(&id("c")));
    let change = ring.get().automatic_removal(&id("c")).unwrap();
    ring.propose(RingCommand::Abort { change }).unwrap();
    assert_eq!(ring.get().slots, before);
    assert!(!ring.get().is_force_removed(&id("c")));
    assert_eq!(ring.get().auto_removals, []);
}

#[test]
fn a_stopping_member_hands_over_while_a_join_is_stuck() {
    let mut ring = Ring::new();
    ring.half_done(join());
    ring.silent.insert(id("d"));
    ring.reports.unlink(&id("d"));
    ring.exits("c");
    ring.hands_over("c");
}

#[test]
fn a_stopping_member_shortens_another_changes_soak_but_keeps_its_own() {
    for (change, least_ms) in [(join(), 0), (drain("b"), 10_000)] {
        let mut ring = Ring::new();
        let soak = RingCommand::SetTimes {
            soak_ms: Some(600_000),
            grace_ms: None,
        };
        ring.propose(soak).unwrap();
        ring.change(change);
        let soaks = |ring: &RingState| {
            ring.transition.as_ref().map(|transition| transition.step) == Some(Step::Switched)
        };
        ring.until(soaks);
        let (began_ms, exit) = (ring.now_ms, ring.exits("c"));
        ring.until(|ring| !soaks(ring));
        assert!((least_ms..12_000).contains(&(ring.now_ms - began_ms)));
        ring.hands_over("c");
        (0..300).for_each(|_| ring.round());
        assert!(!ring.phase(exit).ended());
    }
}

#[test]
fn a_stopping_member_hands_over_while_another_is_down() {
    let mut ring = Ring::new();
    ring.falls_silent("b");
    let owned = ring.get().owned_count(&id("b"));
    ring.exits("c");
    ring.hands_over("c");
    assert_eq!(ring.get().owned_count(&id("b")), owned);
}

#[test]
fn members_that_stop_together_hand_over_to_the_one_that_stays() {
    let mut ring = Ring::new();
    let before = ring.get().slots.clone();
    ring.exits("c");
    ring.until(|ring| ring.slots != before);
    ring.exits("b");
    ring.hands_over("b");
    ring.hands_over("c");
    ring.ends_with(&["a"]);
}

#[test]
fn an_evacuation_moves_all_slots_of_stopping_members_and_no_others() {
    let evacuate = |ring: &Ring, change, heir| {
        let RingCommand::Reassign { lists, .. } = ring.reassign(change, heir) else {
            unreachable!()
        };
        (vec![change], lists)
    };
    let propose = |ring: &mut Ring, (changes, target)| {
        ring.propose(RingCommand::Evacuate { changes, target })
    };
    let mut ring = Ring::new();
    let operators = ring.change(drain("c"));
    let plan = evacuate(&ring, operators, "a");
    assert_eq!(propose(&mut ring, plan), Err(Rejection::StaleTarget));

    let mut ring = Ring::new();
    let exit = ring.exits("c");
    let to_itself = evacuate(&ring, exit, "c");
    assert!(propose(&mut ring, to_itself).is_err());
    let (changes, target) = evacuate(&ring, exit, "a");
    let partial = (changes.clone(), target[1..].to_vec());
    assert_eq!(propose(&mut ring, partial), Err(Rejection::StaleTarget));
    propose(&mut ring, (changes, target)).unwrap();
    ring.hands_over("c");
}

#[test]
fn no_hold_down_delays_a_drain() {
    for stalled in [&["c"][..], &["a"], &["a", "b"], &["a", "b", "c"]] {
        for is_exit in [true, false] {
            let mut ring = Ring::new();
            ring.stall(stalled);
            ring.requests_drain("c");
            match is_exit {
                true => ring.exits("c"),
                false => ring.change(drain("c")),
            };
            ring.hands_over("c");
        }
    }
}

#[test]
fn a_stopping_member_prefers_receivers_that_have_not_failed_recently() {
    let mut ring = Ring::new();
    ring.stall(&["b"]);
    let owned = ring.get().owned_count(&id("b"));
    ring.exits("c");
    ring.hands_over("c");
    assert_eq!(ring.get().owned_count(&id("b")), owned);
}

#[test]
fn a_request_for_a_drain_does_not_mark_a_stopped_member_up() {
    let mut ring = Ring::new();
    ring.falls_silent("c");
    ring.requests_drain("c");
    assert!(ring.is_marked_down("c"));
}

impl Ring {
    /// Stops `node`, and starts it again with an empty directory.
    fn redeploys(&mut self, node: &str, birth: u128) {
        let exit = self.exits(node);
        self.hands_over(node);
        self.until(|ring| ring.changes[&exit].phase == ChangePhase::Done);
        let registration = Registration {
            node: id(node),
            birth: Birth(birth),
            endpoint: Endpoint::new(format!("{node}:1")).unwrap(),
            zone: Zone::new("z").unwrap(),
            weight: Weight::new(100).unwrap(),
        };
        self.propose(RingCommand::Register(registration)).unwrap();
        let incarnation = self.get().registered(&id(node)).unwrap().incarnation;
        let epoch = self.get().epoch;
        self.reports
            .hello(id(node), incarnation, true, epoch, self.now_ms);
        let rejoin = self.change(Change::Join {
            node: id(node),
            zone: None,
            weight: None,
            accept: false,
        });
        self.until(|ring| ring.changes[&rejoin].phase == ChangePhase::Done);
    }
}

#[test]
fn a_deploy_of_every_instance_passes_a_pause_that_holds_other_changes() {
    for stage in ["queued", "half done", "switched"] {
        let mut ring = Ring::new();
        let held = match stage {
            "half done" => ring.half_done(join()),
            _ => ring.change(join()),
        };
        if stage == "switched" {
            ring.until(|ring| {
                ring.transition
                    .as_ref()
                    .is_some_and(|running| running.step == Step::Switched)
            });
        }
        ring.pause();
        for (birth, node) in (10..).zip(["a", "b", "c"]) {
            ring.redeploys(node, birth);
            assert!(ring.get().owned_count(&id(node)) > 0, "{stage}");
        }
        assert!(ring.get().sidecars.losses.is_empty(), "{stage}");
        if stage == "queued" {
            assert_eq!(ring.get().changes[&held].phase, ChangePhase::Queued);
        }
        ring.propose(RingCommand::Pause { reason: None }).unwrap();
        ring.ends_with(&["a", "b", "c", "d"]);
    }
}

#[test]
fn a_pause_holds_a_stopping_nodes_drain_at_level_8() {
    let mut ring = Ring::at_level(FeatureLevel(8));
    ring.pause();
    let exit = ring.exits("a");
    (0..20).for_each(|_| ring.round());
    assert_eq!(ring.get().changes[&exit].phase, ChangePhase::Queued);
}
