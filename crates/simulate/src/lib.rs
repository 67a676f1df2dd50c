//! Offline placement simulation: measures how layouts distribute and move a set of keys.
//!
//! No cluster or network is needed. Nodes and events come from flags or a file, and keys from a seed, a
//! list or a trace. Floats are allowed because no result is replicated. Equal inputs and seeds give equal
//! reports, except for timings.
//!
//! This crate makes no placement decisions for real rings. It calls the assigner and lookup of
//! `annulus-ring`, and reimplements other systems' algorithms only for comparison.
//!
//! ```text
//!   Plan: nodes, layout, events ---> one map before and after each event --+
//!                                                                          +--> Report --> tables,
//!   Source: seed, list or trace ---> one pass over the keys, streamed -----+    JSON, CSV, charts
//! ```
//!
//! Memory use is bounded regardless of the key count: the maps (a few MiB each at 2^14 slots), five
//! counters per node and map, and the table with which [`keys`] detects repeats in files.
//!
//! See [`scenario`] for inputs, [`measure`] for the pass over the keys, [`report`] for outputs,
//! [`compare`] for layout comparisons, [`replay`] for load balancing and [`claims`] for checks of commonly
//! quoted figures.

mod chart;
pub mod claims;
pub mod cluster;
pub mod compare;
pub mod error;
pub mod fair;
pub mod hash;
pub mod hashes;
pub mod keys;
pub mod layout;
pub mod lines;
pub mod measure;
pub mod progress;
pub mod replay;
pub mod report;
pub mod scenario;
pub mod table;
pub mod text;
pub mod trace;
pub mod zipf;

pub use error::InputError;
