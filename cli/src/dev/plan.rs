//! The demo's parameters, derived from the command line.

use std::{num::NonZeroU32, time::Duration};

use annulus_ring::Strategy;
use bytes::Bytes;

use crate::{
    dev::DevArgs,
    exit::{Failure, Result},
    key_list,
};

/// Name of the ring.
pub const RING: &str = "demo";
/// How long outgoing replicas keep receiving writes after a switch.
pub const SOAK: Duration = Duration::from_secs(1);
/// How long outgoing replicas are retained after the soak.
pub const GRACE: Duration = Duration::from_secs(2);
/// Control-plane servers.
pub const SERVERS: u64 = 3;
/// Initial data nodes.
pub const NODES: usize = 6;
/// Zones across which the nodes are spread.
pub const ZONES: usize = 3;
/// The node that joins.
pub const JOINER: usize = 7;
/// The node that is drained.
pub const LEAVER: usize = 1;
/// The size of each value.
pub const VALUE_BYTES: usize = 64;
/// Concurrent writers at the full scale.
const WRITERS: usize = 32;

/// The default number of keys: in a release build, there with `--short`, and in a debug build.
const KEYS: usize = 100_000;
const SHORT_KEYS: usize = 20_000;
const DEBUG_KEYS: usize = 2_000;

/// The size of the ring and of its load.
pub struct Scale {
    /// The base-2 logarithm of the slot count.
    pub slot_bits: u8,
    /// Concurrent writers in the steady load. Each also reads its own keys back.
    pub writers: usize,
    /// The steady load's target rate of reads and writes per second.
    pub ops_per_s: Option<NonZeroU32>,
    /// The timeout of one read or write.
    pub request_timeout: Duration,
    /// Roughly how long the joining node copies.
    copy_seconds: usize,
}

impl Scale {
    const FULL: Self = Self {
        slot_bits: 10,
        writers: WRITERS,
        ops_per_s: NonZeroU32::new(4_000),
        request_timeout: Duration::from_secs(5),
        copy_seconds: 4,
    };
    /// For ten unoptimized processes on one core. They report progress later, so the copy must last longer.
    const SMALL: Self = Self {
        slot_bits: 6,
        writers: 2,
        ops_per_s: NonZeroU32::new(20),
        request_timeout: Duration::from_secs(15),
        copy_seconds: 10,
    };
}

/// The parameters that depend on the command line and the build.
pub struct Plan {
    /// The ring's layout.
    pub layout: Strategy,
    /// The keys, without duplicates.
    pub keys: Vec<Bytes>,
    /// Notes for the user about the build and skipped input lines.
    pub notes: Vec<String>,
    /// The size of the ring and of its load.
    pub scale: Scale,
    /// How long the steady load runs before, between and after the changes.
    pub steady_load: Duration,
    /// An incoming replica's copy rate limit, so that copying lasts long enough to kill the leader during
    /// it.
    pub throttle_bytes_per_s: u64,
}

impl Plan {
    /// Derives the parameters from `args`.
    pub fn new(args: &DevArgs) -> Result<Self> {
        if args.layout == Strategy::Jump {
            return Err(Failure::usage(
                "the demo runs a durable ring, and jump supports only cache rings",
                "use --layout slots, tokens or rendezvous",
            ));
        }
        let is_debug = cfg!(debug_assertions);
        let mut notes = Vec::new();
        if is_debug {
            notes.push(
                "this is a debug build, so its speed means nothing; measure with --release"
                    .to_owned(),
            );
        }
        let keys = match &args.keys {
            Some(path) => {
                let file = key_list::read_file(path, args.raw_keys)?;
                if file.empty_lines > 0 {
                    notes.push(format!("skipped {} empty line(s)", file.empty_lines));
                }
                if file.repeated_lines > 0 {
                    notes.push(format!("skipped {} duplicate key(s)", file.repeated_lines));
                }
                file.keys
            }
            None => {
                let default = match (is_debug, args.short) {
                    (true, _) => DEBUG_KEYS,
                    (false, true) => SHORT_KEYS,
                    (false, false) => KEYS,
                };
                synthetic(args.key_count.unwrap_or(default))
            }
        };
        if keys.len() < 2 * WRITERS {
            return Err(Failure::usage(
                format!("{} keys are too few for {WRITERS} writers", keys.len()),
                format!("use at least {}", 2 * WRITERS),
            ));
        }
        // An optimized build may have debug assertions too. A release's key count gives it the full demo.
        let scale = if is_debug && keys.len() < SHORT_KEYS {
            Scale::SMALL
        } else {
            Scale::FULL
        };
        let throttle_bytes_per_s = throttle(&keys, scale.copy_seconds);
        let steady_load = Duration::from_millis(if args.short { 500 } else { 1_500 });
        let keys = keys.into_iter().map(Bytes::from).collect();
        Ok(Self {
            layout: args.layout,
            keys,
            notes,
            scale,
            steady_load,
            throttle_bytes_per_s,
        })
    }
}

/// `count` keys that look like those of a user table.
fn synthetic(count: usize) -> Vec<Vec<u8>> {
    (0..count)
        .map(|number| format!("user:{number:08}").into_bytes())
        .collect()
}

/// Returns a copy rate at which the joining node receives its share, about 3/7 of the keys, in `seconds`.
fn throttle(keys: &[Vec<u8>], seconds: usize) -> u64 {
    const RECORD_OVERHEAD: usize = 32;
    let all: usize = keys
        .iter()
        .map(|key| key.len() + VALUE_BYTES + RECORD_OVERHEAD)
        .sum();
    let gained = all * 3 / JOINER;
    ((gained / seconds) as u64).max(1_024)
}

/// The zone of node `number`.
pub fn zone(number: usize) -> String {
    format!("z{}", (number - 1) % ZONES + 1)
}
