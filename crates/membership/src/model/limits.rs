//! The limits of a cluster, a ring and a command.

use std::ops::RangeInclusive;

/// The most slots in one planned handover batch.
pub const MAX_HANDOVER_SLOTS: usize = 64;
/// The most slots of a durable ring that planned handovers seal at a time.
pub const MAX_SEALED: usize = 1_024;
/// The most batches that run at a time in one ring.
pub const MAX_BATCHES: usize = 8_192;
/// The most slots in one failover batch. It exceeds [`MAX_HANDOVER_SLOTS`] because these slots are unavailable
/// already.
pub const MAX_FAILOVER: usize = 1_024;
/// The shortest delay before a member that is down is removed automatically, in ms.
pub const MIN_AUTO_REMOVE_MS: u64 = 10 * 60 * 1000;
/// The same on a cache or exclusive ring, where the member's slots may be unavailable until then.
pub const MIN_REASSIGN_MS: u64 = 1_000;
/// A cache's warm-up unless its creator sets one, in ms. The warm-up ends with its copy, so the limit is far above
/// what a copy takes.
pub const DEFAULT_WARM_UP_MS: u64 = 24 * 60 * 60 * 1000;
/// The most ring time that one tick may add, in ms.
pub const MAX_TICK_MS: u64 = 10_000;
/// The allowed k for a ring of 2^k slots. One log entry can bootstrap 2^18 slots at rf 7, but not 2^19.
pub const SLOT_BITS: RangeInclusive<u8> = 1..=18;
/// The most rings in one cluster.
pub const MAX_RINGS: usize = 256;
/// The most queued changes in one ring.
pub const MAX_QUEUE: usize = 1_000;
/// How many ended changes a ring keeps in its history.
pub const MAX_ENDED_CHANGES: usize = 1_000;
/// The longest reason for a pause or deletion hold, in bytes.
pub const MAX_REASON: usize = 256;
/// The most pins in one ring, counted as (slot, node) pairs.
pub const MAX_PINS: usize = 10_000;
/// The most steps into which a gradual drain or weight change can be split.
pub const MAX_CHANGE_STEPS: u32 = 100;
/// The longest maintenance period, in ms of ring time.
pub const MAX_MAINTENANCE_MS: u64 = 7 * 24 * 60 * 60 * 1000;
/// The longest maintenance that a member can take for its own restart, in ms of ring time.
pub const MAX_RESTART_MS: u64 = 60 * 60 * 1000;
/// How many previous zones, and how many previous weights, are kept per member.
pub const MAX_FORMER: usize = 8;
/// How many data-directory IDs are kept per node ID.
pub const MAX_DIRECTORY_IDS: usize = 16;
/// The most outcomes that are cached to answer retried requests.
pub const MAX_ANSWERS: usize = 100_000;
/// How long an outcome stays cached for retries, in ms of ring time, unless [`MAX_ANSWERS`] evicts it.
pub const ANSWER_AGE_MS: u64 = 24 * 60 * 60 * 1000;
/// The weight of a node that sets none.
pub const DEFAULT_WEIGHT: u32 = 100;
/// The most members in one ring.
pub const MAX_MEMBERS: usize = annulus_ring::node::MAX_MEMBERS;
/// The bounds of a ring's safety window, in ms. A shorter window would expire during every election.
pub const SAFETY_WINDOW_MS: RangeInclusive<u64> = 5_000..=24 * 60 * 60 * 1_000;

/// How long members may stay stopped before the leader cancels a conversion, in ms.
pub const CONVERSION_BUDGET_MS: u64 = 5_000;
