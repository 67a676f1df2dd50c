//! Limits how many tests of one process run a cluster at once. Clusters keep real time, so too many of
//! them miss heartbeats and lose their leaders.
//!
//! The limit is half the cores, from 2 to 8, or the value of `ANNULUS_TEST_CLUSTERS`. A runner that starts
//! a process per test must set a limit of its own.

use std::{
    cell::OnceCell,
    num::NonZeroUsize,
    sync::{Condvar, LazyLock, Mutex},
    thread,
};

static LIMIT: LazyLock<Semaphore> = LazyLock::new(|| {
    let cores = thread::available_parallelism().map_or(1, NonZeroUsize::get);
    Semaphore::new(match std::env::var("ANNULUS_TEST_CLUSTERS") {
        Ok(text) => text
            .parse::<NonZeroUsize>()
            .expect("ANNULUS_TEST_CLUSTERS is a positive number")
            .get(),
        Err(_) => (cores / 2).clamp(2, 8),
    })
});

thread_local! {
    /// Each test has its own thread, so the permit is released after the test has dropped its runtime.
    static PERMIT: OnceCell<Permit> = const { OnceCell::new() };
}

/// Blocks until the calling test may run clusters. Call it before starting any timeout.
///
/// The test keeps its turn until it ends, so later calls return at once. So do calls from the tasks and
/// unnamed threads that it spawns.
pub fn wait_for_turn() {
    LIMIT.admit_test();
}

struct Semaphore {
    free: Mutex<usize>,
    released: Condvar,
}

impl Semaphore {
    const fn new(permits: usize) -> Self {
        Self {
            free: Mutex::new(permits),
            released: Condvar::new(),
        }
    }

    fn admit_test(&'static self) {
        let thread = thread::current();
        if thread
            .name()
            .is_some_and(|name| !name.starts_with("tokio-"))
        {
            PERMIT.with(|permit| {
                permit.get_or_init(|| self.acquire());
            });
        }
    }

    fn acquire(&'static self) -> Permit {
        let free = self.free.lock().expect("not poisoned");
        let free = self.released.wait_while(free, |free| *free == 0);
        *free.expect("not poisoned") -= 1;
        Permit(self)
    }
}

struct Permit(&'static Semaphore);

impl Drop for Permit {
    fn drop(&mut self) {
        *self.0.free.lock().expect("not poisoned") += 1;
        self.0.released.notify_one();
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};

    use super::*;

    #[test]
    fn tests_that_start_several_clusters_take_turns_without_a_deadlock() {
        static ONE: Semaphore = Semaphore::new(1);
        static RUNNING: AtomicUsize = AtomicUsize::new(0);
        let tests = ["a", "b", "c", "d"].map(|name| {
            thread::Builder::new().name(name.to_owned()).spawn(|| {
                ONE.admit_test();
                assert_eq!(RUNNING.fetch_add(1, SeqCst), 0);
                assert_eq!(*ONE.free.lock().expect("not poisoned"), 0);
                ONE.admit_test();
                thread::spawn(|| ONE.admit_test()).join().expect("it ends");
                RUNNING.fetch_sub(1, SeqCst);
            })
        });
        for test in tests {
            test.expect("a thread").join().expect("it ran alone");
        }
        assert_eq!(*ONE.free.lock().expect("not poisoned"), 1);
    }
}
