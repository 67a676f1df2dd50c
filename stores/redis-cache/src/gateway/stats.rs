//! A ring's memory and keys, for `INFO`.
//!
//! Some clients send `INFO` on every new connection. So all clients share one poll of the servers, and the
//! poll does not wait long for any of them.

use std::{
    cell::{Ref, RefCell},
    collections::{BTreeMap, BTreeSet},
    rc::Rc,
    time::Duration,
};

use annulus_ring::{Handle, Lookup};
use futures::future::join_all;
use redis::InfoDict;
use tokio::{
    sync::Mutex,
    task::spawn_local,
    time::{Instant, timeout},
};

use super::{
    budget::Lease,
    resp::{self, Protocol},
    ring::{Caller, Ring, View},
};
use crate::{
    RedisTls,
    client::SERVICE,
    fence::{COPY_KEY, IMPORT_KEY, TAKEOVERS_KEY},
    renames::RENAMES_KEY,
    server::Server,
    usage::count,
};

const MAX_AGE: Duration = Duration::from_secs(1);
/// A slower server counts with its previous sample.
const POLL_TIMEOUT: Duration = Duration::from_millis(250);

/// The figures of one server, or of several together.
#[derive(Clone, Debug, Default)]
pub(super) struct Sample {
    pub servers: usize,
    pub used_memory: u64,
    pub used_memory_rss: u64,
    /// 0 for no limit.
    pub maxmemory: u64,
    pub policy: Option<String>,
    pub keys: u64,
    pub expires: u64,
    /// Of the keys that expire, in milliseconds.
    pub avg_ttl: u64,
}

#[derive(Default)]
pub(super) struct Stats {
    /// When the last poll ended. It is locked during a poll.
    polled: Mutex<Option<Instant>>,
    /// The servers that have yet to answer. Later polls do not wait for them again.
    pending: RefCell<BTreeSet<Handle>>,
    samples: RefCell<BTreeMap<Handle, Sample>>,
    total: RefCell<Sample>,
}

impl Stats {
    /// The result of the last poll.
    pub(super) fn total(&self) -> Ref<'_, Sample> {
        self.total.borrow()
    }
}

impl Ring {
    /// Polls the servers, unless the total is recent.
    pub(super) async fn refresh_stats(self: &Rc<Self>) {
        let mut polled = self.stats.polled.lock().await;
        if polled.is_some_and(|at| at.elapsed() < MAX_AGE) {
            return;
        }
        let Ok(view) = self.view() else { return };
        let members = view.lookup.snapshot().members.iter();
        let idle = members.filter(|node| self.stats.pending.borrow_mut().insert(node.handle));
        let polls = join_all(idle.map(|node| spawn_local(self.clone().poll_server(node.handle))));
        drop(timeout(POLL_TIMEOUT, polls).await);
        let mut samples = self.stats.samples.borrow_mut();
        samples.retain(|node, _| view.lookup.member(*node).is_some());
        self.stats.total.replace(add_up(&view.lookup, &samples));
        *polled = Some(Instant::now());
    }

    async fn poll_server(self: Rc<Self>, node: Handle) {
        match self.read_sample(node).await {
            Some(sample) => self.stats.samples.borrow_mut().insert(node, sample),
            None => self.stats.samples.borrow_mut().remove(&node),
        };
        self.stats.pending.borrow_mut().remove(&node);
    }

    async fn read_sample(&self, node: Handle) -> Option<Sample> {
        let lease = Lease::new(self.context.budget.clone());
        let caller = Caller {
            protocol: Protocol::Resp2,
            lease: &lease,
        };
        let ask = async |command: &[&str]| {
            let choose = |view: &View| {
                (view.lookup.member(node)).map(|_| (node, resp::strings(command), ()))
            };
            Some(self.ask(caller, choose).await.ok()?.2.ok()?.bytes)
        };
        let info: InfoDict = resp::decode(&ask(&["INFO", "memory", "keyspace"]).await?)?;
        // The fence exists, since the server has admitted the read. A gateway's ACL may lack `EXISTS`.
        let mut reserved = 1;
        for key in [COPY_KEY, IMPORT_KEY, RENAMES_KEY, TAKEOVERS_KEY] {
            reserved += u64::from(resp::decode::<i64>(&ask(&["PTTL", key]).await?) == Some(-1));
        }
        let url = self.context.url.replace(SERVICE, "service:6379");
        let server = Server::new(&url, &RedisTls::default()).ok()?;
        let database = format!("db{}", server.info().redis_settings().db());
        Some(Sample {
            servers: 1,
            used_memory: info.get("used_memory")?,
            used_memory_rss: info.get("used_memory_rss").unwrap_or(0),
            maxmemory: info.get("maxmemory").unwrap_or(0),
            policy: info.get("maxmemory_policy"),
            keys: count(&info, &database, "keys=")?.saturating_sub(reserved),
            expires: count(&info, &database, "expires=")?,
            avg_ttl: count(&info, &database, "avg_ttl=").unwrap_or(0),
        })
    }
}

/// Memory includes every replica. Keys are divided by the mean number of a slot's replicas among the servers
/// that serve reads, so a server that is still joining or already drained does not count.
fn add_up(lookup: &Lookup, samples: &BTreeMap<Handle, Sample>) -> Sample {
    let slots = || lookup.snapshot().layout.slots.slots();
    let mut readers = BTreeMap::<Handle, &Sample>::new();
    for node in slots().flat_map(|slot| lookup.read_list(slot)) {
        readers.extend(samples.get(node).map(|sample| (*node, sample)));
    }
    let (mut covered, mut replicas) = (0, 0);
    for slot in slots() {
        let holders = lookup.sets(slot).write_set();
        let held = holders
            .iter()
            .filter(|node| readers.contains_key(node))
            .count() as u64;
        covered += u64::from(held > 0);
        replicas += held;
    }
    let distinct = |count: u64| (count * covered).div_ceil(replicas.max(1));
    let expires: u64 = readers.values().map(|sample| sample.expires).sum();
    let ttls =
        (readers.values()).map(|sample| u128::from(sample.avg_ttl) * u128::from(sample.expires));
    let limits = samples
        .values()
        .map(|sample| (sample.maxmemory > 0).then_some(sample.maxmemory));
    // Clients read the policy to learn which keys are safe, so show the one that evicts the most.
    let policies = samples.values().filter_map(|sample| sample.policy.clone());
    Sample {
        servers: samples.len(),
        used_memory: samples.values().map(|sample| sample.used_memory).sum(),
        used_memory_rss: samples.values().map(|sample| sample.used_memory_rss).sum(),
        maxmemory: limits.sum::<Option<u64>>().unwrap_or(0),
        policy: policies.max_by_key(|policy| {
            (
                policy.starts_with("allkeys"),
                policy.starts_with("volatile"),
            )
        }),
        keys: distinct(readers.values().map(|sample| sample.keys).sum()),
        expires: distinct(expires),
        avg_ttl: (ttls.sum::<u128>() / u128::from(expires.max(1))) as u64,
    }
}
