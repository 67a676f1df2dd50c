//! Orders the control plane's endpoints, and tracks which failed recently.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use annulus_ring::Endpoint;
use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;

use crate::{config::parse_endpoint, random::Random};

/// The maximum number of endpoints to learn from a server's list of the cluster's servers.
const MAX_LEARNED: usize = 16;

/// Initial and maximum time for which a failed endpoint is tried last.
const FAILURE_PENALTY: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(30));

/// A list of endpoints and their recent failures.
///
/// A failure only moves an endpoint to the end of the order for a while. No endpoint is excluded, so a
/// restarted server is found again.
#[derive(Clone, Debug)]
pub(crate) struct Endpoints {
    list: Arc<[Endpoint]>,
    learned: Arc<Mutex<Learned>>,
    failures: Arc<Mutex<BTreeMap<Endpoint, Failures>>>,
    random: Arc<Random>,
}

#[derive(Clone, Debug, Default)]
struct Learned {
    /// The servers that the cluster last listed.
    current: BTreeSet<Endpoint>,
    /// Configured endpoints that the cluster used to list but no longer does.
    removed: BTreeSet<Endpoint>,
}

#[derive(Clone, Copy, Debug)]
struct Failures {
    in_a_row: u32,
    last_until: Instant,
}

impl Endpoints {
    pub(crate) fn new(list: Vec<Endpoint>, random: Arc<Random>) -> Self {
        Self {
            list: list.into(),
            learned: Arc::default(),
            failures: Arc::default(),
            random,
        }
    }

    /// The number of configured endpoints.
    pub(crate) fn len(&self) -> usize {
        self.list.len()
    }

    /// The configured endpoints.
    pub(crate) fn configured(&self) -> &[Endpoint] {
        &self.list
    }

    fn learned(&self) -> MutexGuard<'_, Learned> {
        self.learned.lock()
    }

    /// Replaces the learned servers, unless the list is empty.
    pub(crate) fn learn<'a>(&self, servers: impl Iterator<Item = &'a str>) {
        let servers = servers.filter_map(|server| parse_endpoint(server).ok());
        let current: BTreeSet<_> = servers.take(MAX_LEARNED).collect();
        if current.is_empty() {
            return;
        }
        self.failures()
            .retain(|endpoint, _| self.list.contains(endpoint) || current.contains(endpoint));
        let mut learned = self.learned();
        let mut removed = &learned.removed | &learned.current;
        removed.retain(|endpoint| self.list.contains(endpoint) && !current.contains(endpoint));
        *learned = Learned { current, removed };
    }

    pub(crate) fn learn_from(&self, other: &Self) {
        let learned = other.learned().clone();
        if !learned.current.is_empty() {
            *self.learned() = learned;
        }
    }

    /// The configured endpoints, then the learned ones.
    pub(crate) fn all(&self) -> Vec<Endpoint> {
        let learned = self.learned();
        let added = learned
            .current
            .iter()
            .filter(|endpoint| !self.list.contains(endpoint));
        self.list.iter().chain(added).cloned().collect()
    }

    fn failures(&self) -> MutexGuard<'_, BTreeMap<Endpoint, Failures>> {
        self.failures.lock()
    }

    /// Returns all endpoints in random order, with recently failed ones last. Configured endpoints may be
    /// proxies, so they precede learned ones unless the cluster removed them.
    pub(crate) fn order(&self) -> Vec<Endpoint> {
        self.order_at(Instant::now())
    }

    fn order_at(&self, now: Instant) -> Vec<Endpoint> {
        let mut order = self.all();
        let removed = self.learned().removed.clone();
        self.random.shuffle(&mut order);
        let failures = self.failures();
        order.sort_by_key(|endpoint| {
            let failed = failures
                .get(endpoint)
                .is_some_and(|failed| failed.last_until > now);
            (
                failed,
                removed.contains(endpoint),
                !self.list.contains(endpoint),
            )
        });
        order
    }

    pub(crate) fn record_success(&self, endpoint: &Endpoint) {
        self.failures().remove(endpoint);
    }

    pub(crate) fn record_failure(&self, endpoint: &Endpoint) {
        // Ignore endpoints known only from a server's redirect hint, so that the map stays bounded.
        if !self.all().contains(endpoint) {
            return;
        }
        let now = Instant::now();
        let mut failures = self.failures();
        let failed = failures.entry(endpoint.clone()).or_insert(Failures {
            in_a_row: 0,
            last_until: now,
        });
        let (first, longest) = FAILURE_PENALTY;
        let shunned = first
            .saturating_mul(1 << failed.in_a_row.min(16))
            .min(longest);
        *failed = Failures {
            in_a_row: failed.in_a_row + 1,
            last_until: now + shunned,
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn endpoints(seed: u64) -> Endpoints {
        let list = ["a:1", "b:1", "c:1"].map(|text| Endpoint::new(text).unwrap());
        Endpoints::new(list.to_vec(), Arc::new(Random::new(Some(seed))))
    }

    #[test]
    fn clients_spread_over_all_endpoints() {
        let mut first = BTreeMap::new();
        for seed in 0..300 {
            *first
                .entry(endpoints(seed).order()[0].to_string())
                .or_insert(0) += 1;
        }
        assert_eq!(first.len(), 3);
        assert!(first.values().all(|count| *count > 60), "{first:?}");
    }

    #[test]
    fn failed_endpoint_is_tried_last_until_its_penalty_expires() {
        let endpoints = endpoints(1);
        let bad = Endpoint::new("a:1").unwrap();
        endpoints.record_failure(&bad);
        assert!((0..50).all(|_| endpoints.order()[2] == bad));
        // After many failures the endpoint is still listed, and its penalty still expires.
        (0..40).for_each(|_| endpoints.record_failure(&bad));
        assert_eq!(endpoints.order().len(), 3);
        let later = Instant::now() + FAILURE_PENALTY.1;
        assert!((0..50).any(|_| endpoints.order_at(later)[0] == bad));
        endpoints.record_failure(&bad);
        endpoints.record_success(&bad);
        assert!((0..50).any(|_| endpoints.order()[0] == bad));
    }

    #[test]
    fn learned_servers_follow_configured_ones_and_precede_removed_ones() {
        let endpoints = endpoints(1);
        endpoints.learn(["a:1", "b:1", "d:1"].into_iter());
        endpoints.learn(["b:1", "e:1", "not an endpoint"].into_iter());
        endpoints.learn(std::iter::empty());
        let order: Vec<_> = endpoints.order().iter().map(Endpoint::to_string).collect();
        assert_eq!(order[2..], ["e:1", "a:1"]);
    }

    #[test]
    fn failures_of_unlisted_endpoints_are_not_tracked() {
        let endpoints = endpoints(1);
        (0..100).for_each(|port| {
            endpoints.record_failure(&Endpoint::new(format!("stranger:{}", port + 1)).unwrap());
        });
        assert!(endpoints.failures().is_empty());
    }
}
