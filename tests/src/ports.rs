//! Loopback ports for processes that are killed and started again on the same port.

use std::{collections::BTreeSet, net::TcpListener, sync::Mutex};

/// These ports lie below the ephemeral range, so no outgoing connection takes one while a killed process
/// is down.
const RANGE: std::ops::Range<u16> = 12_000..32_000;
const TRIES: usize = 1_000;

/// The ports that this process has already handed out to its concurrent tests.
static GIVEN: Mutex<BTreeSet<u16>> = Mutex::new(BTreeSet::new());

/// Returns an unused port that no other test in this process will get.
///
/// # Panics
/// If no free port is found.
#[must_use]
pub fn free() -> u16 {
    let mut given = GIVEN.lock().expect("nobody panics while holding it");
    let mut random = std::iter::repeat_with(|| fastrand::u16(RANGE)).take(TRIES);
    random
        .find(|port| {
            !given.contains(port)
                && TcpListener::bind(("127.0.0.1", *port)).is_ok()
                && given.insert(*port)
        })
        .expect("a loopback port is free")
}

/// Returns `127.0.0.1:PORT` with a port from [`free`].
#[must_use]
pub fn free_endpoint() -> String {
    format!("127.0.0.1:{}", free())
}
