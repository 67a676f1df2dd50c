//! The leader's side: derives the next command and each agent's directive from state and reports.

pub(crate) mod conversion;
pub mod directives;
pub mod handshake;
pub(crate) mod leaving;
pub mod loads;
pub(crate) mod outages;
mod refresh;
pub mod repartition;
mod restarts;
pub(crate) mod single;
pub mod steps;
pub(crate) mod window;
