//! Bounds the bytes that are in flight toward a disk or a set of replicas, by what those have recently completed.

use std::{
    collections::BTreeMap,
    sync::{Arc, OnceLock},
    time::Duration,
};

use parking_lot::Mutex;
use tokio::{
    sync::Notify,
    time::{Instant, timeout_at},
};

/// A window holds what completes in this time.
pub(crate) const TARGET_LATENCY: Duration = Duration::from_millis(500);
pub(crate) const MIN_BYTES: usize = 256 << 10;
/// The longest wait of a call. A longer one would only prolong an overload after its end.
const MAX_WAIT: Duration = Duration::from_secs(1);
/// A queue whose first call has waited this long is no burst, and keeps only one more window of calls.
const STANDING_QUEUE: Duration = Duration::from_millis(250);
/// In a busy window, a call needs this many times the latency.
const MARGIN: u32 = 2;
/// How long a wait or a slow completion predicts the next ones.
const MEMORY: Duration = Duration::from_secs(1);
/// Older work is stuck for a reason of its own, such as one slot's damage, and must not block the rest.
const STUCK: Duration = Duration::from_secs(5);

pub(crate) struct Window {
    max_bytes: usize,
    /// Otherwise the limit is always `max_bytes`.
    adapts: bool,
    state: Mutex<State>,
    /// Held by the first call in the queue.
    first: tokio::sync::Mutex<()>,
    released: Notify,
}

#[derive(Default)]
struct State {
    limit: usize,
    /// When each permit was granted, and its bytes, oldest first.
    permits: BTreeMap<u64, (Instant, usize)>,
    last_id: u64,
    in_flight: usize,
    /// The bytes that have completed so far.
    completed: u64,
    /// The longest time that recently completed work took, and when that ended.
    slowest: Option<(Duration, Instant)>,
    /// When a call last had to wait.
    waited_at: Option<Instant>,
    waiting: usize,
    /// When the first call in the queue arrived.
    waiting_since: Option<Instant>,
}

impl State {
    fn oldest(&self) -> Duration {
        let oldest = self.permits.first_key_value();
        oldest.map_or(Duration::ZERO, |(_, (since, _))| since.elapsed())
    }

    fn slowest(&self) -> Duration {
        let recent = self.slowest.filter(|(_, at)| at.elapsed() < MEMORY);
        recent.map_or(Duration::ZERO, |(took, _)| took)
    }

    fn latency(&self) -> Duration {
        self.slowest().max(self.oldest())
    }

    fn fits(&self, bytes: usize) -> bool {
        self.in_flight == 0 || self.in_flight + bytes <= self.limit
    }

    fn is_busy(&self) -> bool {
        let has_waited = self.waited_at.is_some_and(|at| at.elapsed() < MEMORY);
        self.waiting > 0 || has_waited || self.in_flight > self.limit / 2
    }
}

impl Window {
    /// A window that follows the rate of completions, up to `max_bytes`.
    pub fn adaptive(max_bytes: usize) -> Arc<Self> {
        Self::new(MIN_BYTES, max_bytes, true)
    }

    pub fn fixed(bytes: usize) -> Arc<Self> {
        Self::new(bytes, bytes, false)
    }

    fn new(limit: usize, max_bytes: usize, adapts: bool) -> Arc<Self> {
        Arc::new(Self {
            max_bytes,
            adapts,
            state: Mutex::new(State {
                limit,
                ..State::default()
            }),
            first: tokio::sync::Mutex::default(),
            released: Notify::new(),
        })
    }

    /// The time that work takes now.
    pub fn latency(&self) -> Duration {
        self.state.lock().latency()
    }

    pub fn is_busy(&self) -> bool {
        self.state.lock().is_busy()
    }

    fn state(&self) -> parking_lot::MutexGuard<'_, State> {
        let mut state = self.state.lock();
        while self.adapts && state.oldest() > 2 * TARGET_LATENCY {
            // No completion tells of a disk that has stopped.
            state.limit = MIN_BYTES;
            if state.oldest() < STUCK {
                break;
            }
            let (_, (_, bytes)) = state.permits.pop_first().expect("there is an oldest");
            state.in_flight -= bytes;
        }
        state
    }

    fn is_late(&self, state: &State, deadline: Instant) -> bool {
        self.adapts && state.is_busy() && Instant::now() + MARGIN * state.latency() > deadline
    }

    fn turns_away(&self, state: &State, deadline: Instant) -> bool {
        let is_standing = state
            .waiting_since
            .is_some_and(|at| at.elapsed() > STANDING_QUEUE);
        let most = if is_standing {
            state.limit
        } else {
            4 * self.max_bytes
        };
        state.waiting > most || self.is_late(state, deadline)
    }

    /// Whether [`Self::enter`] would refuse work of any size without a wait.
    pub fn is_closed(&self, deadline: Instant) -> bool {
        self.turns_away(&self.state(), deadline)
    }

    /// Waits in order until `bytes` fit. Any size fits into an empty window. With a `deadline`, returns `None` if the
    /// work would not be done well before that.
    pub async fn enter(
        self: &Arc<Self>,
        bytes: usize,
        deadline: Option<Instant>,
    ) -> Option<Permit> {
        let arrived = Instant::now();
        let _queued = {
            let mut state = self.state();
            if deadline.is_some_and(|deadline| self.turns_away(&state, deadline)) {
                return None;
            }
            if state.waiting == 0 && state.fits(bytes) {
                return Some(self.grant(&mut state, bytes));
            }
            state.waiting += bytes;
            Queued(self, bytes)
        };
        let turn = async {
            let _first = self.first.lock().await;
            self.state.lock().waiting_since = Some(arrived);
            loop {
                let released = self.released.notified();
                {
                    let mut state = self.state();
                    if state.fits(bytes) {
                        let is_late =
                            deadline.is_some_and(|deadline| self.is_late(&state, deadline));
                        return (!is_late).then(|| self.grant(&mut state, bytes));
                    }
                }
                // Work can also leave the window by becoming stuck.
                let _ = timeout_at(Instant::now() + MAX_WAIT, released).await;
            }
        };
        let Some(deadline) = deadline else {
            return turn.await;
        };
        let patience = MAX_WAIT.min(deadline.saturating_duration_since(arrived) / 2);
        timeout_at(arrived + patience, turn).await.ok()?
    }

    /// Counts work that admitted work has made necessary, and that therefore must not wait.
    pub fn force(self: &Arc<Self>, bytes: usize) -> Permit {
        self.grant(&mut self.state(), bytes)
    }

    fn grant(self: &Arc<Self>, state: &mut State, bytes: usize) -> Permit {
        state.last_id += 1;
        state.permits.insert(state.last_id, (Instant::now(), bytes));
        state.in_flight += bytes;
        Permit {
            window: self.clone(),
            id: state.last_id,
            completed_before: state.completed,
            used: OnceLock::new(),
        }
    }
}

struct Queued<'a>(&'a Window, usize);

impl Drop for Queued<'_> {
    fn drop(&mut self) {
        let mut state = self.0.state.lock();
        state.waiting -= self.1;
        state.waited_at = Some(Instant::now());
        if state.waiting == 0 {
            state.waiting_since = None;
        }
    }
}

/// Bytes of a [`Window`], until this is dropped.
pub(crate) struct Permit {
    window: Arc<Window>,
    id: u64,
    completed_before: u64,
    used: OnceLock<()>,
}

impl Permit {
    /// Notes that the work has begun, so that its end counts as a completion.
    pub fn mark_used(&self) {
        self.used.get_or_init(|| ());
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let window = &self.window;
        let mut state = window.state.lock();
        let Some((since, bytes)) = state.permits.remove(&self.id) else {
            return;
        };
        state.in_flight -= bytes;
        if window.adapts && self.used.get().is_some() {
            state.completed += bytes as u64;
            let took = since.elapsed();
            // Nearly as slow work renews the figure, or it would fall to that of a random call.
            if 4 * took >= 3 * state.slowest() {
                state.slowest = Some((took, Instant::now()));
            }
            let meanwhile = u128::from(state.completed - self.completed_before);
            let limit = meanwhile * TARGET_LATENCY.as_micros() / took.as_micros().max(1);
            let limit = usize::try_from(limit).unwrap_or(usize::MAX);
            state.limit = limit.clamp(MIN_BYTES, window.max_bytes);
        }
        if state.waiting > 0 {
            window.released.notify_waiters();
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::future::join_all;
    use tokio::time::sleep;

    use super::*;

    const CALL_BYTES: usize = 10_000;
    const TIMEOUT: Duration = Duration::from_secs(5);

    /// Offers four times what a disk writes for 20 s. Returns when each admitted call arrived and ended.
    async fn overload(window: &Arc<Window>, calls_per_second: u32) -> Vec<(Duration, Duration)> {
        let (began, service) = (Instant::now(), Duration::from_secs(1) / calls_per_second);
        let free_at = &Mutex::new(began);
        let calls = (0..80 * calls_per_second).map(|number| async move {
            sleep(service * number / 4).await;
            let arrived = Instant::now();
            let permit = window.enter(CALL_BYTES, Some(arrived + TIMEOUT)).await?;
            permit.mark_used();
            let start = Instant::now().max(*free_at.lock());
            *free_at.lock() = start + service;
            tokio::time::sleep_until(start + service).await;
            Some((arrived - began, began.elapsed()))
        });
        join_all(calls).await.into_iter().flatten().collect()
    }

    #[tokio::test(start_paused = true)]
    async fn an_overloaded_disk_stays_busy_and_every_admitted_call_ends_in_time() {
        let window = Window::adaptive(8 << 20);
        // The second disk is slower than the window has learned.
        for calls_per_second in [200, 20] {
            let admitted = overload(&window, calls_per_second).await;
            assert!(admitted.len() >= 20 * calls_per_second as usize);
            assert!(
                admitted
                    .iter()
                    .all(|(arrived, ended)| *ended - *arrived < TIMEOUT)
            );
            let last = admitted.iter().map(|(_, ended)| *ended).max();
            assert!(last < Some(Duration::from_millis(22_500)), "{last:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn stuck_work_blocks_a_window_only_for_a_while_unless_that_bounds_memory() {
        for (window, recovers) in [
            (Window::adaptive(8 << 20), true),
            (Window::fixed(1 << 20), false),
        ] {
            let enter = |bytes| window.enter(bytes, Some(Instant::now() + TIMEOUT));
            let _stuck = enter(16 << 20).await.expect("any size fits at first");
            assert!(enter(1).await.is_none());
            sleep(STUCK).await;
            assert_eq!(enter(1).await.is_some(), recovers);
        }
    }
}
