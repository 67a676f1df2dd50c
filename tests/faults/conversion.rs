//! Conversions of a `kv` data directory that are stopped by a signal or do not fit on the disk.

use std::{ffi::OsString, path::Path};

use annulus_kv::store::{OpenError, Store, downgrade};
use annulus_tests::{
    cluster::STARTUP_TIMEOUT, files::copy_dir, machine::Machine, records, wait::until_true,
};

use crate::lone_node::{LoneNode, assert_holds, has_released_format};

/// A command prefix that slows every sync down, so that a conversion takes seconds.
const SLOW_DISK: &str = "strace -D -f -qq -o /dev/null --seccomp-bpf -e trace=fsync,fdatasync \
                         -e inject=fsync,fdatasync:delay_exit=100000";
const DISK_BYTES: u64 = 64 << 20;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs strace"]
async fn smoke_a_signal_ends_a_converting_node_and_the_next_start_finishes_the_conversion() {
    let (mut node, records) = LoneNode::filled().await;
    downgrade(&node.dir).unwrap();
    let process = &mut node.process;
    process.set_wrapper(&Vec::from_iter(SLOW_DISK.split(' ')));
    for signal in ["TERM", "INT"] {
        process.clear_log();
        process.start();
        until_true(STARTUP_TIMEOUT, "the conversion to start", || {
            process.log().contains("converting the data directory")
        })
        .await;
        process.signal(signal);
        let status = process.ends(STARTUP_TIMEOUT).await;
        assert!(status.success(), "{}", process.tail());
        assert!(has_released_format(&node.dir), "{}", process.tail());
    }
    let kv = node.start(&[]).await;
    records::assert_served(&kv, &records).await;
}

fn names(dir: &Path) -> Vec<OsString> {
    let entries = std::fs::read_dir(dir).expect("list the directory");
    let mut names = Vec::from_iter(entries.flatten().map(|entry| entry.file_name()));
    names.sort();
    names
}

/// Returns a host whose disk, mounted at `disk`, has a copy of `dir` in `data` and 1 MiB of free space.
fn nearly_full_host(dir: &Path, disk: &Path) -> Machine {
    std::fs::create_dir_all(disk).expect("create the mount point");
    let host = Machine::start(Some((disk, DISK_BYTES)));
    let (spare, filler) = (host.disk().join("spare"), host.disk().join("filler"));
    copy_dir(dir, &host.disk().join("data"));
    std::fs::write(&spare, vec![1; 1 << 20]).expect("write a file");
    std::fs::write(filler, vec![1; DISK_BYTES as usize]).expect_err("the disk fills up");
    std::fs::remove_file(spare).expect("remove the file");
    host
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root"]
async fn smoke_a_conversion_that_does_not_fit_is_refused_and_changes_nothing() {
    let (mut node, records) = LoneNode::filled().await;
    let disk = node.cluster.dir().join("disk");
    // The ballast could pay for a conversion of so little data.
    std::fs::remove_file(node.dir.join("ballast")).expect("remove the ballast");

    downgrade(&node.dir).unwrap();
    let host = nearly_full_host(&node.dir, &disk);
    let dir = host.disk().join("data");
    let before = names(&dir);
    let (process, enter) = (&mut node.process, host.enter());
    process.set_wrapper(&Vec::from_iter(enter.iter().map(String::as_str)));
    process.set_option("--data-dir", &disk.join("data").display().to_string());
    process.clear_log();
    process.start();
    assert_eq!(process.ends(STARTUP_TIMEOUT).await.code(), Some(1));
    assert!(process.log().contains("need"), "{}", process.tail());
    let payload: usize = records.iter().map(|record| record.value.len()).sum();
    match Store::open(&dir) {
        Err(OpenError::NoSpace {
            needed_bytes,
            free_bytes,
            ..
        }) => assert!(
            needed_bytes >= payload as u64 && free_bytes < needed_bytes,
            "{needed_bytes} bytes needed for {payload}, and {free_bytes} free"
        ),
        other => panic!("expected a lack of space, found {other:?}"),
    }
    assert_eq!(names(&dir), before);
    assert!(has_released_format(&dir));
    std::fs::remove_file(host.disk().join("filler")).expect("free the disk");
    assert_holds(&dir, &records);
}
