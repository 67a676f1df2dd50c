//! Flags and file keys that limit a data node's slot transfers.

use std::num::{NonZeroU64, NonZeroUsize};

use annulus_kv::CopyLimits;
use clap::Args;
use serde::{Deserialize, Deserializer};

use annulus_cli_base::daemon::config::{self, File};
use annulus_cli_base::{exit::Result, fill, input::values::parse_rate};

/// The keys of [`CopyingArgs`] in a configuration file.
pub const KEYS: &str =
    "copy_bytes_per_second serve_bytes_per_second zone_bytes_per_second copy_streams serve_streams";

/// Transfer limits. 0 means unlimited.
#[derive(Clone, Debug, Default, Args, Deserialize)]
#[serde(default)]
pub struct CopyingArgs {
    /// Limit incoming transfers, in bytes per second, such as 50MB [default: unlimited]
    #[arg(long, value_name = "RATE", value_parser = parse_rate)]
    #[serde(rename = "copy_bytes_per_second", deserialize_with = "rate")]
    pub throttle: Option<u64>,
    /// Limit outgoing transfers, in bytes per second [default: unlimited]
    #[arg(long, value_name = "RATE", value_parser = parse_rate)]
    #[serde(rename = "serve_bytes_per_second", deserialize_with = "rate")]
    pub throttle_out: Option<u64>,
    /// Limit incoming transfers from each other zone, in bytes per second [default: unlimited]
    #[arg(long, value_name = "RATE", value_parser = parse_rate)]
    #[serde(rename = "zone_bytes_per_second", deserialize_with = "rate")]
    pub throttle_zone: Option<u64>,
    /// Maximum concurrent incoming slot transfers, at most 4 per source node [default: 16]
    #[arg(long, value_name = "N")]
    #[serde(rename = "copy_streams")]
    pub streams: Option<usize>,
    /// Maximum concurrent outgoing slot transfers [default: unlimited]
    #[arg(long, value_name = "N")]
    #[serde(rename = "serve_streams")]
    pub streams_out: Option<usize>,
}

pub fn rate<'de, D: Deserializer<'de>>(from: D) -> Result<Option<u64>, D::Error> {
    config::as_flag(from, parse_rate)
}

impl CopyingArgs {
    pub fn merge(&self, file: &File) -> Result<CopyLimits> {
        let (mut args, file) = (self.clone(), file.parse::<Self>()?);
        fill!(args, file; throttle, throttle_out, throttle_zone, streams, streams_out);
        let defaults = CopyLimits::default();
        Ok(CopyLimits {
            bytes_in: args.throttle.and_then(NonZeroU64::new),
            bytes_out: args.throttle_out.and_then(NonZeroU64::new),
            bytes_between_zones: args.throttle_zone.and_then(NonZeroU64::new),
            streams_in: args.streams.map_or(defaults.streams_in, NonZeroUsize::new),
            streams_out: args.streams_out.and_then(NonZeroUsize::new),
            ..defaults
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rates_in_the_file_are_integers_or_sizes() {
        let text = "copy_bytes_per_second = 1_000\nserve_bytes_per_second = '50MB'";
        let file: CopyingArgs = toml::from_str(text).expect("valid");
        assert_eq!(file.throttle, Some(1_000));
        assert_eq!(file.throttle_out, Some(50_000_000));
        assert_eq!(file.throttle_zone, None);
        assert!(toml::from_str::<CopyingArgs>("copy_bytes_per_second = -1").is_err());
    }
}
