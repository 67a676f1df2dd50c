//! Judges members by their reports.
//!
//! [`Health::has`] derives each [`Fault`], and [`Purpose::barred_by`] says which faults bar a member from
//! which work. Failover, rebalancing, readiness, restarts and status all ask [`Health::allows`], so they
//! cannot disagree. Safety never depends on these judgments: `decide` checks committed evidence.

mod detector;
mod drains;
mod external_abort;
mod fault;
pub(crate) mod fleet;
mod member;
mod purpose;
mod restarts;
pub(crate) mod risk;
pub mod space;
mod standing;

pub use self::{
    detector::{HOLD_DOWN_MAX_MS, HOLD_DOWN_MS, LivenessState},
    fault::Fault,
    member::Health,
    purpose::Purpose,
    standing::STANDING_MS,
};
