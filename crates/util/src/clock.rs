//! The clock of leases, which a deterministic simulation can replace.

use std::{
    cell::Cell,
    time::{Duration, Instant},
};

use rustix::time::{ClockId, clock_gettime};

#[derive(Clone, Copy)]
struct Simulation {
    since: Instant,
    source: fn() -> Instant,
}

thread_local! {
    static SIMULATION: Cell<Option<Simulation>> = const { Cell::new(None) };
}

/// The time since boot, which keeps running during system sleep.
#[inline]
#[must_use]
pub fn now() -> Duration {
    simulated().unwrap_or_else(|| {
        #[cfg(target_os = "linux")]
        let clock = ClockId::Boottime;
        #[cfg(not(target_os = "linux"))]
        let clock = ClockId::Monotonic;
        // POSIX guarantees that neither clock is negative.
        clock_gettime(clock).try_into().unwrap_or_default()
    })
}

/// Makes [`now`] follow `source` on this thread.
pub fn simulate_on_this_thread(source: fn() -> Instant) {
    let since = Instant::now();
    SIMULATION.set(Some(Simulation { since, source }));
}

/// Whether this thread's clock is simulated.
#[inline]
#[must_use]
pub fn is_simulated() -> bool {
    SIMULATION.get().is_some()
}

/// The simulated time, or `None` outside a simulation.
#[inline]
#[must_use]
pub fn simulated() -> Option<Duration> {
    let Simulation { since, source } = SIMULATION.get()?;
    // The source may start before the simulation does. The offset prevents an underflow.
    let early = Duration::from_secs(3_600);
    Some(source() + early - since)
}
