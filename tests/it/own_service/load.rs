//! Increments counters in every way that a client can, and checks their final values.

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Mutex, MutexGuard,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use annulus_client::{
    Client, Router, RouterConfig,
    grpc::{RingChannel, RouteBy},
};
use annulus_counter::{
    api::{Keys, counter_client::CounterClient},
    subscriber::Counters,
};
use annulus_tests::{cluster::STARTUP_TIMEOUT, wait::until};
use tokio::{
    task::JoinSet,
    time::{sleep, timeout},
};
use tonic::{Code, Request};

use super::rig::{RING, Rig};

/// Each tag has two counters, which share a slot.
const TAGS: usize = 100;
/// Leaves the processor to the cluster.
const PACE: Duration = Duration::from_millis(10);

#[derive(Clone, Copy, PartialEq, Eq)]
enum Calls {
    OneKey,
    TwoKeys,
    Canceled,
    WrongHeader,
}

#[derive(Clone, Copy, Debug, Default)]
struct Tally {
    acknowledged: u64,
    unknown: u64,
}

#[derive(Default)]
struct Ledger {
    tallies: BTreeMap<String, Tally>,
    /// The errors of calls that were made correctly.
    failures: Vec<String>,
}

#[derive(Default)]
struct Shared {
    ledger: Mutex<Ledger>,
    is_done: AtomicBool,
}

pub struct Load {
    shared: Arc<Shared>,
    writers: JoinSet<()>,
}

impl Shared {
    fn ledger(&self) -> MutexGuard<'_, Ledger> {
        self.ledger.lock().expect("no writer has panicked")
    }
}

impl Load {
    /// Starts current clients, and clients that keep the first snapshot. Those use only the keys whose first owner
    /// `is_used`.
    pub async fn start(rig: &Rig, is_used: impl Fn(&str) -> bool) -> Self {
        let file = rig.cluster.dir().join("first.snapshot");
        let _ = rig
            .run(&format!("ring export {RING} {}", file.display()))
            .await;
        let outdated = Client::builder(RING)
            .file(file)
            .connect_lazy()
            .expect("an exported snapshot");
        let current = rig.cluster.client(RING).await;
        let tags: Vec<String> = (0..TAGS).map(|number| format!("{{{number}}}")).collect();
        let first_owner = |tag: &String| {
            outdated
                .lookup(tag.as_bytes())
                .expect("a route")
                .owner()
                .node_id
                .clone()
        };
        let used: Vec<String> = tags
            .iter()
            .filter(|tag| is_used(first_owner(tag).as_str()))
            .cloned()
            .collect();
        let (shared, mut writers) = (Arc::new(Shared::default()), JoinSet::new());
        let mut random = fastrand::Rng::with_seed(1);
        for calls in [
            Calls::OneKey,
            Calls::TwoKeys,
            Calls::Canceled,
            Calls::WrongHeader,
        ] {
            for (client, tags) in [(&current, &tags), (&outdated, &used)] {
                writers.spawn(write(
                    shared.clone(),
                    client.clone(),
                    calls,
                    tags.clone(),
                    random.fork(),
                ));
            }
        }
        Self { shared, writers }
    }

    /// Checks that each counter is between its acknowledged increments and those plus its unknown ones. Returns the
    /// errors of the correct calls.
    pub async fn finish(self, rig: &Rig) -> Vec<String> {
        self.count(rig).await.1
    }

    /// As [`Self::finish`], and also returns the sum of the counters.
    pub async fn count(self, rig: &Rig) -> (u64, Vec<String>) {
        self.shared.is_done.store(true, Ordering::Relaxed);
        self.writers.join_all().await;
        let Ledger { tallies, failures } = std::mem::take(&mut *self.shared.ledger());
        let total: u64 = tallies.values().map(|tally| tally.acknowledged).sum();
        assert!(total > 100, "only {total} increments were acknowledged");
        let counters = Counters::new(rig.cluster.client(RING).await);
        let mut sum = 0;
        for (
            key,
            Tally {
                acknowledged,
                unknown,
            },
        ) in tallies
        {
            let read = || async {
                counters
                    .clone()
                    .get(&key)
                    .await
                    .map_err(|status| status.to_string())
            };
            let stored = until(STARTUP_TIMEOUT, "the counter", read).await;
            assert!(
                (acknowledged..=acknowledged + unknown).contains(&stored),
                "{key} is {stored} after {acknowledged} increments and {unknown} unknown ones"
            );
            sum += stored;
        }
        (sum, failures)
    }
}

async fn write(
    shared: Arc<Shared>,
    client: Client,
    calls: Calls,
    tags: Vec<String>,
    mut random: fastrand::Rng,
) {
    let mut counter = CounterClient::new(RingChannel::new(Router::new(
        client,
        RouterConfig::default(),
    )));
    while !shared.is_done.load(Ordering::Relaxed) {
        let [tag, other] = [(); 2].map(|()| tags[random.usize(..tags.len())].clone());
        let mut keys = vec![format!("{tag}a")];
        keys.extend((calls == Calls::TwoKeys).then(|| format!("{tag}b")));
        let mut request = Request::new(Keys { keys: keys.clone() });
        let route = if calls == Calls::WrongHeader {
            other
        } else {
            tag
        };
        request.extensions_mut().insert(RouteBy::owner_of(route));
        let limit = match calls {
            Calls::Canceled => Duration::from_millis(random.u64(..4)),
            _ => Duration::MAX,
        };
        let result = timeout(limit, counter.add(request)).await;
        let code = result.as_ref().map_or(Code::Cancelled, |result| {
            result
                .as_ref()
                .map_or_else(tonic::Status::code, |_| Code::Ok)
        });
        {
            let mut ledger = shared.ledger();
            for key in keys {
                let tally = ledger.tallies.entry(key).or_default();
                match code {
                    Code::Ok => tally.acknowledged += 1,
                    Code::Unavailable | Code::InvalidArgument => {}
                    _ => tally.unknown += 1,
                }
            }
            if let (Ok(Err(status)), false) = (result, calls == Calls::WrongHeader) {
                ledger.failures.push(status.to_string());
            }
        }
        sleep(PACE).await;
    }
}
