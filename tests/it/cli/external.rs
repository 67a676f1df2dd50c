//! An operator runs an external ring by hand. Its stores only accept connections, and each task is merely reported.

use std::net::TcpListener;

use annulus_tests::{
    cluster::{Cluster, STARTUP_TIMEOUT, Setup},
    command::CommandOutput,
    wait::until,
};
use serde_json::Value;

struct Operator {
    cluster: Cluster,
    stores: [TcpListener; 4],
}

impl Operator {
    async fn start() -> Self {
        Self {
            cluster: Cluster::initialize(Cluster::set_up(crate::BINARY, 1, Setup::default())).await,
            stores: [(); 4].map(|()| TcpListener::bind("127.0.0.1:0").expect("a free port")),
        }
    }

    /// Creates the ring `shards` with 16 slots, declares db0 to db2, and bootstraps `members`.
    async fn with_ring(rf: u8, members: &str) -> Self {
        let it = Self::start().await;
        it.ok(&format!(
            "ring create shards --external --slot-bits 4 --rf {rf}"
        ))
        .await;
        for at in 0..3 {
            let address = it.address(at);
            it.ok(&format!(
                "node add shards db{at} --address {address} --zone z1"
            ))
            .await;
        }
        it.ok(&format!("ring bootstrap shards {members} --accept"))
            .await;
        it
    }

    fn address(&self, store: usize) -> String {
        self.stores[store].local_addr().expect("bound").to_string()
    }

    async fn run(&self, line: &str) -> CommandOutput {
        self.cluster.annulus(&Vec::from_iter(line.split(' '))).await
    }

    async fn ok(&self, line: &str) -> String {
        self.run(line).await.done().stdout
    }

    /// Repeats a command until it prints `text`.
    async fn shows(&self, line: &str, text: &str) -> CommandOutput {
        until(STARTUP_TIMEOUT, text, || async {
            let ran = self.run(line).await;
            if ran.stdout.contains(text) {
                Ok(ran)
            } else {
                Err(format!("{ran:?}"))
            }
        })
        .await
    }

    /// Reports a task as done, and then the activation that it hands back.
    async fn finish(&self, mut task: Value) {
        while !task.is_null() {
            let line = format!("move done shards {} -o json", token(&task));
            task = self.run(&line).await.json()["next"].take();
        }
    }

    /// Finishes tasks until it has claimed one of this kind.
    async fn work_until(&self, kind: &str) -> Value {
        loop {
            let task = self
                .shows("move claim shards -o json", "token")
                .await
                .json();
            if task["task"] == kind {
                return task;
            }
            self.finish(task).await;
        }
    }

    /// Finishes every task, and never returns.
    async fn work(&self) {
        self.work_until("").await;
    }
}

fn token(task: &Value) -> String {
    format!(
        "{}.{}",
        task["token"]["generation"], task["token"]["counter"]
    )
}

#[tokio::test(flavor = "multi_thread")]
async fn a_ring_that_is_only_a_map_is_healthy_and_never_mentions_agents() {
    let it = Operator::with_ring(1, "db0 db1").await;
    let report = it.ok("check --strict").await;
    for text in ["NOTICE members_unactivated", "slots unavailable: unknown"] {
        assert!(report.contains(text), "{report}");
    }
    for line in [
        "status",
        "plan make shards join db2",
        "node join shards db2 --detach",
    ] {
        let text = it.ok(line).await;
        for word in [
            "agent",
            "heartbeat",
            "not connected",
            "offline",
            "soak",
            "WARNING",
        ] {
            assert!(!text.contains(word), "{text}");
        }
    }
    assert!(!it.ok("cluster upgrade status").await.contains("db0"));
    let refusal = it
        .run("node join shards db9")
        .await
        .refused(&["node add shards"]);
    assert!(!refusal.stderr.contains("agent"), "{refusal:?}");
    it.run("node rebuild shards db0")
        .await
        .refused(&["NotForExternal"]);
    it.run("kv get shards key").await.refused(&["is external"]);
    it.run("move done shards 7")
        .await
        .ended_with(2, &["such as 1.7"]);
    it.run("move done shards 1.7")
        .await
        .refused(&["StaleToken"]);
    it.shows("check --no-probe", "WARNING mover_missing").await;
    it.ok("ring recover shards --begin").await;
    it.ok("ring recover shards --no-mover --adopt").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn errors_and_a_lasting_fence_are_reported_until_a_person_finishes_the_join() {
    let it = Operator::with_ring(1, "db0 db1").await;
    let join = it.cluster.change("join", "shards", "db2").await;
    let copy = it.work_until("copy").await;
    it.ok(&format!("move renew shards {}", token(&copy))).await;
    it.ok(&format!(
        "move fail shards {} --error \u{1b}[2Jdisk-full",
        token(&copy)
    ))
    .await;
    for line in [
        "status",
        "check",
        "move list shards",
        &format!("explain change shards {join}"),
        &format!("explain slot shards {}", copy["slots"][0]),
    ] {
        let text = it.ok(line).await;
        assert!(
            text.contains("disk-full") && !text.contains('\u{1b}'),
            "{text}"
        );
    }

    let fence = it.work_until("fence").await;
    let report = it.shows("check --no-probe", "CRITICAL slots_fenced").await;
    assert_eq!(report.code, 1);
    assert_eq!(it.cluster.show("shards").await["unavailable_ranges"], 1);
    let activation = it.ok(&format!("move done shards {}", token(&fence))).await;
    assert!(
        activation.contains(&format!("db2 at {}", it.address(2))),
        "{activation}"
    );
    let next = activation
        .split('`')
        .find_map(|part| part.strip_prefix("annulus "));
    it.ok(next.expect("the next command")).await;

    tokio::select! {
        () = it.cluster.change_is("shards", join, "done") => {}
        () = it.work() => {}
    }
    it.ok("check --strict").await;
    let kept = it.ok("why-kept shards").await;
    assert!(
        kept.contains("grace period") && kept.contains(" min left") && !kept.contains("agent"),
        "{kept}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn an_abort_waits_until_a_partial_joiner_is_drained() {
    let it = Operator::with_ring(1, "db0 db1").await;
    let join = it.cluster.change("join", "shards", "db2").await;
    it.finish(it.work_until("fence").await).await;
    it.work_until("copy").await;
    let abort = format!("change abort shards {join}");
    let work = async {
        it.shows("move list shards", "cancel").await;
        it.work().await;
    };
    tokio::select! {
        _ = it.ok(&abort) => {}
        () = work => {}
    }
    let joiner = it.run("node show shards db2 -o json").await.json();
    assert_eq!(joiner["replica_ranges"], 0);
    let explained = it.ok(&format!("explain change shards {join}")).await;
    assert!(explained.contains("db2 was to gain"), "{explained}");
    let plan = it.ok("plan make shards drain db1").await;
    let zone = plan.lines().find(|line| line.trim().starts_with("z1"));
    assert!(zone.is_some_and(|line| line.contains("200")), "{plan}");

    it.run("node join shards db2")
        .await
        .refused(&["ring discard-retained shards --node db2"]);
    it.ok("ring discard-retained shards --node db2").await;
    let is_gone = until(STARTUP_TIMEOUT, "db2 to leave", || async {
        let nodes = it.ok("node list shards").await;
        if nodes.contains("draining") {
            Err(nodes)
        } else {
            Ok(())
        }
    });
    tokio::select! {
        () = is_gone => {}
        () = it.work() => {}
    }
    it.ok(&format!(
        "node add shards db2 --address {} --zone z1",
        it.address(2)
    ))
    .await;
    it.ok("node join shards db2 --detach").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_abort_fails_if_a_down_joiner_keeps_its_slots() {
    let it = Operator::with_ring(1, "db0 db1").await;
    let join = it.cluster.change("join", "shards", "db2").await;
    it.finish(it.work_until("fence").await).await;
    it.work_until("copy").await;
    it.ok("node down shards db2").await;
    let abort_and_follow_advice = async {
        let advice = ["node up shards db2", "node drain shards db2"];
        it.run(&format!("change abort shards {join}"))
            .await
            .ended_with(1, &["db2 still holds", advice[0], advice[1]]);
        for line in advice {
            it.ok(line).await;
        }
    };
    let work = async {
        it.shows("move list shards", "cancel").await;
        it.work().await;
    };
    tokio::select! {
        () = abort_and_follow_advice => {}
        () = work => {}
    }
    let joiner = it.run("node show shards db2 -o json").await.json();
    assert_eq!(joiner["replica_ranges"], 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replacement_whose_new_member_dies_says_how_to_go_on() {
    for aborts in [true, false] {
        let operator = Operator::with_ring(2, "db0 db1").await;
        operator.ok("node replace shards db0 db2 --detach").await;
        operator.finish(operator.work_until("fence").await).await;
        operator.ok("node down shards db2").await;
        let remove = "node remove shards db2 --dead --stopped REASON";
        let end_and_follow_advice = async {
            if aborts {
                let aborted = operator.run("change abort shards 1").await;
                aborted.ended_with(1, &["db2 still holds", remove]);
                operator.ok(remove).await;
                return;
            }
            let address = operator.address(3);
            let add = format!("node add shards db3 --address {address} --zone z1");
            operator.ok(&add).await;
            let replace = "node replace shards db2 db3 --dead --stopped gone --detach";
            let accepted = operator.ok(replace).await;
            assert!(accepted.contains("node drain shards db0"), "{accepted}");
            let ended = operator.run("change wait shards 1").await;
            ended.refused(&["db0 stayed a member"]);
            operator.ok("node drain shards db0").await;
        };
        tokio::select! {
            () = end_and_follow_advice => {}
            () = operator.work() => {}
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lost_joiner_is_aborted_and_forgotten_as_advised() {
    let it = Operator::with_ring(1, "db0 db1").await;
    let join = it.cluster.change("join", "shards", "db2").await;
    it.work_until("copy").await;
    it.ok("node down shards db2").await;
    it.shows("check", "WARNING move_blocked").await;
    let abort = it.ok(&format!("change abort shards {join} --detach")).await;
    assert!(abort.contains("is being aborted"), "{abort}");
    it.shows("status", &format!("change {join} is being aborted"))
        .await;
    let deletion = it.work_until("delete").await;
    it.ok(&format!("move fail shards {}", token(&deletion)))
        .await;
    it.shows("check", "`annulus node forget shards db2`").await;
    let drain = it.cluster.change("drain", "shards", "db1").await;
    let status = it.shows("status", "waits for").await.stdout;
    let cleanup = status.lines().find(|line| line.contains("last in delete"));
    assert!(
        cleanup.is_some_and(|line| line.starts_with("  note")),
        "{status}"
    );
    it.ok(&format!("change abort shards {drain}")).await;
    it.ok("node forget shards db2").await;
    it.ok("check --strict").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dead_owner_is_removed_after_its_replicas_are_promoted() {
    let it = Operator::with_ring(2, "db0 db1").await;
    let epoch = it.cluster.epoch("shards").await;
    it.ok("node down shards db0").await;
    it.shows("check", "CRITICAL owner_down").await;
    let replace = "node replace shards db0 db2 --dead";
    it.run(replace).await.refused(&["node promote"]);
    it.ok(&format!(
        "node promote shards db1 --from db0 --epoch {epoch}"
    ))
    .await;
    assert!(it.ok("check").await.contains("WARNING node_down"));
    for line in [
        "node remove shards db0 --dead --stopped unplugged",
        "node replace shards db0 db2",
    ] {
        it.run(line)
            .await
            .refused(&["node replace shards db0 NEW", "--dead --stopped"]);
    }
    it.run(replace).await.refused(&["--stopped"]);
    let outdated = it.work_until("activate").await;
    it.ok(&format!("{replace} --stopped unplugged --detach"))
        .await;
    let late = format!("move done shards {}", token(&outdated));
    it.run(&late).await.refused(&["StaleToken"]);
    tokio::select! {
        _ = it.ok("change wait shards 1") => {}
        () = it.work() => {}
    }
    it.ok("check --strict").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_file_declares_members_but_never_changes_an_address() {
    let it = Operator::start().await;
    let path = it.cluster.dir().join("ring.toml");
    let apply = format!("apply -f {} --detach", path.display());
    let list = |count: usize| {
        let member = |at| {
            format!(
                "{{ node = 'db{at}', zone = 'z1', address = '{}' }}",
                it.address(at)
            )
        };
        let members = Vec::from_iter((0..count).map(member)).join(", ");
        let text = format!("ring = 'shards'\nexternal = true\nmembers = [{members}]");
        std::fs::write(&path, text).expect("a file");
    };
    list(2);
    assert!(it.ok(&apply).await.contains("matches the file"));
    it.ok("ring create shards --external --if-needed").await;
    list(3);
    assert!(it.ok(&apply).await.contains("will match the file"));
    list(2);
    assert!(
        it.ok(&format!("{apply} --allow-drain db2"))
            .await
            .contains("is aborted")
    );

    let (old, new) = (it.address(0), it.address(3));
    it.ok(&format!(
        "node address shards db0 {new} --from {old} --stopped unplugged"
    ))
    .await;
    it.run(&apply)
        .await
        .refused(&["does not change an address"]);
    let printed = it.ok("ring config shards").await;
    std::fs::write(&path, &printed).expect("a file");
    assert_eq!(it.ok(&apply).await, "ring shards matches the file\n");
    it.ok("ring delete shards --yes --force").await;
    it.ok(&apply).await;
    assert_eq!(it.ok("ring config shards").await, printed);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_recovery_needs_a_survey_once_a_task_has_run() {
    let it = Operator::with_ring(1, "db0 db1").await;
    it.finish(it.work_until("activate").await).await;
    it.ok("ring recover shards --begin").await;
    for flags in ["", " --adopt --lost 0-15"] {
        it.run(&format!("ring recover shards --no-mover{flags}"))
            .await
            .refused(&["tasks have run, so survey its stores"]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stopped_owner_is_critical_before_it_is_marked_down() {
    let Operator { cluster, stores } = Operator::with_ring(1, "db0").await;
    drop(stores);
    let report = cluster.annulus(&["check"]).await;
    for part in [
        "CRITICAL owner_unreachable",
        "owns 16 slot(s): 0-15",
        "node down shards db0",
        "replication   CRITICAL",
        "unavailable: at least 16",
    ] {
        assert!(
            report.code == 1 && report.stdout.contains(part),
            "{report:?}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn failed_first_activations_are_one_finding_with_advice_about_the_map() {
    let it = Operator::with_ring(1, "db0 db1").await;
    for task in [
        it.work_until("activate").await,
        it.work_until("activate").await,
    ] {
        it.ok(&format!(
            "move fail shards {} --error foreign-rows",
            token(&task)
        ))
        .await;
    }
    let report = it.ok("check").await;
    assert_eq!(report.matches("move_failing").count(), 1, "{report}");
    assert!(report.contains("1 other move(s)"), "{report}");
    assert!(
        report.contains("ring delete shards --yes --force"),
        "{report}"
    );
    assert!(!report.contains("annulus mover"), "{report}");
}
