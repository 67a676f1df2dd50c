//! An in-memory cache node whose entries move with the ring. It reads `get KEY` and `set KEY VALUE`
//! from standard input. `docs/kv/store.md` shows how to run it.

use std::{
    collections::{BTreeSet, HashMap},
    error::Error,
    future::ready,
    sync::{Arc, Mutex, MutexGuard},
};

use annulus_agent::{
    AgentConfig, NodeServer, NodeView, Services, StoreError,
    cache::{CacheStore, Catalog, Entries},
};
use annulus_ring::{Slot, Weight};
use bytes::Bytes;
use tokio::io::{AsyncBufReadExt, BufReader};

#[derive(Default)]
pub(crate) struct MemoryCache {
    catalog: Catalog,
    entries: Mutex<HashMap<Bytes, Bytes>>,
}

impl CacheStore for MemoryCache {
    /// Entries are filed by key, so slot numbers may change.
    const FOLLOWS_DOUBLING: bool = true;

    fn catalog(&self) -> &Catalog {
        &self.catalog
    }

    fn scan(&self, view: &NodeView, slot: Slot) -> Result<Entries, StoreError> {
        let entries = self.entries();
        let found = entries
            .iter()
            .filter(|(key, _)| view.slot(key) == Some(slot));
        let found = Vec::from_iter(found.map(|(key, value)| Ok((key.clone(), value.clone()))));
        Ok(Box::new(found.into_iter()))
    }

    fn restore(&self, _: &NodeView, _: Slot, new: Vec<(Bytes, Bytes)>) -> Result<(), StoreError> {
        let mut entries = self.entries();
        for (key, value) in new {
            entries.entry(key).or_insert(value);
        }
        Ok(())
    }

    /// Also called for slots that this node keeps, if writers have left it out while it was down.
    fn purge(&self, view: &NodeView, slots: &BTreeSet<Slot>) -> Result<(), StoreError> {
        let is_purged = |key: &[u8]| view.slot(key).is_some_and(|slot| slots.contains(&slot));
        self.entries().retain(|key, _| !is_purged(key));
        Ok(())
    }
}

impl MemoryCache {
    pub(crate) fn entries(&self) -> MutexGuard<'_, HashMap<Bytes, Bytes>> {
        self.entries.lock().expect("no holder panics")
    }

    /// Serves the keys that this node owns. A real cache would send a write to every node of the
    /// slot's available write set; this one rejects a write that another node must receive.
    fn answer(&self, line: &str) -> String {
        let (key, value) = match Vec::from_iter(line.splitn(3, ' '))[..] {
            ["get", key] => (key.as_bytes(), None),
            ["set", key, value] => (key.as_bytes(), Some(value.to_owned())),
            _ => return "expected get KEY or set KEY VALUE".to_owned(),
        };
        // Locking first keeps a scan from running between the check and the write.
        let mut entries = self.entries();
        let view = self.catalog.guard().expect("set at startup").view();
        let Some(slot) = view.slot(key).filter(|slot| view.owns(*slot)) else {
            return "this node does not own the key".to_owned();
        };
        match value {
            None => match entries.get(key) {
                Some(value) => value.escape_ascii().to_string(),
                None => "miss".to_owned(),
            },
            Some(_) if view.available_write_set(slot).len() > 1 => "moving; retry".to_owned(),
            Some(value) => {
                entries.insert(Bytes::copy_from_slice(key), value.into());
                "ok".to_owned()
            }
        }
    }
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let [_, control, ring, node, dir] = &Vec::from_iter(std::env::args())[..] else {
        return Err("usage: memory_cache SERVER RING NODE DIR".into());
    };
    // The agent logs why it cannot connect, and when a drained node can be stopped.
    tracing_subscriber::fmt()
        .with_writer(std::io::stderr)
        .init();
    let (listener, _, endpoint) = NodeServer::bind("127.0.0.1:0".parse()?, None).await?;
    let (zone, weight) = ("z1".parse()?, Weight::new(100).ok_or("invalid weight")?);
    let (ring, node, control) = (ring.parse()?, node.parse()?, vec![control.parse()?]);
    let config = AgentConfig::new(dir.into(), ring, node, endpoint, zone, weight, control);
    let gate = config.gate(Default::default())?;

    let cache = Arc::new(MemoryCache::default());
    let server = NodeServer::start(config, gate, cache.clone())?;
    cache.catalog.follow(server.agent().guard());
    server.serve(listener, Services::default(), || ready(Ok(())));

    let mut lines = BufReader::new(tokio::io::stdin()).lines();
    loop {
        tokio::select! {
            line = lines.next_line() => match line? {
                Some(line) => println!("{}", cache.answer(&line)),
                None => break,
            },
            reason = server.ended() => {
                // Returning would wait for the blocking read of standard input.
                eprintln!("the node failed: {reason}");
                std::process::exit(1);
            }
        }
    }
    server.shutdown().await;
    Ok(())
}
