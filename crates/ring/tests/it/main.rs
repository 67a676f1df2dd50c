//! Tests of placement, layouts, lookup and the test vectors, against naive models and hand-made rings.
//!
//! They form one binary to save link time.

#![allow(clippy::unwrap_used, reason = "a test that cannot go on should fail")]

mod common;
mod constraints;
#[expect(clippy::disallowed_types, reason = "the reference uses floats")]
mod jump;
mod ketama;
mod lookup;
mod primary_rebalancing;
mod properties;
mod ranges;
#[expect(clippy::disallowed_types, reason = "the reference uses floats")]
mod rendezvous;
mod scale;
mod slot_pitfalls;
mod strategy;
mod token_pitfalls;
mod tokens;
#[expect(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "reads and writes the vector files"
)]
mod vectors;
