//! Bounds the closures that run or wait. A closure that has begun cannot be canceled, so the others wait here,
//! where a caller that leaves takes its closure along. A move's steps do not pass through here.

use std::{num::NonZeroUsize, sync::Arc, thread::available_parallelism, time::Duration};

use parking_lot::Mutex;
use rustix::time::{ClockId, clock_gettime};
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    time::{Instant, sleep, timeout, timeout_at},
};

/// Bounds the memory of waiting calls that have long deadlines.
const MAX_WAITING_CALLS: usize = 4_096;
/// How many closures run while the node makes way for a move, and for how long.
const NARROW_ROOM: usize = 2;
const NARROW_TIME: Duration = Duration::from_secs(3);
/// The running closures may need this much time of each core. More would only make all of them miss their deadlines.
const MAX_CPU_BACKLOG: Duration = Duration::from_millis(500);
/// The number of closures over which their times are averaged.
const AVERAGED_CLOSURES: u32 = 8;

/// The average times of recent closures.
#[derive(Clone, Copy, Default)]
struct Times {
    cpu: Duration,
    wall: Duration,
}

/// One running closure's share of the room.
pub struct Room {
    times: Arc<Mutex<Times>>,
    _running: OwnedSemaphorePermit,
    _narrow: Option<OwnedSemaphorePermit>,
}

impl Room {
    /// Runs the closure on this thread, and notes the CPU time that it takes.
    pub fn measure<T>(&self, closure: impl FnOnce() -> T) -> T {
        let now = || Duration::try_from(clock_gettime(ClockId::ThreadCPUTime)).unwrap_or_default();
        let (began, cpu_before) = (Instant::now(), now());
        let result = closure();
        let (cpu, mut times) = (now().saturating_sub(cpu_before), self.times.lock());
        let mean = |old: Duration, new| (old * (AVERAGED_CLOSURES - 1) + new) / AVERAGED_CLOSURES;
        *times = Times {
            cpu: mean(times.cpu, cpu),
            wall: mean(times.wall, began.elapsed()),
        };
        result
    }
}

/// The room for one kind of closure.
pub struct Capacity {
    max_running: u32,
    cores: u32,
    times: Arc<Mutex<Times>>,
    /// Held by the closure that runs next.
    next: tokio::sync::Mutex<()>,
    running: Arc<Semaphore>,
    waiting: Semaphore,
    narrow: Arc<Semaphore>,
    narrow_until: Mutex<Instant>,
}

impl Capacity {
    /// Lets `max_running` closures run at once, or fewer while they need more CPU than the machine has.
    #[must_use]
    pub fn new(max_running: NonZeroUsize) -> Self {
        let bounded = |count: NonZeroUsize| u16::try_from(count.get()).unwrap_or(u16::MAX);
        let max_running = bounded(max_running);
        Self {
            max_running: max_running.into(),
            cores: available_parallelism().map_or(1, bounded).into(),
            times: Arc::default(),
            next: tokio::sync::Mutex::default(),
            running: Arc::new(Semaphore::new(max_running.into())),
            waiting: Semaphore::new(MAX_WAITING_CALLS),
            narrow: Arc::new(Semaphore::new(NARROW_ROOM)),
            narrow_until: Mutex::new(Instant::now()),
        }
    }

    /// Runs fewer closures for a while, if the room is full. In a storage with one lock, each read of a move waits
    /// for all running closures, and a few keep that storage just as busy.
    pub fn make_way(&self) {
        if self.is_full() {
            *self.narrow_until.lock() = Instant::now() + NARROW_TIME;
        }
    }

    /// How many of the `max_running` places the next closure takes.
    fn weight(&self) -> u32 {
        let (cpu_time, places) = (self.times.lock().cpu, self.max_running);
        let weight = (cpu_time * places).as_micros() / (MAX_CPU_BACKLOG * self.cores).as_micros();
        let most = (places / self.cores).max(1);
        u32::try_from(weight).map_or(most, |weight| weight.clamp(1, most))
    }

    /// Whether a closure would have to wait.
    #[must_use]
    pub fn is_full(&self) -> bool {
        self.running.available_permits() == 0
    }

    /// Whether the running closures wait mostly for the CPU. They do if they keep half of the cores busy.
    #[must_use]
    pub fn is_short_of_cpu(&self) -> bool {
        let Times { cpu, wall } = *self.times.lock();
        let running = self.max_running / self.weight();
        2 * cpu * running >= wall * self.cores.min(running)
    }

    /// Waits for `locks`, and then for room. With a `limit`, returns `None` after that time, or at once if too many
    /// wait.
    pub async fn enter<T>(
        &self,
        locks: impl Future<Output = T>,
        limit: Option<Duration>,
    ) -> Option<(T, Room)> {
        let turn = async {
            let locks = locks.await;
            let next = self.next.lock().await;
            let running = self.running.clone().acquire_many_owned(self.weight());
            let _running = running.await.ok()?;
            drop(next);
            let (until, narrow) = (*self.narrow_until.lock(), &self.narrow);
            let _narrow = match Instant::now() < until {
                true => timeout_at(until, narrow.clone().acquire_owned())
                    .await
                    .ok()
                    .and_then(Result::ok),
                false => None,
            };
            let times = self.times.clone();
            Some((
                locks,
                Room {
                    times,
                    _running,
                    _narrow,
                },
            ))
        };
        let Some(limit) = limit else {
            return turn.await;
        };
        let _waiting = self.waiting.try_acquire().ok()?;
        if self.is_full() && self.is_short_of_cpu() && limit < self.times.lock().wall {
            // The closure would use the CPU, and still miss its deadline. An early refusal would only be repeated.
            sleep(limit).await;
            return None;
        }
        timeout(limit, turn).await.ok()?
    }
}

#[cfg(test)]
mod tests {
    use std::future::ready;

    use futures::{FutureExt as _, future::pending};

    use super::*;

    #[tokio::test]
    async fn fewer_closures_run_while_they_need_much_cpu_but_not_while_they_sleep() {
        let mut capacity = Capacity::new(NonZeroUsize::new(64).unwrap());
        capacity.cores = 2;
        let enter = || capacity.enter(ready(()), None).now_or_never().flatten();
        let places = || std::iter::from_fn(enter).collect::<Vec<_>>().len();
        let (_, room) = enter().unwrap();
        room.measure(|| std::thread::sleep(Duration::from_millis(20)));
        drop(room);
        assert!(capacity.times.lock().cpu < Duration::from_millis(2));
        for (cpu_ms, expected) in [(250, 4), (60_000, 2)] {
            capacity.times.lock().cpu = Duration::from_millis(cpu_ms);
            assert_eq!(places(), expected);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_call_that_a_busy_cpu_could_not_finish_in_time_gets_no_turn() {
        let capacity = Capacity::new(NonZeroUsize::MIN);
        let time = Duration::from_secs(1);
        for (limit, gets_turn) in [(time / 2, false), (2 * time, true)] {
            *capacity.times.lock() = Times {
                cpu: time,
                wall: time,
            };
            let running = capacity.enter(ready(()), None).await;
            let end = async move {
                sleep(time / 4).await;
                drop(running);
            };
            let (turn, ()) = tokio::join!(capacity.enter(ready(()), Some(limit)), end);
            assert_eq!(turn.is_some(), gets_turn);
        }
    }

    #[tokio::test]
    async fn a_call_is_refused_at_once_if_too_many_wait_but_a_job_is_not() {
        let (capacity, limit) = (Capacity::new(NonZeroUsize::MIN), Some(Duration::MAX));
        let mut waiting = Vec::new();
        for _ in 0..MAX_WAITING_CALLS {
            let mut call = Box::pin(capacity.enter(pending::<()>(), limit));
            assert!(call.as_mut().now_or_never().is_none());
            waiting.push(call);
        }
        assert!(capacity.enter(ready(()), limit).await.is_none());
        assert!(capacity.enter(ready(()), None).await.is_some());
        waiting.pop();
        assert!(capacity.enter(ready(()), limit).await.is_some());
    }
}
