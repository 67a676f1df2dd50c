//! Corrupted, read-only and deleted data directories.

use std::{
    fs::OpenOptions,
    os::unix::fs::{FileExt, MetadataExt},
    path::{Path, PathBuf},
};

use annulus_kv::{KvClient, pb::ReadMode};
use annulus_ring::{NodeId, Slot, Snapshot};
use annulus_tests::{
    cluster::{CHANGE_TIMEOUT, STARTUP_TIMEOUT, json_u64},
    files::{copy_dir, files_in},
    loaded_cluster::{LoadedCluster, server_name},
    probe::Probe,
    process::Process,
    records::{self, Record},
    wait::{scale_for_soak, until, until_true},
};

use crate::setup::{self, RING};

/// The length of a file without its holes. A journal is created sparse and written from its start.
fn size(file: &Path) -> u64 {
    file.metadata()
        .map_or(0, |data| data.len().min(data.blocks() * 512))
}

fn largest(dir: &Path) -> PathBuf {
    files_in(dir)
        .into_iter()
        .filter(|file| !file.ends_with("ballast"))
        .max_by_key(|file| size(file))
        .expect("a file")
}

/// Flips one bit in each of `count` places of the largest file.
fn flip(dir: &Path, count: u64) {
    let file = largest(dir);
    let open = OpenOptions::new().read(true).write(true).open(&file);
    let open = open.expect("a file of the test");
    let length = size(&file);
    let mut byte = [0];
    let mut flipped = 0;
    while flipped < count {
        let at = fastrand::u64(..length);
        open.read_exact_at(&mut byte, at).expect("it is that long");
        // Skip zero bytes, which are mostly space that was never written.
        if byte[0] != 0 {
            open.write_all_at(&[byte[0] ^ 1 << fastrand::u32(..8)], at)
                .expect("it can be written");
            flipped += 1;
        }
    }
}

/// Starts the process and waits until it listens or exits. Returns `true` if it exited, in which case its
/// error must name the data directory.
async fn starts_or_refuses(process: &mut Process) -> bool {
    let before = process.log().matches("listening on").count();
    process.start();
    let mut refused = false;
    until_true(STARTUP_TIMEOUT, "it to listen or to refuse", || {
        refused = !process.is_running();
        refused || process.log().matches("listening on").count() > before
    })
    .await;
    if refused {
        let log = process.log();
        let why = log.lines().rfind(|line| line.contains("failed:"));
        let why = why.unwrap_or_else(|| panic!("no word on it: {}", process.tail()));
        assert!(why.contains("/data"), "it does not name the place: {why}");
        println!("{why}");
        // The storage engine may have panicked on the corrupt data. Keep that out of the final log check.
        process.clear_log();
    }
    refused
}

/// Damage done to a data directory while its process is down.
#[derive(Clone, Copy, Debug)]
enum Damage {
    /// This many bits of the largest file are flipped.
    Flipped(u64),
    /// The largest file lost its second half.
    Truncated,
    /// The largest file is deleted.
    Removed,
    /// The disk is mounted read-only.
    ReadOnly,
}

impl Damage {
    fn apply_to(self, folder: &Path) {
        match self {
            Self::Flipped(count) => flip(folder, count),
            Self::Truncated => {
                let file = largest(folder);
                let open = OpenOptions::new().write(true).open(&file);
                let half = size(&file) / 2;
                open.and_then(|open| open.set_len(half))
                    .expect("a file of the test");
            }
            Self::Removed => {
                std::fs::remove_file(largest(folder)).expect("a file of the test");
            }
            Self::ReadOnly => {}
        }
    }
}

/// Damages a process's directory. The process must either refuse to start, naming the directory, or serve
/// correct data, which the load checks. `in_order` selects a clean shutdown instead of SIGKILL.
async fn damage_and_restart(
    fixture: &mut LoadedCluster,
    name: &str,
    damage: Damage,
    in_order: bool,
) {
    let folder = fixture.data_dir(name);
    let process = fixture.process(name);
    if in_order {
        process.stop().await;
    } else {
        process.kill().await;
    }
    let whole = fixture.cluster.dir().join("whole");
    copy_dir(&folder, &whole);
    damage.apply_to(&folder);
    let read_only = matches!(damage, Damage::ReadOnly);
    fixture.cluster.network().writable(name, !read_only);
    let process = fixture.process(name);
    let refused = starts_or_refuses(process).await;
    fixture.note(&format!(
        "{name}, {damage:?}, ended in order {in_order}: refused {refused}"
    ));
    fixture.wait_for_writes(100, "beside it").await;
    if refused {
        // The process has done nothing since the backup was taken, so restoring it loses nothing.
        fixture.cluster.network().writable(name, true);
        std::fs::remove_dir_all(&folder).expect("a directory of the test");
        copy_dir(&whole, &folder);
        fixture.process(name).start_if_ended();
    }
    std::fs::remove_dir_all(&whole).expect("a directory of the test");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root; also in long(soak)"]
async fn smoke_a_process_with_a_damaged_directory_refuses_to_start_or_serves_correct_data() {
    let mut fixture = setup::start().await;
    for _ in 0..scale_for_soak(1, 10) {
        for damage in [
            Damage::Flipped(40),
            Damage::Flipped(1),
            Damage::Truncated,
            Damage::Removed,
            Damage::ReadOnly,
        ] {
            let at = (fixture.cluster.leader().await + 1) % 3;
            damage_and_restart(&mut fixture, &server_name(at), damage, fastrand::bool()).await;
            fixture.wait_for_catch_up(at).await;
        }
        for in_order in [false, true] {
            damage_and_restart(&mut fixture, "n3", Damage::Flipped(2_000), in_order).await;
            fixture.wait_until_healthy().await;
        }
    }
    setup::finish(fixture).await;
}

/// Flips a bit of the record's value in each table file that holds it. Returns whether any did.
fn flip_in_tables(dir: &Path, record: &Record) -> bool {
    let start = &record.value[..16];
    let mut flipped = false;
    for table in files_in(&dir.join("fjall/keyspaces/1/tables")) {
        let mut bytes = std::fs::read(&table).expect("read a table");
        if let Some(at) = bytes.windows(start.len()).position(|found| found == start) {
            bytes[at] ^= 1;
            std::fs::write(&table, bytes).expect("write the table");
            flipped = true;
        }
    }
    flipped
}

fn owns(snapshot: &Snapshot, node: &NodeId, slot: Slot) -> bool {
    let mut members = snapshot.members.iter();
    let member = members.find(|member| member.node_id == *node);
    snapshot.sets(slot).owner() == Some(member.expect("a member").handle)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root"]
async fn smoke_a_node_with_a_damaged_table_hands_over_and_is_repaired_from_its_peers() {
    let mut fixture = setup::start().await;
    // As the only node of its zone, n3 holds every slot. A 2 MiB memtable makes it write tables.
    let (n3, dir) = (NodeId::new("n3").expect("a name"), fixture.data_dir("n3"));
    let node = fixture.node("n3");
    assert!(node.stop().await.success());
    node.set_option("--memory", "16MiB");
    node.start();
    fixture.wait_for_writes(100, "after the restart").await;
    let kv = KvClient::new(fixture.cluster.client(RING).await);
    let written = records::fill(&kv, 0..300, 20_000).await;
    assert_replicated(&fixture, &n3, &written).await;

    assert!(fixture.node("n3").stop().await.success());
    let snapshot = fixture.timeline.snapshot();
    let damaged = written
        .iter()
        .find(|record| owns(&snapshot, &n3, record.slot) && flip_in_tables(&dir, record))
        .expect("a table has a record that n3 owns");
    fixture.node("n3").start();

    let handed_over = fixture
        .timeline
        .until(CHANGE_TIMEOUT, "another owner", |now| {
            !owns(now, &n3, damaged.slot)
        });
    let reported = until(CHANGE_TIMEOUT, "check to report the damage", || async {
        let report = fixture.cluster.annulus(&["check"]).await.stdout;
        let is_reported = report.contains("damage") || report.contains("digest");
        (is_reported && report.contains("n3"))
            .then_some(())
            .ok_or(report)
    });
    tokio::join!(handed_over, reported, records::assert_served(&kv, &written));
    assert_replicated(&fixture, &n3, &written).await;
    assert!(fixture.node("n3").is_running(), "the damaged node exited");
    setup::finish(fixture).await;
}

/// Waits until the node's own replicas hold every record.
async fn assert_replicated(fixture: &LoadedCluster, node: &NodeId, written: &[Record]) {
    let probe = Probe::of(&fixture.timeline.snapshot());
    for Record { key, version, .. } in written {
        until(
            CHANGE_TIMEOUT,
            format!("{node} to hold {key:?}"),
            || async {
                let snapshot = fixture.timeline.snapshot();
                let answer = probe.read(node, &snapshot, key, ReadMode::Any).await?;
                // A new owner may have written the record again.
                answer
                    .found
                    .is_ok_and(|found| found >= Some(*version))
                    .then_some(())
                    .ok_or(format!("{answer:?}"))
            },
        )
        .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root"]
async fn smoke_a_wiped_server_or_node_cannot_resume_its_old_identity() {
    let mut fixture = setup::start().await;
    // A server that has lost its Raft state could vote twice, so it must not rejoin.
    let gone = (fixture.cluster.leader().await + 1) % 3;
    let folder = fixture.data_dir(&server_name(gone));
    fixture.cluster.servers[gone].kill().await;
    std::fs::remove_dir_all(&folder).expect("a directory of the test");
    fixture.cluster.servers[gone].start();
    let endpoint = [fixture.cluster.endpoints[gone].clone()];
    until(
        STARTUP_TIMEOUT,
        "the empty server to say what it is",
        || async {
            let ran = fixture
                .cluster
                .annulus_at(&endpoint, &["status", "--local"])
                .await;
            if ran.stdout.contains("with its original data directory") {
                Ok(())
            } else {
                Err(format!("{ran:?}"))
            }
        },
    )
    .await;

    // A data node with an empty directory must not be accepted as the existing member.
    let folder = fixture.data_dir("n4");
    fixture.node("n4").kill().await;
    std::fs::remove_dir_all(&folder).expect("a directory of the test");
    fixture.node("n4").start();
    until(CHANGE_TIMEOUT, "the emptied node to be refused", || async {
        let process = &fixture.cluster.nodes["n4"].process;
        if process.log().contains("this directory is new") {
            Ok(())
        } else {
            Err(process.tail())
        }
    })
    .await;
    fixture.wait_for_writes(100, "beside both").await;
    let remove = [
        "node", "remove", RING, "n4", "--dead", "--detach", "-o", "json",
    ];
    let change = until(CHANGE_TIMEOUT, "n4 to be down", || async {
        let ran = fixture.cluster.annulus(&remove).await;
        if ran.code == 0 {
            Ok(json_u64(&ran.json()["change_id"]))
        } else {
            Err(ran.stderr)
        }
    })
    .await;
    fixture.cluster.change_is(RING, change, "done").await;
    fixture.node("n4").kill().await;
    fixture.node("n4").start();
    fixture.cluster.registered(RING, &["n4"]).await;
    fixture.cluster.run_change("join", RING, "n4").await;
    fixture.wait_until_healthy().await;
    setup::finish_without(fixture, &[gone]).await;
}
