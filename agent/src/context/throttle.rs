//! Limits a node's transfers by concurrent streams and by payload bytes per second. The rate drops
//! further while transfers slow down the node's own requests.

use std::{
    collections::BTreeMap,
    num::{NonZeroU64, NonZeroUsize},
    sync::Arc,
    time::Duration,
};

use annulus_ring::{NodeId, Zone};
use annulus_util::Pacer;
use parking_lot::Mutex;
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    time::Instant,
};
use tracing::info;

use crate::{
    guard::{EpochGuard, latency::LatencyMonitor},
    types::{config::CopyLimits, metrics::Metrics},
};

pub(crate) mod reads;

/// Bytes after which a batch of reads ends.
const BATCH_BYTES: u64 = 512 << 10;
/// The memory for chunks that have arrived but are not stored yet, over all streams.
const UNSTORED_BYTES: usize = 16 << 20;
/// What a record costs in memory besides its key and value.
const RECORD_OVERHEAD: usize = 96;
/// How many repairs read their spilled keys back at once. Each needs about 10 MiB for 15 million keys.
const SPILLED_KEYS_AT_ONCE: usize = 2;
/// How many restores of a cache run at once. Each takes a thread, and often a connection to the cache.
const RESTORES_AT_ONCE: usize = 4;
/// The lowest adaptive rate in bytes per second, so that a transition ends even on a slow node.
const MIN_ADAPTIVE_RATE: u64 = 1 << 20;
/// How often request latency is checked.
const LATENCY_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// A rate limit, which drops further while transfers slow requests down.
#[derive(Debug, Default)]
pub(crate) struct Throttle {
    limit: Option<NonZeroU64>,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    pacer: Pacer<Instant>,
    eased: Option<Eased>,
    /// Bytes taken since the last latency check.
    taken: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Eased {
    /// The current reduced rate, in bytes per second.
    rate: u64,
    /// The rate before throttling began. Throttling ends when `rate` recovers to it.
    before: u64,
}

impl Throttle {
    pub(crate) fn new(limit: Option<NonZeroU64>) -> Self {
        Self {
            limit,
            ..Self::default()
        }
    }

    /// Waits until the rate limit has covered all earlier bytes, then takes `bytes`.
    pub(crate) async fn take(&self, bytes: usize) {
        if let Some(at) = self.book(bytes, Instant::now()) {
            tokio::time::sleep_until(at).await;
        }
    }

    /// Reserves `bytes` and returns when they may pass. `None` means that there is no limit.
    fn book(&self, bytes: usize, now: Instant) -> Option<Instant> {
        let mut state = self.state.lock();
        state.taken = state.taken.saturating_add(bytes as u64);
        let eased = state.eased.and_then(|eased| NonZeroU64::new(eased.rate));
        let rate = self.limit.into_iter().chain(eased).min()?;
        Some(state.pacer.book(bytes, rate, now).start)
    }

    /// Whether any bytes passed since the last latency check.
    fn moves(&self) -> bool {
        self.state.lock().taken > 0
    }

    /// Halves the rate while transfers slow requests down, and otherwise raises it by a quarter. Returns
    /// `Some(Some(rate))` when throttling begins, and `Some(None)` when it ends.
    fn ease(&self, strained: bool) -> Option<Option<u64>> {
        let mut state = self.state.lock();
        let taken = std::mem::take(&mut state.taken);
        let was = state.eased;
        let half = |rate: u64| (rate / 2).max(MIN_ADAPTIVE_RATE);
        state.eased = match (was, strained) {
            (None, true) if taken > MIN_ADAPTIVE_RATE => Some(Eased {
                rate: half(taken),
                before: taken,
            }),
            (Some(eased), true) if taken > 0 => Some(Eased {
                rate: half(eased.rate),
                ..eased
            }),
            (Some(eased), false) => {
                let rate = eased.rate + eased.rate / 4;
                (rate < eased.before).then_some(Eased { rate, ..eased })
            }
            (as_it_was, _) => as_it_was,
        };
        let now = state.eased;
        (was.is_some() != now.is_some()).then(|| now.map(|eased| eased.rate))
    }
}

/// A semaphore with `limit` permits, or an unlimited one.
fn at_once(limit: Option<NonZeroUsize>) -> Arc<Semaphore> {
    let most = limit.map_or(Semaphore::MAX_PERMITS, NonZeroUsize::get);
    Arc::new(Semaphore::new(most.min(Semaphore::MAX_PERMITS)))
}

/// A permit for one of the limited concurrent transfer streams, held while a slot is sent or received.
/// The slots of a batch share one.
#[derive(Clone, Debug)]
pub(crate) struct StreamPermit {
    _permits: Arc<[OwnedSemaphorePermit]>,
}

impl StreamPermit {
    async fn of(limits: impl IntoIterator<Item = Arc<Semaphore>>) -> Self {
        let mut permits = Vec::new();
        for limit in limits {
            // Acquiring cannot fail, because the semaphores are never closed.
            permits.extend(limit.acquire_owned().await);
        }
        Self {
            _permits: permits.into(),
        }
    }
}

/// The throttles of one node.
#[derive(Debug)]
pub(crate) struct Throttles {
    pub reads: reads::ReadQueues,
    limits: CopyLimits,
    streams_in: Arc<Semaphore>,
    streams_out: Arc<Semaphore>,
    /// One permit per byte.
    unstored: Arc<Semaphore>,
    spilled_keys: Arc<Semaphore>,
    restores: Arc<Semaphore>,
    /// The limit on incoming streams from each source.
    sources: Mutex<BTreeMap<NodeId, Arc<Semaphore>>>,
    incoming: Throttle,
    outgoing: Throttle,
    /// The limit on incoming bytes from each other zone.
    zones: Mutex<BTreeMap<Zone, Arc<Throttle>>>,
}

impl Throttles {
    pub(crate) fn new(limits: CopyLimits) -> Self {
        Self {
            reads: reads::ReadQueues::default(),
            limits,
            streams_in: at_once(limits.streams_in),
            streams_out: at_once(limits.streams_out),
            unstored: Arc::new(Semaphore::new(UNSTORED_BYTES)),
            spilled_keys: Arc::new(Semaphore::new(SPILLED_KEYS_AT_ONCE)),
            restores: Arc::new(Semaphore::new(RESTORES_AT_ONCE)),
            sources: Mutex::default(),
            incoming: Throttle::new(limits.bytes_in),
            outgoing: Throttle::new(limits.bytes_out),
            zones: Mutex::default(),
        }
    }

    /// The size limit of a batch. Throttled copies get 50 ms of their rate, to avoid bursts.
    pub(crate) fn batch_bytes(&self, copies: bool) -> u64 {
        let limits = self.limits;
        let rates = [
            limits.bytes_in,
            limits.bytes_out,
            limits.bytes_between_zones,
        ];
        let slowest = rates.into_iter().flatten().min().filter(|_| copies);
        slowest.map_or(BATCH_BYTES, |rate| BATCH_BYTES.min(rate.get() / 20))
    }

    /// Waits for a permit to receive one more stream from `source`.
    pub(crate) async fn stream_permit_in(&self, source: &NodeId) -> StreamPermit {
        let from_it = {
            let mut sources = self.sources.lock();
            if !sources.contains_key(source) {
                // Nodes come and go. Every permit and waiter holds a reference to its semaphore.
                sources.retain(|_, limit| Arc::strong_count(limit) > 1);
            }
            let fresh = || at_once(Some(self.limits.streams_per_source));
            sources.entry(source.clone()).or_insert_with(fresh).clone()
        };
        // Take the per-source permit first, so that waiting for one source does not block the others.
        StreamPermit::of([from_it, self.streams_in.clone()]).await
    }

    /// Waits for a permit to send one more stream.
    pub(crate) async fn stream_permit_out(&self) -> StreamPermit {
        StreamPermit::of([self.streams_out.clone()]).await
    }

    /// Waits for the memory to queue a received chunk for the store. Keep the permit until it is stored.
    pub(crate) async fn unstored(
        &self,
        bytes: usize,
        records: usize,
    ) -> Option<OwnedSemaphorePermit> {
        let size = (bytes + records * RECORD_OVERHEAD).min(UNSTORED_BYTES) as u32;
        self.unstored.clone().acquire_many_owned(size).await.ok()
    }

    /// Waits for a permit to read back the keys that a repair has spilled to disk.
    pub(crate) async fn spilled_keys_permit(&self) -> StreamPermit {
        StreamPermit::of([self.spilled_keys.clone()]).await
    }

    /// Waits for a permit to store copied entries in a cache.
    pub(crate) async fn restore_permit(&self) -> StreamPermit {
        StreamPermit::of([self.restores.clone()]).await
    }

    /// Waits until `bytes` may be received. `zone` is the source's, if it differs from this node's.
    pub(crate) async fn take_in(&self, zone: Option<&Zone>, bytes: usize) {
        if let (Some(zone), Some(limit)) = (zone, self.limits.bytes_between_zones) {
            let throttle = {
                let mut zones = self.zones.lock();
                let fresh = || Arc::new(Throttle::new(Some(limit)));
                zones.entry(zone.clone()).or_insert_with(fresh).clone()
            };
            throttle.take(bytes).await;
        }
        self.incoming.take(bytes).await;
    }

    /// Waits until `bytes` may be sent.
    pub(crate) async fn take_out(&self, bytes: usize) {
        self.outgoing.take(bytes).await;
    }

    /// Slows transfers down while they raise the latency of this node's requests.
    pub(super) async fn adapt_rate(&self, guard: &EpochGuard, metrics: &Metrics) {
        if !self.limits.eases {
            return;
        }
        let mut latency = LatencyMonitor::default();
        loop {
            tokio::time::sleep(LATENCY_CHECK_INTERVAL).await;
            let moves = self.incoming.moves() || self.outgoing.moves();
            let strained = latency.observe(guard.take_served(), moves);
            for (way, throttle) in [("in", &self.incoming), ("out", &self.outgoing)] {
                match throttle.ease(strained) {
                    Some(Some(bytes_per_second)) => {
                        let usual = latency.usual;
                        info!(
                            way,
                            bytes_per_second,
                            ?usual,
                            "throttling transfers: request latency has more than doubled"
                        );
                    }
                    Some(None) => info!(way, "restored the transfer rate"),
                    None => {}
                }
            }
            metrics.eased.set(i64::from(strained));
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[test]
    fn an_unlimited_throttle_never_waits() {
        assert_eq!(Throttle::new(None).book(usize::MAX, Instant::now()), None);
    }

    const MIB: usize = 1 << 20;

    #[test]
    fn high_latency_halves_the_transfer_rate_down_to_the_minimum_until_it_recovers() {
        let throttle = Throttle::new(None);
        let now = Instant::now();
        let rate = || {
            throttle
                .state
                .lock()
                .eased
                .map(|eased| eased.rate / MIB as u64)
        };
        assert_eq!(throttle.book(8 * MIB, now), None);
        assert_eq!(
            throttle.ease(true),
            Some(Some(4 * MIB as u64)),
            "half of what went"
        );
        assert_eq!(throttle.book(4 * MIB, now), Some(now));
        assert_eq!(throttle.book(MIB, now), Some(now + Duration::from_secs(1)));
        assert_eq!((throttle.ease(true), rate()), (None, Some(2)));
        assert_eq!(
            (throttle.ease(true), rate()),
            (None, Some(2)),
            "nothing passed"
        );
        for _ in 0..3 {
            throttle.book(MIB, now);
            assert_eq!(throttle.ease(true), None);
        }
        assert_eq!(rate(), Some(1), "no slower");
        let mut intervals = 0;
        while throttle.ease(false).is_none() {
            intervals += 1;
        }
        assert_eq!(
            (intervals, rate()),
            (9, None),
            "1.25 to the tenth is more than 8"
        );
    }

    #[test]
    fn a_transfer_below_the_minimum_rate_is_not_throttled_further() {
        let throttle = Throttle::new(NonZeroU64::new(1_000));
        throttle.book(1_000, Instant::now());
        assert_eq!(throttle.ease(true), None);
        assert_eq!(throttle.state.lock().eased, None);
    }

    #[tokio::test]
    async fn concurrent_streams_are_limited_per_source_and_in_total() {
        let limits = CopyLimits {
            streams_in: NonZeroUsize::new(3),
            streams_out: NonZeroUsize::new(1),
            streams_per_source: NonZeroUsize::new(2).unwrap(),
            ..CopyLimits::default()
        };
        let throttles = Throttles::new(limits);
        let [a, b] = ["a", "b"].map(|name| NodeId::new(name).unwrap());
        let first = throttles.stream_permit_in(&a).now_or_never().unwrap();
        let _second = throttles.stream_permit_in(&a).now_or_never().unwrap();
        assert!(throttles.stream_permit_in(&a).now_or_never().is_none());
        let _third = throttles.stream_permit_in(&b).now_or_never().unwrap();
        assert!(throttles.stream_permit_in(&b).now_or_never().is_none());
        drop(first);
        assert!(throttles.stream_permit_in(&b).now_or_never().is_some());
        let out = throttles.stream_permit_out().now_or_never().unwrap();
        assert!(throttles.stream_permit_out().now_or_never().is_none());
        drop(out);
        assert!(throttles.stream_permit_out().now_or_never().is_some());
    }

    #[tokio::test]
    async fn only_sources_without_streams_are_forgotten() {
        let throttles = Throttles::new(CopyLimits::default());
        let node = |n: u32| NodeId::new(format!("n{n}")).unwrap();
        let _open = throttles.stream_permit_in(&node(0)).await;
        for n in 1..=9 {
            drop(throttles.stream_permit_in(&node(n)).await);
        }
        let known = Vec::from_iter(throttles.sources.lock().keys().cloned());
        assert_eq!(known, [node(0), node(9)]);
    }

    #[tokio::test]
    async fn a_node_receives_at_most_sixteen_streams_by_default() {
        let throttles = Throttles::new(CopyLimits::default());
        let sources = (0..120).map(|n| NodeId::new(format!("n{n}").as_str()).unwrap());
        let permits =
            sources.filter_map(|source| throttles.stream_permit_in(&source).now_or_never());
        let permits = Vec::from_iter(permits);
        assert_eq!(permits.len(), 16);
    }

    #[tokio::test(start_paused = true)]
    async fn each_remote_zone_has_its_own_rate_limit() {
        let limits = CopyLimits {
            bytes_between_zones: NonZeroU64::new(1_000),
            ..CopyLimits::default()
        };
        let throttles = Throttles::new(limits);
        let zone = |name: &str| Zone::new(name).unwrap();
        let start = Instant::now();
        throttles.take_in(None, 1_000_000).await;
        throttles.take_in(Some(&zone("z2")), 2_000).await;
        throttles.take_in(Some(&zone("z3")), 2_000).await;
        assert_eq!(start.elapsed(), Duration::ZERO, "each bucket was full");
        throttles.take_in(Some(&zone("z2")), 1).await;
        let waited = start.elapsed();
        assert!(waited >= Duration::from_secs(2), "{waited:?}");
        throttles.take_in(None, 1).await;
        assert_eq!(start.elapsed(), waited, "the own zone is free");
    }
}
