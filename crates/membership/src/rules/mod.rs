//! Rules shared by `decide`, the reconciler and the planner.

pub mod balancing;
pub(crate) mod cache;
pub(crate) mod chain;
pub mod conversion;
pub mod evidence;
pub(crate) mod exclusive;
pub mod expected;
pub(crate) mod external;
pub mod fold;
pub(crate) mod levels;
pub(crate) mod planning;
pub(crate) mod preflight;
pub mod removal;
mod repartition;
pub(crate) mod restart;
pub(crate) mod salvage;
mod single;
pub(crate) mod strategy;
pub(crate) mod target;
pub(crate) mod transition;
pub mod view;
pub(crate) mod window;
