//! Damages each file of a stopped node or server. It must refuse to run, or give only right answers.
//!
//! The store's own tests try every byte of its metadata. These try a sample through the binary, and also
//! cover the agent's and the server's files.

use std::{
    fs,
    os::unix::fs::{FileExt, symlink},
    path::{Path, PathBuf},
};

use annulus_kv::{KvClient, pb::ReadMode};
use annulus_ring::NodeId;
use annulus_tests::{
    cluster::{CHANGE_TIMEOUT, Cluster, RingPlan, Setup},
    entries,
    files::{copy_dir, files_in},
    probe::Probe,
    process::Process,
    records::{self, Record},
    wait::{until, until_true},
};

const RING: &str = "users";
const NODES: [(&str, &str); 3] = [("n1", "z1"), ("n2", "z2"), ("n3", "z3")];
/// Reading this file at its start fails with `EIO`.
const UNREADABLE: &str = "/proc/self/mem";

#[derive(Clone, Copy, Debug)]
enum Damage {
    Remove,
    Truncate,
    /// A bit of one of the bytes that are not zero, which this seed chooses.
    Flip(u64),
    Unreadable,
    Stray,
}

impl Damage {
    fn apply(self, path: &Path) {
        let Ok(file) = fs::File::options().write(true).open(path) else {
            // The process has deleted the file since the cases were listed.
            return;
        };
        let bytes = fs::read(path).expect("a file of the test");
        let used = Vec::from_iter((0..bytes.len()).filter(|at| bytes[*at] != 0));
        let applied = match self {
            Self::Remove => fs::remove_file(path),
            Self::Truncate => file.set_len(used.last().map_or(0, |last| *last as u64 / 2)),
            Self::Flip(seed) => {
                let mut random = fastrand::Rng::with_seed(seed);
                let flip =
                    |at: &usize| file.write_all_at(&[bytes[*at] ^ 1 << (seed % 8)], *at as u64);
                random.choice(&used).map_or(Ok(()), flip)
            }
            Self::Unreadable => make_unreadable(path),
            Self::Stray => fs::write(stray(path), &bytes[..bytes.len().min(1 << 20)]),
        };
        applied.expect("damage a file of the test");
    }
}

fn stray(beside: &Path) -> String {
    format!("{}.bak", beside.display())
}

fn make_unreadable(path: &Path) -> std::io::Result<()> {
    fs::remove_file(path).and_then(|()| symlink(UNREADABLE, path))
}

/// Up to `count` cases for the files in `dir`, in a seeded order.
fn cases(dir: &Path, flips: u64, count: usize) -> Vec<(PathBuf, Damage)> {
    let whole = [
        Damage::Remove,
        Damage::Truncate,
        Damage::Unreadable,
        Damage::Stray,
    ];
    let damages = Vec::from_iter(whole.into_iter().chain((0..flips).map(Damage::Flip)));
    let files = files_in(dir)
        .into_iter()
        .filter(|file| !file.ends_with("ballast"));
    let mut cases = Vec::from_iter(
        files.flat_map(|file| Vec::from_iter(damages.iter().map(|damage| (file.clone(), *damage)))),
    );
    fastrand::Rng::with_seed(1).shuffle(&mut cases);
    cases.truncate(count);
    cases
}

/// Kills the process, copies its directory aside, and starts it with the damage.
async fn restart_damaged(process: &mut Process, dir: &Path, (file, damage): &(PathBuf, Damage)) {
    println!("{}: {damage:?}", file.display());
    process.kill().await;
    drop(fs::remove_dir_all(dir.with_extension("whole")));
    copy_dir(dir, &dir.with_extension("whole"));
    damage.apply(file);
    process.clear_log();
    process.start();
}

async fn restart_whole(process: &mut Process, dir: &Path) {
    process.kill().await;
    fs::remove_dir_all(dir).expect("a directory of the test");
    copy_dir(&dir.with_extension("whole"), dir);
    process.clear_log();
    process.start();
}

async fn one_server() -> Cluster {
    Cluster::initialize(Cluster::set_up(crate::BINARY, 1, Setup::default())).await
}

/// A ring whose nodes have tables, and newer values of some of their keys in the journal.
async fn filled_ring(engine: &str, nodes: usize) -> (Cluster, KvClient, Vec<Record>) {
    let mut cluster = one_server().await;
    cluster.set_node_option("--memory", "16MiB");
    cluster.set_node_option("--engine", engine);
    let create = format!("ring create {RING} --slot-bits 3 --rf {nodes}");
    let _ = cluster
        .annulus(&Vec::from_iter(create.split(' ')))
        .await
        .done();
    cluster.bootstrap(RING, &NODES[..nodes]).await;
    let kv = KvClient::new(cluster.client(RING).await);
    let mut written = records::fill(&kv, 0..60, 80_000).await;
    written.splice(..20, records::fill(&kv, 0..20, 100).await);
    (cluster, kv, written)
}

/// Waits until n1 holds every record. Returns false if it refuses to run instead.
async fn is_served_by_n1(cluster: &mut Cluster, kv: &KvClient, written: &[Record]) -> bool {
    let n1 = NodeId::new("n1").expect("a name");
    let process =
        std::cell::RefCell::new(&mut cluster.nodes.get_mut("n1").expect("a node").process);
    let probe = Probe::of(kv.ring().current().expect("a ring").snapshot());
    until(CHANGE_TIMEOUT, "n1 to serve or to refuse", || async {
        if !process.borrow_mut().is_running()
            || process.borrow().log().contains("rejected this node")
        {
            return Ok(false);
        }
        let ring = kv.ring().current().expect("a ring");
        for Record { key, version, .. } in written {
            // A new owner may have written the record again.
            let is_current = |found: Option<_>| found >= Some(*version);
            let exact = probe
                .read(&n1, ring.snapshot(), key, ReadMode::Exact)
                .await?
                .found;
            assert!(
                exact.is_err() || exact.is_ok_and(is_current),
                "{key:?} reads as {exact:?}"
            );
            let own = probe.read(&n1, ring.snapshot(), key, ReadMode::Any).await?;
            if !own.found.is_ok_and(is_current) {
                return Err(format!("{own:?}\n{}", process.borrow().tail()));
            }
        }
        Ok(true)
    })
    .await
}

async fn damage_a_node(engine: &str, folder: &str, flips: u64, count: usize) {
    let (mut cluster, kv, written) = filled_ring(engine, 3).await;
    let dir = cluster.nodes["n1"].data_dir.clone();
    for case in cases(&dir.join(folder), flips, count) {
        let process = &mut cluster.nodes.get_mut("n1").expect("a node").process;
        restart_damaged(process, &dir, &case).await;
        if is_served_by_n1(&mut cluster, &kv, &written).await {
            records::assert_served(&kv, &written).await;
            drop(fs::remove_file(stray(&case.0)));
            if !case.0.is_symlink() {
                continue;
            }
        }
        restart_whole(
            &mut cluster.nodes.get_mut("n1").expect("a node").process,
            &dir,
        )
        .await;
        assert!(
            is_served_by_n1(&mut cluster, &kv, &written).await,
            "the whole directory is refused"
        );
    }
    records::assert_served(&kv, &written).await;
}

/// A lone server, so that no peer makes up for what it has lost.
async fn damage_a_server(flips: u64, count: usize) {
    let mut cluster = one_server().await;
    cluster.create_ring(RingPlan::small(RING)).await;
    entries::write(&cluster.endpoints[0], RING, 100).await;
    cluster.create_ring(RingPlan::small("last")).await;
    let (dir, mut refused) = (cluster.dir().join("s1"), 0);
    for case in cases(&dir, flips, count) {
        restart_damaged(&mut cluster.servers[0], &dir, &case).await;
        loop {
            let ran = cluster.annulus(&["ring", "list", "--timeout", "1s"]).await;
            if ran.code == 0 {
                assert!(
                    ran.stdout.contains("last") && ran.stdout.contains(RING),
                    "{ran:?}"
                );
                break;
            }
            if !cluster.servers[0].is_running() || ran.stderr.contains("belongs to no cluster") {
                refused += 1;
                break;
            }
        }
        restart_whole(&mut cluster.servers[0], &dir).await;
        cluster.leader().await;
    }
    assert!(refused > 0, "no damage had an effect");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_node_with_a_damaged_file_refuses_to_run_or_is_repaired() {
    damage_a_node("fjall", "", 2, 8).await;
    damage_a_node("redb", "agent", 2, 5).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_server_with_a_damaged_file_refuses_to_run_or_has_every_change() {
    let checked = tokio::time::timeout(CHANGE_TIMEOUT, damage_a_server(2, 12)).await;
    checked.expect("the server serves or refuses");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long(kv)"]
async fn every_file_of_a_node_is_damaged_in_every_way() {
    damage_a_node("fjall", "", 4, usize::MAX).await;
    damage_a_node("redb", "redb", 16, usize::MAX).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long(kv)"]
async fn every_file_of_a_server_is_damaged_in_every_way() {
    let checked = tokio::time::timeout(10 * CHANGE_TIMEOUT, damage_a_server(40, usize::MAX)).await;
    checked.expect("the server serves or refuses");
}

/// Makes the largest table of the running n1 unreadable, and has the scrub find that.
async fn lose_a_table(cluster: &mut Cluster) -> String {
    let node = cluster.nodes.get_mut("n1").expect("a node");
    // Empties its cache.
    node.process.kill().await;
    node.process.clear_log();
    node.process.start();
    until_true(CHANGE_TIMEOUT, "n1 to connect", || {
        node.process.log().contains("connected to the leader")
    })
    .await;
    let tables = files_in(&node.data_dir.join("fjall/keyspaces/1/tables"));
    let table = tables
        .into_iter()
        .max_by_key(|table| table.metadata().map_or(0, |file| file.len()));
    let table = table.expect("a table");
    // A descriptor that the node has cached then reads nothing, and a new one fails.
    let emptied = fs::File::create(&table).and_then(|_| make_unreadable(&table));
    emptied.expect("a file of the test");
    let _ = cluster.annulus(&["node", "scrub", RING, "n1"]).await.done();
    table.display().to_string()
}

async fn check_until(cluster: &Cluster, what: &str, holds: impl Fn(&str) -> bool) {
    until(CHANGE_TIMEOUT, what, || async {
        let report = cluster.annulus(&["check"]).await.stdout;
        holds(&report).then_some(()).ok_or(report)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn the_slots_of_an_unreadable_table_are_repaired_and_check_names_the_file() {
    let (mut cluster, kv, written) = filled_ring("fjall", 3).await;
    let table = lose_a_table(&mut cluster).await;
    check_until(&cluster, "the file's name", |report| {
        report.contains(&table)
    })
    .await;
    records::assert_served(&kv, &written).await;
    assert!(is_served_by_n1(&mut cluster, &kv, &written).await);
    check_until(&cluster, "the repair", |report| {
        report.contains("was repaired") && !report.contains("data_loss")
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_loss_with_one_replica_stops_its_slots_and_is_critical_until_an_operator_clears_it() {
    let (mut cluster, _, _) = filled_ring("fjall", 1).await;
    let table = lose_a_table(&mut cluster).await;
    check_until(&cluster, "the loss", |report| {
        [
            "data_loss",
            "slots_unavailable",
            "accept-old-data users n1",
            &table,
        ]
        .iter()
        .all(|word| report.contains(word))
    })
    .await;
    assert_eq!(cluster.annulus(&["check"]).await.code, 1);
    let file = cluster.dir().join("all.kv").display().to_string();
    let export = ["kv", "export", RING, &file, "--stall-timeout", "1s"];
    assert_ne!(cluster.annulus(&export).await.code, 0);
    // A slot whose damage is found after an acceptance stops in turn.
    until(CHANGE_TIMEOUT, "an export of what is left", || async {
        let _ = cluster
            .annulus(&["node", "accept-old-data", RING, "n1"])
            .await;
        let ran = cluster.annulus(&export).await;
        (ran.code == 0).then_some(()).ok_or(ran.stderr)
    })
    .await;
    let clear = ["node", "clear-damage", RING, "n1", "-o", "json"];
    for changes in [true, false] {
        let cleared = until(CHANGE_TIMEOUT, "the damage to be read back", || async {
            let answer = cluster.annulus(&clear).await;
            match answer.code {
                0 => Ok(answer.json()),
                _ => Err(answer.refused(&["has yet to read back"]).stderr),
            }
        })
        .await;
        assert_eq!(cleared["changed"], changes);
    }
    check_until(&cluster, "the end of the finding", |report| {
        !report.contains("data_loss")
    })
    .await;
    let audit = cluster.annulus(&["audit"]).await.done().stdout;
    assert!(
        audit.contains("clear_damage") && audit.contains("scrub"),
        "{audit}"
    );

    let stranger = cluster.annulus(&["node", "scrub", RING, "n9"]).await;
    let _ = stranger.refused(&["n9"]);
    cluster
        .nodes
        .get_mut("n1")
        .expect("a node")
        .process
        .kill()
        .await;
    let _ = cluster
        .annulus(&clear[..4])
        .await
        .refused(&["not connected"]);
}
