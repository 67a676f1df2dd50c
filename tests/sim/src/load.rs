//! Simulated clients. Each watches the ring, reads, writes and deletes a few shared keys, and records the
//! responses for the checker.

use std::time::Duration;

use crate::judge::{
    Act, Answer, Observation, Operation, Outcome, Recorder, Shown, Span, Stamp, Value,
};
use annulus_client::{Client, EpochRef};
use annulus_kv::{KvClient, KvClientConfig};
use annulus_ring::{Endpoint, RingName};
use bytes::Bytes;
use tokio::sync::watch;

use crate::{net, operator::SharedState, record::Record, slots::certain_slot};

/// The configuration of one simulated client.
#[derive(Clone, Debug)]
pub struct ClientPlan {
    /// The client's ID.
    pub id: u32,
    /// The ring that the client uses.
    pub ring: RingName,
    /// Servers of the control plane.
    pub control: Vec<Endpoint>,
    /// The seed of the client's RNG.
    pub seed: u64,
    /// The number of keys, which all clients share.
    pub keys: u32,
    /// The mean pause between operations.
    pub pause: Duration,
    /// The history for the checker.
    pub seen: Recorder,
    /// The run's event log.
    pub record: Record,
    /// State shared with the test driver, where the client publishes its current epoch.
    pub shared: SharedState,
}

/// The deadline for one operation, including retries.
const OPERATION_TIMEOUT: Duration = Duration::from_secs(2);

/// The n-th shared key.
#[must_use]
pub fn key(at: u32) -> String {
    format!("key-{at}")
}

impl ClientPlan {
    /// Returns the client's host name.
    #[must_use]
    pub fn host(&self) -> String {
        format!("client-{}", self.id)
    }

    /// Returns a client builder with timeouts short enough for a simulated run.
    pub fn builder(&self) -> annulus_client::Builder {
        Client::builder(&self.ring)
            .endpoints(&self.control)
            .name(self.host())
            .dial(net::client_dial())
            .silence(Duration::from_millis(1_500))
            .backoff(Duration::from_millis(50), Duration::from_millis(500))
            .refresh(Duration::from_millis(100), Duration::from_millis(300))
            .seed(self.seed)
    }

    /// Starts watching the ring, and records every epoch received.
    ///
    /// # Errors
    /// The settings are invalid, which does not depend on the seed.
    pub fn watch(&self) -> Result<Client, annulus_client::ConfigError> {
        let client = self.builder().connect_lazy()?;
        tokio::spawn(record_epochs(client.epochs(), self.clone()));
        Ok(client)
    }

    /// Issues random operations forever.
    ///
    /// # Errors
    /// See [`Self::watch`].
    pub async fn run(self) -> turmoil::Result {
        let kv = KvClient::with_config(
            self.watch()?,
            KvClientConfig {
                deadline: OPERATION_TIMEOUT,
                dial: net::client_dial(),
                ..KvClientConfig::default()
            },
        );
        let mut random = fastrand::Rng::with_seed(self.seed);
        let mut skew = fastrand::Rng::with_seed(!self.seed);
        for number in 1..u64::MAX {
            let slowdown = if self.shared.with(|state| state.light_load) {
                8.0
            } else {
                2.0
            };
            tokio::time::sleep(self.pause.mul_f64(random.f64() * slowdown)).await;
            let any_key = key(random.u32(..self.keys));
            let key = self.hot_key(&kv, &mut skew).unwrap_or(any_key);
            let act = match random.u32(..10) {
                0 => Act::Delete,
                1..=5 => Act::Put(Value(u64::from(self.id) << 32 | number)),
                _ => Act::Get,
            };
            self.operate(&kv, key, act).await;
        }
        Ok(())
    }

    /// For half of the requests, a shared key in a hot slot, if there is one.
    fn hot_key(&self, kv: &KvClient, random: &mut fastrand::Rng) -> Option<String> {
        let hot = self.shared.with(|state| state.hot_slots.clone());
        if hot.is_empty() || random.bool() {
            return None;
        }
        let ring = kv.ring().current()?;
        let mut keys = Vec::from_iter((0..self.keys).map(key));
        keys.retain(|key| hot.contains(&ring.slot(key.as_bytes())));
        random.choice(keys)
    }

    /// Performs one operation and records it for the checker. Returns whether it succeeded.
    pub async fn operate(&self, kv: &KvClient, key: String, act: Act) -> bool {
        let begin = self.seen.now();
        let before = kv.ring().current().map(|ring| ring.snapshot().clone());
        let written = |written: annulus_kv::Written| Answer {
            value: None,
            version: Some(written.version),
            epoch: written.epoch,
        };
        let answer = match act {
            Act::Put(value) => kv
                .put(key.as_bytes(), Bytes::from(value.0.to_string()))
                .await
                .map(written),
            Act::Delete => kv.delete(key.as_bytes()).await.map(written),
            Act::Get => kv.get(key.as_bytes()).await.map(|found| Answer {
                value: found.value.as_deref().map(read_back),
                version: found.version,
                epoch: found.epoch,
            }),
        };
        let outcome = match answer {
            Ok(answer) => Outcome::Ok(answer),
            Err(error) if error.is_unknown() => Outcome::Unknown,
            Err(error) => Outcome::Refused(error.to_string()),
        };
        let slot = before.and_then(|then| certain_slot(&then, kv.ring(), key.as_bytes(), &outcome));
        let done = matches!(outcome, Outcome::Ok(_));
        let wrote = done && !matches!(act, Act::Get);
        self.shared.with(|state| state.writes += u64::from(wrote));
        let end = self.seen.now();
        self.record
            .say(&self.host(), &format!("{key} {act:?}: {outcome:?}"));
        self.seen.note(Observation::Operation(Operation {
            client: self.id,
            key,
            slot,
            act,
            span: Span { begin, end },
            outcome,
        }));
        done
    }
}

/// Parses a value as the ID of the write that stored it. Corrupt values map to an unused ID.
pub(crate) fn read_back(value: &[u8]) -> Value {
    let number = std::str::from_utf8(value)
        .ok()
        .and_then(|text| text.parse().ok());
    Value(number.unwrap_or(u64::MAX))
}

async fn record_epochs(mut epochs: watch::Receiver<Option<EpochRef>>, plan: ClientPlan) {
    let host = plan.host();
    while epochs.changed().await.is_ok() {
        let Some(held) = *epochs.borrow_and_update() else {
            continue;
        };
        plan.record.say(&host, &format!("epoch {}", held.epoch));
        plan.shared
            .with(|state| state.held.insert(host.clone(), held.epoch));
        plan.seen.note(Observation::Shown(Shown {
            observer: host.clone(),
            at: plan.seen.now(),
            stamp: Stamp {
                generation: held.generation,
                epoch: held.epoch,
                checksum: held.checksum,
            },
            previous: None,
        }));
    }
}
