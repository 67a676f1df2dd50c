//! Flags that hold copies back, for every kind of data node.

use std::num::{NonZeroU64, NonZeroUsize};

use annulus_kv::CopyLimits;
use clap::Args;

use crate::input::values::parse_rate;

/// Limits on copies; 0 is none.
#[derive(Clone, Debug, Default, Args)]
pub struct CopyingArgs {
    /// Limit incoming transfers, in bytes per second, such as 50MB [default: unlimited]
    #[arg(long, value_name = "RATE", value_parser = parse_rate)]
    pub throttle: Option<u64>,
    /// Limit outgoing transfers, in bytes per second [default: unlimited]
    #[arg(long, value_name = "RATE", value_parser = parse_rate)]
    pub throttle_out: Option<u64>,
    /// Limit incoming transfers from each other zone, in bytes per second [default: unlimited]
    #[arg(long, value_name = "RATE", value_parser = parse_rate)]
    pub throttle_zone: Option<u64>,
    /// Maximum concurrent incoming slot transfers [default: 4 per source node]
    #[arg(long, value_name = "N")]
    pub streams: Option<usize>,
    /// Maximum concurrent outgoing slot transfers [default: unlimited]
    #[arg(long, value_name = "N")]
    pub streams_out: Option<usize>,
}

impl CopyingArgs {
    /// What is said here, and `otherwise` where nothing is.
    #[must_use]
    pub fn or(&self, otherwise: CopyLimits) -> CopyLimits {
        let bytes = |said: Option<u64>, other| said.map_or(other, NonZeroU64::new);
        let streams = |said: Option<usize>, other| said.map_or(other, NonZeroUsize::new);
        CopyLimits {
            bytes_in: bytes(self.throttle, otherwise.bytes_in),
            bytes_out: bytes(self.throttle_out, otherwise.bytes_out),
            bytes_between_zones: bytes(self.throttle_zone, otherwise.bytes_between_zones),
            streams_in: streams(self.streams, otherwise.streams_in),
            streams_out: streams(self.streams_out, otherwise.streams_out),
            ..otherwise
        }
    }
}
