//! Moves rows between two nodes. The target pulls them, so it alone writes its copy.

mod digest;
mod retained;
mod source;
mod target;
mod throttle;

pub(crate) use retained::{FencedRows, expect_unchanged};
pub(crate) use source::serve;
pub(crate) use target::{Progress, Pull};
pub(crate) use throttle::Throttle;
