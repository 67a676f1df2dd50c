//! A join against a plain stream into the same storage, and the pauses of a drain under writes.

use std::{
    collections::BTreeMap,
    fs,
    io::{BufReader, BufWriter, Read as _, Write as _},
    net::{TcpListener, TcpStream},
    ops::ControlFlow,
    path::Path,
    sync::{Arc, Mutex},
    thread,
    time::{Duration, Instant},
};

use annulus_client::{AdminClient, Dial, ring::HashName};
use annulus_counter::{node::Disk, ops::Ops, subscriber::Counters};
use annulus_shard::{
    Bytes, Change, ShardMover, Slot, Storage as _,
    mover::{Config, Mover, Output, Perform, Task, TaskError, TaskKind},
};
use annulus_tests::{cluster::Cluster, ports, process::Process, wait::until};
use tokio::task::JoinSet;

use super::{NODE, RING};
use crate::{
    cutover,
    report::{Goal, Report},
    setup,
    timing::median,
};

const SLOTS: u32 = 256;
const KEY_BYTES: usize = 16;
const VALUE_BYTES: usize = 984;
/// As many as a move stores with one sync.
const ROWS_PER_BATCH: usize = 986;
/// The example's cache.
const CACHE_MB: f64 = 33.6;

/// Times each move from the start of its fence to the end of its activation, which contains its pause.
struct Timed {
    mover: ShardMover,
    fenced: Mutex<BTreeMap<u64, Instant>>,
    pauses: Arc<Mutex<Vec<f64>>>,
}

impl Perform for Timed {
    async fn perform(&self, task: &Task) -> Result<Output, TaskError> {
        if task.kind == TaskKind::Fence {
            self.fenced
                .lock()
                .expect("no panic")
                .insert(task.move_id, Instant::now());
        }
        let output = self.mover.perform(task).await?;
        if task.kind == TaskKind::Activate
            && let Some(began) = self.fenced.lock().expect("no panic").remove(&task.move_id)
        {
            self.pauses
                .lock()
                .expect("no panic")
                .push(began.elapsed().as_secs_f64() * 1e3);
        }
        Ok(output)
    }
}

pub(super) async fn measure(report: &mut Report, quick: bool) {
    let large = if quick { 100 } else { 1_000 };
    let small_pause = join_and_drain(report, large / 10, true).await;
    let pause = join_and_drain(report, large, true).await;
    let name = "move: median pause with ten times the data";
    report.row(name, pause / small_pause, "x", Goal::AtMost(2.0), "");
    for megabytes in [large / 10, large] {
        join_and_drain(report, megabytes, false).await;
    }
}

/// Moves `megabytes` to a second node and back. Returns the median pause in ms.
async fn join_and_drain(report: &mut Report, megabytes: usize, trusts_keys: bool) -> f64 {
    let case = format!(
        "move {megabytes} MB{}",
        if trusts_keys { "" } else { ", compared" }
    );
    // The comparison reads the slots once more, in the pause.
    let goal_if_trusted = |limit| match trusts_keys {
        true => Goal::AtMost(limit),
        false => Goal::None,
    };
    let dir = tempfile::tempdir().expect("a directory");
    let source = dir.path().join("n1");
    fill(&source, 2 * megabytes);
    let stream = stream_half(&source, &dir.path().join("stream")).as_secs_f64();

    let cluster = cutover::start(dir.path()).await;
    let nodes = ["n1", "n2"].map(|name| start_node(&cluster, dir.path(), name, trusts_keys));
    let admin = AdminClient::new(&cluster.endpoints).expect("valid endpoints");
    let (pauses, mut tasks) = (Arc::new(Mutex::new(Vec::new())), JoinSet::new());
    let timed = Timed {
        mover: ShardMover::new(Dial::default()),
        fenced: Mutex::default(),
        pauses: pauses.clone(),
    };
    let config = Config::new(RING.parse().expect("a name"), "bench".to_owned());
    let mover = Mover::new(admin.clone(), config, timed);
    tasks.spawn(async {
        mover
            .run(std::future::pending())
            .await
            .expect("an accepted mover")
    });
    let ring = RING.to_owned();
    let ops = Ops { admin, ring };
    ops.create(&[("n1".to_owned(), nodes[0].1.clone())])
        .await
        .expect("a ring");
    let counters = Counters::new(cluster.client(RING).await);
    let read = || async {
        counters
            .clone()
            .get("0")
            .await
            .map_err(|status| status.to_string())
    };
    until(Duration::from_secs(60), "the first activation", read).await;

    let (idle, began) = (peak_mb(&nodes[1].0), Instant::now());
    ops.join("n2", &nodes[1].1).await.expect("a join");
    let join = began.elapsed().as_secs_f64();
    // A small join mostly waits for its epochs.
    let goal = if megabytes >= 1_000 {
        goal_if_trusted(3.0)
    } else {
        Goal::None
    };
    let note = format!("{join:.1} s against {stream:.1} s");
    report.row(
        format!("{case}: join against a stream"),
        join / stream,
        "x",
        goal,
        note,
    );
    let peak = nodes
        .iter()
        .map(|(process, _)| peak_mb(process))
        .fold(0.0, f64::max);
    let name = format!("{case}: a node's peak memory beyond its cache");
    let note = format!("an idle node has {idle:.0} of those");
    report.row(name, peak - CACHE_MB, "MB", Goal::AtMost(64.0), note);

    pauses.lock().expect("no panic").clear();
    for writer in 0..4 {
        let mut counters = counters.clone();
        tasks.spawn(async move {
            for key in (0..10_000).cycle().skip(writer * 2_500) {
                counters.add(&key.to_string()).await.expect("no call fails");
            }
        });
    }
    ops.drain("n2").await.expect("a drain");
    assert!(
        tasks.try_join_next().is_none(),
        "a writer or the mover has failed"
    );
    tasks.shutdown().await;
    let pauses = pauses.lock().expect("no panic").clone();
    let note = format!(
        "{} moves, at most {:.0}",
        pauses.len(),
        pauses.iter().copied().fold(0.0, f64::max)
    );
    let pause = median(pauses);
    let name = format!("{case}: median pause under writes");
    report.row(name, pause, "ms", goal_if_trusted(100.0), note);
    pause
}

fn start_node(cluster: &Cluster, dir: &Path, name: &str, trusts_keys: bool) -> (Process, String) {
    let (address, file) = (ports::free_endpoint(), dir.join(name).display().to_string());
    let (servers, trusts) = (cluster.endpoints.join(","), trusts_keys.to_string());
    let args = [NODE, &servers, name, &address, &file, &trusts].map(str::to_owned);
    let own = std::env::current_exe().expect("this program");
    let mut process = Process::new(name, &own, dir, args.into());
    process.start();
    (process, address)
}

fn peak_mb(process: &Process) -> f64 {
    super::memory_mb(process.pid(), "VmHWM:")
}

fn fill(file: &Path, megabytes: usize) {
    let (disk, mut random) = (Disk::open(file).expect("a new file"), 1);
    for slot in 0..SLOTS {
        let tag = (0..)
            .map(|number| format!("{number:05}"))
            .find(|tag| {
                Slot::of(
                    HashName::default().hash(0, tag.as_bytes()),
                    SLOTS.ilog2() as u8,
                ) == Slot(slot)
            })
            .expect("a tag of each slot");
        let row = |number| {
            let words = (0..VALUE_BYTES / 8).flat_map(|_| setup::next(&mut random).to_le_bytes());
            (
                Bytes::from(format!("{{{tag}}}{number:09}")),
                Some(words.collect()),
            )
        };
        let rows: Vec<Change> = (0..megabytes * 1_000 / SLOTS as usize).map(row).collect();
        disk.apply(Slot(slot), &rows).expect("room on the disk");
    }
}

/// Sends half of the slots over one loopback connection, and stores them in batches of a move's size.
fn stream_half(source: &Path, target: &Path) -> Duration {
    let (from, to) = (
        Disk::open(source).expect("the source"),
        Disk::open(target).expect("a new file"),
    );
    let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let sender =
        TcpStream::connect(listener.local_addr().expect("an address")).expect("a connection");
    let mut receiver =
        BufReader::with_capacity(1 << 20, listener.accept().expect("a connection").0);
    let began = Instant::now();
    let sending = thread::spawn(move || {
        let mut sender = BufWriter::with_capacity(1 << 20, sender);
        for slot in (0..SLOTS).step_by(2) {
            let scanned = from.scan(Slot(slot), &[], &mut |key, value| {
                for part in [&slot.to_be_bytes(), key, value] {
                    sender.write_all(part).expect("an open connection");
                }
                ControlFlow::Continue(())
            });
            scanned.expect("a readable file");
        }
    });
    let (mut slot, mut batch, mut row) = (Slot(0), Vec::new(), [0; 4 + KEY_BYTES + VALUE_BYTES]);
    while receiver.read_exact(&mut row).is_ok() {
        let (number, rest) = row.split_first_chunk().expect("four bytes");
        let next = Slot(u32::from_be_bytes(*number));
        if next != slot || batch.len() == ROWS_PER_BATCH {
            to.apply(slot, &std::mem::take(&mut batch))
                .expect("room on the disk");
            slot = next;
        }
        let (key, value) = rest.split_at(KEY_BYTES);
        batch.push((
            Bytes::copy_from_slice(key),
            Some(Bytes::copy_from_slice(value)),
        ));
    }
    to.apply(slot, &batch).expect("room on the disk");
    let took = began.elapsed();
    sending.join().expect("a complete stream");
    drop(to);
    fs::remove_file(target).expect("our own file");
    took
}
