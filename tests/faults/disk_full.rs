//! C29: a disk that is full, and then is not.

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

/// Takes all room there is.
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

/// What every process says whose disk takes no more.
const REASON: &str = "No space left on device";

/// Server `at` meets a full disk: the others go on, it says why it does not, and catches up by itself
/// once there is room.
async fn server_is_full(scene: &mut Scene, at: usize) {
    let disk = scene.cluster.network().disk(&Scene::server(at));
    fill(&disk);
    // The log store reuses its free segments first, so it takes many entries to need more room.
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

    // 3: a supervisor starts it while there is no room; whatever it does, nothing is damaged.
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
