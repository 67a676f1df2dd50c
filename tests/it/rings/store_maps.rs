//! Importing and recovering the map of an external ring, with stores that only answer surveys.

use std::fs;

use annulus_tests::{cluster::Cluster, command::CommandOutput};
use serde_json::{Value, json};

/// Prints the file that is named after the task's target.
const PROGRAM: &str =
    r#"cat "$(dirname "$0")/$(sed 's/.*"target":{"node":"\([a-z]*\)".*/\1/').json""#;

/// Runs a command in which `@NAME` is a file in the cluster's directory.
async fn expect(cluster: &Cluster, line: &str, code: i32, text: &str) -> CommandOutput {
    let directory = format!("{}/", cluster.dir().display());
    let args = Vec::from_iter(line.split(' ').map(|arg| arg.replace('@', &directory)));
    let ran = cluster
        .annulus(&Vec::from_iter(args.iter().map(String::as_str)))
        .await;
    let found = ran.stdout.contains(text) || ran.stderr.contains(text);
    assert!(ran.code == code && found, "expected {text:?}: {ran:#?}");
    ran
}

fn write(cluster: &Cluster, name: &str, text: impl ToString) {
    fs::write(cluster.dir().join(name), text.to_string()).expect("a writable directory");
}

async fn declare(cluster: &Cluster, ring: &str, seed: u64) {
    for line in [
        format!("ring create {ring} --external --slot-bits 4 --seed {seed}"),
        format!("node add {ring} a --address 127.0.0.1:1 --zone z1"),
        format!("node add {ring} b --address 127.0.0.1:2 --zone z2"),
    ] {
        expect(cluster, &line, 0, "").await;
    }
}

async fn imported() -> Cluster {
    let cluster = Cluster::start(crate::BINARY).await;
    declare(&cluster, "r", 0).await;
    write(&cluster, "map", "slots,node\n0-9,a\n10-11,b\n");
    expect(&cluster, "ring bootstrap r --map @map", 3, "ends in line 3").await;
    expect(
        &cluster,
        "ring bootstrap r --map @map",
        3,
        "--used-slots 12",
    )
    .await;
    expect(
        &cluster,
        "ring bootstrap r --map @map --used-slots 12",
        0,
        "2 of 16",
    )
    .await;
    cluster
}

async fn owners(cluster: &Cluster, ring: &str) -> String {
    let dump = expect(cluster, &format!("ring dump {ring} -o json"), 0, "")
        .await
        .json();
    let ranges = dump["ranges"].as_array().expect("ranges").iter();
    ranges
        .filter_map(|range| range["replicas"][0].as_str())
        .collect()
}

#[tokio::test]
#[ignore = "slow"]
async fn a_map_is_imported_from_csv_and_from_either_dump() {
    let cluster = imported().await;
    declare(&cluster, "seeded", 1).await;
    for format in ["table", "json"] {
        let dump = expect(&cluster, &format!("ring dump r -o {format}"), 0, "").await;
        write(&cluster, "dump", dump.stdout);
        expect(&cluster, "ring bootstrap seeded --map @dump", 3, "seed 1").await;
        declare(&cluster, format, 0).await;
        expect(
            &cluster,
            &format!("ring bootstrap {format} --map @dump"),
            0,
            "",
        )
        .await;
        assert_eq!(owners(&cluster, format).await, "aaaaaaaaaabbbbbb");
    }
    write(&cluster, "other", "0-15,b");
    for (line, code, text) in [
        ("ring bootstrap r --map @dump --if-needed", 0, "already"),
        (
            "ring bootstrap r --map @other --if-needed",
            3,
            "differs from line 1",
        ),
        ("ring bootstrap r --map @missing", 2, "cannot read"),
        ("ring create plain", 0, ""),
        ("ring bootstrap plain --map @map", 3, "NotExternal"),
        ("ring recover plain --begin", 3, "NotExternal"),
        ("ring recover r --begin", 0, "--no-mover"),
        ("ring recover r --adopt", 3, "surveys"),
        ("ring recover r --no-mover", 0, "no store was surveyed"),
        ("ring recover r --no-mover --adopt", 0, "the same map"),
    ] {
        expect(&cluster, line, code, text).await;
    }
    assert_eq!(owners(&cluster, "r").await, "aaaaaaaaaabbbbbb");
}

fn entry(slots: std::ops::Range<u32>, state: &str, counter: u64, to: Option<&str>) -> Value {
    json!({
        "slots": Vec::from_iter(slots),
        "state": state,
        "activation": {"generation": 1, "counter": counter},
        "to_node": to,
        "to_address": to.map(|_| "127.0.0.1:3"),
    })
}

#[tokio::test]
#[ignore = "slow"]
async fn a_recovery_finds_a_new_member_and_gives_up_a_lost_one() {
    let cluster = imported().await;
    let survey = "mover --ring r --exec sh --survey @members -- @program";
    let recover = |flags: &str| format!("ring recover r --surveys @surveys --absent b{flags}");
    write(&cluster, "program", PROGRAM);
    let entries = [
        entry(0..7, "serving", 1, None),
        entry(7..10, "fenced", 1, Some("c")),
    ];
    write(&cluster, "a.json", json!({"entries": entries}));
    write(
        &cluster,
        "c.json",
        json!({"entries": [entry(7..14, "serving", 9, None)]}),
    );
    write(&cluster, "members", "a,127.0.0.1:1\nb,127.0.0.1:2");
    expect(&cluster, survey, 3, "NotRecovering").await;
    expect(&cluster, "ring recover r --begin", 0, "127.0.0.1:2").await;
    expect(&cluster, survey, 1, "cannot survey b").await;

    write(&cluster, "members", "a,127.0.0.1:1");
    let partial = expect(&cluster, survey, 0, "c at 127.0.0.1:3").await;
    write(&cluster, "surveys", partial.stdout);
    expect(&cluster, &recover(""), 3, "c at 127.0.0.1:3").await;

    write(&cluster, "members", "a,127.0.0.1:1\nc,127.0.0.1:3,z3");
    write(
        &cluster,
        "surveys",
        expect(&cluster, survey, 0, "").await.stdout,
    );
    for (flags, code, text) in [
        ("", 0, "lost slots: 14-15"),
        ("", 0, "with --adopt --lost 14-15 --stopped REASON\n"),
        (" --adopt", 3, "StopUnconfirmed"),
        (" --adopt --stopped checked", 3, "slots 14-15"),
        (" --adopt --stopped checked --lost 14-15", 0, "is recovered"),
        (" --adopt --if-needed", 0, "not in recovery"),
    ] {
        expect(&cluster, &recover(flags), code, text).await;
    }
    assert_eq!(owners(&cluster, "r").await, "aaaaaaacccccccac");
    expect(&cluster, "audit -o json", 0, "slots 15 start empty on c").await;
}

#[tokio::test]
async fn a_ring_that_is_created_for_a_recovery_publishes_no_empty_map() {
    let cluster = Cluster::start(crate::BINARY).await;
    for (flags, code, text) in [
        ("--slot-bits 4", 2, "--hash-tags=false"),
        ("--slot-bits 5 --hash-tags", 0, "in recovery"),
    ] {
        let line = format!("ring create r --external --recover {flags}");
        expect(&cluster, &line, code, text).await;
    }
    expect(&cluster, "ring delete r --yes --force", 0, "").await;
    let create = "ring create r --external --recover --slot-bits 4 --hash-tags=false";
    expect(&cluster, create, 0, "in recovery").await;
    expect(&cluster, "lookup r key", 3, "recovery").await;
    write(&cluster, "program", PROGRAM);
    write(
        &cluster,
        "a.json",
        json!({"entries": [entry(0..16, "serving", 1, None)]}),
    );
    write(&cluster, "members", "a,127.0.0.1:1,z1");
    for line in crate::runbooks::procedure::commands("Recover an external ring", &[]) {
        let line = line
            .replace("shards", "r")
            .replace("./mover.py", "sh")
            .replace("members.csv", "@members -- @program")
            .replace("surveys.json", "@surveys");
        let (command, output) = line.split_once(" > @").unwrap_or((&line, "output"));
        write(
            &cluster,
            output,
            expect(&cluster, command, 0, "").await.stdout,
        );
    }
    assert_eq!(owners(&cluster, "r").await, "a".repeat(16));
}

#[tokio::test]
async fn a_survey_names_only_the_last_destination_of_a_slot() {
    let cluster = imported().await;
    write(&cluster, "program", PROGRAM);
    for (file, counter, to) in [("a.json", 1, "drained"), ("b.json", 9, "newest")] {
        write(
            &cluster,
            file,
            json!({"entries": [entry(0..16, "absent", counter, Some(to))]}),
        );
    }
    write(&cluster, "members", "a,127.0.0.1:1\nb,127.0.0.1:2");
    expect(&cluster, "ring recover r --begin", 0, "").await;
    let survey = "mover --ring r --exec sh --survey @members -- @program";
    let ran = expect(&cluster, survey, 0, "newest at").await;
    assert!(!ran.stderr.contains("drained"), "{ran:?}");
}

#[tokio::test]
async fn a_recovered_ring_needs_the_generation_in_reports_and_a_later_clock_in_restores() {
    let cluster = Cluster::start(crate::BINARY).await;
    // As a time, this generation is in the year 2096.
    let generation = 4_000_000_000_000_u64;
    let begin = format!("ring recover r --begin --generation {}", generation - 1);
    for line in [
        "ring create r --external --rf 2 --slot-bits 4",
        "node add r a --address 127.0.0.1:1 --zone z1",
        "node add r b --address 127.0.0.1:2 --zone z2",
        "ring bootstrap r",
        &begin,
        "ring recover r --no-mover --adopt",
        "backup save @backup",
    ] {
        expect(&cluster, line, 0, "").await;
    }
    let epoch = cluster.epoch("r").await;
    let promote = format!("node promote r b --from a --epoch {epoch}");
    expect(&cluster, &promote, 3, "needs --generation").await;
    let promote = format!("{promote} --generation {generation}");
    expect(&cluster, &promote, 0, "promoted").await;

    let restore = "backup restore @backup --data-dir @restored --id 9 --advertise 127.0.0.1:1";
    expect(&cluster, restore, 3, "behind the backup's").await;
    assert!(!cluster.dir().join("restored").exists());
    expect(
        &cluster,
        &format!("{restore} --ignore-clock"),
        0,
        "restored",
    )
    .await;
}
