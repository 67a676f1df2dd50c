//! Services that call each other in memory, and a stand-in for their sidecars.

mod hooks;
mod layer;
mod leaving;

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use annulus_ring::{Endpoint, HashName, Slot};
use bytes::Bytes;
use futures::{
    StreamExt, TryStreamExt,
    future::BoxFuture,
    stream::{self, BoxStream},
};
use parking_lot::Mutex;
use serde_json::{Value, json};

use super::{Admission, Options, Origin, Ownership, Peers, Permit, State, error::status_of};
use crate::{
    Error,
    protocol::{Call, Reply},
};

const KEY: &[u8] = b"key";
const SECRET: &str = "test-secret";
const SLOT_BITS: u8 = 7;
const TERM: u64 = 5;

fn slot() -> Slot {
    Slot::of(HashName::Xxh3_64.hash(0, KEY), SLOT_BITS)
}

#[derive(Default)]
struct Memory {
    slots: Mutex<BTreeMap<Slot, Bytes>>,
    imports: Mutex<usize>,
    /// A test holds this to stall imports.
    gate: tokio::sync::Mutex<()>,
}

impl State for Memory {
    async fn export(&self, slot: Slot) -> Result<Bytes, Error> {
        let bytes = self.slots.lock().get(&slot).cloned();
        Ok(bytes.unwrap_or_default())
    }

    async fn import(&self, slot: Slot, bytes: Bytes) -> Result<(), Error> {
        drop(self.gate.lock().await);
        *self.imports.lock() += 1;
        if bytes == "bad" {
            return Err("unreadable".into());
        }
        self.slots.lock().insert(slot, bytes);
        Ok(())
    }

    async fn delete(&self, slot: Slot) -> Result<(), Error> {
        self.slots.lock().remove(&slot);
        Ok(())
    }
}

/// Delivers one service's exports a byte at a time.
struct Direct(Ownership<Memory>);

fn split(part: Bytes) -> BoxStream<'static, Result<Bytes, Error>> {
    let bytes = part.into_iter().map(|byte| Ok(Bytes::from(vec![byte])));
    stream::iter(bytes).boxed()
}

impl Peers for Direct {
    fn export(
        &self,
        _: &Endpoint,
        request: Bytes,
    ) -> BoxFuture<'static, Result<BoxStream<'static, Result<Bytes, Error>>, Error>> {
        let parts = self.0.export(&request);
        let bytes = parts.map(|parts| parts.map_ok(split).try_flatten().boxed());
        Box::pin(std::future::ready(bytes))
    }
}

struct Node {
    name: &'static str,
    ownership: Ownership<Memory>,
}

impl Node {
    /// An attached node with a lease, which copies from `source` in memory, or else over HTTP.
    async fn start(name: &'static str, source: Option<&Self>) -> Self {
        let options = Options {
            instance: Some(name.to_owned()),
            peers: source.map(|node| Arc::new(Direct(node.ownership.clone())) as Arc<dyn Peers>),
            hook_secret: Some(SECRET.to_owned()),
            ..Options::default()
        };
        let address = Endpoint::new("service.invalid:1").unwrap();
        let ownership = Ownership::with_options(address, Memory::default(), options);
        let node = Self { name, ownership };
        node.attach(&[]).await;
        node.renew().await;
        node
    }

    /// Node `a`, which serves the key's slot.
    async fn owner() -> Self {
        let node = Self::start("a", None).await;
        node.hook("gained", json!({})).await.unwrap();
        node.put("one");
        node
    }

    /// A call on the key's slot in the current session, with some fields replaced.
    fn body(&self, changes: &Value) -> Value {
        let session = self.ownership.inner.table.lock().session.clone();
        let mut body = json!({
            "session": session, "ring": "r", "node": self.name, "generation": "1", "epoch": "9",
            "hash": "xxh3-64", "seed": "0", "hash_tags": false, "slot_bits": SLOT_BITS,
            "slots": [slot()], "terms": [TERM.to_string()],
            "source": {"node": "a", "service": "service.invalid:1"},
        });
        for (name, value) in changes.as_object().unwrap() {
            body[name.as_str()] = value.clone();
        }
        body
    }

    /// Calls a hook. An error is its HTTP status.
    async fn hook(&self, name: &str, changes: Value) -> Result<Reply, u16> {
        let body = self.body(&changes).to_string();
        let call = Call::decode(name, body.as_bytes()).unwrap().unwrap();
        let reply = self.ownership.local_hook(call).await;
        reply.map_err(|error| status_of(&error).as_u16())
    }

    /// Attaches, and lists the key's slot if there is a term.
    async fn attach(&self, term: &[&str]) {
        let listed = json!({"slots": vec![slot(); term.len()], "terms": term});
        self.hook("attach", listed).await.unwrap();
    }

    async fn grant(&self, instance: &str, asked_ms: u64, lease_ms: u64) -> Reply {
        let lease = json!({"instance": instance, "asked_ms": asked_ms, "lease_ms": lease_ms});
        self.hook("lease", lease).await.unwrap()
    }

    async fn renew(&self) {
        let asked = self.grant("", 0, 0).await.now_ms.unwrap();
        self.grant(self.name, asked, 3_600_000).await;
    }

    fn expire(&self) {
        self.ownership.inner.table.lock().lease = Duration::ZERO;
    }

    /// Routes every slot to one node.
    async fn route(&self, epoch: u64, node: &str, service: &str) {
        let routes = json!({
            "epoch": epoch.to_string(),
            "owners": vec![0; 1 << SLOT_BITS],
            "nodes": [{"node": node, "service": service}],
        });
        self.hook("routes", routes).await.unwrap();
    }

    async fn permit(&self) -> Option<Permit> {
        match self.ownership.admit(KEY, Origin::default()).await {
            Admission::Local(permit) => Some(permit),
            _ => None,
        }
    }

    fn put(&self, value: &'static str) {
        let mut slots = self.ownership.state().slots.lock();
        slots.insert(slot(), value.into());
    }

    fn get(&self) -> Bytes {
        let slots = self.ownership.state().slots.lock();
        slots.get(&slot()).cloned().unwrap_or_default()
    }

    fn imports(&self) -> usize {
        *self.ownership.state().imports.lock()
    }
}

/// Whether a future is still pending once every task is idle. Needs a paused clock.
async fn is_blocked(future: impl Future) -> bool {
    let limit = Duration::from_millis(1);
    tokio::time::timeout(limit, future).await.is_err()
}
