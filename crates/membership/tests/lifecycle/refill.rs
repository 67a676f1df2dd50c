//! A cache with several replicas whose servers lose their entries.

use std::collections::BTreeSet;

use annulus_membership::SlotTotals;
use annulus_membership::{
    Change, ChangePhase, ForcedRemoval, PinKind, Rejection, RingCommand, Spans, WarmUp,
    balance::Cause,
    check_abort,
    condition::{Code, conditions},
    refill::{COLD_REPORT_MS, Loss},
    reports::WarmUpLoss,
    restart,
};
use annulus_ring::{Availability, FeatureLevel, Handle, Slot, Step};

use super::{
    availability::{id, run},
    cache_faults::BY_TIME,
    restarts::directive_of,
    support::{World, entries::Entries, node::Node},
    warm_up,
};

const MEMBERS: [&str; 4] = ["a", "b", "c", "d"];

fn cache_with(level: FeatureLevel, rf: u8, warm_up: WarmUp) -> World {
    let mut config = World::cache(4, rf, warm_up);
    config.soak_ms = 60_000;
    let mut world = World::at_level(level, config);
    for name in MEMBERS.into_iter().chain(["x"]) {
        world.agent(name, name, 100);
        node(&mut world, name).entries = Some(Entries::default());
    }
    world.found(&MEMBERS, true).unwrap();
    world.nodes_act();
    world.run_to_rest();
    world
}

fn cache(rf: u8) -> World {
    cache_with(FeatureLevel::NEWEST, rf, BY_TIME)
}

fn node<'a>(world: &'a mut World, name: &str) -> &'a mut Node {
    world.nodes.get_mut(&id(name)).unwrap()
}

/// Restarts a server, which its agent notices when it next acts.
fn restart_server(world: &mut World, name: &str) {
    node(world, name).entries.as_mut().unwrap().restart();
}

fn empty(world: &mut World, name: &str) {
    restart_server(world, name);
    world.node_acts(&id(name));
}

fn until_step(world: &mut World, step: Step) {
    world.run_until("the step", |world| world.step() == Some(step));
}

/// Empties a, whose refill then makes no progress.
fn slow_refill(world: &mut World) {
    node(world, "a").slow = true;
    empty(world, "a");
    until_step(world, Step::Copying);
}

/// The owner of a slot that the running refill copies.
fn source(world: &World) -> String {
    let ring = world.ring_state();
    let list = ring
        .running_refill()
        .unwrap()
        .target
        .values()
        .next()
        .unwrap();
    ring.by_handle(list[0]).unwrap().node_id.to_string()
}

fn write_sets(world: &World) -> Vec<BTreeSet<Handle>> {
    let ring = world.ring_state();
    let set = |slot| BTreeSet::from_iter(ring.sets(slot).write_set());
    ring.slots.slots().map(set).collect()
}

/// How many slots a member serves reads of, and how many it owns.
fn share(world: &World, name: &str) -> (u32, u32) {
    world.ring_state().shares()[&id(name)]
}

fn reports(world: &World, code: Code) -> bool {
    let found = conditions(
        &world.state,
        world.ring_state(),
        &SlotTotals::new(world.ring_state()),
        &world.reports,
        world.now_ms,
    );
    found.iter().any(|condition| condition.code() == code)
}

fn may_restart(world: &World, name: &str) -> bool {
    let answer = restart::assess(
        world.ring_state(),
        &world.reports,
        &[id(name)].into(),
        world.now_ms,
    );
    answer.unwrap().together
}

/// Whether every replica really has the entries that the ring began with.
fn is_whole(world: &World) -> bool {
    let ring = world.ring_state();
    ring.slots.slots().all(|slot| {
        let mut replicas = ring.slots.list(slot).iter();
        replicas
            .all(|handle| world.nodes[&ring.by_handle(*handle).unwrap().node_id].has_entries(slot))
    })
}

fn finish(world: &mut World) {
    world.nodes.values_mut().for_each(|node| node.slow = false);
    world.nodes_act();
    world.run_to_rest();
    assert!(!reports(world, Code::ReplicaRefilling));
}

fn finish_whole(world: &mut World) {
    finish(world);
    assert!(is_whole(world) && !reports(world, Code::ReplicaCold));
}

fn until_down(world: &mut World, name: &str) {
    world.falls_silent(&id(name));
    world.run_until("the failover", |world| {
        world.ring_state().members[&id(name)].availability == Availability::Down
            && !world.owns(&id(name))
    });
}

fn reconnect(world: &mut World, name: &str) {
    if world.silent.remove(&id(name)) {
        world.link(&id(name)).unwrap();
    }
}

fn set_paused(world: &mut World, is_paused: bool) {
    if world.ring_state().paused.is_some() != is_paused {
        let reason = is_paused.then(|| "backup".to_owned());
        world.ring_command(RingCommand::Pause { reason }).unwrap();
    }
}

fn maintain(world: &mut World, name: &str) -> Result<(), Rejection> {
    world.ring_command(RingCommand::Maintain {
        node: id(name),
        for_ms: Some(600_000),
        accept: false,
    })
}

#[test]
fn a_restarted_agent_is_reported_until_it_has_checked_its_server() {
    let mut world = cache(2);
    world.link(&id("a")).unwrap();
    for is_unchecked in [true, false] {
        let mut report = world.node_report(&id("a"));
        report.is_unchecked = is_unchecked;
        world.reports.take(&id("a"), report, world.now_ms);
        assert_eq!(reports(&world, Code::ReplicaRefilling), is_unchecked);
    }
}

#[test]
fn an_emptied_replica_gets_every_write_but_no_read_until_it_is_refilled() {
    let mut world = cache(2);
    let (slots, kind) = (Spans::of([Slot(0)]), PinKind::Owner);
    world
        .change(Change::Pin {
            node: id("a"),
            slots,
            kind,
        })
        .unwrap();
    finish_whole(&mut world);
    let (placement, began_ms) = (write_sets(&world), world.now_ms);
    for name in MEMBERS {
        assert!(may_restart(&world, name));
        empty(&mut world, name);
        assert!(reports(&world, Code::ReplicaRefilling));
        world.leader_acts();
        assert_eq!(share(&world, name), (0, 0));
        assert_eq!(write_sets(&world), placement);
        assert_eq!(world.ring_state().shortfall().short, 0);
        world.new_leader();
        finish_whole(&mut world);
        assert_eq!(write_sets(&world), placement);
        assert!(world.owns(&id(name)));
    }
    let ring = world.ring_state();
    assert_eq!(ring.slots.list(Slot(0))[0], ring.members[&id("a")].handle);
    assert!(world.now_ms - began_ms < ring.config.soak_ms);
}

#[test]
fn the_copy_waits_until_the_emptied_replica_tracks_writes() {
    let mut world = cache(2);
    empty(&mut world, "a");
    world.leader_acts();
    MEMBERS[1..]
        .iter()
        .for_each(|name| world.node_acts(&id(name)));
    assert_eq!(world.leader_acts(), None);
}

#[test]
fn the_last_filled_replica_may_not_restart() {
    let mut world = cache(2);
    let all_may = |world: &World| MEMBERS.iter().all(|name| may_restart(world, name));
    assert!(all_may(&world));
    let (all, unchecked) = (BTreeSet::new(), [id("a")].into());
    let answer = restart::assess_without(
        world.ring_state(),
        &world.reports,
        &all,
        &unchecked,
        world.now_ms,
    );
    assert!(!answer.unwrap().blocked.is_empty());
    empty(&mut world, "a");
    assert!(!all_may(&world), "before the loss is recorded");
    slow_refill(&mut world);
    let source = source(&world);
    assert!(!may_restart(&world, &source) && may_restart(&world, "a"));
    assert!(matches!(
        maintain(&mut world, &source),
        Err(Rejection::TooManyAway { .. })
    ));
    world.new_leader();
    world.nodes_act();
    world.leader_acts();
    assert!(!world.reports.node(&id("a")).unwrap().is_ready());
    finish_whole(&mut world);
    maintain(&mut world, &source).unwrap();
    empty(&mut world, &source);
    finish_whole(&mut world);
}

#[test]
fn a_node_that_was_down_owns_nothing_before_it_is_refilled() {
    let mut world = cache(2);
    slow_refill(&mut world);
    until_down(&mut world, "a");
    world.run_until("the end of the refill", |world| world.step().is_none());
    reconnect(&mut world, "a");
    world.run_until("the next refill", |world| {
        assert!(!world.owns(&id("a")));
        world.step() == Some(Step::Copying)
    });
    finish_whole(&mut world);
}

#[test]
fn a_source_that_fails_during_a_refill_is_replaced_or_its_loss_is_reported() {
    for (rf, dies) in [(2, false), (2, true), (3, false), (3, true)] {
        let mut world = cache(rf);
        slow_refill(&mut world);
        let source = source(&world);
        restart_server(&mut world, &source);
        // The copy ends before the source's agent notices anything.
        node(&mut world, "a").slow = false;
        for _ in 0..4 {
            let others = MEMBERS.iter().filter(|name| **name != source);
            others.for_each(|name| world.node_acts(&id(name)));
            world.leader_acts();
        }
        if dies {
            until_down(&mut world, &source);
            reconnect(&mut world, &source);
        }
        finish(&mut world);
        assert_eq!(is_whole(&world), rf == 3);
        assert_eq!(reports(&world, Code::ReplicaCold), rf == 2);
    }
}

#[test]
fn slots_whose_replicas_are_all_empty_open_cold_and_are_reported_for_an_hour() {
    let mut world = cache(2);
    MEMBERS.iter().for_each(|name| empty(&mut world, name));
    finish(&mut world);
    let cold = world.ring_state().refills.cold.values();
    assert_eq!(cold.map(|cold| cold.without_source).sum::<u32>(), 16);
    world.prepare(|state| state.ring_time_ms += COLD_REPORT_MS - 10_000);
    assert!(reports(&world, Code::ReplicaCold));
    world.run_until("the end of the report", |world| {
        !reports(world, Code::ReplicaCold)
    });
}

#[test]
fn a_refill_that_runs_out_of_time_or_skips_entries_is_reported_until_one_succeeds() {
    for is_slow in [true, false] {
        let mut world = cache_with(FeatureLevel::NEWEST, 2, WarmUp::Time { time_ms: 5_000 });
        slow_refill(&mut world);
        let (source, session) = (source(&world), world.ring_state().last_transition.into());
        node(&mut world, "a").slow = is_slow;
        node(&mut world, "a").warm_up_loss = Some(WarmUpLoss {
            session,
            skipped_entries: u64::from(!is_slow),
            ..WarmUpLoss::default()
        });
        world.run_to_rest();
        assert!(reports(&world, Code::ReplicaCold));
        assert_eq!(may_restart(&world, &source), !is_slow);
        empty(&mut world, "a");
        finish_whole(&mut world);
    }
}

#[test]
fn a_pause_keeps_an_emptied_replica_out_of_service_and_does_not_use_up_the_warm_up() {
    let mut world = cache_with(FeatureLevel::NEWEST, 3, WarmUp::Time { time_ms: 5_000 });
    slow_refill(&mut world);
    set_paused(&mut world, true);
    let until_ms = world.now_ms + 10_000;
    world.run_until("the limit", |world| world.now_ms > until_ms);
    assert_eq!(world.step(), Some(Step::Writing));
    empty(&mut world, "b");
    world.leader_acts();
    assert_eq!([share(&world, "a"), share(&world, "b")], [(0, 0); 2]);
    set_paused(&mut world, false);
    finish_whole(&mut world);
}

#[test]
fn a_restart_in_any_step_of_a_change_loses_nothing() {
    let mut world = cache(2);
    let join = world.join("x").unwrap();
    for step in Step::ALL.into_iter().filter(|step| *step <= Step::Switched) {
        until_step(&mut world, step);
        for name in ["a", "x"] {
            let (mut world, began_ms) = (world.clone(), world.now_ms);
            empty(&mut world, name);
            world.leader_acts();
            assert_eq!(share(&world, name).1, 0, "{step}");
            world.run_until("the refill", |world| {
                !reports(world, Code::ReplicaRefilling)
            });
            assert!(world.now_ms - began_ms < 10_000, "{step}");
            world.edit_ring(|ring| ring.config.soak_ms = 0);
            finish_whole(&mut world);
            assert_eq!(world.ring_state().changes[&join].phase, ChangePhase::Done);
        }
    }
}

#[test]
fn a_server_that_keeps_restarting_does_not_block_a_change() {
    let mut world = cache(2);
    let join = world.join("x").unwrap();
    for _ in 0..30 {
        empty(&mut world, "a");
        for _ in 0..3 {
            world.leader_acts();
            world.nodes_act();
        }
    }
    assert_eq!(world.ring_state().changes[&join].phase, ChangePhase::Done);
    finish_whole(&mut world);
}

#[test]
fn a_change_that_refills_may_no_longer_delay_still_keeps_the_last_filled_replica() {
    let mut world = cache(2);
    world.edit_ring(|ring| (ring.refills.interruptions, ring.config.soak_ms) = (u8::MAX, 0));
    world.join("x").unwrap();
    until_step(&mut world, Step::Writing);
    for name in MEMBERS {
        let mut world = world.clone();
        empty(&mut world, name);
        finish_whole(&mut world);
    }
}

#[test]
fn a_dead_member_can_be_removed_during_a_refill() {
    for dead in ["a", "b"] {
        let mut world = cache(3);
        slow_refill(&mut world);
        until_down(&mut world, dead);
        let (node, removal) = (id(dead), ForcedRemoval::default());
        world.change(Change::Remove { node, removal }).unwrap();
        finish_whole(&mut world);
        assert_eq!(world.ring_state().members.len(), 3);
    }
}

#[test]
fn refills_need_a_warm_up_at_level_7() {
    let mut world = cache_with(FeatureLevel(7), 2, WarmUp::default());
    assert!(!may_restart(&world, "a"));
    let mut report = world.node_report(&id("a"));
    report.loss = Some(Loss {
        id: 1,
        slots: Spans::of([Slot(0)]),
    });
    world.reports.take(&id("a"), report, world.now_ms);
    assert_eq!(world.leader_acts(), None);
}

#[test]
fn an_emptied_owner_is_replaced_and_refilled_without_a_warm_up() {
    let mut world = cache_with(FeatureLevel::NEWEST, 2, WarmUp::None);
    assert!(may_restart(&world, "a"));
    slow_refill(&mut world);
    assert_eq!(share(&world, "a"), (0, 0));
    assert!(!may_restart(&world, &source(&world)));
    assert_eq!(world.ring_state().current_warm_up().limit_ms(), 600_000);
    finish_whole(&mut world);
    assert!(world.ring_state().current_warm_up().is_none());
}

#[test]
fn below_level_8_refills_begin_once_a_running_ring_gets_a_warm_up() {
    let mut world = cache_with(FeatureLevel(7), 2, WarmUp::None);
    warm_up::set(&mut world, BY_TIME).unwrap();
    finish(&mut world);
    assert!(may_restart(&world, "a"));
    empty(&mut world, "a");
    finish_whole(&mut world);
    warm_up::set(&mut world, WarmUp::None).unwrap();
    assert!(!may_restart(&world, "a"));
}

/// The replicas of slot 0, owner first.
fn replicas(world: &World) -> Vec<String> {
    let ring = world.ring_state();
    let name = |handle: &Handle| ring.by_handle(*handle).unwrap().node_id.to_string();
    ring.slots.list(Slot(0)).iter().map(name).collect()
}

fn entries<'a>(world: &'a mut World, name: &str) -> &'a mut Entries {
    node(world, name).entries.as_mut().unwrap()
}

#[test]
fn replicas_that_lack_keys_get_one_refill_before_their_source_may_restart() {
    for (rf, source) in [(2, 0), (2, 1), (3, 0), (3, 2)] {
        for is_offered in [false, true] {
            let mut world = cache(rf);
            let (mut others, last) = (replicas(&world), world.ring_state().last_transition);
            let source = others.remove(source);
            let offered = &mut entries(&mut world, &source).gaps.offered;
            offered.extend(is_offered.then_some(Slot(0)));
            for name in &others {
                let entries = entries(&mut world, name);
                entries.missing.insert(Slot(0));
                entries.gaps.wanted.extend((!is_offered).then_some(Slot(0)));
            }
            world.nodes_act();
            assert!(reports(&world, Code::ReplicaIncomplete) && !may_restart(&world, &source));
            finish_whole(&mut world);
            assert_eq!(world.ring_state().last_transition, last.next());
            assert!(!reports(&world, Code::ReplicaIncomplete) && may_restart(&world, &source));
        }
    }
}

#[test]
fn replicas_that_both_lack_keys_refill_each_other_in_turn() {
    let mut world = cache(2);
    let last = world.ring_state().last_transition;
    for name in replicas(&world) {
        entries(&mut world, &name).gaps.wanted.insert(Slot(0));
    }
    finish_whole(&mut world);
    assert_eq!(world.ring_state().last_transition, last.next().next());
}

#[test]
fn gaps_that_ask_for_no_refill_cost_no_epoch_but_are_reported() {
    for kind in ["skipped", "unsent", "dropped", "evicted"] {
        let mut world = cache(2);
        let (names, epoch) = (replicas(&world), world.ring_state().epoch);
        let gaps = &mut entries(&mut world, &names[usize::from(kind != "unsent")]).gaps;
        match kind {
            "skipped" => gaps.skipped = [Slot(0)].into(),
            "unsent" => gaps.unsent = [Slot(0)].into(),
            "dropped" => gaps.dropped = [Slot(0)].into(),
            _ => gaps.has_evicted = true,
        }
        finish(&mut world);
        assert_eq!(world.ring_state().epoch, epoch);
        let is_routine = matches!(kind, "dropped" | "evicted");
        assert_eq!(reports(&world, Code::ReplicaDroppedKeys), is_routine);
        assert_eq!(reports(&world, Code::ReplicaIncomplete), !is_routine);
        let assess = |name: &str| {
            let (ring, asked) = (world.ring_state(), [id(name)].into());
            let answer = restart::assess(ring, &world.reports, &asked, world.now_ms).unwrap();
            for risk in &answer.keys_at_risk {
                assert_eq!(risk.is_evicted, kind == "evicted");
            }
            (answer.together, answer.keys_at_risk.len())
        };
        assert_eq!(assess(&names[0]), (is_routine, 1), "{kind}");
        assert_eq!(assess(&names[1]), (true, 0), "{kind}");
    }
}

#[test]
fn a_replica_with_all_keys_succeeds_an_owner_that_fails_stops_or_is_emptied() {
    for event in ["fails", "stops", "is emptied"] {
        for (lacking, whole) in [(1, 2), (2, 1)] {
            let mut world = cache(3);
            let names = replicas(&world);
            entries(&mut world, &names[lacking]).gaps.skipped = [Slot(0)].into();
            world.nodes_act();
            match event {
                "fails" => world.falls_silent(&id(&names[0])),
                "stops" => maintain(&mut world, &names[0]).unwrap(),
                _ => empty(&mut world, &names[0]),
            }
            world.run_until("a new owner", |world| replicas(world)[0] != names[0]);
            assert_eq!(replicas(&world)[0], names[whole], "{event}");
        }
    }
}

#[test]
fn rebalancing_gives_slots_to_a_replica_that_evicts_only_if_their_owners_do_too() {
    let mut world = cache(2);
    slow_refill(&mut world);
    entries(&mut world, "a").gaps.has_evicted = true;
    finish(&mut world);
    assert_eq!(share(&world, "a").1, 0);
    for name in MEMBERS {
        entries(&mut world, name).gaps.has_evicted = true;
    }
    finish(&mut world);
    assert!(share(&world, "a").1 > 0);
}

#[test]
fn rebalancing_gives_no_slot_to_a_replica_whose_refill_skipped_keys() {
    let mut world = cache(2);
    slow_refill(&mut world);
    let slots = world.ring_state().slots.slots().collect();
    entries(&mut world, "a").gaps.skipped = slots;
    finish(&mut world);
    assert_eq!(share(&world, "a").1, 0);
    let gaps = &mut entries(&mut world, "a").gaps;
    gaps.wanted = std::mem::take(&mut gaps.skipped);
    finish(&mut world);
    assert!(share(&world, "a").1 > 0);
}

/// Runs the load balancer for 15 s, under traffic that goes mostly to the slots of b.
fn balance_load(world: &mut World) {
    use annulus_membership::balance::Mode;

    use crate::balance::{Traffic, set_mode};

    let traffic = Traffic::hot_at(world.ring_state(), "b");
    world.ring_command(set_mode(Mode::On)).unwrap();
    for _ in 0..60 {
        world.now_ms += 250;
        world.nodes_act();
        let ring = &world.state.rings[&world.ring];
        for node in ring.members.keys() {
            let report = traffic.report(ring, node, world.now_ms);
            world.reports.take_load(ring, node, &report, world.now_ms);
        }
        world.leader_acts();
    }
}

#[test]
fn the_load_balancer_gives_no_slot_to_a_replica_that_lacks_keys() {
    for has_gaps in [false, true] {
        let mut world = cache(2);
        let before = share(&world, "a").1;
        let slots = world
            .ring_state()
            .slots
            .slots()
            .filter(|_| has_gaps)
            .collect();
        entries(&mut world, "a").gaps.skipped = slots;
        balance_load(&mut world);
        assert_eq!(share(&world, "a").1 > before, !has_gaps);
    }
}

#[test]
fn a_new_owner_that_fails_in_the_soak_is_succeeded_by_a_replica_with_all_keys() {
    for (lacking, whole) in [(1, 2), (2, 1)] {
        let mut world = cache(3);
        world.edit_ring(|ring| ring.config.soak_ms = 600_000);
        world.drain("a").unwrap();
        world.run_until("the soak", |world| world.step() == Some(Step::Switched));
        let ring = world.ring_state();
        let mut target = ring.transition.as_ref().unwrap().target.clone().into_iter();
        let (slot, new) = target
            .find(|(slot, new)| ring.slots.list(*slot)[0] != new[0])
            .unwrap();
        let names: Vec<_> = new
            .iter()
            .map(|handle| ring.by_handle(*handle).unwrap().node_id.clone())
            .collect();
        entries(&mut world, names[lacking].as_str()).gaps.skipped = [slot].into();
        world.falls_silent(&names[0]);
        let owner = |world: &World| world.ring_state().sets(slot).owner();
        world.run_until("a new owner", |world| owner(world) != Some(new[0]));
        assert_eq!(owner(&world), Some(new[whole]));
    }
}

#[test]
fn a_rollback_to_an_emptied_replica_refills_it() {
    let mut world = cache(2);
    let change = world.drain("a").unwrap();
    until_step(&mut world, Step::Switched);
    empty(&mut world, "a");
    world.ring_command(RingCommand::Abort { change }).unwrap();
    finish(&mut world);
    assert!(world.ring_state().members.contains_key(&id("a")));
    assert!(is_whole(&world));
}

#[test]
fn a_rollback_to_a_former_owner_that_lacks_keys_needs_confirmation() {
    for kind in ["dropped", "evicted", "purged"] {
        let mut world = cache(2);
        let change = world.drain("a").unwrap();
        until_step(&mut world, Step::Switched);
        let check =
            |world: &World| check_abort(world.ring_state(), change, &world.reports, world.now_ms);
        assert_eq!(check(&world), Ok(()));
        let ring = world.ring_state();
        let (session, slots) = (ring.last_transition.into(), ring.slots.slots().collect());
        match kind {
            "dropped" => entries(&mut world, "a").gaps.dropped = slots,
            "evicted" => entries(&mut world, "a").gaps.has_evicted = true,
            _ => {
                node(&mut world, "a").warm_up_loss = Some(WarmUpLoss {
                    session,
                    purged: true,
                    ..WarmUpLoss::default()
                });
            }
        }
        world.nodes_act();
        let refused = check(&world);
        assert!(
            matches!(refused, Err(Rejection::RestoresEmptiedNode { .. })),
            "{kind}: {refused:?}"
        );
    }
}

const LASTING_GAPS: [&str; 3] = ["skipped", "unsent", "evicted"];

/// Makes every other member lack keys of a, in a way that asks for no refill.
fn lack_keys_of_a(world: &mut World, kind: &str) {
    let slots: BTreeSet<_> = world.ring_state().slots.slots().collect();
    for name in MEMBERS {
        let gaps = &mut entries(world, name).gaps;
        match (kind, name == "a") {
            ("skipped", false) => gaps.skipped = slots.clone(),
            ("unsent", true) => gaps.unsent = slots.clone(),
            ("evicted", false) | ("all evicted", _) => gaps.has_evicted = true,
            _ => {}
        }
    }
    world.nodes_act();
}

#[test]
fn a_drain_to_replicas_that_lack_keys_is_aborted_unless_that_is_accepted() {
    for kind in LASTING_GAPS.into_iter().chain(["all evicted"]) {
        for accepts in [false, true] {
            let mut world = cache(2);
            world.edit_ring(|ring| ring.config.soak_ms = 0);
            lack_keys_of_a(&mut world, kind);
            let change = world.ring_state().next_change;
            let mut command = RingCommand::Change {
                change: Change::Drain { node: id("a") },
                expected_layout_epoch: None,
            };
            if accepts {
                command = RingCommand::AcceptUnreadable(command.into());
            }
            world.ring_command(command).unwrap();
            world.run_until("the end", |world| {
                world.ring_state().changes[&change].phase.ended()
            });
            let record = &world.ring_state().changes[&change];
            let expected = match accepts {
                true => (&ChangePhase::Done, None),
                false => (&ChangePhase::Aborted, Some(Cause::Lacking)),
            };
            assert_eq!((&record.phase, record.drop_cause), expected, "{kind}");
        }
    }
}

#[test]
fn a_cache_that_evicts_everywhere_can_still_grow() {
    let mut world = cache(2);
    world.edit_ring(|ring| ring.config.soak_ms = 0);
    lack_keys_of_a(&mut world, "all evicted");
    let join = world.join("x").unwrap();
    finish(&mut world);
    assert_eq!(world.ring_state().changes[&join].phase, ChangePhase::Done);
}

fn pass_time(world: &mut World, ms: u64) {
    let until_ms = world.now_ms + ms;
    world.run_until("the time to pass", |world| world.now_ms >= until_ms);
}

#[test]
fn a_maintenance_hands_no_slot_to_a_replica_that_lacks_keys_unless_that_is_accepted() {
    for kind in LASTING_GAPS {
        let mut world = cache(2);
        let before = share(&world, "a");
        maintain(&mut world, "a").unwrap();
        let at_risk = |world: &World| {
            restart::slots_with_only_copies(world.ring_state(), &world.reports, &id("a"))
        };
        assert_eq!(at_risk(&world), 0);
        lack_keys_of_a(&mut world, kind);
        assert_eq!(at_risk(&world), share(&world, "a").0 as usize, "{kind}");
        pass_time(&mut world, 2_000);
        assert_eq!(share(&world, "a"), before, "{kind}");
        let accepted = RingCommand::Maintain {
            node: id("a"),
            for_ms: Some(600_000),
            accept: true,
        };
        world.ring_command(accepted).unwrap();
        world.run_until("the handover", |world| !world.owns(&id("a")));
    }
}

#[test]
fn a_stopping_agent_hands_no_slot_to_a_replica_that_lacks_keys() {
    for kind in LASTING_GAPS.into_iter().chain(["all evicted"]) {
        let mut world = cache(2);
        let before = share(&world, "a").1;
        lack_keys_of_a(&mut world, kind);
        run(&mut world, 3_000, |node, report| {
            report.stopping_ms = (node == "a").then_some(60_000);
        });
        assert!(directive_of(&mut world, "a").may_exit, "{kind}");
        let expected = if kind == "all evicted" { 0 } else { before };
        assert_eq!(share(&world, "a").1, expected, "{kind}");
    }
}

/// Makes every replica but the owners drop keys of all of its slots. Returns the owners.
fn drop_keys(world: &mut World) -> Vec<Option<Handle>> {
    let ring = world.ring_state().clone();
    for slot in ring.slots.slots() {
        for replica in &ring.sets(slot).read_set()[1..] {
            let entries = entries(world, ring.by_handle(*replica).unwrap().node_id.as_str());
            entries.missing.insert(slot);
            entries.gaps.dropped.insert(slot);
        }
    }
    world.nodes_act();
    owners(world)
}

fn owners(world: &World) -> Vec<Option<Handle>> {
    let ring = world.ring_state();
    let owner = |slot| ring.sets(slot).owner();
    ring.slots.slots().map(owner).collect()
}

fn owners_are_whole(world: &World) -> bool {
    let ring = world.ring_state();
    let owners = ring.slots.slots().zip(owners(world).into_iter().flatten());
    { owners }.all(|(slot, handle)| {
        world.nodes[&ring.by_handle(handle).unwrap().node_id].has_entries(slot)
    })
}

#[test]
fn a_planned_change_of_owner_first_brings_over_the_keys_that_a_replica_has_dropped() {
    for (rf, interruptions) in [(2, 0), (3, 0), (2, u8::MAX)] {
        for event in [
            "drain",
            "join",
            "maintenance",
            "in a soak",
            "in a copy",
            "load",
        ] {
            let mut world = cache(rf);
            if event == "in a copy" {
                world.join("x").unwrap();
                until_step(&mut world, Step::Copying);
            }
            if event == "in a soak" {
                world.join("x").unwrap();
                until_step(&mut world, Step::Switched);
            }
            world.edit_ring(|ring| ring.refills.interruptions = interruptions);
            let before = drop_keys(&mut world);
            match event {
                "drain" => drop(world.drain("a").unwrap()),
                "join" => drop(world.join("x").unwrap()),
                "load" => balance_load(&mut world),
                _ => maintain(&mut world, "a").unwrap(),
            }
            world.run_until("the new owners", |world| {
                assert!(owners_are_whole(world), "{event} at rf {rf}");
                let ring = world.ring_state();
                ring.transition.is_none()
                    && ring.changes.values().all(|record| record.phase.ended())
                    && match event {
                        "join" => world.owns(&id("x")),
                        "load" => true,
                        _ => !world.owns(&id("a")),
                    }
            });
            assert_ne!(owners(&world), before, "{event} at rf {rf}");
        }
    }
}

/// Runs for a minute in which the replicas drop keys whenever `drops` says so. Returns the number of refills of a's
/// slots, and whether some owner ever lacked keys.
fn run_dropping(world: &mut World, drops: impl Fn(&World, usize) -> bool) -> (usize, bool) {
    let (mut refills, mut has_lost) = (BTreeSet::new(), false);
    for _ in 0..240 {
        let ring = world.ring_state();
        match ring.running_refill() {
            Some(refill) => {
                let is_a = |handle: &Handle| ring.by_handle(*handle).unwrap().node_id == id("a");
                let lists_a = refill.target.values().any(|list| list.iter().any(is_a));
                refills.extend(lists_a.then_some(refill.id));
            }
            None if drops(world, refills.len()) => drop(drop_keys(world)),
            None => {}
        }
        world.nodes_act();
        world.leader_acts();
        world.now_ms += 250;
        has_lost |= !owners_are_whole(world);
    }
    (refills.len(), has_lost)
}

fn needs_consent(world: &World, name: &str) -> bool {
    let (ring, node) = (world.ring_state(), id(name));
    let answer = restart::assess(ring, &world.reports, &[node.clone()].into(), world.now_ms);
    let refuses = answer
        .unwrap()
        .keys_at_risk
        .iter()
        .any(|keys| keys.is_evicted);
    let slots = restart::slots_with_only_copies(ring, &world.reports, &node);
    assert_eq!(refuses, slots > 0);
    refuses
}

fn accept_maintenance(world: &mut World, name: &str) {
    let accepted = RingCommand::Maintain {
        node: id(name),
        for_ms: Some(600_000),
        accept: true,
    };
    world.ring_command(accepted).unwrap();
}

#[test]
fn an_owner_in_maintenance_keeps_its_slots_from_a_replica_that_keeps_dropping_keys() {
    let mut world = cache(2);
    let before = drop_keys(&mut world);
    assert!(!needs_consent(&world, "a"));
    maintain(&mut world, "a").unwrap();
    assert_eq!(run_dropping(&mut world, |_, _| true), (3, false));
    assert_eq!(owners(&world), before);
    assert!(needs_consent(&world, "a") && reports(&world, Code::ReplicaIncomplete));
    accept_maintenance(&mut world, "a");
    world.run_until("the handover", |world| !world.owns(&id("a")));
}

#[test]
fn a_handover_follows_the_first_refill_that_lasts() {
    for needed in [1, 3, 4] {
        let mut world = cache(2);
        let (node, for_ms) = (id("a"), Some(3_600_000));
        let accept = false;
        let maintain = RingCommand::Maintain {
            node,
            for_ms,
            accept,
        };
        world.ring_command(maintain).unwrap();
        let outcome = run_dropping(&mut world, |_, refills| refills < needed);
        assert_eq!(outcome, (needed.min(3), false));
        assert_eq!(world.owns(&id("a")), needed > 3);
        // The leader tries again after ten minutes.
        world.run_until("the handover", |world| !world.owns(&id("a")));
        assert!(owners_are_whole(&world) && !needs_consent(&world, "a"));
    }
}

#[test]
fn dropped_keys_delay_a_handover_by_one_refill_if_accepted_or_at_level_7() {
    for level in [FeatureLevel(7), FeatureLevel::NEWEST] {
        let mut world = cache_with(level, 2, BY_TIME);
        match level == FeatureLevel::NEWEST {
            true => accept_maintenance(&mut world, "a"),
            false => maintain(&mut world, "a").unwrap(),
        }
        let outcome = run_dropping(&mut world, |world, _| world.owns(&id("a")));
        assert_eq!(outcome, (1, true));
        assert!(!world.owns(&id("a")));
    }
}

#[test]
fn a_drain_to_a_replica_that_keeps_dropping_keys_is_aborted_unless_that_is_accepted() {
    for (step, relapses, accepts) in [
        (Step::Prepared, usize::MAX, false),
        (Step::Joint, usize::MAX, false),
        (Step::Joint, 3, false),
        (Step::Prepared, usize::MAX, true),
    ] {
        let mut world = cache(2);
        world.edit_ring(|ring| ring.config.soak_ms = 0);
        let change = world.ring_state().next_change;
        let mut command = RingCommand::Change {
            change: Change::Drain { node: id("a") },
            expected_layout_epoch: None,
        };
        if accepts {
            command = RingCommand::AcceptUnreadable(command.into());
        }
        world.ring_command(command).unwrap();
        let (refills, has_lost) = run_dropping(&mut world, |world, refills| {
            world.step() == Some(step) && refills < relapses
        });
        let record = &world.ring_state().changes[&change];
        let expected = match accepts || relapses == 3 {
            true => (&ChangePhase::Done, None),
            false => (&ChangePhase::Aborted, Some(Cause::Lacking)),
        };
        assert_eq!((&record.phase, record.drop_cause), expected, "{step:?}");
        assert_eq!(has_lost, accepts, "{step:?}");
        assert!(accepts || refills == 3, "{step:?}: {refills}");
    }
}

#[test]
fn a_stopping_agent_without_time_for_a_refill_keeps_the_slots_with_dropped_keys() {
    for (keys, keeps) in [(100_000, false), (100_001, true)] {
        let mut world = cache(2);
        let before = share(&world, "a").1;
        for name in MEMBERS {
            world.reports.set_stored_keys(&id(name), keys);
        }
        drop_keys(&mut world);
        run(&mut world, 8_000, |node, report| {
            report.stopping_ms = (node == "a").then_some(60_000);
        });
        assert!(directive_of(&mut world, "a").may_exit, "{keys}");
        assert!(owners_are_whole(&world), "{keys}");
        assert_eq!(share(&world, "a").1, if keeps { before } else { 0 });
        until_down(&mut world, "a");
    }
}

#[test]
fn a_write_that_is_dropped_during_a_handover_is_refilled_before_the_owner_changes() {
    let mut world = cache(2);
    maintain(&mut world, "a").unwrap();
    world.run_until("a batch", |world| !world.ring_state().batches.is_empty());
    drop_keys(&mut world);
    assert_eq!(run_dropping(&mut world, |_, _| false), (1, false));
    assert!(!world.owns(&id("a")));
}

#[test]
fn a_handover_waits_for_a_switched_transition_that_keeps_it_from_its_refill() {
    let mut world = cache(2);
    world.join("x").unwrap();
    until_step(&mut world, Step::Switched);
    drop_keys(&mut world);
    maintain(&mut world, "a").unwrap();
    // The transition cannot end while x is disconnected.
    for _ in 0..60 {
        world.nodes_act();
        world.reports.unlink(&id("x"));
        world.leader_acts();
        world.now_ms += 250;
        assert!(owners_are_whole(&world));
    }
    assert!(world.step() == Some(Step::Switched) && world.owns(&id("a")));
}

#[test]
fn rebalancing_skips_a_replica_that_keeps_dropping_keys() {
    let mut world = cache(2);
    maintain(&mut world, "a").unwrap();
    world.run_until("the handover", |world| !world.owns(&id("a")));
    let end = RingCommand::Maintain {
        node: id("a"),
        for_ms: None,
        accept: false,
    };
    world.ring_command(end).unwrap();
    let (_, has_lost) = run_dropping(&mut world, |_, _| true);
    assert!(!has_lost && !world.owns(&id("a")));
    assert_eq!(run_dropping(&mut world, |_, _| true), (0, false));
}

#[test]
fn a_failover_does_not_wait_for_dropped_keys() {
    let duration = |has_dropped: bool, is_leaving: bool| {
        let mut world = cache(2);
        if has_dropped {
            drop_keys(&mut world);
        }
        if is_leaving {
            world.nodes.values_mut().for_each(|node| node.slow = true);
            world.drain("a").unwrap();
            until_step(&mut world, Step::Copying);
        }
        let began = world.now_ms;
        until_down(&mut world, "a");
        world.now_ms - began
    };
    for is_leaving in [false, true] {
        let [with, without] = [true, false].map(|has_dropped| duration(has_dropped, is_leaving));
        // Stopping the refill takes one log entry.
        assert!(with <= without + 100, "{with} > {without} ms");
    }
}

/// Makes a replica of an intact ring lack keys of slot 0, and has it or the owner ask for a refill.
fn open_gap(world: &mut World, is_offered: bool) {
    let ring = world.ring_state();
    if ring.transition.is_some() || !ring.batches.is_empty() || !is_whole(world) {
        return;
    }
    world.nodes_act();
    let names = replicas(world);
    entries(world, &names[1]).missing.insert(Slot(0));
    match is_offered {
        true => entries(world, &names[0]).gaps.offered.insert(Slot(0)),
        false => entries(world, &names[1]).gaps.wanted.insert(Slot(0)),
    };
    world.nodes_act();
}

/// Random faults and changes. A `careful` operator restarts a server only when the leader allows it.
fn episode(seed: u64, careful: bool) {
    let mut rng = fastrand::Rng::with_seed(seed);
    let mut world = cache(rng.u8(2..=3));
    world.edit_ring(|ring| ring.config.soak_ms = 3_000);
    for _ in 0..200 {
        let name = MEMBERS[rng.usize(..MEMBERS.len())];
        let is_running = !world.silent.contains(&id(name));
        world.now_ms += 300;
        match rng.u32(..100) {
            0..8 if !careful => restart_server(&mut world, name),
            0..8 if may_restart(&world, name) => empty(&mut world, name),
            8..10 if !careful => world.falls_silent(&id(name)),
            10..15 => reconnect(&mut world, name),
            15..17 => world.new_leader(),
            17..21 => set_paused(&mut world, rng.u8(..4) == 0),
            21..23 => drop(world.join("x")),
            23..25 => drop(world.drain("x")),
            25..27 if !careful => {
                let time_ms = rng.u64(..3) * 60_000;
                warm_up::set(&mut world, WarmUp::Time { time_ms }).unwrap();
            }
            25..40 if is_running => world.node_acts(&id(name)),
            40..65 => world.nodes_act(),
            65..70 if careful => open_gap(&mut world, rng.bool()),
            70..73 => {
                let slots = world.ring_state().slots.slots().collect();
                entries(&mut world, name).gaps.dropped = slots;
            }
            _ => drop(world.leader_acts()),
        }
    }
    set_paused(&mut world, false);
    MEMBERS.iter().for_each(|name| reconnect(&mut world, name));
    finish(&mut world);
    let is_reported = !careful && reports(&world, Code::ReplicaCold);
    assert!(
        is_whole(&world) || is_reported,
        "seed {seed}, careful: {careful}"
    );
    assert_eq!(world.ring_state().shortfall().short, 0, "seed {seed}");
}

#[test]
fn allowed_restarts_lose_nothing_and_no_loss_is_silent() {
    (0..6).for_each(|seed| episode(seed, seed % 2 == 0));
}

#[test]
#[ignore = "slow"]
fn allowed_restarts_lose_nothing_and_no_loss_is_silent_in_many_episodes() {
    (6..150).for_each(|seed| episode(seed, seed % 2 == 0));
}
