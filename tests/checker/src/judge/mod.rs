//! The history checker: reads what observers recorded and reports the invariants that it violates.
//!
//! ```text
//!   clients, watchers,       Recorder --> History --> judge() --> Verdict
//!   operators, data nodes                    |  ^
//!                                            v  |
//!                                          a file, rechecked by `cargo x judge FILE`
//! ```
//!
//! The simulation and the process tests both record the same [`Observation`]s. The checker uses no
//! sockets and no async runtime. It assumes that an operation with an unknown outcome may take effect at
//! any later time, or never. Each invariant has its own file, with passing and failing examples.

mod history;
mod invariants;
mod observation;
mod order;
mod register;
mod save;
mod seen;
mod verdict;

pub use history::{History, LayoutDiffer, Recorder};
pub use observation::{
    Accepted, Acked, Act, Answer, Copied, CopyState, Current, Kept, Listed, Meaning, Moment,
    Observation, Operation, Outcome, Range, Request, Served, Service, Shown, Span, Stamp, Value,
    Watching,
};
pub use save::assert_valid;
pub use verdict::{Finding, Verdict};

/// Checks a history against every invariant that is observable from outside the servers.
///
/// Takes `O(n log n)`, except for concurrent operations on one key. The checker gives up on a key, and
/// reports that, beyond 128 concurrent operations or 200,000 candidate states.
#[must_use]
pub fn judge(history: &History) -> Verdict {
    invariants::judge(&seen::Seen::of(history))
}
