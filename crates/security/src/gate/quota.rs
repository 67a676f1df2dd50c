//! Resource accounting per identity.

use std::{
    collections::HashMap,
    sync::Arc,
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::{Identity, Limits, Role};

/// How many requests of the maximum size one identity may upload at once.
const CONCURRENT_UPLOADS: u32 = 4;

pub(super) struct TokenBucket {
    interval: Duration,
    burst: u32,
    full_at: Mutex<Instant>,
}

impl TokenBucket {
    pub fn new(per_second: u32, burst: u32) -> Self {
        Self {
            interval: Duration::from_secs(1) / per_second.max(1),
            burst,
            full_at: Mutex::new(Instant::now()),
        }
    }

    pub fn take(&self, now: Instant) -> bool {
        let mut full_at = self.full_at.lock();
        let next = now.max(*full_at) + self.interval;
        let allowed = next - now <= self.interval * self.burst;
        if allowed {
            *full_at = next;
        }
        allowed
    }
}

struct Pool {
    permits: Arc<Semaphore>,
    limit: u32,
}

impl Pool {
    fn new(limit: u32) -> Self {
        let permits = Semaphore::new(Semaphore::MAX_PERMITS.min(limit as usize));
        Self {
            permits: Arc::new(permits),
            limit,
        }
    }

    fn in_use(&self) -> bool {
        Arc::strong_count(&self.permits) > 1
    }
}

/// The resources of one identity. Each error describes the exceeded limit.
pub(super) struct Quota {
    principal: String,
    connections: Pool,
    streams: Pool,
    uploads: Pool,
    mutations: TokenBucket,
}

impl Quota {
    pub fn connection(&self) -> Result<OwnedSemaphorePermit, String> {
        self.take(&self.connections, 1, "connections")
    }

    pub fn stream(&self) -> Result<OwnedSemaphorePermit, String> {
        self.take(&self.streams, 1, "open streams")
    }

    pub fn upload(&self, bytes: u32) -> Result<OwnedSemaphorePermit, String> {
        self.take(&self.uploads, bytes, "request bytes in flight")
    }

    pub fn allows_mutation(&self) -> bool {
        self.mutations.take(Instant::now())
    }

    fn take(&self, pool: &Pool, count: u32, unit: &str) -> Result<OwnedSemaphorePermit, String> {
        let Pool { permits, limit } = pool;
        permits
            .clone()
            .try_acquire_many_owned(count)
            .map_err(|_| format!("{} has reached its limit of {limit} {unit}", self.principal))
    }
}

pub(super) struct Quotas {
    limits: Limits,
    by_principal: Mutex<HashMap<String, Arc<Quota>>>,
}

impl Quotas {
    pub fn new(limits: Limits) -> Self {
        Self {
            limits,
            by_principal: Mutex::default(),
        }
    }

    /// The identity's quota. `None` for servers and anonymous callers, which have no quota.
    pub fn of(&self, identity: Option<&Identity>) -> Option<Arc<Quota>> {
        let principal = identity
            .filter(|identity| identity.role() != Role::Server)?
            .principal();
        let mut quotas = self.by_principal.lock();
        if let Some(quota) = quotas.get(principal) {
            return Some(quota.clone());
        }
        let limits = &self.limits;
        let quota = Arc::new(Quota {
            principal: principal.to_owned(),
            connections: Pool::new(limits.connections_per_identity),
            streams: Pool::new(limits.streams_per_identity),
            uploads: Pool::new(limits.request_bytes.saturating_mul(CONCURRENT_UPLOADS)),
            mutations: TokenBucket::new(limits.mutations_per_second, limits.mutation_burst),
        });
        quotas.insert(principal.to_owned(), quota.clone());
        Some(quota)
    }

    /// Drops the quotas of idle identities. An entry stays until its rate limiter has refilled, so that
    /// reconnecting does not reset the rate.
    pub fn forget_idle(&self) {
        self.by_principal.lock().retain(|_, quota| {
            Arc::strong_count(quota) > 1
                || quota.connections.in_use()
                || quota.streams.in_use()
                || *quota.mutations.full_at.lock() > Instant::now()
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_rate_limiter_refills_at_its_rate_up_to_its_burst_size() {
        let bucket = TokenBucket::new(10, 5);
        let start = Instant::now();
        let drain = |ms| {
            (0..100)
                .filter(|_| bucket.take(start + Duration::from_millis(ms)))
                .count()
        };
        assert_eq!([0, 99, 200, 60_000].map(drain), [5, 0, 2, 5]);
    }

    #[test]
    fn a_callers_quota_entry_is_evicted_only_when_it_has_no_open_stream() {
        let quotas = Quotas::new(Limits::default());
        let identity = "viewer/v".parse().unwrap();
        let stream = quotas.of(Some(&identity)).unwrap().stream();
        quotas.forget_idle();
        assert_eq!(quotas.by_principal.lock().len(), 1);
        drop(stream);
        quotas.forget_idle();
        assert!(quotas.by_principal.lock().is_empty());
    }
}
