//! A server's or node's disk fills up, and space is freed later.

use std::{
    fs::{File, remove_file},
    io::{ErrorKind, Write},
    path::Path,
    time::Duration,
};

use annulus_tests::{
    cluster::{CHANGE_TIMEOUT, STARTUP_TIMEOUT},
    entries,
    loaded_cluster::{LoadedCluster, server_name},
    wait::{until, until_true},
};

use crate::setup::{self, RING, owned};

const FILLER: &str = "filler";

/// Fills the disk with one large file.
pub fn fill(disk: &Path) {
    let filler = File::options()
        .create(true)
        .append(true)
        .open(disk.join(FILLER));
    let mut filler = filler.expect("room for a name");
    let piece = vec![1; 4 << 10];
    loop {
        match filler.write_all(&piece) {
            Ok(()) => {}
            Err(error) if error.kind() == ErrorKind::StorageFull => return,
            Err(error) => panic!("{error}"),
        }
    }
}

pub fn free(disk: &Path) {
    remove_file(disk.join(FILLER)).expect("it was filled");
}

/// The error that a server must log when its disk is full.
const REASON: &str = "No space left on device";

/// Fills the disk of server `at`. The server must log the cause and exit while the others continue, and
/// must catch up once space is freed.
async fn fill_server_disk(fixture: &mut LoadedCluster, at: usize) {
    let disk = fixture.cluster.network().disk(&server_name(at));
    // A leader's log also quotes the error of a follower that was full before.
    let errors = |log: String| log.matches(REASON).count();
    let quoted = errors(fixture.cluster.servers[at].log());
    fill(&disk);
    // The log store reuses its free segments first, so it takes many entries to need more space.
    until(CHANGE_TIMEOUT, "the full disk to be met", || async {
        entries::write(&fixture.cluster.endpoints[(at + 1) % 3], RING, 200).await;
        let server = &fixture.cluster.servers[at];
        if errors(server.log()) > quoted {
            Ok(())
        } else {
            Err(server.tail())
        }
    })
    .await;
    let ended = fixture.cluster.servers[at].ends(STARTUP_TIMEOUT).await;
    assert!(!ended.success(), "it ended as if all were well");
    let (made, failed) = fixture.commit_changes_for(Duration::from_secs(5)).await;
    fixture.note(&format!(
        "s{} is full: {made} changes made, {failed} not",
        at + 1
    ));
    assert!(made > 0, "the others stand still");
    fixture.wait_for_writes(100, "with a full server").await;

    // Restarting the server while the disk is still full must not damage its data.
    for _ in 0..3 {
        fixture.cluster.servers[at].start_if_ended();
        fixture.commit_changes_for(Duration::from_secs(1)).await;
    }
    free(&disk);
    fixture.wait_for_server_recovery(at).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root"]
async fn smoke_a_full_disk_stops_only_the_affected_process() {
    let mut fixture = setup::start().await;
    let leader = fixture.cluster.leader().await;
    fill_server_disk(&mut fixture, (leader + 1) % 3).await;
    let leader = fixture.cluster.leader().await;
    fill_server_disk(&mut fixture, leader).await;

    let disk = fixture.cluster.network().disk("n1");
    fill(&disk);
    fixture
        .timeline
        .until(CHANGE_TIMEOUT, "other owners of everything", |snapshot| {
            owned(snapshot, "n1") == 0
        })
        .await;
    fixture.wait_for_writes(100, "without the full node").await;
    assert!(fixture.node("n1").is_running(), "the full node exited");

    // The node also starts on a disk without a free byte.
    fixture.node("n1").kill().await;
    fill(&disk);
    let starts = |log: String| log.matches("data node started").count();
    let before = starts(fixture.node("n1").log());
    fixture.node("n1").start();
    until_true(STARTUP_TIMEOUT, "n1 to start on the full disk", || {
        starts(fixture.node("n1").log()) > before
    })
    .await;
    free(&disk);
    fixture.wait_for_node_recovery("n1").await;
    fixture
        .timeline
        .until(CHANGE_TIMEOUT, "n1 to own slots again", |snapshot| {
            owned(snapshot, "n1") > 0
        })
        .await;
    fixture.wait_until_healthy().await;
    setup::finish(fixture).await;
}
