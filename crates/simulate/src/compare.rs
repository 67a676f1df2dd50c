//! `annulus compare`: measures common placement algorithms on the same keys.

use std::path::Path;

use annulus_ring::{List, Strategy};
use bytesize::ByteSize;
use serde::Serialize;

use crate::{
    InputError, chart,
    cluster::{self, Event, Nodes},
    fair,
    hash::Hash,
    keys::{Source, Totals},
    layout::{Layout, Map, Settings},
    measure::{self, Balance, Load, Movement},
    progress::Progress,
    table::{Report, Table},
    text::{grouped, percent, ratio},
};

/// The token counts, per unit of weight, of the compared token rings.
pub(crate) const RING_TOKENS: [u32; 4] = [1, 100, 160, 256];

/// The inputs of a comparison.
#[derive(Clone, Debug, PartialEq)]
pub struct ComparisonConfig {
    /// The initial nodes.
    pub nodes: Nodes,
    /// The hash for layouts that do not prescribe one.
    pub hash: Hash,
    /// The hash seed.
    pub seed: u64,
    /// The base-2 logarithm of the slot count, for layouts with slots.
    pub slot_bits: u8,
    /// The source of keys.
    pub source: Source,
    /// Whether to time lookups. Timings are the only nondeterministic output.
    pub timing: bool,
}

/// The result of a comparison.
#[derive(Clone, Debug, Serialize)]
pub struct Comparison {
    /// The initial node count.
    pub nodes: usize,
    /// A description of the key source.
    pub source: String,
    /// The key, byte and request totals of the source.
    pub totals: Totals,
    /// The minimum fraction of keys that the join must move.
    pub least_join: f64,
    /// The minimum fraction of keys that the node's departure must move.
    pub least_leave: f64,
    /// The name of the node that leaves.
    pub leaves: String,
    /// The result for each layout, with `slots` last.
    pub layouts: Vec<LayoutResult>,
    /// The layouts that cannot handle these nodes, each with the reason.
    pub left_out: Vec<String>,
}

/// The measurements of one layout.
#[derive(Clone, Debug, Serialize)]
pub struct LayoutResult {
    /// The layout's name.
    pub name: String,
    /// The balance of owned keys across nodes.
    pub keys: Balance,
    /// The balance of owned bytes across nodes.
    pub bytes: Balance,
    /// The balance of requests across nodes.
    pub requests: Balance,
    /// The fraction of keys that change owner when a node joins.
    pub join: f64,
    /// `join` divided by the theoretical minimum.
    pub join_over_least: Option<f64>,
    /// The fraction of keys that change owner when a node leaves.
    pub leave: f64,
    /// `leave` divided by the theoretical minimum.
    pub leave_over_least: Option<f64>,
    /// Whether the layout supports weights.
    pub weights: bool,
    /// Whether the layout spreads replicas across zones.
    pub zones: bool,
    /// The estimated size of a client's routing state, in bytes.
    pub snapshot_bytes_estimate: u64,
    /// Nanoseconds per lookup, including hashing.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lookup_ns: Option<f64>,
}

/// Returns the layouts to compare, with `slots` last.
#[must_use]
pub fn layouts(slot_bits: u8) -> Vec<Layout> {
    let rings = RING_TOKENS.map(|per_weight| Layout::Tokens { per_weight });
    let mut layouts = vec![Layout::Modulo, Layout::Jump, Layout::Rendezvous];
    layouts.extend(rings);
    layouts.extend([
        Layout::Ketama,
        Layout::RedisSlots,
        Layout::Slots { bits: slot_bits },
    ]);
    layouts
}

/// One layout's maps and counters.
struct Trial {
    layout: Layout,
    initial: Map,
    after_join: Map,
    after_leave: Map,
    /// The load under the initial map.
    load: Load,
    join: Movement,
    leave: Movement,
}

/// Compares the layouts with one replica per key, for one join and one departure.
///
/// # Errors
/// [`InputError`] if there are fewer than two nodes or the key source is invalid.
pub fn compare(
    config: &ComparisonConfig,
    progress: &dyn Progress,
) -> Result<Comparison, InputError> {
    let middle = config.nodes.len() / 2;
    run(config, layouts(config.slot_bits), middle, progress)
}

/// Compares the layouts of running rings; `tokens` is the count for a node of weight 100. The last
/// node leaves, because a jump ring allows no other.
///
/// # Errors
/// [`InputError`] if the nodes, the token count or the key source are invalid.
pub fn compare_live(
    config: &ComparisonConfig,
    tokens: Option<u32>,
    progress: &dyn Progress,
) -> Result<Comparison, InputError> {
    let bits = config.slot_bits;
    let live = |strategy| Layout::Live { strategy, bits };
    let layouts = vec![
        live(Strategy::Jump),
        live(Strategy::Rendezvous),
        Layout::parse_live("tokens", bits, tokens)?,
        live(Strategy::Slots),
    ];
    let last = config.nodes.len().saturating_sub(1);
    run(config, layouts, last, progress)
}

fn run(
    config: &ComparisonConfig,
    layouts: Vec<Layout>,
    leaver: usize,
    progress: &dyn Progress,
) -> Result<Comparison, InputError> {
    let nodes = &config.nodes;
    if nodes.len() < 2 {
        return Err(crate::error::setting(
            "--nodes",
            nodes.len(),
            "at least 2, because one node leaves",
        ));
    }
    let step = |event: &str| -> Result<Nodes, InputError> {
        let event: Event = event.parse()?;
        let mut next = nodes.len() as u16;
        let mut steps = cluster::after(nodes, &mut next, &event)?;
        Ok(steps.swap_remove(0))
    };
    let leaver = &nodes[leaver].name;
    let (more, fewer) = (step("join +1")?, step(&format!("drain {leaver}"))?);
    let mut trials = Vec::new();
    let mut left_out = Vec::new();
    progress.start("maps", Some(layouts.len() as u64));
    for (done, layout) in (1..).zip(layouts) {
        match Trial::new(config, layout, &more, &fewer) {
            Ok(trial) => trials.push(trial),
            Err(error @ InputError::Layout { .. }) => left_out.push(error.to_string()),
            Err(error) => return Err(error),
        }
        progress.at(done);
    }
    let mut sample: Vec<Vec<u8>> = Vec::new();
    let (mut before, mut after) = (List::new(), List::new());
    let totals = config.source.visit(progress, |record| {
        if sample.len() < 1 << 16 {
            sample.push(record.key.to_vec());
        }
        for trial in &mut trials {
            trial.initial.list(record.key, &mut before);
            trial.load.add(&before, &record);
            trial.after_join.list(record.key, &mut after);
            trial.join.add(&before, &after, &record);
            trial.after_leave.list(record.key, &mut after);
            trial.leave.add(&before, &after, &record);
        }
    })?;

    let owners = fair::owners(nodes);
    let least_join = fair::least_owner_changes(nodes, &more);
    let least_leave = fair::least_owner_changes(nodes, &fewer);
    let compared = trials.iter().map(|trial| {
        let (map, load) = (&trial.initial, &trial.load);
        let moved = |movement: &Movement| movement.keys as f64 / totals.keys as f64;
        let (join, leave) = (moved(&trial.join), moved(&trial.leave));
        LayoutResult {
            name: trial.layout.to_string(),
            keys: Balance::of(&load.keys, nodes, &owners),
            bytes: Balance::of(&load.bytes, nodes, &owners),
            requests: Balance::of(&load.requests, nodes, &owners),
            join,
            join_over_least: (least_join > 0.0).then(|| join / least_join),
            leave,
            leave_over_least: (least_leave > 0.0).then(|| leave / least_leave),
            weights: trial.layout.weighs(),
            zones: trial.layout.replicates(),
            snapshot_bytes_estimate: map.snapshot_bytes(nodes),
            lookup_ns: config.timing.then(|| measure::lookup_ns(map, &sample)),
        }
    });
    Ok(Comparison {
        nodes: nodes.len(),
        source: config.source.describe(),
        totals,
        least_join,
        least_leave,
        leaves: leaver.to_string(),
        layouts: compared.collect(),
        left_out,
    })
}

impl Trial {
    fn new(
        config: &ComparisonConfig,
        layout: Layout,
        more: &Nodes,
        fewer: &Nodes,
    ) -> Result<Self, InputError> {
        let settings = Settings {
            layout,
            hash: config.hash,
            seed: config.seed,
            rf: 1,
        };
        let initial = Map::build(settings, &config.nodes, None)?;
        Ok(Self {
            layout,
            after_join: Map::build(settings, more, Some(&initial))?,
            after_leave: Map::build(settings, fewer, Some(&initial))?,
            initial,
            load: Load::new(more.len()),
            join: Movement::default(),
            leave: Movement::default(),
        })
    }
}

impl Report for Comparison {
    fn tables(&self) -> Vec<Table> {
        let totals = self.totals;
        let title = format!(
            "{} nodes, one copy of each key; {}: {} keys, {}, {} requests",
            self.nodes,
            self.source,
            grouped(totals.keys),
            ByteSize(totals.bytes),
            grouped(totals.requests)
        );
        let mut header = vec![
            "LAYOUT",
            "MAX/MEAN",
            "MIN/MEAN",
            "CV",
            "BY BYTES",
            "BY REQUESTS",
            "JOIN MOVES",
            "X MIN",
            "LEAVE MOVES",
            "X MIN",
            "WEIGHTS",
            "ZONES",
            "CLIENT STATE",
        ];
        let timed = self.layouts.iter().any(|layout| layout.lookup_ns.is_some());
        if timed {
            header.push("NS");
        }
        let mut table = Table::new(title, &header);
        let yes = |yes: bool| if yes { "yes" } else { "no" }.to_owned();
        for layout in &self.layouts {
            let mut cells = vec![
                layout.name.clone(),
                format!("{:.3}", layout.keys.max_over_mean),
                format!("{:.3}", layout.keys.min_over_mean),
                percent(layout.keys.cv),
                format!("{:.3}", layout.bytes.max_over_mean),
                format!("{:.3}", layout.requests.max_over_mean),
                percent(layout.join),
                ratio(layout.join_over_least),
                percent(layout.leave),
                ratio(layout.leave_over_least),
                yes(layout.weights),
                yes(layout.zones),
                ByteSize(layout.snapshot_bytes_estimate).to_string(),
            ];
            if let Some(ns) = layout.lookup_ns {
                cells.push(format!("{ns:.1}"));
            }
            table.row(cells);
        }
        table.note(format!(
            "minimum: a join must move {}, and removing {} must move {}; X MIN below 1 means \
             unfair shares.",
            percent(self.least_join),
            self.leaves,
            percent(self.least_leave)
        ));
        table.note("max/mean, min/mean, CV: keys owned relative to fair share. By bytes, by requests: max/mean.");
        table.note("zones: whether the layout is zone-aware. Client state: size estimated from the layout.");
        if timed {
            table.note(
                "ns: lookup time including hashing, best of 3. Without --live, rendezvous scores every \
                 node and token rings use a",
            );
            table.note(
                "simple bucket index. See the benchmarks for the client library's lookup times.",
            );
        }
        for left_out in &self.left_out {
            table.note(format!("omitted: {left_out}"));
        }
        vec![table]
    }

    fn charts(&self, directory: &Path) -> Result<Vec<String>, InputError> {
        chart::comparison(self, directory)
    }
}
