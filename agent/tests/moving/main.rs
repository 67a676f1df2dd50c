//! Agents move slots over real sockets, directed by a scripted leader.
//!
//! By default, w is 2, slot 0 is on [a, b] and slot 1 on [b, a], and an incoming replica replaces b in
//! slot 0. In `write_safety` and `rules`, slot 0 is on [a, b, c], and g replaces c.

#![allow(clippy::unwrap_used, reason = "an expectation of the test")]

use annulus_agent::Place;
use annulus_ring::{Epoch, Slot};
use annulus_test_doubles::memory;

mod batching;
mod begin_empty;
mod cache;
mod detour;
mod failover;
mod failover_steps;
mod first_start;
mod handover;
mod hooks;
mod large_slots;
mod layers;
mod leader;
mod load;
mod lost_store;
mod missed_writes;
mod node;
mod open_port;
mod outage;
mod pause;
mod peer_views;
mod restored_cache;
mod retained_deletion;
mod ring;
mod routed_grpc;
mod rules;
mod saved_view;
mod scrub;
mod shadow;
mod single_replica;
mod tls;
mod transition;
mod upgrade;
mod verification;
mod window;
mod write_load;
mod write_safety;

/// A slot of a ring whose hash and slot count never changed.
fn placed(slot: Slot) -> Place {
    let converted = Epoch(0);
    Place { slot, converted }
}

const SLOT: Slot = Slot(0);
const OTHER: Slot = Slot(1);

/// Polls until `holds` is true, with a timeout long enough for a loaded machine.
async fn until(what: &str, holds: impl AsyncFn() -> bool) {
    let looks = async {
        while !holds().await {
            tokio::time::sleep(std::time::Duration::from_millis(10)).await;
        }
    };
    let limit = std::time::Duration::from_secs(20);
    let done = tokio::time::timeout(limit, looks).await;
    done.unwrap_or_else(|_| panic!("waited for: {what}"));
}
