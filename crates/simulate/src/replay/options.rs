//! The options of a replay, and their validation.

use std::time::Duration;

use annulus_ring::Slot;

use super::MEASURING_ROUNDS;
use crate::{
    InputError, cluster::Nodes, error::setting, keys::Source, layout::Settings, scenario::Options,
    text::grouped,
};

/// The default standard deviation of the logarithm of a tenant's load.
pub const DEFAULT_SIGMA: f64 = 1.0;
const DEFAULT_ROUNDS: u64 = 12;
const MAX_ROUNDS: u64 = 10_000;
const MAX_TENANTS: u64 = 10_000_000;
const MAX_CACHED_KEYS: u64 = 1_000_000;
const MAX_RATE: u64 = 1_000_000_000;
/// How often a node reports its load.
const SAMPLE_INTERVAL_MS: u64 = 2_000;
/// The most slots times samples in one replay, which takes a few minutes.
const MAX_SLOT_SAMPLES: u64 = 4_000_000_000;
/// The requests that are divided among synthetic keys, enough for the least popular key to get some.
const POPULARITY_REQUESTS: u64 = 1 << 48;

/// What to replay. The fields are named after the flags of `annulus simulate balance`.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct BalanceOptions {
    /// The nodes, slot count, hash, replication factor and keys. The layout is `slots`, as in a running ring.
    pub base: Options,
    /// Whether the ring is exclusive: it has one replica, and any node may take any slot.
    pub exclusive: bool,
    /// The number of tenants with log-normal loads, to use instead of keys.
    pub tenants: Option<u64>,
    /// The standard deviation of the logarithm of a tenant's load. Default: [`DEFAULT_SIGMA`].
    pub sigma: Option<f64>,
    /// The number of hottest keys whose requests never reach the ring.
    pub cached_keys: u64,
    /// The number of plans. Default: 12.
    pub rounds: Option<u64>,
    /// The length of a round. Default: one minute.
    pub every: Option<Duration>,
    /// Requests per second. Default: 1,000 per node, or the rate at which a request log fills the rounds.
    pub rate: Option<u64>,
    /// The round from which other slots are hot.
    pub shift_at: Option<u64>,
}

/// Where requests come from.
pub(super) enum Workload {
    Keys(Source),
    Tenants { count: u64, sigma: f64 },
}

impl Workload {
    pub fn describe(&self) -> String {
        match self {
            Self::Keys(source) => source.describe(),
            Self::Tenants { count, sigma } => {
                format!("{} log-normal tenants, sigma {sigma}", grouped(*count))
            }
        }
    }
}

/// Validated options.
pub(super) struct Setup {
    pub nodes: Nodes,
    pub settings: Settings,
    pub bits: u8,
    pub exclusive: bool,
    pub workload: Workload,
    pub cached_keys: u64,
    pub rounds: u64,
    pub every_ms: u64,
    pub rate: Option<u64>,
    pub shift_at: Option<u64>,
}

impl Setup {
    pub fn slot_count(&self) -> usize {
        1 << self.bits
    }

    pub fn hash(&self, key: &[u8]) -> u64 {
        self.settings.hash.hash(self.settings.seed, key)
    }

    pub fn slot(&self, hash: u64) -> usize {
        Slot::of(hash, self.bits).index()
    }

    /// The rounds of traffic: those before the first plan, and one after each plan.
    pub fn traffic_rounds(&self) -> u64 {
        MEASURING_ROUNDS + self.rounds
    }

    pub fn samples_per_round(&self) -> u64 {
        self.every_ms / SAMPLE_INTERVAL_MS
    }

    pub fn samples(&self) -> u64 {
        self.traffic_rounds() * self.samples_per_round()
    }

    pub fn window_ms(&self) -> u64 {
        self.every_ms / self.samples_per_round()
    }
}

impl BalanceOptions {
    pub(super) fn setup(&self) -> Result<Setup, InputError> {
        let bits = self.base.slot_bits.unwrap_or(14);
        let plan = Options {
            layout: None,
            live: Some(true),
            slot_bits: Some(bits),
            rf: self.base.rf.or(self.exclusive.then_some(1)),
            requests: Some(POPULARITY_REQUESTS),
            ..self.base.clone()
        }
        .plan()?;
        if plan.nodes.len() < 2 {
            return Err(setting("--nodes", plan.nodes.len(), "2 to 10,000"));
        }
        match (plan.settings.rf, self.exclusive) {
            (1, true) | (2..=7, false) => {}
            (rf, true) => return Err(setting("--rf", rf, "1 with --exclusive")),
            (rf, false) => return Err(setting("--rf", rf, "2 to 7, or 1 with --exclusive")),
        }
        let every = self.every.unwrap_or(Duration::from_secs(60));
        if !(Duration::from_secs(2)..=Duration::from_secs(3_600)).contains(&every) {
            return Err(setting("--every", format!("{every:?}"), "2s to 1h"));
        }
        let rounds = within(
            "--rounds",
            self.rounds.unwrap_or(DEFAULT_ROUNDS),
            1,
            MAX_ROUNDS,
        )?;
        let setup = Setup {
            nodes: plan.nodes,
            settings: plan.settings,
            bits,
            exclusive: self.exclusive,
            workload: self.workload(plan.source)?,
            cached_keys: within("--cached-keys", self.cached_keys, 0, MAX_CACHED_KEYS)?,
            rounds,
            every_ms: every.as_millis() as u64,
            rate: (self.rate.map(|rate| within("--rate", rate, 1, MAX_RATE))).transpose()?,
            shift_at: (self.shift_at.map(|at| within("--shift-at", at, 1, rounds))).transpose()?,
        };
        let per_round = setup.samples_per_round() * setup.slot_count() as u64;
        let most = (MAX_SLOT_SAMPLES / per_round).saturating_sub(MEASURING_ROUNDS);
        if most == 0 {
            let expected = format!("a shorter round, or fewer than 2^{bits} slots");
            return Err(setting("--every", format!("{every:?}"), expected));
        }
        if rounds > most {
            let expected = format!("at most {most} with 2^{bits} slots and rounds of {every:?}");
            return Err(setting("--rounds", rounds, expected));
        }
        Ok(setup)
    }

    fn workload(&self, source: Source) -> Result<Workload, InputError> {
        let base = &self.base;
        let Some(count) = self.tenants else {
            if let Some(sigma) = self.sigma {
                return Err(setting("--sigma", sigma, "--tenants as well"));
            }
            if let (Some(zipf), Some(_)) = (base.zipf, &base.trace) {
                let expected = "no --trace, because a trace has its own request counts";
                return Err(setting("--zipf", zipf, expected));
            }
            return Ok(Workload::Keys(source));
        };
        if base.keys.is_some()
            || base.trace.is_some()
            || base.key_count.is_some()
            || base.zipf.is_some()
        {
            let expected = "none of --keys, --trace, --key-count and --zipf with it";
            return Err(setting("--tenants", count, expected));
        }
        let sigma = self.sigma.unwrap_or(DEFAULT_SIGMA);
        if !(0.0..=3.0).contains(&sigma) {
            return Err(setting("--sigma", sigma, "0 to 3"));
        }
        let count = within("--tenants", count, 1, MAX_TENANTS)?;
        Ok(Workload::Tenants { count, sigma })
    }
}

fn within(flag: &'static str, value: u64, least: u64, most: u64) -> Result<u64, InputError> {
    if (least..=most).contains(&value) {
        Ok(value)
    } else {
        Err(setting(
            flag,
            value,
            format!("{least} to {}", grouped(most)),
        ))
    }
}
