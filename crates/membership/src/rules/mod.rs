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
pub(crate) mod modes;
pub(crate) mod planning;
pub(crate) mod preflight;
pub(crate) mod refill;
pub mod removal;
mod repartition;
pub(crate) mod restart;
pub(crate) mod salvage;
mod single;
pub(crate) mod strategy;
pub(crate) mod target;
pub(crate) mod totals;
pub(crate) mod transition;
pub mod view;
pub(crate) mod window;

/// A remaining time in words, with at most two units.
pub(crate) fn time_left(ms: u64) -> String {
    match ms.div_ceil(1_000) {
        seconds @ 0..60 => format!("{seconds} s"),
        seconds @ 60..3_600 => format!("{} min {} s", seconds / 60, seconds % 60),
        seconds => format!("{} h {} min", seconds / 3_600, seconds / 60 % 60),
    }
}
