//! Power cuts on a `kv` node with the default engine. Unlike SIGKILL, they lose, tear and reorder
//! unsynced writes, and undo unsynced renames.

mod recording;

use annulus_kv::store::downgrade;
use annulus_tests::{
    files::copy_dir,
    records::{self, Record},
    wait::scale_for_soak,
};
use fastrand::Rng;
use futures::{StreamExt, stream};
use tempfile::TempDir;

use self::recording::{Cut, Moment, Recording};
use crate::lone_node::{LoneNode, RECORDS, VALUE_BYTES, assert_holds, has_released_format};

/// Returns cuts at each kind of moment, given their numbers in a normal and in a soak run.
fn cuts(rng: &mut Rng, counts: &[(Moment, usize, usize)]) -> Vec<Cut> {
    let mut cuts = Vec::new();
    for &(moment, normal, full) in counts {
        cuts.extend(Cut::spread(moment, scale_for_soak(normal, full), rng));
    }
    cuts
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs strace; also in long(soak)"]
async fn smoke_a_power_cut_under_writes_loses_no_acknowledged_record() {
    let mut rng = Rng::with_seed(1);
    let mut node = LoneNode::new().await;
    // Each record, with the point of the current recording at which it had been acknowledged.
    let mut acknowledged: Vec<(Record, u64)> = Vec::new();
    let until = |acknowledged: &[(Record, u64)], cut: u64| -> Vec<Record> {
        let earlier = acknowledged.iter().filter(|(_, at)| *at <= cut);
        earlier.map(|(record, _)| record.clone()).collect()
    };
    // The first round also records the creation of the store, and the others its recovery. The soak
    // rounds write enough to rotate the journal.
    for round in 0..scale_for_soak(1_usize, 16) {
        let recording = Recording::start(&node.dir);
        let kv = node.start(&recording.wrapper()).await;
        let write = |number: usize| {
            let (kv, recording) = (&kv, &recording);
            async move {
                (
                    records::write(kv, number, VALUE_BYTES).await,
                    recording.now(),
                )
            }
        };
        let written: Vec<(Record, u64)> = stream::iter(round * RECORDS..(round + 1) * RECORDS)
            .map(write)
            .buffer_unordered(records::CONCURRENCY)
            .collect()
            .await;
        acknowledged.extend(written);
        node.process.kill().await;

        for cut in cuts(&mut rng, &[(Moment::Sync, 3, 12), (Moment::Name, 2, 8)]) {
            let remains = recording.cut(cut);
            node.assert_starts_on(&remains.dir, &until(&acknowledged, remains.at))
                .await;
        }
        let remains = recording.cut(Cut::spread(Moment::End, 1, &mut rng)[0]);
        std::fs::remove_dir_all(&node.dir).expect("remove the directory");
        copy_dir(&remains.dir, &node.dir);
        for (_, at) in &mut acknowledged {
            *at = 0;
        }
    }
    let kv = node.start(&[]).await;
    records::assert_served(&kv, &until(&acknowledged, 0)).await;
    let tables = std::fs::read_dir(node.dir.join("fjall/keyspaces/1/tables"));
    assert!(tables.expect("list the tables").count() > 0, "no flush");
    assert!(
        node.process.stop().await.success(),
        "{}",
        node.process.tail()
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs strace; also in long(soak)"]
async fn smoke_a_power_cut_during_the_conversion_loses_no_record() {
    let mut rng = Rng::with_seed(2);
    let (mut node, records) = LoneNode::filled().await;

    downgrade(&node.dir).unwrap();
    let forward = Recording::start(&node.dir);
    node.start(&forward.wrapper()).await;
    assert!(node.process.stop().await.success());
    forward.assert_complete();

    let counts = [
        (Moment::Sync, 2, 60),
        (Moment::Name, 1, 40),
        (Moment::Commit, 1, 10),
        (Moment::End, 1, 5),
    ];
    for cut in cuts(&mut rng, &counts) {
        let remains = forward.cut(cut);
        let is_released = has_released_format(&remains.dir);
        if cut.moment == Moment::End {
            assert!(!is_released, "the conversion was undone");
        }
        if is_released {
            // A released binary would serve this file, and ignore the engine's.
            let alone = TempDir::new().expect("create a temporary directory");
            std::fs::copy(remains.dir.join("kv.redb"), alone.path().join("kv.redb"))
                .expect("copy the file");
            assert_holds(alone.path(), &records);
        }
        node.assert_starts_on(&remains.dir, &records).await;
    }
}
