//! The result of `annulus simulate`. `run` builds and measures the maps, `summary` computes the
//! figures, and `tables` renders them.

mod run;
mod summary;
mod tables;

use serde::Serialize;

use crate::{keys::Totals, measure::Balance, scenario::Cache};

pub use run::simulate;

/// Moments after a change at which the store's load is told, in seconds.
pub const MOMENTS: [f64; 9] = [
    0.0, 1.0, 10.0, 60.0, 300.0, 900.0, 1_800.0, 3_600.0, 14_400.0,
];

/// What is measured beside the events.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Extras {
    /// More and fewer slots and tokens.
    pub sweep: bool,
    /// Lookup times, the one thing that differs from run to run.
    pub timing: bool,
}

/// What came of a plan.
#[derive(Clone, Debug, Serialize)]
pub struct Simulation {
    /// What was asked.
    pub run: Run,
    /// Balance before the first event and after the last.
    pub balance: Vec<Evenness>,
    /// What each event moved.
    pub events: Vec<Moved>,
    /// The losses of nodes and zones, before the first event.
    pub losses: Vec<Lost>,
    /// What a cache's store feels, per event.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub cache: Vec<Felt>,
    /// More and fewer slots and tokens.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub sweep: Vec<Swept>,
    /// The key that is asked for most.
    pub hot_key: Hot,
    /// Shares by node, before the first event and after the last.
    pub nodes: Vec<Share>,
    /// Shares by zone, before the first event.
    pub zones: Vec<ZoneShare>,
}

/// What was asked.
#[derive(Clone, Debug, Serialize)]
pub struct Run {
    /// The layout with its size.
    pub layout: String,
    /// Whether it models a running ring.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub live: bool,
    /// Hash of keys.
    pub hash: String,
    /// Replicas of a key.
    pub rf: u8,
    /// Nodes at first.
    pub nodes: usize,
    /// Zones at first.
    pub zones: usize,
    /// Where keys come from.
    pub source: String,
    /// What that held.
    pub totals: Totals,
    /// The cache.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cache: Option<Cache>,
    /// Bytes of a snapshot, estimated from the layout.
    pub snapshot_bytes_estimate: u64,
    /// ns per lookup with its hash.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lookup_ns: Option<f64>,
    /// Lists that reach fewer zones than they could, in keys per million of the sample.
    pub unspread_keys: u64,
}

/// How even it is.
#[derive(Clone, Debug, Serialize)]
pub struct Evenness {
    /// "before" or "after".
    pub name: String,
    /// Owners, by keys.
    pub owned_keys: Balance,
    /// Owners, by bytes.
    pub owned_bytes: Balance,
    /// Owners, by requests.
    pub requests: Balance,
    /// All replicas, by keys, against a node's fair share within its zone.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub held_keys: Option<Balance>,
}

/// What an event moved.
#[derive(Clone, Debug, Serialize)]
pub struct Moved {
    /// The event as written.
    pub name: String,
    /// Nodes afterwards.
    pub nodes: usize,
    /// Keys with another owner, as a part of all.
    pub keys: f64,
    /// The least that fair shares need.
    pub least: f64,
    /// The one over the other, where anything had to move.
    pub over_least: Option<f64>,
    /// Bytes with another owner.
    #[serde(serialize_with = "wide")]
    pub bytes: u64,
    /// New (key, replica) pairs per key: what is copied.
    pub copies: f64,
    /// The least that fair shares need.
    pub least_copies: f64,
    /// The one over the other.
    pub copies_over_least: Option<f64>,
    /// Bytes copied.
    #[serde(serialize_with = "wide")]
    pub copied_bytes: u64,
    /// Bytes that tell a client, estimated from the layout.
    pub delta_bytes_estimate: u64,
    /// Fullest owner over its fair share afterwards, by keys.
    pub max_over_mean: f64,
}

/// What is lost with a node or a zone.
#[derive(Clone, Debug, Serialize)]
pub struct Lost {
    /// "node n1" or "zone z1".
    pub name: String,
    /// Part of the requests whose owner is lost.
    pub requests: f64,
    /// Part of the keys without a copy left.
    pub gone_keys: f64,
    /// Bytes without a copy left.
    pub gone_bytes: u64,
    /// Part of the keys with fewer copies left than a majority of rf.
    pub unwritable_keys: f64,
    /// The busiest survivor's requests over its fair share, when the next of each list serves.
    pub busiest_survivor: Option<f64>,
}

/// What the store behind a cache feels.
#[derive(Clone, Debug, Serialize)]
pub struct Felt {
    /// The event.
    pub name: String,
    /// Part of the reads that find their key cold at first.
    pub cold_reads: f64,
    /// Extra misses per second right after it.
    pub extra_misses_per_second: f64,
    /// All the store's reads over those before.
    pub factor: f64,
    /// Keys loaded again, if each is asked for.
    pub cold_keys: u64,
    /// The factor later on.
    pub later: Vec<Later>,
}

/// The store's load at a moment.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct Later {
    /// After the change.
    pub seconds: f64,
    /// All the store's reads over those before.
    pub factor: f64,
}

/// What more or fewer pieces bring.
#[derive(Clone, Debug, Serialize)]
pub struct Swept {
    /// "slots" or "tokens".
    pub name: String,
    /// 2^k, or tokens per unit of weight (at weight 100 in a running ring).
    pub pieces: u64,
    /// Pieces per node.
    pub per_node: f64,
    /// Owners by keys.
    pub keys: Balance,
    /// Fullest owner by requests.
    pub requests_max_over_mean: f64,
    /// Bytes of a snapshot, estimated.
    pub snapshot_bytes_estimate: u64,
}

/// The hottest key.
#[derive(Clone, Debug, Serialize)]
pub struct Hot {
    /// It, as text where it is text.
    pub key: String,
    /// Its part of all requests.
    pub share: f64,
    /// Its requests over a node's fair share: no layout gets the busiest owner below it.
    pub floor: f64,
    /// Who owns it at first.
    pub owner: String,
    /// The busiest owner's requests over its fair share.
    pub busiest: f64,
    /// Nodes that the key alone would keep busy, at a fair share each.
    pub nodes_needed: u64,
}

/// Sums over events or replicas may exceed 2^53, which JSON readers bend: a string.
fn wide<S: serde::Serializer>(value: &u64, to: S) -> Result<S::Ok, S::Error> {
    to.collect_str(value)
}

/// A node's share.
#[derive(Clone, Debug, Serialize)]
pub struct Share {
    /// The node.
    pub name: String,
    /// Its zone.
    pub zone: String,
    /// Its weight at first.
    pub weight: u32,
    /// Owned keys over the fair share, at first; nothing if it was not there.
    pub before: Option<f64>,
    /// The same after the last event.
    pub after: Option<f64>,
    /// Part of the keys owned at first.
    pub owned_keys: f64,
    /// Bytes owned at first.
    pub owned_bytes: u64,
    /// Part of the requests at first.
    pub requests: f64,
    /// Bytes held at first, as owner or not.
    #[serde(serialize_with = "wide")]
    pub held_bytes: u64,
}

/// A zone's share.
#[derive(Clone, Debug, Serialize)]
pub struct ZoneShare {
    /// The zone.
    pub name: String,
    /// Its nodes.
    pub nodes: usize,
    /// Part of the keys owned.
    pub owned_keys: f64,
    /// Part of the requests.
    pub requests: f64,
    /// Replicas per key.
    pub held: f64,
    /// Replicas per key that zones and weights ask for.
    pub fair: f64,
}
