//! Updates of a real HAProxy. It listens on Unix sockets only and receives no requests.

use std::{
    collections::BTreeSet,
    fs,
    net::{Ipv4Addr, SocketAddr},
    sync::Arc,
    time::{Duration, Instant},
};

use annulus_ring::{Endpoint, NodeId};
use tokio::process::{Child, Command};

use super::{
    Target,
    files::Files,
    routes::{Hashing, Table, server_address},
    runtime::Runtime,
    socket::send,
};

const ADMIN: &str = "level admin";

/// The longest name that a node can have.
fn node(index: usize) -> NodeId {
    NodeId::new(format!("n{index:062}")).unwrap()
}

fn table(bits: u32, nodes: usize) -> Table {
    let lines = (0..1u32 << bits).map(|slot| {
        let prefix = Ipv4Addr::from(slot << (32 - bits));
        format!("{prefix}/{bits} {}\n", node(slot as usize % nodes))
    });
    let address = |index: usize| SocketAddr::from((Ipv4Addr::LOCALHOST, 1000 + index as u16));
    Table {
        hashing: Hashing {
            seed: u64::MAX,
            hash_tags: false,
        },
        map: Arc::new(lines.collect()),
        servers: (0..nodes)
            .map(|index| (node(index), address(index)))
            .collect(),
        unresolved: BTreeSet::new(),
    }
}

struct Proxy {
    files: Files,
    dir: tempfile::TempDir,
}

impl Proxy {
    /// `options` continues the `stats socket` line.
    fn new(table: &Table, options: &str) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let target = Target {
            ring: "a-b".parse().unwrap(),
            dir: dir.path().to_owned(),
            socket: None,
        };
        let files = Files::new(&target).unwrap();
        files.write(table).unwrap();
        let main = format!(
            "global\n stats socket {} {options}\ndefaults\n mode http\nfrontend in\n bind {}/in.sock\n",
            files.socket,
            dir.path().display()
        );
        fs::write(dir.path().join("main.cfg"), main).unwrap();
        Self { files, dir }
    }

    /// Turns the backend file into one of a version that wrote no `global` section.
    fn remove_label(&self) {
        let path = self.dir.path().join("annulus-a-b.cfg");
        let text = fs::read_to_string(&path).unwrap();
        fs::write(path, &text[text.find("\nbackend ").unwrap()..]).unwrap();
    }

    async fn start(&self) -> Child {
        let child = Command::new("haproxy")
            .args(["-q", "-n", "100", "-f", "main.cfg", "-f", "annulus-a-b.cfg"])
            .current_dir(&self.dir)
            .kill_on_drop(true)
            .spawn()
            .expect("this test needs haproxy");
        let deadline = Instant::now() + Duration::from_secs(30);
        while let Err(error) = send(&self.files.socket, "show info").await {
            assert!(Instant::now() < deadline, "{error}");
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        child
    }

    async fn ask(&self, command: &str) -> String {
        send(&self.files.socket, command).await.unwrap()
    }

    async fn servers(&self) -> String {
        self.ask("show servers state annulus-a-b").await
    }

    async fn routes(&self) -> String {
        self.ask(&format!("show map {}", self.files.map)).await
    }

    async fn assert_first_slot(&self, owner: usize) {
        let found = self
            .ask(&format!("get map {} 0.0.0.1", self.files.map))
            .await;
        assert!(found.contains(node(owner).as_str()), "{found}");
    }

    /// Does what a newly started `sync` does.
    async fn sync(&self, table: &Table) -> Result<(), String> {
        self.files.write(table).unwrap();
        Runtime::new(&self.files).apply(table).await
    }
}

#[tokio::test]
#[ignore = "needs haproxy"]
async fn another_seed_or_hash_tag_setting_withdraws_the_routes_until_haproxy_restarts() {
    for labeled in [true, false] {
        let mut wanted = table(2, 2);
        let proxy = Proxy::new(&wanted, ADMIN);
        if !labeled {
            proxy.remove_label();
        }
        let mut haproxy = proxy.start().await;
        proxy.sync(&wanted).await.unwrap();
        proxy.sync(&table(3, 3)).await.unwrap();
        for (seed, hash_tags) in [(7, false), (u64::MAX, true)] {
            wanted.hashing = Hashing { seed, hash_tags };
            let error = proxy.sync(&wanted).await.unwrap_err();
            assert!(error.contains("responds with 503"), "{error}");
            assert_eq!(proxy.routes().await, "");
        }
        haproxy.kill().await.unwrap();
        let _haproxy = proxy.start().await;
        proxy.assert_first_slot(0).await;
        proxy.sync(&wanted).await.unwrap();
        assert!(proxy.files.unlabeled_hashing().is_none());
    }
}

#[tokio::test]
#[ignore = "needs haproxy"]
async fn withdrawn_routes_stay_away_after_a_restart_until_the_next_sync() {
    let wanted = table(2, 2);
    let proxy = Proxy::new(&wanted, ADMIN);
    let mut haproxy = proxy.start().await;
    Runtime::new(&proxy.files).withdraw_routes().await.unwrap();
    assert_eq!(proxy.routes().await, "");
    haproxy.kill().await.unwrap();
    let _haproxy = proxy.start().await;
    assert_eq!(proxy.routes().await, "");
    proxy.sync(&wanted).await.unwrap();
    proxy.assert_first_slot(0).await;
}

#[tokio::test]
#[ignore = "needs haproxy"]
async fn a_restart_from_outdated_files_is_noticed_and_the_files_are_restored() {
    let (wanted, mut outdated) = (table(2, 2), table(2, 2));
    outdated.hashing.seed = 7;
    let proxy = Proxy::new(&wanted, ADMIN);
    let mut haproxy = proxy.start().await;
    let mut runtime = Runtime::new(&proxy.files);
    runtime.apply(&wanted).await.unwrap();
    for (written, correct) in [(&outdated, false), (&wanted, true)] {
        proxy.files.write(written).unwrap();
        haproxy.kill().await.unwrap();
        haproxy = proxy.start().await;
        assert_eq!(runtime.apply(&wanted).await.is_ok(), correct);
    }
}

#[tokio::test]
#[ignore = "needs haproxy"]
async fn a_large_ring_with_long_names_fits_a_small_buffer() {
    let options = "level admin severity-output string\n tune.bufsize 4096";
    let proxy = Proxy::new(&table(2, 2), options);
    let _haproxy = proxy.start().await;
    proxy.sync(&table(14, 120)).await.unwrap();
    assert_eq!(proxy.servers().await.lines().count(), 2 + 120);
    proxy.sync(&table(2, 1)).await.unwrap();
    assert_eq!(proxy.servers().await.lines().count(), 2 + 1);
}

#[tokio::test]
#[ignore = "needs haproxy"]
async fn changes_made_on_the_admin_socket_are_undone() {
    let mut wanted = table(2, 2);
    wanted.servers.insert(node(0), "[::1]:9".parse().unwrap());
    let proxy = Proxy::new(&wanted, ADMIN);
    let _haproxy = proxy.start().await;
    let mut runtime = Runtime::new(&proxy.files);
    runtime.apply(&wanted).await.unwrap();
    let (map, server) = (&proxy.files.map, format!("annulus-a-b/{}", node(0)));
    for change in [
        format!("set map {map} 0.0.0.0/2 {}", node(1)),
        format!("clear map {map}"),
        format!("set server {server} addr 127.0.0.1 port 10"),
        format!("set server {server} weight 5"),
        format!("set server {server} state drain"),
        format!("disable server {server}"),
        format!("disable server {server}; del server {server}"),
    ] {
        proxy.ask(&change).await;
        runtime.apply(&wanted).await.unwrap();
        proxy.assert_first_slot(0).await;
        // The address, then running, no administrative state and weight 0.
        let servers = proxy.servers().await;
        assert!(servers.contains(" ::1 2 0 0 "), "{change}: {servers}");
    }
}

#[tokio::test]
#[ignore = "needs haproxy"]
async fn a_server_whose_name_does_not_resolve_stays_in_service() {
    let mut wanted = table(2, 2);
    let proxy = Proxy::new(&wanted, ADMIN);
    let _haproxy = proxy.start().await;
    wanted.servers.remove(&node(1));
    wanted.unresolved.insert(node(1));
    proxy.sync(&wanted).await.unwrap();
    let expected = format!("{} 127.0.0.1 2 0 ", node(1));
    assert!(proxy.servers().await.contains(&expected));
}

#[tokio::test]
#[ignore = "needs haproxy"]
async fn a_socket_below_level_admin_is_named_and_the_map_still_follows() {
    for level in ["level operator", "level user"] {
        let proxy = Proxy::new(&table(2, 1), level);
        let _haproxy = proxy.start().await;
        let mut wanted = table(2, 2);
        wanted.map = Arc::new(vec![format!("0.0.0.0/1 {}\n", node(1))]);
        let error = proxy.sync(&wanted).await.unwrap_err();
        assert!(error.contains(level), "{error}");
        proxy.assert_first_slot(1).await;
    }
}

#[tokio::test]
async fn an_address_with_an_ipv6_zone_is_refused() {
    let service = Endpoint::new("[fe80::1%2]:80").unwrap();
    let error = server_address(&service).await.unwrap_err();
    assert!(error.contains("IPv6 zone"), "{error}");
}

#[test]
fn an_endless_map_is_replaced_and_an_endless_backend_file_is_refused() {
    let table = table(2, 2);
    let Proxy { files, dir } = Proxy::new(&table, ADMIN);
    let make_endless = |path: &std::path::Path| {
        fs::remove_file(path).unwrap();
        std::os::unix::fs::symlink("/dev/zero", path).unwrap();
    };
    make_endless(files.map.as_ref());
    files.write(&table).unwrap();
    assert!(fs::symlink_metadata(&files.map).unwrap().is_file());
    make_endless(&dir.path().join("annulus-a-b.cfg"));
    let error = files.write(&table).unwrap_err();
    assert!(error.contains("4 MiB"), "{error}");
}
