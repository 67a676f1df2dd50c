//! Judges members by their reports.

mod detector;
pub(crate) mod risk;
pub mod space;

pub use self::detector::{HOLD_DOWN_MAX_MS, HOLD_DOWN_MS, LivenessState};
