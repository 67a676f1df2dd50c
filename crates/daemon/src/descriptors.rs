//! Divides the open-file limit between accepted connections and everything else.

use std::os::fd::{AsFd, AsRawFd};

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

const MAX_RESERVE: u64 = 1_024;
/// The soft limit to ask for if the hard one is unlimited or refused. macOS allows no more.
const FALLBACK_LIMIT: u64 = 10_240;

/// The process's soft limit on open files.
#[must_use]
pub fn limit() -> u64 {
    getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX)
}

/// The descriptors that accepted connections never take: half of the limit, and at most 1,024. They are
/// for files and outgoing connections.
#[must_use]
pub fn reserve() -> u64 {
    (limit() / 2).min(MAX_RESERVE)
}

/// Raises the soft limit to the hard one, or as far as the system allows.
pub fn raise_limit() {
    let maximum = getrlimit(Resource::Nofile).maximum;
    for wanted in maximum.into_iter().chain([FALLBACK_LIMIT]) {
        let current = Some(wanted);
        if wanted <= limit() || setrlimit(Resource::Nofile, Rlimit { current, maximum }).is_ok() {
            return;
        }
    }
}

/// Whether an accepted connection may stay open. The kernel gives out the lowest free number, so refusing
/// the highest numbers keeps the reserve without a count of the connections.
pub(crate) fn admits(connection: &impl AsFd) -> bool {
    let number = u64::try_from(connection.as_fd().as_raw_fd()).unwrap_or(0);
    let limit = limit();
    let is_admitted = number < limit - reserve();
    if !is_admitted {
        tracing::warn!(
            limit,
            "closing new connections to keep file descriptors for storage and peers; raise the open-file limit"
        );
    }
    is_admitted
}
