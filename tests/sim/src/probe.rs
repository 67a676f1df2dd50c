//! The clients that measure availability when the driver asks. Each keeps its snapshot on disk, so that it
//! can restart without the servers.

use std::{path::PathBuf, sync::Arc, time::Duration};

use annulus_kv::{KvClient, KvClientConfig};
use annulus_ring::Lookup;
use futures::future::join_all;
use parking_lot::Mutex;

use crate::{
    judge::{Act, Value},
    load::ClientPlan,
    net,
    world::World,
};

/// Enough for most slots of a simulated ring.
const KEYS_PER_ROUND: usize = 24;
const TIMEOUT: Duration = Duration::from_millis(1_200);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// One write and one linearizable read of several new keys.
#[derive(Debug)]
pub(crate) struct Round {
    /// The client's snapshot, if it has one.
    pub ring: Option<Arc<Lookup>>,
    /// Each key, and whether both requests succeeded.
    pub keys: Vec<(String, bool)>,
}

#[derive(Debug, Default)]
struct State {
    /// The number of rounds that the driver has asked for.
    asked: u64,
    answer: Option<(u64, Round)>,
}

/// The driver's handle to one client.
#[derive(Clone, Debug, Default)]
pub(crate) struct Probe(Arc<Mutex<State>>);

impl Probe {
    /// Starts a client, and returns it with its host.
    pub(crate) fn start(world: &mut World<'_>) -> (String, Self) {
        let (probe, dir) = (Self::default(), world.dir().to_owned());
        let handle = probe.clone();
        let host = world.add_program(move |plan| {
            let cache = dir.join(plan.host());
            handle.clone().run(plan, cache)
        });
        (host, probe)
    }

    fn with<T>(&self, look: impl FnOnce(&mut State) -> T) -> T {
        look(&mut self.0.lock())
    }

    pub(crate) fn ask(&self) {
        self.with(|state| state.asked += 1);
    }

    pub(crate) fn has_answered(&self) -> bool {
        self.with(|state| state.answer.as_ref().map_or(0, |(number, _)| *number) == state.asked)
    }

    /// Looks at the last round.
    pub(crate) fn round<T>(&self, look: impl FnOnce(&Round) -> T) -> Option<T> {
        self.with(|state| state.answer.as_ref().map(|(_, round)| look(round)))
    }

    async fn run(self, plan: ClientPlan, cache: PathBuf) -> turmoil::Result {
        let config = KvClientConfig {
            deadline: TIMEOUT,
            dial: net::client_dial(),
            ..KvClientConfig::default()
        };
        let kv = KvClient::with_config(plan.builder().cache_dir(cache).connect_lazy()?, config);
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            if self.has_answered() {
                continue;
            }
            let number = self.with(|state| state.asked);
            let put = Act::Put(Value(u64::from(plan.id) << 32 | number));
            let try_key = async |at| {
                let key = format!("probe-{}-{number}-{at}", plan.id);
                let is_written = plan.operate(&kv, key.clone(), put).await;
                if is_written {
                    plan.shared.with(|state| state.canaries.push(key.clone()));
                }
                let is_served = is_written && plan.operate(&kv, key.clone(), Act::Get).await;
                (key, is_served)
            };
            let keys = join_all((0..KEYS_PER_ROUND).map(try_key)).await;
            let ring = kv.ring().current();
            self.with(|state| state.answer = Some((number, Round { ring, keys })));
        }
    }
}
