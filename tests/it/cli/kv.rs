//! What the `kv` commands print on a terminal and on a ring that is not a key-value ring, and how
//! they export and import data.

use std::{fs::File, io::Read, net::TcpListener, os::unix::fs::MetadataExt as _, process::Stdio};

use annulus_tests::{
    cluster::{Cluster, RingPlan},
    command::run_with_input,
    ports::free_endpoint,
};
use rustix::{
    fs::{Mode, OFlags},
    pty::{self, OpenptFlags},
};
use tokio::process::Command;

use crate::runbooks::procedure;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn kv_get_adds_a_newline_only_on_a_terminal() {
    let mut cluster = Cluster::start(crate::BINARY).await;
    let nodes = [("n1", "z1"), ("n2", "z2"), ("n3", "z3")];
    cluster
        .bootstrap_new_ring(RingPlan::small("r"), &nodes)
        .await;
    let _ = cluster.annulus(&["kv", "put", "r", "k", "v"]).await.done();
    let piped = cluster.annulus(&["kv", "get", "r", "k"]).await.done();
    assert_eq!(piped.stdout, "v");

    let screen = pty::openpt(OpenptFlags::RDWR | OpenptFlags::NOCTTY).expect("a pseudo-terminal");
    pty::grantpt(&screen).expect("granted");
    pty::unlockpt(&screen).expect("unlocked");
    let path = pty::ptsname(&screen, Vec::new()).expect("a path");
    let flags = OFlags::RDWR | OFlags::NOCTTY | OFlags::CLOEXEC;
    let terminal = rustix::fs::open(path.as_c_str(), flags, Mode::empty()).expect("it opens");
    let status = Command::new(crate::BINARY)
        .args(["kv", "get", "r", "k"])
        .env("ANNULUS_ENDPOINTS", cluster.endpoints.join(","))
        .stdin(Stdio::null())
        .stderr(terminal.try_clone().expect("cloned"))
        .stdout(terminal)
        .status()
        .await
        .expect("it runs");
    let mut shown = Vec::new();
    // Linux reports the end of a terminal's output as an error.
    let _ = File::from(screen).read_to_end(&mut shown);
    // A terminal turns LF into CRLF.
    assert_eq!(String::from_utf8_lossy(&shown), "v\r\n", "{status}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn kv_commands_on_a_ring_of_sidecars_are_refused_with_the_service_address() {
    let cluster = Cluster::start(crate::BINARY).await;
    let run = async |line: &str| {
        let args: Vec<&str> = line.split(' ').collect();
        cluster.annulus(&args).await
    };
    let _ = run("ring create r --kind cache --rf 1 --slot-bits 3")
        .await
        .done();
    let service = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let address = service.local_addr().expect("an address").to_string();
    let _sidecar = Command::new(crate::BINARY)
        .args("agent --ring r --node n1 --zone z1 --data-dir sidecar".split(' '))
        .args(["--service", &address, "--listen", &free_endpoint()])
        .env("ANNULUS_ENDPOINTS", cluster.endpoints.join(","))
        .current_dir(cluster.dir())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .kill_on_drop(true)
        .spawn()
        .expect("it starts");
    cluster.registered("r", &["n1"]).await;
    let _ = run("ring bootstrap r n1").await.done();
    cluster.adopted("r").await;
    for line in [
        "kv get r k",
        "kv get r k --any",
        "kv put r k v",
        "kv delete r k",
        "kv load r --count 5",
        "kv export r -",
    ] {
        run(line).await.refused(&["NotKvNode", &address]);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn kv_load_keeps_real_values_and_other_users_cannot_read_them() {
    let mut cluster = Cluster::start(crate::BINARY).await;
    let nodes = [("n1", "z1"), ("n2", "z2"), ("n3", "z3")];
    cluster
        .bootstrap_new_ring(RingPlan::small("r"), &nodes)
        .await;
    let run = async |line: &str| {
        let line = line.replace("DIR", &cluster.dir().display().to_string());
        let args: Vec<&str> = line.split(' ').collect();
        cluster.annulus(&args).await
    };
    std::fs::write(cluster.dir().join("keys"), "a\nb\nkey-0000001\n").expect("a file");
    // The second load finds only the values of the first.
    let _ = run("kv load r --keys DIR/keys").await.done();
    let _ = run("kv load r --keys DIR/keys").await.done();
    let _ = run("kv put r key-0000001 real").await.done();
    let _ = run("kv put r a real").await.done();
    let _ = run("kv load r --keys DIR/keys")
        .await
        .refused(&["--overwrite"]);
    let _ = run("kv delete r a").await.done();
    for options in ["--count 2", "--keys DIR/keys --preload 1 --run 1s"] {
        let ran = run(&format!("kv load r {options}")).await;
        let _ = ran.refused(&["key-0000001", "--overwrite"]);
    }
    assert_eq!(run("kv get r key-0000001").await.done().stdout, "real");
    let _ = run("kv load r --keys DIR/keys --overwrite").await.done();
    assert_ne!(run("kv get r key-0000001").await.done().stdout, "real");

    let mut dirs = vec![cluster.dir().to_owned()];
    let mut closed = 0;
    while let Some(dir) = dirs.pop() {
        if dir.join("kv.redb").exists() || dir.join("store").exists() {
            let mode = dir.metadata().expect("it exists").mode();
            assert_eq!(mode & 0o007, 0, "{}", dir.display());
            closed += 1;
        } else if let Ok(entries) = dir.read_dir() {
            dirs.extend(entries.map(|entry| entry.expect("an entry").path()));
        }
    }
    assert_eq!(closed, cluster.servers.len() + nodes.len());
}

/// Starts a cluster with the empty rings `r` and `s`.
async fn rings_of_two_shapes() -> Cluster {
    let mut cluster = Cluster::start(crate::BINARY).await;
    let nodes = [("n1", "z1"), ("n2", "z2"), ("n3", "z3")];
    cluster
        .bootstrap_new_ring(RingPlan::small("r"), &nodes)
        .await;
    let create = "ring create s --rf 1 --slot-bits 2 --hash md5-64";
    let create: Vec<&str> = create.split(' ').collect();
    let _ = cluster.annulus(&create).await.done();
    cluster.bootstrap("s", &[("m1", "z1")]).await;
    cluster
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn an_export_is_imported_into_a_ring_of_another_shape() {
    let cluster = rings_of_two_shapes().await;
    let run = async |line: &str| {
        let line = line.replace("DIR", &cluster.dir().display().to_string());
        let args: Vec<&str> = line.split(' ').collect();
        cluster.annulus(&args).await
    };
    let _ = run("kv load r --count 500").await.done();
    let _ = run("kv put r k exported").await.done();
    let exported = run("kv export r DIR/r.kv -o json").await.done().json();
    assert_eq!(exported["keys"], "501");
    let verified = run("kv verify DIR/r.kv -o json").await.done().json();
    assert_eq!(verified, exported);
    let _ = run("kv export r DIR/r.kv").await.refused(&["--force"]);

    let file = std::fs::read(cluster.dir().join("r.kv")).expect("the export exists");
    std::fs::write(cluster.dir().join("cut.kv"), &file[..file.len() - 1]).expect("a copy");
    for line in ["kv verify DIR/cut.kv", "kv import s DIR/cut.kv"] {
        let _ = run(line).await.ended_with(1, &["truncated"]);
    }
    // This import needs an empty ring, so the truncated file wrote nothing.
    let args = ["kv", "import", "s", "-"];
    let piped = run_with_input(cluster.binary(), &cluster.endpoints, &args, &file);
    let _ = piped.await.done();
    assert_eq!(run("kv get s k").await.done().stdout, "exported");

    let _ = run("kv put s k changed").await.done();
    let _ = run("kv put s other kept").await.done();
    let _ = run("kv import s DIR/r.kv").await.refused(&["--overwrite"]);
    let _ = run("kv import s DIR/r.kv --overwrite").await.done();
    assert_eq!(run("kv get s k").await.done().stdout, "exported");
    let merged = run("kv export s DIR/r.kv --force -o json").await.done();
    assert_eq!(merged.json()["keys"], "502");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs bash and gzip"]
async fn the_documented_export_and_import_run_as_written() {
    let cluster = rings_of_two_shapes().await;
    let run = async |line: &str| {
        let args: Vec<&str> = line.split(' ').collect();
        cluster.annulus(&args).await
    };
    let _ = run("kv load r --count 500").await.done();
    let _ = run("kv put s k replaced").await.done();
    // The manual shows two ways to import, so the second meets a ring that has keys.
    let _ = run("kv put r k documented").await.done();
    let export = procedure::script("Export a ring's data").replace(" users ", " r ");
    let import = procedure::script("Import data").replace("import users", "import --overwrite s");
    let annulus = r#"annulus() { "$BINARY" "$@" --endpoints "$ENDPOINTS"; }"#;
    let output = tokio::process::Command::new("bash")
        .args([
            "-eo",
            "pipefail",
            "-c",
            &format!("{annulus}\n{export}\n{import}"),
        ])
        .env("BINARY", cluster.binary())
        .env("ENDPOINTS", cluster.endpoints.join(","))
        .current_dir(cluster.dir())
        .output();
    let output = output.await.expect("bash runs");
    assert!(output.status.success(), "{output:?}");
    assert_eq!(run("kv get s k").await.done().stdout, "documented");
}
