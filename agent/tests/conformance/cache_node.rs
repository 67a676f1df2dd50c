//! The cache conformance suite and `NodeServer`, on the in-memory cache of the example.

use std::{collections::BTreeSet, future::ready, os::fd::AsFd as _, sync::Arc, time::Duration};

use annulus_agent::{
    AgentConfig, BindError, NodeServer, NodeView, Services, StoreError,
    cache::{CacheStore, Catalog, Entries, conformance},
};
use annulus_ring::{SessionId, Slot, Weight};
use bytes::Bytes;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpSocket, TcpStream},
};

#[allow(dead_code, reason = "the example's `main` uses the rest")]
#[path = "../../examples/memory_cache.rs"]
mod example;

use example::MemoryCache;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Bug {
    ScansAnotherSlot,
    RestoresNothing,
    RestoreOverwrites,
    ResetsNothing,
    PurgesNothing,
    PurgesEverything,
    ForgetsAtADoubling,
}

/// The example's cache, with at most one deliberate bug.
struct Cache(MemoryCache, Option<Bug>);

impl CacheStore for Cache {
    const FOLLOWS_DOUBLING: bool = true;

    fn catalog(&self) -> &Catalog {
        self.0.catalog()
    }

    fn scan(&self, view: &NodeView, slot: Slot) -> Result<Entries, StoreError> {
        let offset = u32::from(self.1 == Some(Bug::ScansAnotherSlot));
        self.0.scan(view, Slot(slot.0 + offset))
    }

    fn restore(
        &self,
        view: &NodeView,
        slot: Slot,
        new: Vec<(Bytes, Bytes)>,
    ) -> Result<(), StoreError> {
        match self.1 {
            Some(Bug::RestoresNothing) => {}
            Some(Bug::RestoreOverwrites) => self.0.entries().extend(new),
            _ => self.0.restore(view, slot, new)?,
        }
        Ok(())
    }

    fn purge(&self, view: &NodeView, slots: &BTreeSet<Slot>) -> Result<(), StoreError> {
        match self.1 {
            Some(Bug::PurgesNothing) => {}
            Some(Bug::PurgesEverything) => self.0.entries().clear(),
            _ => self.0.purge(view, slots)?,
        }
        Ok(())
    }

    fn begin_epoch(&self, view: &NodeView) -> Result<(), StoreError> {
        if self.1 == Some(Bug::ForgetsAtADoubling) && view.converted.0 > 0 {
            self.0.entries().clear();
        }
        Ok(())
    }

    fn reset(&self, view: &NodeView, slots: &BTreeSet<Slot>) -> Result<(), StoreError> {
        match self.1 {
            Some(Bug::ResetsNothing) => Ok(()),
            _ => self.0.reset(view, slots),
        }
    }
}

impl conformance::Subject for Cache {
    type Store = Self;

    fn store(&self) -> &Self {
        self
    }

    fn put(&self, key: &str, value: &str) {
        let (key, value) = (key.to_owned().into(), value.to_owned().into());
        self.0.entries().insert(key, value);
    }

    fn get(&self, key: &str) -> Option<String> {
        let value = self.0.entries().get(key.as_bytes())?.to_vec();
        Some(String::from_utf8(value).unwrap())
    }
}

#[test]
fn the_example_cache_passes_every_check() {
    let report = conformance::run(|| Cache(MemoryCache::default(), None));
    assert!(report.passed_all(), "{report}");
}

#[test]
fn each_broken_cache_fails_the_checks_for_its_bug() {
    for (bug, expected) in [
        (Bug::ScansAnotherSlot, "scan restore"),
        (Bug::RestoresNothing, "restore"),
        (Bug::RestoreOverwrites, "newer_write"),
        (Bug::ResetsNothing, "leftovers"),
        (Bug::PurgesNothing, "abort release"),
        (Bug::PurgesEverything, "release"),
        (Bug::ForgetsAtADoubling, "doubling"),
    ] {
        let report = conformance::run(|| Cache(MemoryCache::default(), Some(bug)));
        let failed = Vec::from_iter(report.failed.iter().map(|failure| failure.check));
        assert_eq!(failed.join(" "), expected, "{bug:?}: {report}");
    }
}

#[test]
fn a_copy_that_is_retried_after_the_switch_stages_nothing() {
    use annulus_agent::{Copy, RangeStore};

    let (cache, session, slots) = (MemoryCache::default(), SessionId(1), [Slot(0)]);
    cache.open_staging(session, 1, &slots).unwrap();
    cache.promote(session, &slots).unwrap();
    cache.open_staging(session, 2, &slots).unwrap();
    let held = cache.holdings().unwrap().into_iter().map(|one| one.copy);
    assert_eq!(Vec::from_iter(held), [Copy::Live]);
}

#[tokio::test]
async fn a_node_server_reports_its_store_and_frees_its_port_and_directory_at_shutdown() {
    let (dir, any) = (tempfile::tempdir().unwrap(), "127.0.0.1:0".parse().unwrap());
    let (_silent, _, control) = NodeServer::bind(any, None).await.unwrap();
    let reserved = annulus_test_support::ports::free_endpoint()
        .parse()
        .unwrap();
    let (listener, address, endpoint) = NodeServer::bind(reserved, None).await.unwrap();
    let taken = NodeServer::bind(address, None).await;
    assert!(matches!(taken, Err(BindError::Listen(..))), "{taken:?}");
    let config = AgentConfig::new(
        dir.path().join("agent"),
        "cache".parse().unwrap(),
        "n1".parse().unwrap(),
        endpoint,
        "z".parse().unwrap(),
        Weight::new(1).unwrap(),
        vec![control],
    );
    let store = Arc::new(MemoryCache::default());
    let start = || NodeServer::start(config.clone(), Default::default(), store.clone()).unwrap();
    let server = start();
    server.serve(listener, Services::default(), || ready(Err("no store")));
    let probes = TcpListener::bind(any).await.unwrap();
    let probes_address = probes.local_addr().unwrap();
    server.serve_metrics(probes);

    let unready = async {
        let mut page = String::new();
        while !page.contains("no store") {
            let mut stream = TcpStream::connect(probes_address).await.unwrap();
            let request = b"GET /readyz HTTP/1.0\r\n\r\n";
            stream.write_all(request).await.unwrap();
            stream.read_to_string(&mut page).await.unwrap();
        }
    };
    let limit = Duration::from_secs(30);
    tokio::time::timeout(limit, unready).await.unwrap();
    assert!(server.metrics_text().contains("annulus_agent_"));
    server.spawn("test", async {});
    assert_eq!(server.ended().await, "the test task ended unexpectedly");

    server.shutdown().await;
    NodeServer::bind(address, None).await.unwrap();
    start().shutdown().await;
}

#[tokio::test]
async fn a_node_server_refuses_plaintext_off_loopback_unless_it_is_insecure() {
    let (dir, any) = (tempfile::tempdir().unwrap(), "127.0.0.1:0".parse().unwrap());
    let (_silent, _, control) = NodeServer::bind(any, None).await.unwrap();
    let mut config = AgentConfig::new(
        dir.path().join("agent"),
        "cache".parse().unwrap(),
        "n1".parse().unwrap(),
        control.clone(),
        "z".parse().unwrap(),
        Weight::new(1).unwrap(),
        vec![control],
    );
    // A socket that is not bound reports the wildcard address, and opens no port.
    let socket = TcpSocket::new_v4().unwrap();
    let unbound = std::net::TcpListener::from(socket.as_fd().try_clone_to_owned().unwrap());
    let wildcard = unbound.local_addr().unwrap();

    let store = Arc::new(MemoryCache::default());
    let server = NodeServer::start(config.clone(), Default::default(), store).unwrap();
    let listener = TcpListener::from_std(unbound).unwrap();
    server.serve(listener, Services::default(), || ready(Ok(())));
    let ended = tokio::time::timeout(Duration::from_secs(10), server.ended());
    let reason = ended.await.expect("the node fails");
    assert!(reason.contains("set `insecure`"), "{reason}");
    server.shutdown().await;

    assert!(config.check_listener(wildcard).is_err());
    config.check_listener(any).unwrap();
    config.insecure = true;
    config.check_listener(wildcard).unwrap();
}
