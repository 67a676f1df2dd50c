//! The latency from a commit to all watchers, and its cost to three servers.
//!
//! The servers are separate processes on loopback. They share the machine with 1,000 or 10,000 watchers,
//! each with its own connection. These watchers only count bytes ([`crate::reader`]), because real ones
//! would verify and compile snapshots on their own machines. A few real clients measure that cost in the
//! next push. Timing starts at the response to the admin request, or at the first arrival if that is
//! earlier.
//!
//! The same run measures two baselines: a minimal server ([`crate::floor`]) and, if it is installed, etcd
//! with a value of the same size ([`crate::etcd`]).

use std::time::{Duration, Instant};

use annulus_client::Client;
use annulus_proto::{
    MAX_MESSAGE_BYTES,
    v1::{self, watch_client::WatchClient, watch_event::Event},
};
use annulus_security::Mode;
use annulus_tests::{
    cluster::{Cluster, Setup},
    pki,
    process::Process,
};
use tonic::{Streaming, transport::Channel};

use crate::{
    crowd::{Clock, Crowd, Kind, Memory, Push, SETTLE_TIME, channel},
    etcd, floor,
    moving::ANNULUS,
    reader::Call,
    report::{Goal, Report},
    stand_ins::{self, Agent},
};

const SERVERS: usize = 3;
/// Each push is repeated this many times and the median is reported, because shared machines are noisy.
const ROUNDS: usize = 3;
/// The number of real clients, which are timed in a separate push.
const CLIENTS: usize = 2;
/// The goals for time and memory as fractions of etcd's, when both use TLS.
const TLS_GOALS: (f64, f64) = (0.7, 0.4);

/// Ring parameters that give a snapshot of about the named size.
#[derive(Clone, Copy, PartialEq)]
struct Size {
    name: &'static str,
    nodes: usize,
    slot_bits: u32,
}

const SMALL: Size = Size {
    name: "2 KB",
    nodes: 8,
    slot_bits: 10,
};
const LARGE: Size = Size {
    name: "250 KB",
    nodes: 150,
    slot_bits: 16,
};

pub fn measure(report: &mut Report, quick: bool) {
    measure_all(report, quick, false);
}

/// The same pushes with mutual TLS for watchers and Raft, in Annulus and in etcd.
pub fn measure_tls(report: &mut Report, quick: bool) {
    measure_all(report, quick, true);
}

fn measure_all(report: &mut Report, quick: bool, secure: bool) {
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    runtime.block_on(async {
        for &readers in &[1_000, 10_000][..if quick { 1 } else { 2 }] {
            for (size, share) in [(SMALL, 0.7), (LARGE, 0.5)] {
                if !report.wants(&format!("{} to {readers}", size.name)) {
                    continue;
                }
                let whole = pushes(report, readers, size, true, secure).await;
                let mut theirs = Vec::new();
                for _ in 0..ROUNDS {
                    theirs.extend(etcd::push(readers, whole.1.spread.bytes, secure).await);
                }
                let etcd = median_by(theirs, |push| push.spread.all);
                let goals = |time| if secure { TLS_GOALS } else { (time, 0.2) };
                compare(report, whole, etcd, goals(share));
                if size == LARGE {
                    let join = pushes(report, readers, size, false, secure).await;
                    compare(report, join, etcd, goals(0.06));
                }
            }
        }
    });
    if !etcd::is_installed() {
        eprintln!("etcd is not on the PATH: nothing was compared with it");
    }
}

/// Reports time and memory relative to etcd, which always pushes full values.
fn compare(
    report: &mut Report,
    (label, ours): (String, Push),
    etcd: Option<Push>,
    (time_goal, memory_goal): (f64, f64),
) {
    let Some(etcd) = etcd else { return };
    let time = ours.spread.all / etcd.spread.all;
    let note = format!("etcd: {:.1} ms to all", etcd.spread.all);
    let name = format!("{label}, of etcd's time");
    report.row(name, time, "x", Goal::AtMost(time_goal), note);
    let memory = ours.kib_per_watcher / etcd.kib_per_watcher;
    let note = format!(
        "etcd: {:.0} KiB a watcher, {:.2} x in the push",
        etcd.kib_per_watcher, etcd.peak
    );
    let name = format!("{label}, of etcd's memory");
    report.row(name, memory, "x", Goal::AtMost(memory_goal), note);
}

fn request(whole: bool) -> v1::WatchRequest {
    v1::WatchRequest {
        ring: stand_ins::RING.to_owned(),
        watcher: "bench".to_owned(),
        whole,
        // A burst of 10,000 connections can briefly cost the cluster its leader, so wait that out.
        patient: true,
        ..v1::WatchRequest::default()
    }
}

/// Returns the watch call. `whole` requests full snapshots instead of deltas.
pub fn call(whole: bool) -> Call {
    Call::new("/annulus.v1.Watch/Watch", &request(whole))
}

async fn events(channel: Channel, whole: bool) -> Streaming<v1::WatchEvent> {
    let mut client = WatchClient::new(channel).max_decoding_message_size(MAX_MESSAGE_BYTES);
    let answer = client.watch(request(whole)).await;
    answer.expect("a stream").into_inner()
}

/// Returns the next snapshot or delta, skipping other messages.
async fn next(events: &mut Streaming<v1::WatchEvent>) -> v1::WatchEvent {
    loop {
        let event = events.message().await.expect("the server lives");
        let event = event.expect("the stream goes on");
        if let Some(Event::Full(_) | Event::Delta(_)) = event.event {
            return event;
        }
    }
}

/// Returns the median element by the given key.
fn median_by<T>(mut all: Vec<T>, by: impl Fn(&T) -> f64) -> Option<T> {
    all.sort_by(|one, other| by(one).total_cmp(&by(other)));
    let at = all.len() / 2;
    all.into_iter().nth(at)
}

/// The measurements of one push.
struct Pushed {
    push: Push,
    resting_mib: u64,
    /// The servers' CPU time, in seconds.
    spent: f64,
    /// The time until the real clients routed by the next epoch.
    swap: Duration,
    /// The previous message and the pushed one.
    messages: [v1::WatchEvent; 2],
}

/// Repeats a push, alternating with the minimal server's push of the same messages, and reports medians.
async fn pushes(
    report: &mut Report,
    readers: usize,
    size: Size,
    whole: bool,
    secure: bool,
) -> (String, Push) {
    let (mut ours, mut floors) = (Vec::new(), Vec::new());
    for _ in 0..ROUNDS {
        let pushed = push(readers, size, whole, secure).await;
        // The minimal server does not support TLS.
        if !secure {
            floors.push(floor::push(SERVERS, readers, pushed.messages.clone()).await);
        }
        ours.push(pushed);
    }
    let ours = median_by(ours, |one| one.push.spread.all).expect("some rounds");
    let (push, seen) = (ours.push, ours.push.spread);
    let what = if whole { "whole" } else { "a join as a delta" };
    let group = if secure { "watch-tls" } else { "watch" };
    let label = format!("{group}: {} to {readers}, {what}", size.name);
    let note = format!(
        "50 % {:.1}, 99 % {:.1}; {} bytes each",
        seen.half, seen.most, seen.bytes[1]
    );
    report.row(label.clone(), seen.all, "ms", Goal::None, note);
    if let Some(floor) = median_by(floors, |one| one.all) {
        let note = format!("floor: 50 % {:.1}, all {:.1} ms", floor.half, floor.all);
        let name = format!("{label}, of the floor's time");
        report.row(name, seen.all / floor.all, "x", Goal::AtMost(1.2), note);
    }
    let swap = ours.swap.as_secs_f64() * 1e3;
    let note = format!("the last of {CLIENTS} real clients, in the next push");
    report.row(format!("{label}, swapped"), swap, "ms", Goal::None, note);
    let name = format!("{label}, CPU of servers");
    report.row(name, ours.spent, "s", Goal::None, "");
    let plaintext_goal = |most| {
        if secure {
            Goal::None
        } else {
            Goal::AtMost(most)
        }
    };
    let name = format!("{label}, memory a watcher");
    report.row(name, push.kib_per_watcher, "KiB", plaintext_goal(28.0), "");
    let name = format!("{label}, memory in the push / at rest");
    let note = format!("{} MiB at rest", ours.resting_mib);
    report.row(name, push.peak, "x", plaintext_goal(1.1), note);
    (label, push)
}

/// Measures the push of one epoch, caused by a join, as a full snapshot or as a delta.
async fn push(readers: usize, size: Size, whole: bool, secure: bool) -> Pushed {
    let names = tempfile::tempdir().expect("a directory");
    let binary = names.path().join(ANNULUS);
    let this = crate::moving::measured_binary();
    std::os::unix::fs::symlink(this, &binary).expect("a link to the binary");
    let setup = Setup {
        // Delay the join's next step, so that it does not overlap this measurement.
        config: "[limits]\nepoch_interval_ms = 5000\n".to_owned(),
        // `Prefer` lets the fake nodes and the admin client use plaintext, and checks TLS clients as
        // strictly as `Require`.
        tls: secure.then_some(Mode::Prefer),
        ..Setup::default()
    };
    let cluster = Cluster::start_with(binary.to_str().expect("a UTF-8 path"), setup).await;
    let leader = &cluster.endpoints[cluster.leader().await];
    let mut admin = stand_ins::admin(leader);
    let create = v1::CreateRingRequest {
        slot_bits: size.slot_bits,
        ..stand_ins::create(stand_ins::RING)
    };
    admin.create_ring(create).await.expect("created");
    let names: Vec<String> = (0..=size.nodes).map(|at| format!("n{at}")).collect();
    let mut agents = Vec::new();
    for (at, name) in names.iter().enumerate() {
        let mut hello = stand_ins::hello(name);
        hello.zone = format!("z{}", at % 3);
        agents.push(Agent::start_at(leader.clone(), hello));
    }
    for agent in &agents {
        agent.welcomed().await;
    }
    let (joiner, founders) = names.split_last().expect("there are some");
    let founders: Vec<&str> = founders.iter().map(String::as_str).collect();
    let found = stand_ins::found(&founders);
    admin.found_ring(found).await.expect("founded");
    let founded = stand_ins::epoch(&admin).await;
    for agent in &agents[..size.nodes] {
        agent.sees(founded).await;
    }

    let tls = secure.then(|| cluster.pki().tls(pki::CLIENT));
    let kind = if whole { Kind::Whole } else { Kind::Deltas };
    // Connect one watcher per server first, so that the memory baseline includes state shared by streams.
    let _first = Crowd::gather(kind, &cluster.endpoints, SERVERS, tls.as_ref()).await;
    let mut witness = events(channel(&cluster.endpoints[0]), whole).await;
    let before = next(&mut witness).await;
    let mut memory = Memory::of(cluster.servers.iter().map(Process::pid).collect());
    let mut crowd = Crowd::gather(kind, &cluster.endpoints, readers, tls.as_ref()).await;
    let plan = admin.make_plan(stand_ins::plan_of_join(joiner)).await;
    let plan = plan.expect("a plan").into_inner().plan_id;
    tokio::time::sleep(SETTLE_TIME).await;
    memory.record_idle();
    // Disconnect the agents well before the push, because their larger updates would distort it.
    agents.clear();
    tokio::time::sleep(SETTLE_TIME).await;
    let cpu = cpu(&cluster.servers);
    let committed = admin.commit_plan(stand_ins::plan(plan)).await;
    let clock = Clock::start();
    let change = committed.expect("it is what it was").into_inner().change_id;
    let seen = clock.spread(crowd.next().await);
    let spent = (self::cpu(&cluster.servers) - cpu).as_secs_f64();
    let push = Push {
        spread: seen,
        kib_per_watcher: memory.per_watcher(readers),
        peak: memory.peak(),
    };
    let messages = [before, next(&mut witness).await];
    // Time real clients in a separate push, because verifying and compiling would compete for CPU.
    let mut clients = Vec::new();
    for _ in 0..CLIENTS {
        clients.push(cluster.client(stand_ins::RING).await);
    }
    let aborted = admin.abort_change(stand_ins::abort(change)).await;
    let answered = Instant::now();
    let epoch = aborted.expect("it only began").into_inner().epoch;
    let swap = swapped(clients, epoch).await.duration_since(answered);
    Pushed {
        push,
        resting_mib: memory.resting_mib(),
        spent,
        swap,
        messages,
    }
}

/// Returns the time at which all clients route by `epoch`.
async fn swapped(clients: Vec<Client>, epoch: u64) -> Instant {
    for client in clients {
        let mut epochs = client.epochs();
        let there = epochs.wait_for(|held| held.is_some_and(|held| held.epoch.0 >= epoch));
        there.await.expect("the client lives");
    }
    Instant::now()
}

fn cpu(servers: &[Process]) -> Duration {
    servers.iter().map(Process::cpu_time).sum()
}
