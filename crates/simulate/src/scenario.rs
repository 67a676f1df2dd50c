//! Simulation options from flags or a file, and their validation into a plan.

use std::path::{Path, PathBuf};

use annulus_ring::{Handle, NodeId, Weight, Zone};
use serde::Deserialize;

use crate::{
    InputError,
    cluster::{self, Event, Node, Nodes},
    error::{file_error, setting},
    hash::Hash,
    keys::{KeyList, Popularity, Sizes, Source, Synthetic},
    layout::{Layout, Settings},
};

/// The default number of synthetic keys.
pub(crate) const DEFAULT_KEYS: u64 = 1_000_000;
/// The default Zipf exponent, as in YCSB.
pub(crate) const DEFAULT_ZIPF: f64 = 0.99;
/// The default events, one of each kind.
pub(crate) const DEFAULT_EVENTS: [&str; 5] =
    ["join +1", "drain n1", "fail n2", "weight n3 2", "flap n4 3"];

/// Simulation options, set by flags or by TOML keys of the same names.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Options {
    /// The number of nodes, named n1, n2, and so on. Default: 12.
    pub nodes: Option<usize>,
    /// The number of zones, assigned round-robin. Default: 3, or the node count if lower.
    pub zones: Option<usize>,
    /// Node weights, assigned round-robin. Default: 1.
    pub weights: Option<Vec<u32>>,
    /// An explicit node list, as an alternative to `nodes`, `zones` and `weights`.
    pub node: Vec<NodeEntry>,
    /// The layout's name. Default: `slots`.
    pub layout: Option<String>,
    /// Whether to place keys as a running ring does. Weights then default to 100, and `tokens` is the
    /// count for a node of weight 100.
    pub live: Option<bool>,
    /// The base-2 logarithm of the slot count. Default: 14.
    pub slot_bits: Option<u8>,
    /// Tokens per unit of weight. Default: 256.
    pub tokens: Option<u32>,
    /// The key hash. Default: `xxh3-64`.
    pub hash: Option<String>,
    /// The seed for keys, value sizes and the hash. Default: 0.
    pub seed: Option<u64>,
    /// The replication factor. Default: 3, capped at the node count, or 1 if the layout cannot replicate.
    pub rf: Option<u8>,
    /// The membership events, in order. Default: one of each kind.
    pub events: Option<Vec<String>>,
    /// The number of synthetic keys. Default: 1,000,000.
    pub key_count: Option<u64>,
    /// Whether synthetic keys are `user:1`, `user:2`, and so on. Default: false.
    pub sequential: Option<bool>,
    /// A key list to use instead of synthetic keys.
    pub keys: Option<PathBuf>,
    /// A trace to use instead of synthetic keys.
    pub trace: Option<PathBuf>,
    /// Whether to use a file's keys byte for byte, without trimming or decoding. Default: false.
    pub raw_keys: Option<bool>,
    /// The Zipf exponent of key popularity, or 0 for uniform. Default: 0.99.
    pub zipf: Option<f64>,
    /// The total number of requests. Default: ten per key.
    pub requests: Option<u64>,
    /// The value size in bytes, such as `1024` or `64..16384`. Default: 1024.
    pub value_bytes: Option<String>,
    /// Cache reads per second. The cache is modeled only if this is set.
    pub reads_per_second: Option<f64>,
    /// The cache's hit ratio before any event. Default: 0.94.
    pub hit_ratio: Option<f64>,
}

/// One node of a scenario file.
#[derive(Clone, Debug, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NodeEntry {
    /// The node's name.
    pub name: NodeId,
    /// The node's zone. Default: `z1`.
    pub zone: Option<Zone>,
    /// The node's weight. Default: 1, or 100 for a running ring.
    pub weight: Option<u32>,
}

/// The workload of a cache in front of a backing store.
#[derive(Clone, Copy, Debug, PartialEq, serde::Serialize)]
pub struct Cache {
    /// Reads per second.
    pub reads_per_second: f64,
    /// The fraction of reads that hit the cache.
    pub hit_ratio: f64,
}

/// Validated simulation options.
#[derive(Clone, Debug, PartialEq)]
pub struct Plan {
    /// The initial nodes.
    pub nodes: Nodes,
    /// The layout, hash and replication factor.
    pub settings: Settings,
    /// The membership events, in order.
    pub events: Vec<Event>,
    /// The source of keys.
    pub source: Source,
    /// The cache workload, if one is modeled.
    pub cache: Option<Cache>,
}

impl Options {
    /// Reads a TOML file.
    ///
    /// # Errors
    /// [`InputError::File`], or [`InputError::Scenario`] with the line.
    pub fn read(path: &Path) -> Result<Self, InputError> {
        let shown = path.display().to_string();
        let text = annulus_util::read_toml_text(path).map_err(|error| match error.kind() {
            std::io::ErrorKind::InvalidData | std::io::ErrorKind::FileTooLarge => {
                InputError::Scenario {
                    path: shown.clone(),
                    message: error.to_string(),
                }
            }
            _ => file_error(path, error),
        })?;
        toml::from_str(&text).map_err(|error| InputError::Scenario {
            path: shown,
            message: error.to_string().trim_end().replace('\n', "\n    "),
        })
    }

    /// Fills unset options from `base`.
    #[must_use]
    pub fn or(self, base: Self) -> Self {
        // Nodes can be specified in two ways and keys in three. Choosing one discards the others in
        // `base`.
        let regular = self.nodes.is_some() || self.zones.is_some() || self.weights.is_some();
        let own_keys = self.keys.is_some() || self.trace.is_some() || self.key_count.is_some();
        let base_keys = |value| if own_keys { None } else { value };
        Self {
            nodes: self.nodes.or(base.nodes),
            zones: self.zones.or(base.zones),
            weights: self.weights.or(base.weights),
            node: if regular || !self.node.is_empty() {
                self.node
            } else {
                base.node
            },
            layout: self.layout.or(base.layout),
            live: self.live.or(base.live),
            slot_bits: self.slot_bits.or(base.slot_bits),
            tokens: self.tokens.or(base.tokens),
            hash: self.hash.or(base.hash),
            seed: self.seed.or(base.seed),
            rf: self.rf.or(base.rf),
            events: self.events.or(base.events),
            key_count: self
                .key_count
                .or(if own_keys { None } else { base.key_count }),
            sequential: self.sequential.or(base.sequential),
            keys: self.keys.or(base_keys(base.keys)),
            trace: self.trace.or(base_keys(base.trace)),
            raw_keys: self.raw_keys.or(base.raw_keys),
            zipf: self.zipf.or(base.zipf),
            requests: self.requests.or(base.requests),
            value_bytes: self.value_bytes.or(base.value_bytes),
            reads_per_second: self.reads_per_second.or(base.reads_per_second),
            hit_ratio: self.hit_ratio.or(base.hit_ratio),
        }
    }

    /// Validates the options and applies defaults.
    ///
    /// # Errors
    /// [`InputError`] for the first invalid option.
    pub fn plan(&self) -> Result<Plan, InputError> {
        let nodes = self.node_list()?;
        let name = self.layout.as_deref().unwrap_or("slots");
        let bits = self.slot_bits.unwrap_or(14);
        let layout = if self.is_live() {
            Layout::parse_live(name, bits, self.tokens)?
        } else {
            Layout::parse(name, bits, self.tokens.unwrap_or(256))?
        };
        let usual = if layout.replicates() {
            nodes.len().min(3) as u8
        } else {
            1
        };
        let settings = Settings {
            layout,
            hash: Hash::parse(self.hash.as_deref().unwrap_or("xxh3-64"))?,
            seed: self.seed.unwrap_or(0),
            rf: self.rf.unwrap_or(usual),
        };
        if self.is_live() && settings.hash == Hash::Fnv1a {
            return Err(setting(
                "--hash",
                settings.hash,
                "a hash that running rings support, such as xxh3-64",
            ));
        }
        let events = match &self.events {
            Some(texts) => texts
                .iter()
                .map(|text| text.parse())
                .collect::<Result<_, _>>()?,
            None => self.default_events(&nodes, layout),
        };
        Ok(Plan {
            nodes,
            settings,
            events,
            source: self.source()?,
            cache: self.cache()?,
        })
    }

    fn is_live(&self) -> bool {
        self.live == Some(true)
    }

    fn default_weight(&self) -> u32 {
        if self.is_live() { 100 } else { 1 }
    }

    /// Returns one event of each kind that the layout supports.
    fn default_events(&self, nodes: &Nodes, layout: Layout) -> Vec<Event> {
        let exists = |event: &Event| {
            use cluster::NodeChange::{Drain, Fail, Flap, Join, Reweigh};
            event.changes.iter().all(|change| match change {
                Join { .. } => true,
                Reweigh(..) if !layout.weighs() => false,
                Drain(name) | Fail(name) | Flap(name, _) | Reweigh(name, _) => {
                    nodes.len() > 4 && nodes.iter().any(|node| node.name == *name)
                }
            })
        };
        let mut texts = DEFAULT_EVENTS.map(str::to_owned).to_vec();
        if self.is_live() && layout.weighs() {
            texts[3] = "weight n3 200".to_owned();
        } else if self.is_live() {
            // Only the last node can leave a jump ring.
            let last = &nodes[nodes.len() - 1].name;
            texts = vec![format!("drain {last}"), "join +1".to_owned()];
        }
        texts
            .iter()
            .map(|text| text.parse::<Event>().expect("the defaults are events"))
            .filter(exists)
            .collect()
    }

    fn node_list(&self) -> Result<Nodes, InputError> {
        if self.node.is_empty() {
            let count = self.nodes.unwrap_or(12);
            let zones = self.zones.unwrap_or(3.min(count));
            return cluster::regular(
                count,
                zones,
                self.weights.as_deref().unwrap_or(&[self.default_weight()]),
            );
        }
        if self.nodes.is_some() || self.zones.is_some() || self.weights.is_some() {
            let expected = "either nodes, zones and weights, or [[node]] entries";
            return Err(setting("nodes", "specified in both forms", expected));
        }
        if self.node.len() > annulus_ring::node::MAX_MEMBERS {
            return Err(setting("[[node]]", self.node.len(), "1 to 10,000"));
        }
        let mut names = std::collections::BTreeSet::new();
        let one = |(at, entry): (usize, &NodeEntry)| {
            if !names.insert(entry.name.clone()) {
                return Err(setting(
                    "[[node]]",
                    format!("{} twice", entry.name),
                    "unique names",
                ));
            }
            let zone = entry.zone.clone();
            Ok(Node {
                handle: Handle(at as u16),
                name: entry.name.clone(),
                zone: zone.unwrap_or_else(|| cluster::zone(0)),
                weight: cluster::checked(entry.weight.unwrap_or(self.default_weight()))?,
            })
        };
        let nodes: Nodes = self
            .node
            .iter()
            .enumerate()
            .map(one)
            .collect::<Result<_, _>>()?;
        if nodes.iter().all(|node| node.weight == Weight::ZERO) {
            return Err(setting(
                "weights",
                "all 0",
                "at least one node with a nonzero weight",
            ));
        }
        Ok(nodes)
    }

    /// Returns the key source that the options select.
    ///
    /// # Errors
    /// [`InputError::Setting`] if the key options conflict or are out of range.
    pub fn source(&self) -> Result<Source, InputError> {
        let given = [
            self.keys.is_some(),
            self.trace.is_some(),
            self.key_count.is_some(),
        ];
        if given.into_iter().filter(|given| *given).count() > 1 {
            let expected = "one of --keys, --trace and --key-count";
            return Err(setting("keys", "specified more than once", expected));
        }
        let raw = self.raw_keys.unwrap_or(false);
        if let Some(path) = &self.trace {
            let source = if raw { Source::RawTrace } else { Source::Trace };
            return Ok(source(path.clone()));
        }
        let popularity = match self.zipf.unwrap_or(DEFAULT_ZIPF) {
            0.0 => Popularity::Uniform,
            exponent => Popularity::Zipf(exponent),
        };
        let sizes = self.sizes()?;
        let seed = self.seed.unwrap_or(0);
        if let Some(path) = &self.keys {
            let list = KeyList {
                raw,
                path: path.clone(),
                seed,
                popularity,
                requests: self.requests.unwrap_or(0),
                sizes,
            };
            crate::keys::check_weights(list.requests, popularity, sizes)?;
            return Ok(Source::Keys(list));
        }
        let count = self.key_count.unwrap_or(DEFAULT_KEYS);
        let synthetic = Synthetic {
            count,
            seed,
            popularity,
            requests: self.requests.unwrap_or(count.saturating_mul(10)),
            sizes,
            sequential: self.sequential.unwrap_or(false),
        };
        synthetic.check()?;
        Ok(Source::Synthetic(synthetic))
    }

    fn sizes(&self) -> Result<Sizes, InputError> {
        let text = self.value_bytes.as_deref().unwrap_or("1024");
        let (least, most) = text.split_once("..").unwrap_or((text, text));
        let number = |part: &str| {
            part.trim()
                .parse::<u64>()
                .ok()
                .filter(|bytes| *bytes < crate::keys::MAX_SUM)
                .ok_or_else(|| setting("--value-bytes", format!("{text:?}"), "BYTES or MIN..MAX"))
        };
        Ok(Sizes {
            least: number(least)?,
            most: number(most)?,
        })
    }

    fn cache(&self) -> Result<Option<Cache>, InputError> {
        let hit_ratio = self.hit_ratio.unwrap_or(0.94);
        if !(0.0..1.0).contains(&hit_ratio) {
            return Err(setting("--hit-ratio", hit_ratio, "0 or more and below 1"));
        }
        let Some(reads_per_second) = self.reads_per_second else {
            return match self.hit_ratio {
                Some(ratio) => Err(setting("--hit-ratio", ratio, "--reads-per-second as well")),
                None => Ok(None),
            };
        };
        if !(f64::MIN_POSITIVE..=1e12).contains(&reads_per_second) {
            return Err(setting(
                "--reads-per-second",
                format!("{reads_per_second:?}"),
                "more than 0 and at most 10^12",
            ));
        }
        Ok(Some(Cache {
            reads_per_second,
            hit_ratio,
        }))
    }
}
