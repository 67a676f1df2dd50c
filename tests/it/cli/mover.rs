//! `annulus mover` as a daemon, with a program that only logs its tasks and that a test can hold up.

use std::{fs, path::PathBuf};

use annulus_tests::{
    cluster::{Cluster, STARTUP_TIMEOUT, Setup},
    command::CommandOutput,
    files, ports,
    process::Process,
    wait::{until, until_true},
};

use super::daemons::get;
use crate::{BINARY, guides::documentation::root};

const RING: &str = "shards";
/// Its arguments are a directory and the task. A task waits while `hold-TASK` exists there.
const PROGRAM: &str = r#"
cd "$1"
cat >"$2.json"
echo "$2 $$" >>tasks
while [ -e "hold-$2" ]; do sleep 0.05; done
if mv "print-$2" printed; then cat printed; exit 1; fi
if mv "fail-$2" failed; then exit "$(cat failed)"; fi
echo "{\"cursor\": \"after $2\"}"
"#;

/// A ring of two slots on db1, so that a join of db2 has one move.
struct Rig {
    mover: Process,
    cluster: Cluster,
    probes: String,
}

impl Rig {
    /// The mover does not probe, because the members have no stores.
    async fn start(setup: Setup, settings: &str) -> Self {
        Self::with_settings(setup, &format!("probe_stores = false\n{settings}")).await
    }

    async fn with_settings(setup: Setup, settings: &str) -> Self {
        let cluster = Cluster::initialize(Cluster::set_up(BINARY, 1, setup)).await;
        let (dir, probes) = (cluster.dir(), format!("127.0.0.1:{}", ports::free()));
        let config = format!(
            "ring = '{RING}'\nexec = 'sh'\nargs = ['-c', {PROGRAM:?}, 'sh', {dir:?}]\n\
             control = {:?}\nmetrics_listen = '{probes}'\n{settings}",
            cluster.endpoints
        );
        let path = dir.join("mover.toml");
        fs::write(&path, config).expect("a writable directory");
        let mut mover = Process::new("mover", cluster.binary(), dir, vec!["mover".to_owned()]);
        mover.set_option("--config", &path.to_string_lossy());
        Self {
            mover,
            cluster,
            probes,
        }
    }

    /// Starts a join, and returns its ID once the program is held up in `task`.
    async fn held_in(task: &str, settings: &str) -> (Self, u64) {
        let mut rig = Self::start(Setup::default(), settings).await;
        rig.mover.start();
        rig.create_ring().await;
        rig.write(&format!("hold-{task}"), "");
        let change = rig.cluster.change("join", RING, "db2").await;
        rig.runs(task, 1).await;
        (rig, change)
    }

    async fn run(&self, line: &str) -> CommandOutput {
        self.cluster.annulus(&Vec::from_iter(line.split(' '))).await
    }

    async fn create_ring(&self) {
        self.write("tasks", "");
        for line in [
            "ring create shards --external --slot-bits 1",
            "node add shards db1 --address db1.invalid:1 --zone z1",
            "ring bootstrap shards",
            "node add shards db2 --address db2.invalid:1 --zone z1",
        ] {
            let _ = self.run(line).await.done();
        }
        self.runs("activate", 1).await;
        self.serves("/metrics", "annulus_mover_running_tasks 0")
            .await;
        self.write("tasks", "");
    }

    fn path(&self, name: &str) -> PathBuf {
        self.cluster.dir().join(name)
    }

    fn write(&self, name: &str, text: &str) {
        fs::write(self.path(name), text).expect("a writable directory");
    }

    fn read(&self, name: &str) -> String {
        fs::read_to_string(self.path(name)).expect(name)
    }

    fn release(&self, task: &str) {
        fs::remove_file(self.path(&format!("hold-{task}"))).expect("a held task");
    }

    /// The tasks that have started since the first activation.
    fn tasks(&self) -> String {
        Vec::from_iter(self.read("tasks").split_whitespace().step_by(2)).join(" ")
    }

    async fn runs(&self, task: &str, times: usize) {
        let has_run = || self.tasks().split(' ').filter(|one| *one == task).count() >= times;
        until_true(STARTUP_TIMEOUT, format!("run {times} of {task}"), has_run).await;
    }

    async fn serves(&self, path: &str, text: &str) {
        let has_text = || get(&self.probes, path).is_ok_and(|page| page.contains(text));
        until_true(STARTUP_TIMEOUT, text, has_text).await;
    }

    async fn logs(&self, text: &str) {
        until_true(STARTUP_TIMEOUT, text, || self.mover.log().contains(text)).await;
    }

    async fn terminate(&self) {
        self.mover.signal("TERM");
        self.logs("terminate: stopping").await;
    }

    async fn exits_with(&mut self, code: i32) {
        let status = self.mover.ends(STARTUP_TIMEOUT).await;
        assert_eq!(status.code(), Some(code), "{}", self.mover.tail());
    }
}

#[tokio::test]
async fn a_mover_with_a_ring_certificate_waits_for_its_ring_and_then_performs_a_join() {
    let mut rig = Rig::start(Setup::secure(), "").await;
    let files = rig
        .cluster
        .pki()
        .tls("operator/mover?ring=shards")
        .files()
        .clone();
    for (flag, path) in [
        ("--tls-ca", files.ca),
        ("--tls-cert", files.cert),
        ("--tls-key", files.key),
    ] {
        rig.mover.set_option(flag, &path.to_string_lossy());
    }
    rig.mover.start();
    rig.logs("UnknownRing").await;
    rig.serves("/readyz", "cannot claim tasks").await;
    rig.create_ring().await;
    rig.serves("/readyz", "200 OK").await;

    rig.write("fail-fence", "65");
    rig.cluster.run_change("join", RING, "db2").await;
    assert_eq!(
        rig.tasks(),
        "copy catch_up fence unfence copy catch_up fence activate"
    );
    assert!(
        rig.read("activate.json")
            .contains(r#""cursor":"after fence""#)
    );

    rig.serves(
        "/metrics",
        r#"annulus_mover_tasks_total{task="fence",result="failed"} 1"#,
    )
    .await;
    rig.serves("/metrics", "annulus_tls_certificate_expiry")
        .await;
    let reference = fs::read_to_string(root().join("docs/external/mover.md")).expect("the page");
    let page = get(&rig.probes, "/metrics").expect("the metrics");
    for line in page
        .lines()
        .filter(|line| line.starts_with("# TYPE annulus_mover_"))
    {
        assert!(
            reference.contains(line.split(' ').nth(2).expect("a name")),
            "{line}"
        );
    }
}

#[tokio::test]
async fn a_mover_that_can_never_work_exits_with_the_reason() {
    let rig = Rig::start(Setup::default(), "").await;
    let _ = rig.run("ring create users").await.done();
    let _ = rig.run("ring create shards --external").await.done();
    for (flags, code, reason) in [
        ("--ring shards -- mover.py", 2, "--exec is missing"),
        ("--ring shards --exec ./missing", 2, "does not exist"),
        ("--ring users --exec true", 3, "not external"),
        ("--ring shards --exec true --lease 1s", 3, "lease"),
    ] {
        let _ = rig
            .run(&format!("mover {flags}"))
            .await
            .ended_with(code, &[reason]);
    }
}

#[tokio::test]
async fn a_default_mover_tells_the_leader_of_a_dead_owner() {
    let mut rig = Rig::with_settings(Setup::default(), "").await;
    let created = rig.run("ring create shards --external").await.done();
    assert!(
        created.stderr.contains("256 slots suit up to 64 member(s)"),
        "{created:?}"
    );
    let store = format!("127.0.0.1:{}", ports::free());
    let declare = format!("node add shards db1 --address {store} --zone z1");
    for line in [&declare, "ring bootstrap shards"] {
        let _ = rig.run(line).await.done();
    }
    rig.mover.start();
    until(STARTUP_TIMEOUT, "critical health", || async {
        let ring = rig.cluster.show(RING).await;
        (ring["health"] == "critical")
            .then_some(())
            .ok_or(ring.to_string())
    })
    .await;
    for line in ["check", "check --no-probe"] {
        let report = rig.run(line).await;
        let findings = report.stdout.matches("CRITICAL owner_unreachable").count();
        assert_eq!((report.code, findings), (1, 1), "{report:?}");
        assert!(
            report.stdout.contains("slots unavailable: 256"),
            "{report:?}"
        );
    }
    let _store = std::net::TcpListener::bind(store).expect("a free port");
    until(STARTUP_TIMEOUT, "the store's return", || async {
        let ring = rig.cluster.show(RING).await;
        (ring["health"] != "critical")
            .then_some(())
            .ok_or(ring.to_string())
    })
    .await;
}

#[tokio::test]
async fn a_stop_hands_back_a_copy() {
    let (mut rig, _) = Rig::held_in("copy", "lease = '1h'").await;
    rig.terminate().await;
    rig.exits_with(0).await;
    assert_eq!(rig.tasks(), "copy");
    rig.mover.start();
    rig.runs("copy", 2).await;
}

#[tokio::test]
async fn a_stop_sees_a_fence_through_an_activation_that_fails_once() {
    let (mut rig, change) = Rig::held_in("fence", "stop_timeout = '1h'").await;
    rig.write("fail-activate", "1");
    rig.terminate().await;
    rig.serves("/readyz", "stopping").await;
    rig.release("fence");
    rig.exits_with(0).await;
    assert_eq!(rig.tasks(), "copy catch_up fence activate activate");
    rig.cluster.change_is(RING, change, "done").await;
}

#[tokio::test]
async fn a_stop_lifts_a_fence_that_hangs() {
    let (mut rig, _) = Rig::held_in("fence", "fence_timeout = '1h'\nstop_timeout = '12s'").await;
    rig.terminate().await;
    rig.exits_with(0).await;
    assert_eq!(rig.tasks(), "copy catch_up fence unfence");
}

#[tokio::test]
async fn a_stop_that_leaves_slots_fenced_fails() {
    let (mut rig, _) = Rig::held_in("activate", "stop_timeout = '100ms'").await;
    rig.terminate().await;
    rig.exits_with(1).await;
    rig.logs("slots may still be fenced").await;
}

#[tokio::test]
async fn a_fence_that_hangs_fails_and_is_lifted() {
    let (rig, _) = Rig::held_in("fence", "fence_timeout = '2s'").await;
    rig.runs("unfence", 1).await;
    rig.logs("fence exceeded the mover's fence timeout of 2s")
        .await;
    assert!(!rig.tasks().contains("activate"), "{}", rig.tasks());
}

#[tokio::test]
async fn a_result_that_the_servers_refuse_is_not_repeated() {
    let (rig, _) = Rig::held_in("copy", "lease = '1h'").await;
    let impossible = r#"{"stored_token": {"generation": 18446744073709551615, "counter": 1}}"#;
    rig.write("print-copy", impossible);
    rig.release("copy");
    rig.logs("the servers refused the task's result").await;
    rig.serves("/metrics", "annulus_mover_running_tasks 0")
        .await;
}

#[tokio::test]
async fn an_abort_kills_the_running_copy() {
    let (rig, change) = Rig::held_in("copy", "").await;
    let process = PathBuf::from(rig.read("tasks").trim().replace("copy ", "/proc/"));
    assert!(process.exists());
    let _ = rig
        .run(&format!("change abort shards {change}"))
        .await
        .done();
    rig.cluster.change_is(RING, change, "aborted").await;
    until_true(STARTUP_TIMEOUT, "the program to end", || !process.exists()).await;
}

#[tokio::test]
async fn a_fence_that_ends_during_an_outage_is_reported_afterward() {
    let (mut rig, change) = Rig::held_in("fence", "lease = '1h'").await;
    rig.cluster.kill_servers().await;
    rig.release("fence");
    rig.logs("cannot report the task's result").await;
    rig.cluster.start_servers();
    rig.runs("activate", 1).await;
    rig.cluster.change_is(RING, change, "done").await;
    assert_eq!(rig.tasks(), "copy catch_up fence activate");
}

#[tokio::test]
async fn only_servers_that_have_lost_history_are_frozen_by_a_movers_tokens() {
    let (mut rig, change) = Rig::held_in("copy", "").await;
    let (data, old) = (rig.path("s1"), rig.path("old"));
    rig.cluster.kill_servers().await;
    files::copy_dir(&data, &old);
    rig.cluster.start_servers();
    rig.release("copy");
    rig.runs("activate", 1).await;
    rig.cluster.change_is(RING, change, "done").await;

    rig.cluster.kill_servers().await;
    fs::remove_dir_all(&data).expect("the server's directory");
    fs::rename(&old, &data).expect("its copy");
    rig.cluster.start_servers();
    rig.logs("(Recovering)").await;

    rig.cluster.kill_servers().await;
    fs::remove_dir_all(&data).expect("the server's directory");
    rig.cluster = Cluster::initialize(rig.cluster).await;
    rig.create_ring().await;
    rig.cluster.run_change("join", RING, "db2").await;

    let _ = rig.run("ring delete shards --force --yes").await.done();
    rig.create_ring().await;
}
