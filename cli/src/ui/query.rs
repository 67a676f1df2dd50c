//! The JSON routes that the page reads.

use std::{fmt::Display, str::FromStr, time::Duration};

use annulus_ring::RingName;

/// A parsed route, which is also its cache key.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Query {
    Cluster,
    Check,
    Ring(RingName, RingQuery),
}

/// A route under `api/rings/RING/`.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum RingQuery {
    Layout,
    Key(Vec<u8>),
    Slot(u32),
    Change(u64),
    Plans,
    Plan(u64),
    History,
    Audit,
    Watchers,
    Balance,
}

/// Why a path is not a query.
#[derive(Debug)]
pub enum BadQuery {
    NotFound,
    Invalid(String),
}

impl Query {
    /// The minimum time between the end of one refresh and the start of the next.
    pub fn refresh_interval(&self) -> Duration {
        match self {
            // The health check is expensive, because it probes every node.
            Self::Check => Duration::from_secs(5),
            Self::Ring(_, RingQuery::Plan(_) | RingQuery::Watchers | RingQuery::Balance) => {
                Duration::from_secs(2)
            }
            // Just under the page's polling interval.
            _ => Duration::from_millis(800),
        }
    }
}

impl FromStr for Query {
    type Err = BadQuery;

    fn from_str(path: &str) -> Result<Self, BadQuery> {
        let segments: Vec<_> = path.split('/').collect();
        let (ring, rest) = match segments.as_slice() {
            ["api", "cluster"] => return Ok(Self::Cluster),
            ["api", "check"] => return Ok(Self::Check),
            ["api", "rings", ring, rest @ ..] => (ring.parse().map_err(invalid("ring"))?, rest),
            _ => return Err(BadQuery::NotFound),
        };
        let query = match rest {
            ["layout"] => RingQuery::Layout,
            ["keys", key] => RingQuery::Key(hex::decode(key).map_err(invalid("hexadecimal key"))?),
            ["slots", slot] => RingQuery::Slot(slot.parse().map_err(invalid("slot"))?),
            ["changes", id] => RingQuery::Change(id.parse().map_err(invalid("change ID"))?),
            ["plans"] => RingQuery::Plans,
            ["plans", id] => RingQuery::Plan(id.parse().map_err(invalid("plan ID"))?),
            ["history"] => RingQuery::History,
            ["audit"] => RingQuery::Audit,
            ["watchers"] => RingQuery::Watchers,
            ["balance"] => RingQuery::Balance,
            _ => return Err(BadQuery::NotFound),
        };
        Ok(Self::Ring(ring, query))
    }
}

fn invalid<E: Display>(what: &'static str) -> impl Fn(E) -> BadQuery {
    move |error| BadQuery::Invalid(format!("invalid {what}: {error}"))
}
