//! Hot-key detection and mitigation.
//!
//! ```text
//!   Heat::touch(key)     counts a request and classifies the key
//!   Together::read       coalesces concurrent reads of one key   (stale reads only)
//! ```
//!
//! The caller can add a near-cache: fill it with [`Warmth::Hot`] keys for as long as stale values are
//! acceptable, and invalidate it from [`crate::Client::on_ranges`].

use std::{
    collections::HashMap,
    future::Future,
    sync::{Arc, Weak},
    time::Duration,
};

use heavykeeper::TopK;
use parking_lot::{Mutex, MutexGuard};
use tokio::{sync::OnceCell, time::Instant};

/// Thresholds for hot-key detection.
#[derive(Clone, Copy, Debug)]
pub struct HeatConfig {
    /// The interval at which counts are reset. Default 1 s.
    pub window: Duration,
    /// Requests per window at which a key becomes hot. Default 1,000.
    pub hot: u64,
    /// Requests per window above which a router rejects the key. Default none.
    pub limit: Option<u64>,
    /// How many of the hottest keys are tracked. Default 64.
    pub keys: usize,
}

impl Default for HeatConfig {
    fn default() -> Self {
        Self {
            window: Duration::from_secs(1),
            hot: 1_000,
            limit: None,
            keys: 64,
        }
    }
}

/// A key's request rate in the current window.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Warmth {
    /// Below the hot threshold.
    Cool,
    /// Hot, with this many requests. Consider caching or splitting the key.
    Hot(u64),
    /// Over the limit, with this many requests.
    TooHot(u64),
}

/// A hot-key detector based on HeavyKeeper (Gong and others, USENIX ATC 2018). It uses about 100 KB for
/// any number of keys. It may undercount a key, but never overcounts by much. Counting a request takes a
/// lock and about 100 ns.
#[derive(Debug)]
pub struct Heat {
    config: HeatConfig,
    counts: Mutex<Counts>,
}

struct Counts {
    since: Instant,
    top: TopK<Vec<u8>>,
}

impl std::fmt::Debug for Counts {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Counts").finish_non_exhaustive()
    }
}

/// The sketch's width, depth and decay factor, as in the paper.
const SKETCH: (usize, usize, f64) = (2_048, 2, 0.925);

impl Heat {
    /// Creates a detector with no counts.
    #[must_use]
    pub fn new(config: HeatConfig) -> Self {
        Self {
            config,
            counts: Mutex::new(Counts {
                since: Instant::now(),
                top: Self::sketch(config.keys),
            }),
        }
    }

    fn sketch(keys: usize) -> TopK<Vec<u8>> {
        let (width, depth, decay) = SKETCH;
        TopK::new(keys.max(1), width, depth, decay)
    }

    fn counts(&self) -> MutexGuard<'_, Counts> {
        let mut counts = self.counts.lock();
        if counts.since.elapsed() >= self.config.window {
            counts.since = Instant::now();
            counts.top = Self::sketch(self.config.keys);
        }
        counts
    }

    /// Counts a request for `key`.
    pub fn touch(&self, key: &[u8]) -> Warmth {
        let mut counts = self.counts();
        counts.top.add(key, 1);
        self.classify(counts.top.count(key))
    }

    fn classify(&self, requests: u64) -> Warmth {
        if self.config.limit.is_some_and(|limit| requests > limit) {
            Warmth::TooHot(requests)
        } else if requests >= self.config.hot {
            Warmth::Hot(requests)
        } else {
            Warmth::Cool
        }
    }

    /// Returns the current window's hottest keys with their request counts, hottest first.
    #[must_use]
    pub fn hottest(&self) -> Vec<(Vec<u8>, u64)> {
        let top = self.counts().top.list();
        top.into_iter()
            .map(|node| (node.item, node.count))
            .collect()
    }
}

/// Request coalescing: merges concurrent reads of one key into a single request.
///
/// A caller may get the result of a request that started before its own call, and so miss a recently
/// acknowledged write. Use this only for stale reads.
#[derive(Debug)]
pub struct Together<V> {
    running: Mutex<HashMap<Vec<u8>, Weak<OnceCell<V>>>>,
}

impl<V> Default for Together<V> {
    fn default() -> Self {
        Self {
            running: Mutex::default(),
        }
    }
}

impl<V: Clone> Together<V> {
    /// Returns the result of `make`, or of a call already in flight for `key`. If that call fails or is
    /// cancelled, the next waiter runs its own `make`.
    ///
    /// # Errors
    /// As `make`.
    pub async fn read<E, F>(&self, key: &[u8], make: impl FnOnce() -> F) -> Result<V, E>
    where
        F: Future<Output = Result<V, E>>,
    {
        let cell = {
            let mut running = self.running.lock();
            match running.get(key).and_then(Weak::upgrade) {
                Some(cell) => cell,
                None => {
                    let cell = Arc::new(OnceCell::new());
                    // Remove the entries left by failed or cancelled reads.
                    if running.len() >= running.capacity() {
                        running.retain(|_, cell| cell.strong_count() > 0);
                    }
                    running.insert(key.to_vec(), Arc::downgrade(&cell));
                    cell
                }
            }
        };
        let answer = cell.get_or_try_init(make).await.cloned();
        // Remove the entry, so that later callers start a new request.
        let mut running = self.running.lock();
        let is_this = |other: &Weak<OnceCell<V>>| std::ptr::eq(other.as_ptr(), Arc::as_ptr(&cell));
        if answer.is_ok() && running.get(key).is_some_and(is_this) {
            running.remove(key);
        }
        answer
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU32, Ordering};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn hot_key_is_detected_among_many_and_resets_in_the_next_window() {
        let heat = Heat::new(HeatConfig {
            hot: 500,
            limit: Some(900),
            ..HeatConfig::default()
        });
        for round in 0..1_000_u32 {
            for other in 0..20 {
                let key = format!("key {}", (round * 20 + other) % 5_000);
                assert_eq!(heat.touch(key.as_bytes()), Warmth::Cool);
            }
            let warmth = heat.touch(b"celebrity");
            match round + 1 {
                0..500 => assert_eq!(warmth, Warmth::Cool),
                901.. => assert!(matches!(warmth, Warmth::TooHot(901..)), "{warmth:?}"),
                _ => assert!(matches!(warmth, Warmth::Hot(500..)), "{warmth:?}"),
            }
        }
        assert_eq!(heat.hottest()[0], (b"celebrity".to_vec(), 1_000));
        tokio::time::advance(Duration::from_secs(1)).await;
        assert_eq!(heat.touch(b"celebrity"), Warmth::Cool);
    }

    #[tokio::test(start_paused = true)]
    async fn concurrent_reads_share_one_request_but_not_its_failure() {
        let (together, made) = (Together::default(), AtomicU32::new(0));
        let slow = |fails: bool| {
            let made = &made;
            move || async move {
                tokio::time::sleep(Duration::from_millis(10)).await;
                let number = made.fetch_add(1, Ordering::Relaxed);
                if fails { Err(number) } else { Ok(number) }
            }
        };
        let answers = futures::join!(
            together.read(b"k", slow(false)),
            together.read(b"k", slow(false)),
            together.read(b"other", slow(false)),
        );
        assert_eq!((answers.0, answers.1), (Ok(0), Ok(0)));
        assert_eq!(answers.2, Ok(1));
        assert_eq!(
            together.read(b"k", slow(false)).await,
            Ok(2),
            "a new request"
        );
        let answers = futures::join!(
            together.read(b"k", slow(true)),
            together.read(b"k", slow(false)),
        );
        assert_eq!(answers, (Err(3), Ok(4)));
    }
}
