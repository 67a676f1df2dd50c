//! A server's or node's disk fills up, and space is freed later.

use std::{
    fs::{File, remove_file},
    io::{ErrorKind, Write},
    path::Path,
    time::Duration,
};

use annulus_tests::{
    cluster::{CHANGE, SOON},
    entries,
    wait::until,
};

use crate::scene::{RING, Scene, owned};

const FILLER: &str = "filler";

/// Fills the disk with one large file.
fn fill(disk: &Path) {
    let mut filler = File::create(disk.join(FILLER)).expect("room for a name");
    let piece = vec![1; 4 << 10];
    loop {
        match filler.write_all(&piece) {
            Ok(()) => {}
            Err(error) if error.kind() == ErrorKind::StorageFull => return,
            Err(error) => panic!("{error}"),
        }
    }
}

fn free(disk: &Path) {
    remove_file(disk.join(FILLER)).expect("it was filled");
}

/// The error that every process must log when its disk is full.
const REASON: &str = "No space left on device";

/// Fills the disk of server `at`. The server must log the cause and exit while the others continue, and
/// must catch up once space is freed.
async fn server_is_full(scene: &mut Scene, at: usize) {
    let disk = scene.cluster.network().disk(&Scene::server(at));
    fill(&disk);
    // The log store reuses its free segments first, so it takes many entries to need more space.
    until(CHANGE, "the full disk to be met", || async {
        entries::write(&scene.cluster.endpoints[(at + 1) % 3], RING, 200).await;
        let server = &scene.cluster.servers[at];
        if server.log().contains(REASON) {
            Ok(())
        } else {
            Err(server.tail())
        }
    })
    .await;
    let ended = scene.cluster.servers[at].ends(SOON).await;
    assert!(!ended.success(), "it ended as if all were well");
    let (made, failed) = scene.changes_for(Duration::from_secs(5)).await;
    scene.note(&format!(
        "s{} is full: {made} changes made, {failed} not",
        at + 1
    ));
    assert!(made > 0, "the others stand still");
    scene.goes_on(100, "with a full server").await;

    // Restarting the server while the disk is still full must not damage its data.
    for _ in 0..3 {
        scene.cluster.servers[at].start_if_ended();
        scene.changes_for(Duration::from_secs(1)).await;
    }
    free(&disk);
    scene.server_recovers(at).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root"]
async fn smoke_c29_a_full_disk_stops_one_process_and_nobody_else() {
    let mut scene = Scene::start().await;
    let leader = scene.cluster.leader().await;
    server_is_full(&mut scene, (leader + 1) % 3).await;
    let leader = scene.cluster.leader().await;
    server_is_full(&mut scene, leader).await;

    let disk = scene.cluster.network().disk("n1");
    fill(&disk);
    let status = scene.node("n1").ends(CHANGE).await;
    assert!(!status.success(), "it ended as if all were well");
    assert!(scene.node("n1").log().contains(REASON));
    scene
        .timeline
        .until(CHANGE, "other owners of everything", |snapshot| {
            owned(snapshot, "n1") == 0
        })
        .await;
    scene.goes_on(100, "without the full node").await;
    scene.node("n1").start_if_ended();
    free(&disk);
    scene.node_recovers("n1").await;
    scene.is_well().await;
    scene.judge().await;
}
