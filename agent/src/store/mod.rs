//! The [`RangeStore`] trait, which a store implements so that the agent can move its slots.
//!
//! A store keeps three kinds of replica ([`Copy`](enum@Copy)) of a slot. The *live* replica serves
//! requests, and a slot has at most one. A *staging* replica is hidden while a session fills it. A
//! *retained* replica is never served, and stays until a deletion permit releases it. The agent moves,
//! counts and compares records, but never interprets them.
//!
//! ```text
//!   open_live ------------------------> Live ---retain---> Retained(session) --drop_retained--> gone
//!   open_staging --> Staging(session) --promote--^
//!                        |        ^---demote (rollback)---- Live
//!                        '--drop_staging--> gone
//! ```

pub use annulus_ring::copies::{Copy, Holding};

mod clock;
#[cfg(feature = "conformance")]
pub mod conformance;
mod contract;
pub mod digest;
mod error;
#[doc(hidden)]
pub mod exchange;
mod health;
mod key_hash;
mod page;
mod record;
mod slot_load;
mod slot_sizes;
mod space;
pub(crate) mod tree;
mod usage;

pub use clock::{Clock, DeadlineTranslator};
pub use contract::{Finish, Finished, RangeStore, SealedTail, WarmUp};
pub use error::StoreError;
pub use health::Health;
pub use key_hash::KeyHash;
pub use page::{CopyCursor, Page};
pub use record::{Cut, DigestAt, Held, Record, Records, SlotOf, Stray, Versions, Watermark};
pub use slot_load::SlotLoad;
pub use slot_sizes::SlotSizes;
pub use space::Space;
pub use usage::Usage;
