//! What `apply` would do to a ring, without a cluster.

use clap::Parser;

use super::*;
use crate::{
    commands::{Cli, Command, plan::syntax},
    exit::Kind,
    output::render::Render,
};

/// A durable ring with members n1 to n6 and registered nodes n7 to n9, in three zones.
fn status() -> v1::RingStatus {
    let node = |number: u32| v1::NodeStatus {
        node_id: format!("n{number}"),
        zone: format!("z{}", (number - 1) % 3 + 1),
        weight: 100,
        member: number <= 6,
        state: if number <= 6 {
            v1::MemberState::Active.into()
        } else {
            0
        },
        ..Default::default()
    };
    v1::RingStatus {
        layout: "slots".to_owned(),
        ring: "users".to_owned(),
        kind: "durable".to_owned(),
        hash: "xxh3-64".to_owned(),
        slot_bits: 14,
        rf: 3,
        w: 2,
        r: 2,
        founded: true,
        serve_when_isolated: true,
        soak_ms: 600_000,
        grace_ms: 86_400_000,
        suspect_ms: Some(5_000),
        down_ms: Some(10_000),
        auto_remove_ms: Some(0),
        nodes: (1..=9).map(node).collect(),
        ..Default::default()
    }
}

fn balancing() -> v1::BalanceStatus {
    v1::BalanceStatus {
        mode: v1::BalanceMode::On.into(),
        every_ms: 300_000,
        ..Default::default()
    }
}

/// A file with these settings, and members written as `n1` or `n1,weight=0`.
fn file(settings: &str, members: &str) -> RingFile {
    let entry = |member: &str| match member.split_once(',') {
        Some((node, keys)) => format!("{{ node = '{node}', {keys} }}"),
        None => format!("{{ node = '{member}' }}"),
    };
    let mut text = format!("ring = 'users'\n{settings}\n");
    if !members.is_empty() {
        text += &format!(
            "members = [{}]",
            render::commas(members.split(' ').map(entry))
        );
    }
    RingFile::parse(&text).expect("a valid file")
}

fn difference(settings: &str, members: &str, status: v1::RingStatus) -> Result<Difference> {
    compare(&file(settings, members), &status.into(), false)
}

fn changes(settings: &str, members: &str, status: v1::RingStatus) -> String {
    let found = difference(settings, members, status).expect("comparable");
    render::commas(found.changes.into_iter().map(|change| {
        let change = Some(change);
        syntax::show(&v1::PlannedChange { change })
    }))
}

fn needs(flags: &str, difference: &Difference) -> String {
    let line = format!("annulus apply -f ring.toml {flags}");
    let Command::Apply(args) = Cli::parse_from(line.split_whitespace()).command else {
        panic!("{line}")
    };
    missing_flags(&args, &args.accept.consent(), difference).join(" ")
}

#[test]
fn a_printed_ring_file_matches_its_ring() {
    let variants: [fn(&mut v1::RingStatus); 8] = [
        |_| {},
        |ring| ring.balance = Some(balancing()),
        |ring| ring.founded = false,
        |ring| (ring.layout, ring.tokens) = ("tokens".to_owned(), Some(64)),
        |ring| (ring.layout, ring.seed) = ("rendezvous".to_owned(), u64::MAX),
        |ring| {
            (ring.kind, ring.layout) = ("cache".to_owned(), "jump".to_owned());
            (ring.rf, ring.w, ring.r, ring.soak_ms) = (1, 1, 1, 0);
            ring.serve_when_isolated = false;
            ring.warm_up = Some(v1::WarmUp {
                limit_ms: Some(1_500),
                hit_ratio_permille: 900,
            });
        },
        |ring| {
            (ring.w, ring.r, ring.nodes[0].weight) = (1, 1, 0);
            (ring.safety_window_ms, ring.auto_remove_ms) = (Some(5_000), Some(3_600_000));
        },
        |ring| (ring.suspect_ms, ring.down_ms, ring.auto_remove_ms) = (None, None, None),
    ];
    for vary in variants {
        let mut status = status();
        vary(&mut status);
        let ring = Projection::from(status);
        let printed = RingFile::of(&"users".parse().expect("a name"), &ring);
        let mut text = Vec::new();
        printed.table(&mut text).expect("memory");
        let read = RingFile::parse(&String::from_utf8(text).expect("text")).expect("valid");
        assert_eq!(read, printed);
        let found = compare(&read, &ring, false).expect("comparable");
        assert!(
            found.lines.is_empty() && found.changes.is_empty(),
            "{found:?}"
        );
        assert_eq!(needs("", &found), "");
    }
}

#[test]
fn an_exclusive_ring_is_a_cache_with_one_replica_and_a_safety_window() {
    let settings = "exclusive = true\nauto_remove = '5s'";
    let (request, _) = creation(&file(settings, ""), false).expect("valid");
    assert!(request.exclusive);
    assert_eq!((request.kind.as_str(), request.rf), ("cache", 1));
    assert_eq!(request.safety_window_ms, Some(10_000));

    let ring = v1::RingStatus {
        kind: request.kind,
        exclusive: true,
        rf: 1,
        w: 1,
        r: 1,
        ..status()
    };
    let found = difference("auto_remove = '1s'", "", ring.clone()).expect("comparable");
    assert_eq!(found.lines.len(), 1);
    for (settings, expected) in [
        ("auto_remove = '500ms'", "at least 1s"),
        ("exclusive = false", "keeps this setting"),
        ("slot_bits = 15", "keeps this setting"),
        ("rf = 2", "keeps this setting"),
    ] {
        let failure = difference(settings, "", ring.clone()).expect_err(settings);
        assert!(failure.to_string().contains(expected), "{failure}");
    }
}

#[test]
fn turning_on_a_removal_that_loses_state_needs_a_confirmation() {
    for (kind, rf, founded, before_ms, after, expected) in [
        ("cache", 1, true, 0, "1h", "--accept"),
        ("cache", 1, true, 5_000, "1h", ""),
        ("cache", 1, true, 5_000, "off", ""),
        ("cache", 1, false, 0, "1h", "--accept"),
        ("cache", 2, true, 0, "1h", ""),
        ("durable", 1, true, 0, "1h", ""),
    ] {
        let ring = v1::RingStatus {
            kind: kind.to_owned(),
            rf,
            w: rf,
            r: 1,
            founded,
            auto_remove_ms: Some(before_ms),
            ..status()
        };
        let found = difference(&format!("auto_remove = '{after}'"), "", ring).expect("comparable");
        assert_eq!(needs("", &found), expected, "{found:?}");
        assert_eq!(needs("--accept", &found), "");
        assert!(
            found
                .risks
                .descriptions()
                .iter()
                .all(|risk| risk.contains("lose their state"))
        );
    }
}

#[test]
fn two_risks_need_their_names() {
    let ring = v1::RingStatus {
        kind: "cache".to_owned(),
        auto_remove_ms: Some(0),
        ..status()
    };
    let found = difference("rf = 1\nauto_remove = '1h'", "", ring).expect("comparable");
    let both = "--accept=fewer-replicas,auto-remove";
    for flags in ["", "--accept", "--accept=auto-remove"] {
        assert_eq!(needs(flags, &found), both);
    }
    assert_eq!(needs(both, &found), "");
}

#[test]
fn a_new_cache_has_a_warm_up_unless_its_file_turns_it_off() {
    for (settings, warm_up_ms) in [
        ("kind = 'cache'", Some(86_400_000)),
        ("kind = 'cache'\nwarm_up = 'off'", None),
        ("", None),
    ] {
        let (request, _) = creation(&file(settings, ""), false).expect("valid");
        assert_eq!(
            request.warm_up.map(|warm_up| warm_up.limit_ms()),
            warm_up_ms
        );
    }
}

#[test]
fn a_new_redis_ring_cannot_promise_to_stop_when_isolated() {
    let file = file("redis = true\nstop_when_isolated = true", "");
    assert!(creation(&file, false).is_err());
}

#[test]
fn the_redis_key_stands_for_the_settings_that_the_file_omits() {
    for (more, rf, warm_up_ms, removal) in [
        ("", 1, Some(600_000), None),
        ("rf = 2", 2, Some(600_000), Some(Limit(Some(5_000)))),
        (
            "rf = 2\nwarm_up = 'off'\nauto_remove = 'off'",
            2,
            None,
            None,
        ),
    ] {
        let file = file(&format!("redis = true\n{more}"), "");
        let (request, found) = creation(&file, false).expect("valid");
        assert!(request.hash_tags());
        assert_eq!((request.kind.as_str(), request.rf), ("cache", rf));
        assert_eq!(
            request.warm_up.map(|warm_up| warm_up.limit_ms()),
            warm_up_ms
        );
        assert_eq!(found.times.auto_remove, removal);
    }
}

#[test]
fn the_redis_key_changes_no_omitted_setting_of_an_existing_ring() {
    let ring = v1::RingStatus {
        kind: "cache".to_owned(),
        hash_tags: true,
        ..status()
    };
    let found = difference("redis = true", "", ring).expect("comparable");
    assert_eq!((found.warm_up, found.times.auto_remove), (None, None));
    assert!(found.risks.risks().is_empty());
}

#[test]
fn a_file_changes_a_caches_warm_up() {
    let cache = v1::RingStatus {
        kind: "cache".to_owned(),
        warm_up: Some(v1::WarmUp {
            limit_ms: Some(1_000),
            hit_ratio_permille: 900,
        }),
        ..status()
    };
    for (settings, expected) in [
        ("warm_up = '1s'", None),
        ("warm_up = '2s'", Some((Limit(Some(2_000)), 900))),
        ("hit_ratio = 0", Some((Limit(Some(1_000)), 0))),
        ("warm_up = 'off'", Some((Limit(None), 0))),
    ] {
        let found = difference(settings, "", cache.clone()).expect(settings);
        assert_eq!(found.warm_up, expected);
    }
    for (settings, ring, expected) in [
        ("warm_up = '1s'", &status(), "only to cache rings"),
        ("warm_up = 'off'\nhit_ratio = 900", &cache, "needs warm_up"),
        ("hit_ratio = 1001", &cache, "at most 1000"),
    ] {
        let failure = difference(settings, "", ring.clone()).expect_err(settings);
        assert!(failure.to_string().contains(expected), "{failure}");
    }
}

#[test]
fn omitted_settings_and_members_are_left_alone() {
    let found = difference("grace = '7d'", "", status()).expect("comparable");
    let expected = Times {
        grace: Some(file::Time(7 * 86_400_000)),
        ..Times::default()
    };
    assert_eq!(found.times, expected);
    assert_eq!((found.lines.len(), found.changes.len()), (1, 0));
}

#[test]
fn a_file_balances_by_size_only_a_cache_with_one_replica() {
    let settings = "kind = 'cache'\nwarm_up = '1m'\nbalance = 'on'\nbalance_by = 'bytes'";
    let create = |rf: u8| creation(&file(&format!("{settings}\nrf = {rf}"), ""), false);
    let (_, created) = create(1).expect("valid");
    assert_eq!(created.balance_by, Some(Measure::Bytes));
    assert!(create(3).is_err());
}

#[test]
fn a_file_sets_the_balancers_mode_and_round_and_keeps_the_one_it_omits() {
    for (settings, balance, expected) in [
        ("balance = 'off'\nbalance_every = '1m'", None, None),
        ("balance = 'on'", None, Some((Mode::On, 60_000))),
        ("balance = 'on'", Some(balancing()), None),
        (
            "balance = 'off'",
            Some(balancing()),
            Some((Mode::Off, 300_000)),
        ),
        (
            "balance_every = '2s'",
            Some(balancing()),
            Some((Mode::On, 2_000)),
        ),
    ] {
        let ring = v1::RingStatus {
            balance,
            ..status()
        };
        let found = difference(settings, "", ring).expect(settings);
        assert_eq!(found.balance, expected.map(|(mode, ms)| (mode, Time(ms))));
    }
    let exclusive = file("exclusive = true\nbalance = 'suggest'", "");
    let (_, created) = creation(&exclusive, false).expect("valid");
    assert_eq!(created.balance, Some((Mode::Suggest, Time(60_000))));
}

#[test]
fn changes_are_ordered_so_that_each_is_valid_after_the_earlier_ones() {
    let members = "n1,weight=0 n2,weight=50 n3,zone='z1' n4 n7,weight=200 n8 n9";
    assert_eq!(
        changes("rf = 5\nlayout = 'tokens'", members, status()),
        "layout tokens=256, join n7, join n8, join n9, weight n2=50, zone n3=z1, \
         replication 5/3/3, weight n1=0, drain n6, drain n5, weight n7=200"
    );
    assert_eq!(
        changes("rf = 1\nlayout = 'jump'", "", status()),
        "replication 1/1/1, layout jump"
    );
}

#[test]
fn a_member_loses_its_slots_only_if_the_command_line_names_it() {
    let found = difference("", "n1 n2 n3 n4,weight=0", status()).expect("comparable");
    assert_eq!(needs("--accept", &found), "--allow-drain n4,n5,n6");
    assert_eq!(needs("--allow-drain n5,n1", &found), "--allow-drain n4,n6");
    assert_eq!(needs("--allow-drain n4,n5 --allow-drain n6", &found), "");
}

#[test]
fn a_lower_rf_unsafe_quorums_and_a_lone_node_in_a_new_zone_need_accept() {
    for settings in ["rf = 2", "w = 1", "r = 1"] {
        let found = difference(settings, "", status()).expect(settings);
        assert_eq!(needs("", &found), "--accept", "{settings}");
        assert_eq!(needs("--accept", &found), "");
    }
    let mut two_zones = status();
    two_zones.nodes.retain(|node| node.zone != "z3");
    for node in two_zones.nodes.iter_mut().filter(|node| !node.member) {
        node.zone = "z3".to_owned();
    }
    for (members, flags) in [("n1 n2 n4 n5 n7", "--accept"), ("n1 n2 n4 n5 n7 n8", "")] {
        let found = difference("", members, two_zones.clone()).expect(members);
        assert_eq!(needs("", &found), flags, "{members}");
    }
    let (_, created) = creation(&file("", "n1 n2"), false).expect("valid");
    assert_eq!(needs("", &created), "--accept");
}

#[test]
fn open_changes_and_drained_members_are_not_requested_again() {
    let open = |kind: &str, node: &str| v1::ChangeStatus {
        kind: kind.to_owned(),
        node: node.to_owned(),
        state: v1::ChangeState::Queued.into(),
        ..Default::default()
    };
    let mut busy = status();
    busy.changes = vec![open("join", "n7"), open("drain", "n1")];
    busy.nodes[1].state = v1::MemberState::Draining.into();
    assert_eq!(changes("", "n3 n4 n5 n6 n7 n8", busy.clone()), "join n8");
    let relisted = difference("", "n2 n3 n4 n5 n6 n7", busy.clone()).expect_err("n2 is leaving");
    assert_eq!(relisted.reason.as_deref(), Some("AlreadyDraining"));

    let mut next = Projection::from(busy.clone()).next;
    (next.rf, next.w, next.r, next.members[0].weight) = (5, 3, 3, 200);
    busy.projected = Some(next);
    assert_eq!(changes("rf = 5", "n3,weight=200 n4 n5 n6 n7", busy), "");
}

#[test]
fn a_file_that_cannot_be_applied_is_rejected_with_a_next_step() {
    for (settings, members, kind, expected) in [
        ("kind = 'cache'", "", Kind::Refused, "fixed when"),
        ("seed = 7", "", Kind::Refused, "convert RING --seed 7"),
        ("slot_bits = 15", "", Kind::Refused, "--double"),
        ("tokens = 8", "", Kind::Usage, "slots layout has none"),
        ("balance = 'on'\nrf = 1", "", Kind::Refused, "rf above 1"),
        (
            "balance = 'on'\nlayout = 'tokens'",
            "",
            Kind::Refused,
            "slots layout, not tokens",
        ),
        ("rf = 8", "", Kind::Usage, "rf must be 1 to 7"),
        ("suspect_after = '1m'", "", Kind::Usage, "down_after is 10s"),
        ("auto_remove = '1m'", "", Kind::Usage, "at least 10m"),
        ("", "n1 n2 n3 n4 n5 nn6", Kind::Refused, "did you mean n6?"),
        ("", "n7,zone='z2'", Kind::Refused, "registered in zone z1"),
    ] {
        let failure = difference(settings, members, status()).expect_err(expected);
        assert_eq!(failure.kind(), kind, "{failure}");
        assert!(failure.to_string().contains(expected), "{failure}");
    }
}

#[test]
fn self_service_is_printed_and_compared() {
    for (found, wanted, expected) in [
        (Some(true), true, None),
        (Some(true), false, Some(false)),
        (Some(false), true, Some(true)),
        // An external ring has no such setting.
        (None, false, None),
        (None, true, Some(true)),
    ] {
        let mut ring = status();
        ring.self_service = found;
        let printed = RingFile::of(&"users".parse().expect("a name"), &ring.clone().into());
        assert_eq!(printed.self_service, found);
        let found = difference(&format!("self_service = {wanted}"), "", ring).expect("comparable");
        assert_eq!(found.self_service, expected);
    }
}

#[test]
fn a_missing_ring_that_resembles_another_is_not_created() {
    let check = |name: &str, members: &str| {
        let mut file = file("", members);
        file.ring = name.parse().expect("a name");
        misspelling(&file, &[status()])
    };
    for (name, members) in [("usres", "a"), ("accounts", "n1")] {
        let failure = check(name, members).expect(name);
        assert!(failure.contains("did you mean users?"), "{failure}");
    }
    let shared = check("accounts", "n1").expect("n1");
    assert!(shared.contains("has a node named n1"), "{shared}");
    assert!(check("accounts", "a").is_none());
}

#[test]
fn a_file_with_the_new_seed_matches_only_after_the_repartition() {
    let mut status = status();
    let target = v1::Repartition {
        hash: status.hash.clone(),
        seed: 7,
        ..Default::default()
    };
    status.repartition = Some(v1::RepartitionStatus {
        target: Some(target),
        ..Default::default()
    });
    let ring = Projection::from(status);
    let Command::Apply(args) = Cli::parse_from(["annulus", "apply", "-f", "ring.toml"]).command
    else {
        panic!("apply")
    };
    for (settings, expected) in [
        ("seed = 7", "after its repartition"),
        ("", "matches the file"),
    ] {
        let file = file(settings, "");
        let found = compare(&file, &ring, false).expect("comparable");
        let mut text = Vec::new();
        let report = preview(&args, &file, found, Some(&ring));
        report.table(&mut text).expect("memory");
        let text = String::from_utf8(text).expect("text");
        assert!(text.contains(expected), "{text}");
    }
}

#[test]
fn a_file_that_does_not_suit_an_external_ring_is_refused_with_the_reason() {
    let mut external = status();
    external.external = Some(v1::ExternalStatus::default());
    for node in &mut external.nodes {
        node.endpoint = format!("{}:1", node.node_id);
    }
    for (settings, members, expected) in [
        ("", "n1,address='other:1'", "does not change an address"),
        ("", "n7,address='other:1'", "does not change an address"),
        ("", "new,zone='z1'", "needs an address and a zone"),
        (
            "",
            "new,zone='z1',address='n2:1'",
            "would share the address",
        ),
        ("rf = 2", "", "does not change rf"),
        ("external = false", "", "does not change external"),
        ("down_after = '20s'", "", "sets down_after"),
    ] {
        let failure = difference(settings, members, external.clone()).expect_err(expected);
        assert!(failure.to_string().contains(expected), "{failure}");
    }
    let failure = difference("", "n1,address='n1:1'", status()).expect_err("a ring of agents");
    assert!(failure.to_string().contains("not external"), "{failure}");
}
