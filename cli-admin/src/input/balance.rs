//! The load balancer's settings, as the command line and ring files give them.

use std::{fmt, ops::RangeInclusive, time::Duration};

use annulus_proto::v1;
use clap::ValueEnum;
use serde::{Deserialize, Serialize};

use super::values::{millis, parse_duration};

/// The lengths of a round that the servers accept.
pub const ROUND_MS: RangeInclusive<u64> = 2_000..=3_600_000;
/// The length of a round on a new ring.
pub const DEFAULT_ROUND_MS: u64 = 60_000;

/// What the load balancer does.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Mode {
    /// Give each node a number of slots in proportion to its weight
    Off,
    /// Plan moves from the measured load, but make none
    Suggest,
    /// Move slots from busy nodes to less busy ones
    On,
}

impl Mode {
    /// `None` for a mode that is newer than this CLI.
    pub fn from_wire(mode: i32) -> Option<Self> {
        Some(match v1::BalanceMode::try_from(mode).ok()? {
            v1::BalanceMode::Unspecified | v1::BalanceMode::Off => Self::Off,
            v1::BalanceMode::Suggest => Self::Suggest,
            v1::BalanceMode::On => Self::On,
        })
    }

    /// The reverse of [`Self::name`].
    pub fn from_name(name: &str) -> Option<Self> {
        <Self as ValueEnum>::from_str(name, false).ok()
    }

    /// The value in the admin API.
    pub fn wire(self) -> v1::BalanceMode {
        match self {
            Self::Off => v1::BalanceMode::Off,
            Self::Suggest => v1::BalanceMode::Suggest,
            Self::On => v1::BalanceMode::On,
        }
    }

    /// The name on the command line, in files and in JSON.
    pub fn name(self) -> &'static str {
        match self {
            Self::Off => "off",
            Self::Suggest => "suggest",
            Self::On => "on",
        }
    }
}

impl fmt::Display for Mode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// What the load balancer evens out.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Measure {
    /// The request rate
    #[default]
    Requests,
    /// The memory that keys and values use, or the live data of an external ring
    Bytes,
    /// The number of keys
    Keys,
}

impl Measure {
    /// A server that names no measure balances by requests.
    pub fn from_wire(measure: v1::BalanceMeasure) -> Self {
        match measure {
            v1::BalanceMeasure::Unspecified | v1::BalanceMeasure::Requests => Self::Requests,
            v1::BalanceMeasure::Bytes => Self::Bytes,
            v1::BalanceMeasure::Keys => Self::Keys,
        }
    }

    /// The value in the admin API. `None` keeps the ring's measure.
    pub fn wire(measure: Option<Self>) -> v1::BalanceMeasure {
        match measure {
            None => v1::BalanceMeasure::Unspecified,
            Some(Self::Requests) => v1::BalanceMeasure::Requests,
            Some(Self::Bytes) => v1::BalanceMeasure::Bytes,
            Some(Self::Keys) => v1::BalanceMeasure::Keys,
        }
    }
}

impl From<Measure> for annulus_membership::balance::Measure {
    fn from(measure: Measure) -> Self {
        match measure {
            Measure::Requests => Self::Requests,
            Measure::Bytes => Self::Bytes,
            Measure::Keys => Self::Keys,
        }
    }
}

impl fmt::Display for Measure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Requests => "requests",
            Self::Bytes => "bytes",
            Self::Keys => "keys",
        })
    }
}

/// Parses the length of a round.
pub fn parse_round(text: &str) -> Result<Duration, String> {
    let round = parse_duration(text)?;
    if !ROUND_MS.contains(&millis(round)) {
        return Err("expected a time from 2s to 1h".to_owned());
    }
    Ok(round)
}
