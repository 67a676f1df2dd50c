//! The etcd baseline: three servers on the same machine, with the same watchers and value sizes.
//!
//! Declares only the parts of etcd's v3 API (etcdserverpb and mvccpb) that the benchmarks need.

use std::{
    path::Path,
    process::Stdio,
    time::{Duration, Instant},
};

use annulus_security::TlsFiles;
use annulus_tests::{
    cluster::STARTUP_TIMEOUT,
    pki::{self, Pki},
    ports,
    wait::until,
};
use bytes::Bytes;
use http::uri::PathAndQuery;
use tokio::process::{Child, Command};
use tonic::{Request, client::Grpc, transport::Channel};
use tonic_prost::ProstCodec;

use crate::{
    crowd::{Clock, Crowd, DELIVERY_TIMEOUT, Kind, Memory, Push, SETTLE_TIME, channel_with},
    reader::Call,
};

const SERVERS: usize = 3;
const KEY: Bytes = Bytes::from_static(b"ring");

#[derive(Clone, PartialEq, prost::Message)]
pub struct Put {
    #[prost(bytes = "bytes", tag = "1")]
    pub key: Bytes,
    #[prost(bytes = "bytes", tag = "2")]
    pub value: Bytes,
}

#[derive(Clone, PartialEq, prost::Message)]
struct Watch {
    #[prost(message, optional, tag = "1")]
    create: Option<Create>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct Create {
    #[prost(bytes = "bytes", tag = "1")]
    key: Bytes,
    /// The watch first replays events from this revision.
    #[prost(int64, tag = "3")]
    start_revision: i64,
}

#[derive(Clone, PartialEq, prost::Message)]
struct MemberStatus {
    #[prost(message, optional, tag = "1")]
    header: Option<Header>,
    #[prost(uint64, tag = "4")]
    leader: u64,
}

#[derive(Clone, PartialEq, prost::Message)]
struct Header {
    #[prost(uint64, tag = "2")]
    member_id: u64,
}

/// Whether `etcd` is on the `PATH`.
pub fn is_installed() -> bool {
    let path = std::env::var_os("PATH").unwrap_or_default();
    std::env::split_paths(&path).any(|dir| dir.join("etcd").is_file())
}

/// Writes two values of the given sizes, and measures how the second reaches all watchers. Returns `None`
/// if etcd is not installed.
pub async fn push(readers: usize, bytes: [usize; 2], secure: bool) -> Option<Push> {
    if !is_installed() {
        return None;
    }
    let dir = tempfile::tempdir().expect("a directory");
    let pki = secure.then(|| Pki::create(dir.path().join("certs")));
    let tls = pki.as_ref().map(|pki| pki.tls(pki::CLIENT));
    let (servers, endpoints) = start(dir.path(), &[], pki.as_ref());
    let leader = channel_with(&endpoints[0], tls.as_ref());
    let begun = Instant::now();
    let [first, second] = bytes.map(|bytes| Bytes::from(vec![7; bytes]));
    while let Err(error) = put(&leader, first.clone()).await {
        assert!(
            begun.elapsed() < DELIVERY_TIMEOUT,
            "etcd rejects the write: {error}"
        );
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    let pids = servers.iter().map(|server| server.id().expect("it runs"));
    let mut memory = Memory::of(pids.collect());
    let mut crowd = Crowd::gather(Kind::Etcd, &endpoints, readers, tls.as_ref()).await;
    tokio::time::sleep(SETTLE_TIME).await;
    memory.record_idle();
    let answer = put(&leader, second).await;
    let answered = Clock::start();
    answer.expect("it took one before");
    let spread = answered.spread(crowd.next().await);
    Some(Push {
        spread,
        kib_per_watcher: memory.per_watcher(readers),
        peak: memory.peak(),
    })
}

/// Starts an etcd cluster. Its servers are killed on drop, and also if this process dies.
pub fn start(dir: &Path, flags: &[String], pki: Option<&Pki>) -> (Vec<Child>, Vec<String>) {
    let scheme = if pki.is_some() { "https" } else { "http" };
    let url = |_| format!("{scheme}://{}", ports::free_endpoint());
    let peers: Vec<String> = (0..SERVERS).map(url).collect();
    let named = peers.iter().enumerate();
    let named: Vec<String> = named.map(|(at, peer)| format!("e{at}={peer}")).collect();
    let cluster = named.join(",");
    let started = peers.iter().enumerate().map(|(at, peer)| {
        let (name, endpoint) = (format!("e{at}"), ports::free_endpoint());
        let client = format!("{scheme}://{endpoint}");
        let server = Command::new("setpriv")
            .args(["--pdeathsig", "KILL", "etcd"])
            .arg("--data-dir")
            .arg(dir.join(&name))
            .args(["--name", &name, "--initial-cluster", &cluster])
            .args([
                "--listen-peer-urls",
                peer,
                "--initial-advertise-peer-urls",
                peer,
            ])
            .args([
                "--listen-client-urls",
                &client,
                "--advertise-client-urls",
                &client,
            ])
            .args(flags)
            .args(pki.into_iter().flat_map(tls_flags))
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .kill_on_drop(true)
            .spawn();
        (server.expect("etcd starts"), endpoint)
    });
    started.unzip()
}

/// Requires certificates from clients and peers, as Annulus does.
fn tls_flags(pki: &Pki) -> Vec<String> {
    let TlsFiles { ca, cert, key } = pki.tls("server/etcd").files().clone();
    let flags = |prefix| {
        [
            format!("{prefix}client-cert-auth"),
            format!("{prefix}trusted-ca-file={}", ca.display()),
            format!("{prefix}cert-file={}", cert.display()),
            format!("{prefix}key-file={}", key.display()),
        ]
    };
    ["--", "--peer-"].map(flags).concat()
}

pub async fn unary<Q, A>(
    channel: &Channel,
    path: &'static str,
    request: Q,
) -> Result<A, tonic::Status>
where
    Q: prost::Message + 'static,
    A: prost::Message + Default + 'static,
{
    let mut client = Grpc::new(channel.clone());
    let ready = client.ready().await;
    ready.map_err(|error| tonic::Status::unavailable(error.to_string()))?;
    let (path, codec) = (
        PathAndQuery::from_static(path),
        ProstCodec::<Q, A>::default(),
    );
    let response = client.unary(Request::new(request), path, codec).await?;
    Ok(response.into_inner())
}

pub async fn put(channel: &Channel, value: Bytes) -> Result<(), tonic::Status> {
    unary(channel, "/etcdserverpb.KV/Put", Put { key: KEY, value }).await
}

/// Waits until all servers answer, and returns the leader's index.
pub async fn leader(channels: &[Channel]) -> usize {
    until(STARTUP_TIMEOUT, "an etcd leader", || async {
        let leads = futures::future::join_all(channels.iter().map(is_leader)).await;
        let leader = leads.iter().position(|leads| matches!(leads, Ok(true)));
        leader
            .filter(|_| leads.iter().all(Result::is_ok))
            .ok_or_else(|| format!("{leads:?}"))
    })
    .await
}

async fn is_leader(channel: &Channel) -> Result<bool, tonic::Status> {
    let status: MemberStatus = unary(channel, "/etcdserverpb.Maintenance/Status", ()).await?;
    Ok(status
        .header
        .is_some_and(|header| header.member_id == status.leader))
}

/// Returns a call that watches the key from its first revision.
pub fn call() -> Call {
    let create = Some(Create {
        key: KEY,
        start_revision: 1,
    });
    Call::new("/etcdserverpb.Watch/Watch", &Watch { create }).staying_open()
}
