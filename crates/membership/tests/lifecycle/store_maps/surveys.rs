use annulus_membership::{
    Change, ChangePhase, PinKind,
    external::{Origin, Task, Token},
    recovery::external::{Rebuilt, Record, SlotState, Survey, rebuild},
};
use annulus_ring::Generation;

use super::*;

fn restore(world: &mut World) {
    world.prepare(|state| *state = state.clone().restored(5_000));
}

/// Restored servers that have every slot on the first rf of a, b and c, all activated.
fn restored(rf: u8) -> World {
    let mut world = declared(rf);
    import(&mut world, &format!("0-15={}", &"abc"[..rf.into()]), 0).unwrap();
    let name = world.ring.clone();
    world.prepare(|state| state.rings.get_mut(&name).unwrap().external.moves.clear());
    restore(&mut world);
    world
}

/// Parses stores such as `a fenced 3 >b =ac, b staged, c`: the state of all slots, and optionally the activation's
/// counter, the destination and the replicas. Adds the empty store w.
fn surveys(world: &World, stores: &str) -> Vec<Survey> {
    let survey = |store: &str| {
        let mut words = store.split_whitespace();
        let node: NodeId = words.next().unwrap().parse().unwrap();
        let mut record = Record {
            slots: (0..16).map(Slot).collect(),
            state: match words.next() {
                Some("serving") => SlotState::Serving,
                Some("fenced") => SlotState::Fenced,
                Some("retained") => SlotState::Retained,
                Some("staged") => SlotState::Staged,
                _ => SlotState::Absent,
            },
            activation: None,
            destination: None,
            replicas: Vec::new(),
        };
        for word in words {
            match word.split_at(1) {
                (">", to) => {
                    record.destination = nodes(to).first().map(|to| (to.clone(), Some(address(to))))
                }
                ("=", set) => record.replicas = nodes(set),
                _ => {
                    record.activation = Some(Token {
                        generation: Generation(1),
                        counter: word.parse().unwrap(),
                    })
                }
            }
        }
        Survey {
            address: address(&node),
            zone: ring(world)
                .registered(&node)
                .is_none()
                .then(|| "z9".parse().unwrap()),
            weight: None,
            token: ring(world).survey_token().unwrap(),
            records: vec![record],
            node,
        }
    };
    stores.split(',').chain(["w"]).map(survey).collect()
}

fn assess(world: &World, stores: &str, absent: &str) -> Result<Rebuilt, Rejection> {
    rebuild(
        &world.state,
        &world.ring,
        &surveys(world, stores),
        &nodes(absent),
    )
}

fn recover(world: &mut World, stores: &str, absent: &str) -> Result<Rebuilt, Rejection> {
    let rebuilt = assess(world, stores, absent)?;
    for part in rebuilt.adopt(Some("checked"), &rebuilt.lost)? {
        world.propose(part)?;
    }
    world.restart_twin();
    Ok(rebuilt)
}

fn assert_refused<T>(result: Result<T, Rejection>, expected: &str) {
    let message = result.map(drop).expect_err(expected).to_string();
    assert!(message.contains(expected), "{message}");
}

#[test]
fn the_newest_activation_wins() {
    for (rf, stores, absent, expected) in [
        (1, "a serving 1, b staged", "", "a"),
        (1, "a fenced 1 >x, x staged", "", "a"),
        (1, "a fenced 1 >x, x serving 5", "", "x"),
        (1, "a fenced 1 >x, y serving 9", "", "y"),
        (1, "a staged 1 >x, x fenced 5 >a", "", "x"),
        (1, "x serving 5", "a", "x"),
        (1, "a retained, b serving", "", "b"),
        (
            3,
            "a serving 1 =bac, b serving 2 =bac, c serving 3 =bac",
            "",
            "bac",
        ),
        (
            3,
            "a serving 7 =abx, b serving 2 =abc, c serving 3 =abc, x staged",
            "",
            "abx",
        ),
        (3, "a fenced 1 >b =abc, b serving 2 =abc", "c", "ab"),
        (3, "a serving 1 =abc, b serving 2 =abc, c", "", "ab"),
    ] {
        let mut world = restored(rf);
        let rebuilt = recover(&mut world, stores, absent).unwrap();
        assert!(rebuilt.lost.is_empty(), "{stores}");
        assert_eq!(replicas(&world, 0), expected, "{stores}");
    }
}

#[test]
fn a_store_that_may_have_newer_records_must_be_surveyed() {
    for (rf, stores, missing) in [
        (1, "x serving 5", "a at a:1"),
        (1, "a fenced 1 >x", "x at x:1"),
        (1, "a retained 1 >x", "x at x:1"),
        (1, "a staged 1 >x", "x at x:1"),
        (1, "a fenced 1 >b, b absent 5 >x", "x at x:1"),
        (2, "a fenced 1 >x =ab, b serving 2 =ab", "x at x:1"),
        (2, "a serving 5 =ax, b", "x"),
    ] {
        assert_refused(
            assess(&restored(rf), stores, ""),
            &format!("no survey: {missing};"),
        );
    }
}

#[test]
fn slots_whose_newest_data_may_be_gone_need_a_confirmation() {
    for (rf, stores, absent, fate) in [
        (1, "a fenced 1 >x", "x", "outdated copy on a"),
        (1, "a fenced 1 >b, b", "", "outdated copy on a"),
        (
            1,
            "a retained 5 >x, b retained 3 >a, c staged",
            "x",
            "outdated copy on a",
        ),
        (1, "a absent 1 >x, b staged", "x", "incomplete copy on b"),
        (1, "b", "a", "empty on b"),
        (1, "a, b", "", "empty on a"),
        (2, "b serving 2 =ab", "a", "outdated copy on b"),
        (2, "a fenced 1 >b =ab", "b", "outdated copy on a"),
    ] {
        let mut world = restored(rf);
        let rebuilt = recover(&mut world, stores, absent).unwrap();
        let most = Spans::of((0..15).map(Slot));
        assert_refused(rebuilt.adopt(Some("checked"), &most), "slots 15;");
        assert!(
            rebuilt.losses[0].contains(fate),
            "{stores}: {:?}",
            rebuilt.losses
        );
        assert_eq!(owners(&world), fate[fate.len() - 1..].repeat(16));
        assert_eq!(
            rebuilt.adopt(None, &rebuilt.lost).is_ok(),
            absent.is_empty()
        );
    }
}

#[test]
fn outdated_or_contradictory_surveys_are_refused() {
    type Edit = fn(&mut Vec<Survey>);
    let cases: [(Edit, &str); 9] = [
        (|all| all.clear(), "has none"),
        (|all| all[0].token.generation.0 -= 1, "ran under token"),
        (|all| all.push(all[0].clone()), "appears twice"),
        (
            |all| all[1].address = all[0].address.clone(),
            "both surveyed at a:1",
        ),
        (|all| all[2].zone = None, "must state its zone"),
        (
            |all| all[0].records[0].slots.push(Slot(16)),
            "only 16 slots",
        ),
        (|all| all[0].records[0].slots.push(Slot(3)), "slot 3 twice"),
        (
            |all| all[0].records[0].replicas.clear(),
            "lists 0 replica(s)",
        ),
        (
            |all| all[1].records[0].replicas.reverse(),
            "under the same activation",
        ),
    ];
    let (world, stores) = (restored(2), "a serving 4 =ab, b serving 4 =ab, x");
    for (edit, expected) in cases {
        let mut all = surveys(&world, stores);
        edit(&mut all);
        assert_refused(rebuild(&world.state, &world.ring, &all, &[]), expected);
    }
    assert_refused(assess(&world, stores, "b"), "not absent");
    assert_refused(
        assess(&restored(1), "a serving, b serving", ""),
        "under the same activation",
    );
}

#[test]
fn a_ring_that_is_created_again_must_have_the_settings_that_the_records_imply() {
    let assess = |rf, stores, slots, absent| {
        let mut world = declared(rf);
        restore(&mut world);
        let mut all = surveys(&world, stores);
        all.pop();
        for survey in &mut all {
            survey.records[0].slots.truncate(slots);
        }
        rebuild(&world.state, &world.ring, &all, &nodes(absent))
    };
    let three = "a serving 4 =ab, b serving 4 =ab, c serving 1 =ca";
    assert_refused(
        assess(1, "a serving 1", 8, ""),
        "record 8 slots, but the ring has 16",
    );
    assert_refused(
        assess(3, three, 16, ""),
        "record 2 replica(s) per slot, but the ring has 3",
    );
    assert_refused(assess(1, three, 16, ""), "expected at most 1");
    assess(2, three, 16, "").unwrap();
    assess(3, "a serving 4 =ab, b serving 4 =ab", 16, "").unwrap();
    assert_eq!(assess(1, "a serving 1", 8, "b").unwrap().lost.count(), 8);
}

#[test]
fn an_adoption_fails_if_the_recovery_has_begun_again() {
    let mut world = restored(1);
    let rebuilt = assess(&world, "a serving 1", "").unwrap();
    let again = ExternalCommand::Recover {
        reason: "a newer token".to_owned(),
        generation: Generation(9_000),
    };
    world.propose(RingCommand::External(again)).unwrap();
    let part = rebuilt.adopt(None, &rebuilt.lost).unwrap().remove(0);
    assert_refused(world.propose(part), "begun again");
}

#[test]
fn a_recovery_drops_open_work_and_retains_other_copies() {
    let mut world = declared(1);
    import(&mut world, "0-7=a 8-11=b 12-15=c", 0).unwrap();
    let change = Change::Drain {
        node: nodes("c").remove(0),
    };
    world
        .propose(RingCommand::Change {
            change,
            expected_layout_epoch: None,
        })
        .unwrap();
    while world.leader_acts().is_some() {}
    assert!(ring(&world).transition.is_some());
    let name = world.ring.clone();
    world.prepare(|state| {
        let pins = &mut state.rings.get_mut(&name).unwrap().pins;
        pins.add(&nodes("a")[0], &Spans::of([Slot(0)]), PinKind::Owner);
    });
    restore(&mut world);
    let token = ring(&world).survey_token().unwrap();
    recover(
        &mut world,
        "a retained 1 >x, b absent 2 >x, x serving 9",
        "c",
    )
    .unwrap();

    let ring = ring(&world);
    let members = ring
        .members
        .values()
        .map(|member| format!("{} {}", member.node_id, member.state));
    assert_eq!(
        members.collect::<Vec<_>>(),
        ["a draining", "w active", "x active"]
    );
    assert!(ring.roster.keys().eq(&nodes("abdwx")));
    assert_eq!(ring.generation, token.generation);
    assert!(ring.paused.is_some() && ring.held.is_some());
    assert!(ring.transition.is_none() && ring.pins.is_empty());
    assert!(
        ring.changes
            .values()
            .all(|record| record.phase == ChangePhase::Aborted)
    );
    let tasks = ring
        .external
        .moves
        .values()
        .map(|slot_move| (slot_move.task, slot_move.slots.len()));
    assert!(tasks.eq([
        (Task::Activate, 0),
        (Task::Activate, 0),
        (Task::Activate, 16),
        (Task::Delete, 16)
    ]));
    assert_eq!(
        (ring.retained[0].node.as_str(), ring.retained[0].kept.len()),
        ("a", 16)
    );
}

#[test]
fn stores_that_were_never_activated_keep_the_map_and_its_check() {
    let mut world = declared(2);
    import(&mut world, "0-2=ba 3-15=cb", 0).unwrap();
    let before = ring(&world).slots.clone();
    for _ in 0..2 {
        restore(&mut world);
        assert!(
            recover(&mut world, "a, b, c, d", "")
                .unwrap()
                .lost
                .is_empty()
        );
        assert_eq!(ring(&world).slots, before);
        let origins = ring(&world)
            .external
            .moves
            .values()
            .map(|slot_move| slot_move.origin);
        assert!(origins.eq([Origin::Bootstrap; 4]));
    }
}

#[test]
fn the_stores_show_whether_a_ring_was_bootstrapped_after_the_backup() {
    let mut unused = declared(1);
    restore(&mut unused);
    let mut used = unused.clone();
    recover(&mut used, "x serving 1", "").unwrap();
    assert!(ring(&used).founded && replicas(&used, 0) == "x");
    recover(&mut unused, "a", "").unwrap();
    assert!(import(&mut unused, "0-15=b", 0).is_ok());
}
