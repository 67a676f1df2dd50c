//! Corrupted, read-only and deleted data directories.

use std::{
    fs::OpenOptions,
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
};

use annulus_tests::{
    cluster::{CHANGE, SOON, wide},
    files::copy_dir,
    process::Process,
    wait::{by_night, until, until_true},
};

use crate::scene::{RING, Scene};

fn files(dir: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir(dir)
        .expect("a directory of the test")
        .flatten()
    {
        match entry.path() {
            path if path.is_dir() => found.extend(files(&path)),
            path => found.push(path),
        }
    }
    found
}

fn size(file: &Path) -> u64 {
    file.metadata().map_or(0, |data| data.len())
}

fn largest(dir: &Path) -> PathBuf {
    files(dir)
        .into_iter()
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
    until_true(SOON, "it to listen or to refuse", || {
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
        process.forget_log();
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
    fn befalls(self, folder: &Path) {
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
async fn is_damaged(scene: &mut Scene, name: &str, damage: Damage, in_order: bool) {
    let folder = scene.folder(name);
    let process = scene.process(name);
    if in_order {
        process.stop().await;
    } else {
        process.kill().await;
    }
    let whole = scene.cluster.dir().join("whole");
    copy_dir(&folder, &whole);
    damage.befalls(&folder);
    let read_only = matches!(damage, Damage::ReadOnly);
    scene.cluster.network().writable(name, !read_only);
    let process = scene.process(name);
    let refused = starts_or_refuses(process).await;
    scene.note(&format!(
        "{name}, {damage:?}, ended in order {in_order}: refused {refused}"
    ));
    scene.goes_on(100, "beside it").await;
    if refused {
        // The process has done nothing since the backup was taken, so restoring it loses nothing.
        scene.cluster.network().writable(name, true);
        std::fs::remove_dir_all(&folder).expect("a directory of the test");
        copy_dir(&whole, &folder);
        scene.process(name).start_if_ended();
    }
    std::fs::remove_dir_all(&whole).expect("a directory of the test");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root"]
async fn smoke_c27_a_damaged_directory_is_refused_by_name_or_harmless() {
    let mut scene = Scene::start().await;
    for _ in 0..by_night(1, 10) {
        for damage in [
            Damage::Flipped(40),
            Damage::Flipped(1),
            Damage::Truncated,
            Damage::Removed,
            Damage::ReadOnly,
        ] {
            let at = (scene.cluster.leader().await + 1) % 3;
            is_damaged(&mut scene, &Scene::server(at), damage, fastrand::bool()).await;
            scene.catches_up(at).await;
        }
        for in_order in [false, true] {
            is_damaged(&mut scene, "n3", Damage::Flipped(2_000), in_order).await;
            scene.is_well().await;
        }
    }
    scene.judge().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root"]
async fn smoke_a_wiped_directory_is_nobody_and_the_way_back_is_named() {
    let mut scene = Scene::start().await;
    // A server that has lost its Raft state could vote twice, so it must not rejoin.
    let gone = (scene.cluster.leader().await + 1) % 3;
    let folder = scene.folder(&Scene::server(gone));
    scene.cluster.servers[gone].kill().await;
    std::fs::remove_dir_all(&folder).expect("a directory of the test");
    scene.cluster.servers[gone].start();
    let endpoint = [scene.cluster.endpoints[gone].clone()];
    until(SOON, "the empty server to say what it is", || async {
        let ran = scene
            .cluster
            .annulus_at(&endpoint, &["status", "--local"])
            .await;
        if ran.stdout.contains("with its original data directory") {
            Ok(())
        } else {
            Err(format!("{ran:?}"))
        }
    })
    .await;

    // A data node with an empty directory must not be accepted as the existing member.
    let folder = scene.folder("n4");
    scene.node("n4").kill().await;
    std::fs::remove_dir_all(&folder).expect("a directory of the test");
    scene.node("n4").start();
    until(CHANGE, "the emptied node to be refused", || async {
        let process = &scene.cluster.nodes["n4"].process;
        if process.log().contains("this directory is new") {
            Ok(())
        } else {
            Err(process.tail())
        }
    })
    .await;
    scene.goes_on(100, "beside both").await;
    let remove = [
        "node", "remove", RING, "n4", "--dead", "--detach", "-o", "json",
    ];
    let change = until(CHANGE, "n4 to be down", || async {
        let ran = scene.cluster.annulus(&remove).await;
        if ran.code == 0 {
            Ok(wide(&ran.json()["change_id"]))
        } else {
            Err(ran.stderr)
        }
    })
    .await;
    scene.cluster.change_is(RING, change, "done").await;
    scene.node("n4").kill().await;
    scene.node("n4").start();
    scene.cluster.registered(RING, &["n4"]).await;
    scene.cluster.change_to_its_end("join", RING, "n4").await;
    scene.is_well().await;
    scene.judge_with(&[gone]).await;
}
