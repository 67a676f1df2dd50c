//! Produces the requests per slot in each sampling window.

use std::collections::{BTreeSet, HashSet};

use rand::{SeedableRng, rngs::SmallRng, seq::SliceRandom};
use rand_distr::{Distribution, Poisson, StandardNormal};

use super::{
    MEASURING_ROUNDS,
    options::{Setup, Workload},
};
use crate::{
    InputError,
    error::setting,
    keys::Source,
    progress::{Progress, Silent},
    text::grouped,
};

const DEFAULT_RATE_PER_NODE: u64 = 1_000;
/// The requests of the median tenant, from which the others' are scaled.
const MEDIAN_TENANT_REQUESTS: f64 = 1e6;

/// A workload after the first pass over its keys.
pub(super) struct Traffic<'a> {
    /// Requests per second, including those that clients answer from their caches.
    pub rate: f64,
    /// The requests per slot that reach the ring.
    slots: Vec<u64>,
    /// All requests.
    requests: u64,
    /// The hashes of the keys that clients cache.
    cached: HashSet<u64>,
    /// A trace in which keys repeat. Any other workload gives only each key's popularity.
    log: Option<&'a Source>,
}

impl<'a> Traffic<'a> {
    pub fn read(setup: &'a Setup, progress: &dyn Progress) -> Result<Self, InputError> {
        let mut slots = vec![0_u64; setup.slot_count()];
        let mut hottest = BTreeSet::new();
        let mut add = |key: &[u8], requests: u64, so_far: u64| {
            let hash = setup.hash(key);
            slots[setup.slot(hash)] += requests;
            let is_full = hottest.len() as u64 == setup.cached_keys;
            if !is_full || hottest.first().is_some_and(|least| (so_far, hash) > *least) {
                let is_known = hottest.remove(&(so_far - requests, hash));
                if is_full && !is_known {
                    hottest.pop_first();
                }
                hottest.insert((so_far, hash));
            }
        };
        let mut log = None;
        match &setup.workload {
            Workload::Tenants { count, sigma } => {
                let mut rng = SmallRng::seed_from_u64(setup.settings.seed);
                for tenant in 1..=*count {
                    let normal: f64 = StandardNormal.sample(&mut rng);
                    let requests = (MEDIAN_TENANT_REQUESTS * (sigma * normal).exp()).ceil() as u64;
                    add(format!("tenant:{tenant}").as_bytes(), requests, requests);
                }
            }
            Workload::Keys(source) => {
                let trace = match source {
                    Source::Trace(path) | Source::RawTrace(path) => Some(path),
                    Source::Synthetic(_) | Source::Keys(_) => None,
                };
                if let Some(path) = trace
                    && path.metadata().is_ok_and(|file| !file.is_file())
                {
                    let expected = "a regular file, because the trace is read twice";
                    return Err(setting("--trace", path.display(), expected));
                }
                let totals = source.visit(progress, |record| {
                    add(record.key, record.requests, record.so_far);
                })?;
                if let (Some(path), 0) = (trace, totals.requests) {
                    return Err(setting(
                        "--trace",
                        path.display(),
                        "a file with at least one request",
                    ));
                }
                log = (trace.is_some() && totals.repeated > 0).then_some(source);
            }
        }

        let requests: u64 = slots.iter().sum();
        for (requests, hash) in &hottest {
            slots[setup.slot(*hash)] -= requests;
        }
        if slots.iter().all(|requests| *requests == 0) {
            let expected = "fewer than the keys that have requests";
            return Err(setting("--cached-keys", setup.cached_keys, expected));
        }
        let rate = match log {
            Some(_) => log_rate(setup, requests)?,
            None => (setup.rate).unwrap_or(DEFAULT_RATE_PER_NODE * setup.nodes.len() as u64) as f64,
        };
        Ok(Self {
            rate,
            slots,
            requests,
            cached: hottest.into_iter().map(|(_, hash)| hash).collect(),
            log,
        })
    }

    pub fn is_ordered(&self) -> bool {
        self.log.is_some()
    }

    /// Calls `each` with the requests per slot in every window.
    pub fn replay(&self, setup: &Setup, each: impl FnMut(&[u64])) -> Result<(), InputError> {
        match self.log {
            Some(source) => self.follow(source, setup, each),
            None => {
                self.draw(setup, each);
                Ok(())
            }
        }
    }

    /// Draws independent requests by popularity, so that the samples are as noisy as real ones.
    fn draw(&self, setup: &Setup, mut each: impl FnMut(&[u64])) {
        let per_window = self.rate * setup.window_ms() as f64 / 1000.0;
        let mut slots: Vec<Option<Poisson<f64>>> = (self.slots.iter())
            .map(|&requests| Poisson::new(per_window * requests as f64 / self.requests as f64).ok())
            .collect();
        let shift =
            (setup.shift_at).map(|at| (MEASURING_ROUNDS + at - 1) * setup.samples_per_round());
        let mut rng = SmallRng::seed_from_u64(!setup.settings.seed);
        let mut window = vec![0; slots.len()];
        for sample in 0..setup.samples() {
            if shift == Some(sample) {
                slots.shuffle(&mut rng);
            }
            for (requests, slot) in window.iter_mut().zip(&slots) {
                *requests = slot.as_ref().map_or(0, |slot| slot.sample(&mut rng) as u64);
            }
            each(&window);
        }
    }

    /// Cuts a request log into windows of equally many requests.
    fn follow(
        &self,
        source: &Source,
        setup: &Setup,
        mut each: impl FnMut(&[u64]),
    ) -> Result<(), InputError> {
        let samples = setup.samples();
        let used = setup
            .rate
            .map_or(self.requests, |rate| requests_at(setup, rate));
        let end =
            |sample: u64| (u128::from(used) * u128::from(sample + 1) / u128::from(samples)) as u64;
        let mut window = vec![0; setup.slot_count()];
        let (mut sample, mut position) = (0, 0);
        // The first pass has shown the notes about the file.
        source.visit(&Silent, |record| {
            let hash = setup.hash(record.key);
            let mut left = record.requests;
            while left > 0 && sample < samples {
                let taken = left.min(end(sample) - position);
                if !self.cached.contains(&hash) {
                    window[setup.slot(hash)] += taken;
                }
                left -= taken;
                position += taken;
                if position == end(sample) {
                    each(&window);
                    window.fill(0);
                    sample += 1;
                }
            }
        })?;
        Ok(())
    }
}

/// The requests in all rounds at `rate`.
fn requests_at(setup: &Setup, rate: u64) -> u64 {
    let ms = u128::from(setup.traffic_rounds() * setup.every_ms);
    (u128::from(rate) * ms / 1000) as u64
}

/// The rate at which a log of `requests` is replayed.
fn log_rate(setup: &Setup, requests: u64) -> Result<f64, InputError> {
    if let Some(at) = setup.shift_at {
        let expected = "no request log, because a log has its own order";
        return Err(setting("--shift-at", at, expected));
    }
    let filling = requests as f64 * 1000.0 / (setup.traffic_rounds() * setup.every_ms) as f64;
    if filling < 1.0 {
        let found = format!("a log of {} requests", grouped(requests));
        let least = grouped(requests_at(setup, 1));
        let expected = format!("at least {least}, or a lower --rounds or --every");
        return Err(setting("--trace", found, expected));
    }
    match setup.rate {
        Some(rate) if requests_at(setup, rate) > requests => {
            let expected = format!(
                "at most {}, or a lower --rounds or --every, because the trace has {} requests",
                filling.floor(),
                grouped(requests)
            );
            Err(setting("--rate", rate, expected))
        }
        Some(rate) => Ok(rate as f64),
        None => Ok(filling),
    }
}
