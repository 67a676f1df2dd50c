//! Rules shared by `decide`, the reconciler and the planner.

pub mod balancing;
pub(crate) mod cache;
pub(crate) mod chain;
pub mod conversion;
pub mod evidence;
pub(crate) mod exclusive;
pub mod expected;
pub mod fold;
pub(crate) mod levels;
pub(crate) mod liveness;
pub(crate) mod preflight;
pub mod removal;
pub mod repartition;
pub mod restart;
pub(crate) mod single;
pub(crate) mod strategy;
pub(crate) mod window;
