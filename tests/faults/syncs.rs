//! An `fdatasync` fails once. The unsynced data may be lost even if a retry succeeds, so the process must
//! exit instead of retrying.

use std::process::Command;

use annulus_tests::{cluster::CHANGE, wait::by_night};

use crate::scene::Scene;

/// Which `fdatasync` call of each thread fails, in a normal run and a nightly run.
const NTH: (&[u32], &[u32]) = (&[30], &[30, 1, 2, 3, 10, 100, 300, 1_000]);

/// Returns a wrapper command that makes the `nth` `fdatasync` of each thread fail.
fn failing(nth: u32) -> Vec<String> {
    let inject = format!("inject=fdatasync:error=EIO:when={nth}");
    let words = "strace -D -f -qq -o /dev/null --seccomp-bpf -e trace=fdatasync -e";
    let words = words.split(' ').chain([inject.as_str()]);
    words.map(str::to_owned).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root and strace"]
async fn smoke_a_failed_sync_ends_the_process_and_loses_nothing() {
    Command::new("strace")
        .arg("--version")
        .output()
        .expect("this test needs strace");
    let mut scene = Scene::start().await;
    for nth in by_night(NTH.0, NTH.1) {
        let words = failing(*nth);
        let words: Vec<&str> = words.iter().map(String::as_str).collect();
        let leader = scene.cluster.leader().await;

        let server = &mut scene.cluster.servers[leader];
        server.kill().await;
        server.run_by(&words);
        server.start();
        let node = scene.node("n1");
        node.kill().await;
        node.run_by(&words);
        node.start();

        // The load makes the node sync. The server syncs only when it commits changes.
        let mut changes = 0;
        while scene.cluster.servers[leader].is_running() {
            changes += scene.changes_for(std::time::Duration::from_secs(1)).await.0;
            assert!(changes < 5_000, "{}", scene.cluster.servers[leader].tail());
        }
        let node = scene.node("n1");
        assert!(!node.ends(CHANGE).await.success(), "{}", node.tail());
        for process in [
            &scene.cluster.servers[leader],
            &scene.cluster.nodes["n1"].process,
        ] {
            let said = process.log();
            assert!(said.contains("Input/output error"), "{}", process.tail());
        }
        scene.note(&format!("sync {nth} failed at s{} and n1", leader + 1));
        scene.goes_on(100, "without both").await;

        let server = &mut scene.cluster.servers[leader];
        server.run_by(&[]);
        server.start_if_ended();
        scene.node("n1").run_by(&[]);
        scene.node("n1").start_if_ended();
        scene.catches_up(leader).await;
        scene.is_well().await;
    }
    scene.judge().await;
}
