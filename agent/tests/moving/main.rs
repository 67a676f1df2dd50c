//! Agents move ranges over real sockets; a leader in the test's hand tells them to.
//!
//! Lists are of two nodes, w = 2: slot 0 is [a, b], slot 1 is [b, a], and a gainer takes b's place
//! in slot 0. In `stories` and `rules` they are of three, [a, b, c], and g takes c's place.

#![allow(clippy::unwrap_used, reason = "an expectation of the test")]

use annulus_agent::Place;
use annulus_ring::{Epoch, Slot};

mod batching;
mod begin_empty;
mod c50_clean_up;
mod c52_missing_data;
mod c53_write_load;
mod cache;
mod detour;
mod failover;
mod hand_over;
mod hooks;
mod layers;
mod leader;
mod load;
mod memory;
mod node;
mod outage;
mod pause;
mod ring;
mod routed_grpc;
mod rules;
mod shadow;
mod stories;
mod take_over;
mod tls;
mod transition;
mod window;

/// A slot of a ring that was never converted.
fn placed(slot: Slot) -> Place {
    let converted = Epoch(0);
    Place { slot, converted }
}

const SLOT: Slot = Slot(0);
const OTHER: Slot = Slot(1);

/// Looks again and again, for as long as a loaded machine may take.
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
