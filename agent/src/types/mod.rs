//! Settings, plain data and helpers that every other folder uses.

pub mod blocking;
pub mod config;
pub(crate) mod directive;
pub mod metrics;
pub(crate) mod policy;
pub(crate) mod repartition;
pub mod simulated;
pub(crate) mod slot_set;
pub(crate) mod status;
pub(crate) mod sync;
