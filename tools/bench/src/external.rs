//! What Annulus itself adds to the moves of an external ring: a join and a drain among 120 members, through
//! `annulus mover` and a program that moves no data.

use std::{
    fs,
    os::unix::fs::PermissionsExt as _,
    time::{Duration, Instant},
};

use annulus_client::Client;
use annulus_tests::{cluster::Cluster, process::Process, wait::until};
use tokio::{
    io::{AsyncBufReadExt as _, BufReader, Lines},
    net::unix::pipe,
    process::Command,
};

use crate::{
    cutover,
    report::{Goal, Report},
    timing::median,
};

const RING: &str = "shards";
const TIMEOUT: Duration = Duration::from_secs(300);
/// Passes each fence and activation to the benchmark through a named pipe, just before it exits.
const PROGRAM: &str = r#"#!/bin/sh
case $1 in fence | activate)
    read -r task
    case $task in *'"transition"'*)
        epoch=${task#*'"epoch":'}
        echo "$1 ${epoch%%,*}" >"$0.pipe"
    esac
esac
"#;

type Tasks = Lines<BufReader<pipe::Receiver>>;

pub fn measure(report: &mut Report, quick: bool) {
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    runtime.block_on(join_and_drain(report, if quick { 30 } else { 120 }));
}

async fn join_and_drain(report: &mut Report, members: u32) {
    let dir = tempfile::tempdir().expect("a directory");
    let cluster = cutover::start(dir.path()).await;
    run(
        &cluster,
        &format!("ring create {RING} --external --rf 3 --slot-bits 14"),
    )
    .await;
    for number in 1..=members {
        declare(&cluster, number).await;
    }
    run(&cluster, &format!("ring bootstrap {RING}")).await;
    declare(&cluster, members + 1).await;
    let (_mover, mut tasks) = start_mover(&cluster).await;
    let client = cluster.client(RING).await;
    for (kind, number) in [("join", members + 1), ("drain", 2)] {
        let (before, began) = (cluster.epoch(RING).await, Instant::now());
        cluster.change(kind, RING, &format!("db{number}")).await;
        let observed = tokio::time::timeout(TIMEOUT, observe(&client, before, &mut tasks)).await;
        let times = observed.expect("the change settles");
        let (name, took) = (format!("{members} members, {kind}"), began.elapsed());
        let moves = format!("{} moves", times.switches.len());
        report.row(
            format!("{name}: settled"),
            took.as_secs_f64(),
            "s",
            Goal::AtMost(30.0),
            moves,
        );
        let epochs = (cluster.epoch(RING).await - before) as f64;
        report.row(
            format!("{name}: epochs"),
            epochs,
            "epochs",
            Goal::AtMost(200.0),
            "",
        );
        for (what, all) in [
            ("client's switch", times.until_seen()),
            ("activation", times.until_activated()),
        ] {
            let note = format!(
                "median; at most {:.1}",
                all.iter().copied().fold(0.0, f64::max)
            );
            report.row(
                format!("{name}: finished fence to {what}"),
                median(all),
                "ms",
                Goal::None,
                note,
            );
        }
    }
}

async fn run(cluster: &Cluster, line: &str) {
    let _ = cluster
        .annulus(&Vec::from_iter(line.split(' ')))
        .await
        .done();
}

async fn declare(cluster: &Cluster, number: u32) {
    let zone = number % 3;
    run(
        cluster,
        &format!("node add {RING} db{number} --address db{number}.invalid:1 --zone z{zone}"),
    )
    .await;
}

/// Starts the daemon, and waits for the first activations.
async fn start_mover(cluster: &Cluster) -> (Process, Tasks) {
    let program = cluster.dir().join("program");
    fs::write(&program, PROGRAM).expect("a writable directory");
    fs::set_permissions(&program, fs::Permissions::from_mode(0o755)).expect("our own file");
    let path = program.with_extension("pipe");
    let made = Command::new("mkfifo").arg(&path).status().await;
    assert!(made.expect("mkfifo runs").success());
    // As a writer too, this process never reads the end of the pipe.
    let file = fs::File::options().read(true).write(true).open(path);
    let pipe = file
        .and_then(pipe::Receiver::from_file)
        .expect("a named pipe");
    let mut mover = Process::new(
        "mover",
        cluster.binary(),
        cluster.dir(),
        vec!["mover".to_owned(), "--probe-stores=false".to_owned()],
    );
    mover.set_option("--ring", RING);
    mover.set_option("--exec", &program.to_string_lossy());
    mover.set_option("--endpoints", &cluster.endpoints.join(","));
    mover.start();
    until(TIMEOUT, "the first activations", || async {
        let listed = cluster
            .annulus(&["move", "list", RING, "-o", "json"])
            .await
            .json();
        match listed["moves"].as_array().expect("a list").len() {
            0 => Ok(()),
            left => Err(format!("{left} left")),
        }
    })
    .await;
    (mover, BufReader::new(pipe).lines())
}

struct Switch {
    epoch: u64,
    fenced: Instant,
    activated: Instant,
}

#[derive(Default)]
struct Times {
    switches: Vec<Switch>,
    /// When the client began to route by each epoch.
    epochs: Vec<(u64, Instant)>,
}

impl Times {
    fn until_seen(&self) -> Vec<f64> {
        self.since_fences(|switch| {
            let seen = self.epochs.iter().find(|(epoch, _)| *epoch >= switch.epoch);
            seen.expect("the client saw the transition end").1
        })
    }

    fn until_activated(&self) -> Vec<f64> {
        self.since_fences(|switch| switch.activated)
    }

    /// The time from each fence to `end`, in ms.
    fn since_fences(&self, end: impl Fn(&Switch) -> Instant) -> Vec<f64> {
        let ms = |switch: &Switch| (end(switch) - switch.fenced).as_secs_f64() * 1e3;
        self.switches.iter().map(ms).collect()
    }
}

/// Runs until the transition that follows epoch `before` has ended. Only one move is fenced at a time.
async fn observe(client: &Client, before: u64, tasks: &mut Tasks) -> Times {
    let (mut times, mut epochs, mut fenced) = (Times::default(), client.epochs(), Instant::now());
    loop {
        tokio::select! {
            biased;
            line = tasks.next_line() => {
                let (line, now) = (line.ok().flatten().expect("an open pipe"), Instant::now());
                match line.strip_prefix("activate ") {
                    Some(epoch) => {
                        let epoch = epoch.parse().expect("a number");
                        times.switches.push(Switch { epoch, fenced, activated: now });
                    }
                    None => fenced = now,
                }
            }
            _ = epochs.changed() => {
                let lookup = client.current().expect("a snapshot");
                times.epochs.push((lookup.epoch().0, Instant::now()));
                let has_moved = lookup.epoch().0 > before && !times.switches.is_empty();
                if has_moved && lookup.snapshot().transition.is_none() {
                    return times;
                }
            }
        }
    }
}
