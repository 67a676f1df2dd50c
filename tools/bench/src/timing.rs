//! Timing helpers that interleave repetitions and report medians.

use std::{
    hint::black_box,
    time::{Duration, Instant},
};

/// A 16-byte benchmark key.
pub type Key = [u8; 16];

/// A lookup implementation to be timed.
pub struct Contender<'a> {
    pub name: &'static str,
    /// The maximum number of keys per pass. Slow implementations use fewer.
    pub keys: usize,
    pub run: Pass<'a>,
}

/// Looks up all keys and sums the results, so that the compiler cannot remove the lookups.
type Pass<'a> = Box<dyn FnMut(&[Key]) -> u64 + 'a>;

pub fn contender<'a>(
    name: &'static str,
    keys: usize,
    run: impl FnMut(&[Key]) -> u64 + 'a,
) -> Contender<'a> {
    Contender {
        name,
        keys,
        run: Box::new(run),
    }
}

/// Returns each contender's median nanoseconds per key over `passes`. Contenders take turns, so that
/// background load affects them equally.
pub fn race(contenders: &mut [Contender<'_>], keys: &[Key], passes: usize) -> Vec<f64> {
    let mut times = vec![Vec::with_capacity(passes); contenders.len()];
    for pass in 0..=passes {
        for (contender, times) in contenders.iter_mut().zip(&mut times) {
            let keys = &keys[..contender.keys.min(keys.len())];
            // Run once untimed, to refill the CPU caches after the previous contender.
            black_box((contender.run)(black_box(keys)));
            let begun = Instant::now();
            black_box((contender.run)(black_box(keys)));
            let took = begun.elapsed().as_secs_f64() * 1e9 / keys.len() as f64;
            // The first pass warms up.
            if pass > 0 {
                times.push(took);
            }
        }
    }
    times.into_iter().map(median).collect()
}

/// Returns the call's result and its CPU time in milliseconds.
pub fn cpu_ms<T>(call: impl FnOnce() -> T) -> (T, f64) {
    let (begun, on_core) = (Instant::now(), thread_ns());
    let answer = black_box(call());
    let on_core = thread_ns().zip(on_core).map(|(end, begin)| end - begin);
    (
        answer,
        on_core.unwrap_or(begun.elapsed().as_secs_f64() * 1e9) / 1e6,
    )
}

/// Returns the mean CPU time per call, in milliseconds. Makes at least `passes` calls and runs for at
/// least 200 ms, because the kernel counts CPU time in steps of several milliseconds.
pub fn call_ms<T>(passes: usize, mut call: impl FnMut() -> T) -> f64 {
    black_box(call());
    let mut calls = 0;
    let ((), took) = cpu_ms(|| {
        let begun = Instant::now();
        while calls < passes || begun.elapsed() < Duration::from_millis(200) {
            black_box(call());
            calls += 1;
        }
    });
    took / calls as f64
}

pub fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    values.get(values.len() / 2).copied().unwrap_or(f64::NAN)
}

/// Returns this thread's CPU time in nanoseconds, or `None` if the OS does not report it.
pub fn thread_ns() -> Option<f64> {
    let text = std::fs::read_to_string("/proc/thread-self/schedstat").ok()?;
    text.split_whitespace().next()?.parse().ok()
}
