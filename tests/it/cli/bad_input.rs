//! Invalid input gets a specific error before anything is proposed, and changes nothing.

use std::time::Duration;

use annulus_proto::v1::{self, admin_client::AdminClient};
use annulus_tests::{
    cluster::{Cluster, RingPlan, STARTUP_TIMEOUT},
    command,
    files::copy_dir,
    wait::until,
};

const NODES: [(&str, &str); 4] = [("n1", "z1"), ("n2", "z2"), ("n3", "z3"), ("n4", "z1")];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn invalid_names_are_rejected_by_both_the_cli_and_the_server() {
    let cluster = Cluster::start(crate::BINARY).await;
    let long = "x".repeat(64);
    for bad in [
        "",
        &long,
        "bell\u{7}",
        "two words",
        "-dash",
        "../up",
        "nul\u{0}".trim_end_matches('\0'),
        "ümlaut",
    ]
    .into_iter()
    .filter(|bad| *bad != "nul")
    {
        for args in [
            vec!["ring", "create", "--", bad],
            vec!["ring", "show", "--", bad],
            vec!["node", "join", "--", "ring", bad],
            vec!["node", "drain", "--", "ring", bad],
        ] {
            let ran = cluster.annulus(&args).await;
            assert!(matches!(ran.code, 2 | 3), "{bad:?}: {ran:#?}");
            assert!(!ran.stderr.is_empty(), "{bad:?}: {ran:#?}");
        }
        // The server validates names too, without relying on the CLI.
        let at = format!("http://{}", cluster.endpoints[0]);
        let mut admin = AdminClient::connect(at).await.expect("a server listens");
        let request = v1::CreateRingRequest {
            request_id: fastrand::u128(..).to_be_bytes().to_vec().into(),
            ring: bad.to_owned(),
            ..v1::CreateRingRequest::default()
        };
        let refused = admin.create_ring(request).await.expect_err("no such name");
        assert_eq!(
            refused.code(),
            tonic::Code::InvalidArgument,
            "{bad:?}: {refused:?}"
        );
    }
    let list = cluster
        .annulus(&["ring", "list", "-o", "json"])
        .await
        .json();
    assert_eq!(list["rings"].as_array().map(Vec::len), Some(0), "{list}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn out_of_range_settings_are_rejected_with_a_specific_error() {
    let cluster = Cluster::start(crate::BINARY).await;
    let refused: [(&[&str], &str); 10] = [
        (&["--slot-bits", "21"], "--slot-bits"),
        (&["--slot-bits", "0"], "1..="),
        (&["--rf", "8"], "--rf"),
        (&["--rf", "0"], "1..=7"),
        (&["--w", "0"], "--w"),
        (&["--r", "0"], "--r"),
        (&["--rf", "3", "--w", "4"], "w"),
        (&["--rf", "3", "--w", "1", "--r", "1"], "--accept"),
        (&["--hash", "crc-of-mine"], "crc-of-mine"),
        (&["--soak", "10"], "soak"),
    ];
    for (options, word) in refused {
        let args = [&["ring", "create", "limits"], options].concat();
        let ran = cluster.annulus(&args).await;
        assert!(
            matches!(ran.code, 2 | 3) && ran.stderr.contains(word),
            "{ran:#?}"
        );
        // The error suggests `--accept` only if that flag would help.
        let accepts = ran.stderr.contains("--accept takes");
        assert_eq!(accepts, word == "--accept", "{ran:#?}");
    }
    for args in [
        &["ring", "dump", "limits", "--epoch", "0"][..],
        &["watch", "limits", "--count", "0"],
    ] {
        let ran = cluster.annulus(args).await;
        let _ = ran.ended_with(2, &[args[3], "0"]);
    }
    let list = cluster
        .annulus(&["ring", "list", "-o", "json"])
        .await
        .json();
    assert_eq!(list["rings"].as_array().map(Vec::len), Some(0), "{list}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn errors_name_the_unknown_ring_node_or_epoch() {
    let mut cluster = Cluster::start(crate::BINARY).await;
    cluster
        .bootstrap_new_ring(RingPlan::small("known"), &NODES[..3])
        .await;
    cluster
        .annulus(&["ring", "show", "nowhere"])
        .await
        .refused(&["nowhere", "ring list"]);
    cluster
        .annulus(&["node", "join", "nowhere", "n1"])
        .await
        .refused(&["nowhere"]);
    cluster
        .annulus(&["ring", "bootstrap", "nowhere", "n1"])
        .await
        .refused(&["nowhere"]);
    let unstarted = cluster.annulus(&["node", "join", "known", "n9"]).await;
    unstarted.refused(&["n9", "not registered", "start its agent"]);
    cluster
        .annulus(&["node", "show", "known", "n9"])
        .await
        .refused(&["n9"]);
    let epoch = cluster
        .annulus(&["ring", "dump", "known", "--epoch", "999"])
        .await;
    assert!(
        matches!(epoch.code, 1 | 3) && epoch.stderr.contains("999"),
        "{epoch:#?}"
    );
    let stale = ["node", "drain", "known", "n1", "--expect-layout", "1"];
    cluster.annulus(&stale).await.refused(&["layout"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn oversized_keys_and_values_are_rejected_and_binary_values_round_trip() {
    let mut cluster = Cluster::start(crate::BINARY).await;
    cluster
        .bootstrap_new_ring(RingPlan::small("bytes"), &NODES[..3])
        .await;
    let long = "k".repeat(1_025);
    let ran = cluster
        .annulus(&["kv", "put", "bytes", &long, "value"])
        .await;
    ran.ended_with(2, &["the key has 1025 bytes", "1024"]);
    let ran = cluster.annulus(&["kv", "put", "bytes", "", "value"]).await;
    ran.ended_with(2, &["key"]);
    let big = vec![b'v'; (1 << 20) + 1];
    let put = ["kv", "put", "bytes", "big"];
    let ran = command::run_with_input(cluster.binary(), &cluster.endpoints, &put, &big).await;
    ran.ended_with(2, &["the value", "more than 1048576 bytes"]);

    let value = b"not text: \xff\x00, and a newline\n";
    let put = ["kv", "put", "bytes", "0aff00", "--hex"];
    let ran = command::run_with_input(cluster.binary(), &cluster.endpoints, &put, value).await;
    let _ = ran.done();
    let got = cluster
        .annulus(&["kv", "get", "bytes", "0aff00", "--hex", "-o", "json"])
        .await
        .json();
    let hex: String = value.iter().map(|byte| format!("{byte:02x}")).collect();
    assert_eq!(got["value_hex"], hex);
    let _ = cluster
        .annulus(&["kv", "delete", "bytes", "0aff00", "--hex"])
        .await
        .done();
    let gone = cluster
        .annulus(&["kv", "get", "bytes", "0aff00", "--hex"])
        .await;
    gone.ended_with(6, &["does not exist"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_member_is_rejected_with_an_empty_directory_and_accepted_with_its_original_one() {
    let mut cluster = Cluster::start(crate::BINARY).await;
    cluster
        .bootstrap_new_ring(RingPlan::small("emptied"), &NODES)
        .await;
    let before = cluster.epoch("emptied").await;
    let node = cluster.nodes.get_mut("n4").expect("it was added");
    node.process.stop().await;
    let kept = node.data_dir.with_extension("kept");
    std::fs::rename(&node.data_dir, &kept).expect("a directory of the test");
    node.process.start();
    wait_for_log(
        &cluster,
        "n4",
        &["n4", "is already a member", "this directory is new"],
    )
    .await;
    assert_eq!(cluster.epoch("emptied").await, before, "nothing changed");

    let node = cluster.nodes.get_mut("n4").expect("it was added");
    node.process.kill().await;
    std::fs::remove_dir_all(&node.data_dir).expect("a directory of the test");
    std::fs::rename(&kept, &node.data_dir).expect("a directory of the test");
    node.process.start();
    cluster.registered("emptied", &["n4"]).await;
    cluster.adopted("emptied").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_second_process_with_a_live_nodes_id_is_rejected_and_the_first_stays_connected() {
    let mut cluster = Cluster::start(crate::BINARY).await;
    cluster
        .bootstrap_new_ring(RingPlan::small("second"), &NODES)
        .await;
    // Simulate a cloned disk or virtual machine: copy a stopped node's directory, then start both copies.
    let first = cluster.nodes.get_mut("n4").expect("it was added");
    first.process.stop().await;
    let plan = annulus_tests::cluster::NodePlan {
        ring: "second",
        name: "n4",
        zone: "z1",
        ..Default::default()
    };
    let copy = first.data_dir.with_extension("copy");
    copy_dir(&first.data_dir, &copy);
    first.process.start();
    cluster.registered("second", &["n4"]).await;
    cluster.adopted("second").await;

    let mut second = cluster.plan(&plan);
    second.process.name.push_str(" again");
    second
        .process
        .set_option("--data-dir", &copy.display().to_string());
    second.process.start();
    cluster.nodes.insert("n4 again".to_owned(), second);
    wait_for_log(&cluster, "n4 again", &["n4", "second process"]).await;
    let show = cluster
        .annulus(&["node", "show", "second", "n4", "-o", "json"])
        .await
        .json();
    assert_eq!(show["linked"], true, "the first goes on: {show}");
    assert_eq!(show["endpoint"], cluster.node_endpoint("n4"), "{show}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long(cluster)"]
async fn a_second_change_is_shown_as_queued_and_runs_after_the_first() {
    let mut cluster = Cluster::start(crate::BINARY).await;
    cluster
        .bootstrap_new_ring(
            RingPlan {
                soak: "3s",
                ..RingPlan::small("queue")
            },
            &NODES[..3],
        )
        .await;
    cluster
        .add_nodes("queue", &[("n4", "z1"), ("n5", "z2")])
        .await;
    let first = cluster.change("join", "queue", "n4").await;
    cluster.change_is("queue", first, "running").await;
    let ran = cluster
        .annulus(&["node", "join", "queue", "n5", "--detach", "-o", "json"])
        .await;
    let ran = ran.within(Duration::from_secs(5));
    let answer = ran.json();
    assert!(
        answer["notes"].to_string().contains("queued behind"),
        "{answer}"
    );
    let second = annulus_tests::cluster::json_u64(&answer["change_id"]);
    let status = cluster.annulus(&["status"]).await.done().stdout;
    assert!(
        status.contains("queued") && status.contains("n5"),
        "{status}"
    );
    cluster.change_is("queue", second, "queued").await;
    // Joining a node whose join is already queued is rejected.
    cluster
        .annulus(&["node", "join", "queue", "n5"])
        .await
        .refused(&["n5"]);
    let _ = cluster.annulus(&["change", "settle", "queue"]).await;
    cluster.change_is("queue", first, "done").await;
    cluster.change_is("queue", second, "done").await;
}

/// Waits until a line of the node's log contains all of `words`.
async fn wait_for_log(cluster: &Cluster, node: &str, words: &[&str]) {
    let process = &cluster.nodes[node].process;
    until(
        STARTUP_TIMEOUT,
        format!("{node} to say {words:?}"),
        || async {
            let log = process.log().to_lowercase();
            let is_logged = log
                .lines()
                .any(|line| words.iter().all(|word| line.contains(word)));
            if is_logged {
                Ok(())
            } else {
                Err(process.tail())
            }
        },
    )
    .await;
}
