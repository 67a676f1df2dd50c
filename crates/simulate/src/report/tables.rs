//! Renders a simulation as text tables.

use std::path::Path;

use bytesize::ByteSize;

use super::{FailureImpact, Share, Simulation};
use crate::{
    InputError, chart,
    measure::Balance,
    table::{Report, Table},
    text::{grouped, percent, ratio},
};

/// The maximum number of nodes in the text table. JSON and CSV list all nodes.
const SHOWN_NODES: usize = 24;

impl Report for Simulation {
    fn tables(&self) -> Vec<Table> {
        let mut tables = vec![self.head(), self.event_table(), self.balance_table()];
        tables.push(self.zone_table());
        tables.push(self.loss_table());
        if !self.cache.is_empty() {
            tables.push(self.cache_table());
        }
        if !self.sweep.is_empty() {
            tables.push(self.sweep_table());
        }
        tables.push(self.hot_table());
        tables.push(self.node_table());
        tables
    }

    fn charts(&self, directory: &Path) -> Result<Vec<String>, InputError> {
        chart::simulation(self, directory)
    }
}

impl Simulation {
    fn head(&self) -> Table {
        let run = &self.run;
        let totals = run.totals;
        let mut table = Table::new(
            format!(
                "{}, {}, rf {}: {} nodes in {} zones",
                run.layout, run.hash, run.rf, run.nodes, run.zones
            ),
            &[],
        );
        table.note(format!(
            "{}: {} keys, {}, {} requests",
            run.source,
            grouped(totals.keys),
            ByteSize(totals.bytes),
            grouped(totals.requests)
        ));
        if totals.repeated > 0 {
            table.note(format!(
                "{} lines repeat a key, which counts as one key",
                grouped(totals.repeated)
            ));
        }
        if totals.empty_lines > 0 {
            table.note(format!(
                "{} empty line(s) skipped",
                grouped(totals.empty_lines)
            ));
        }
        if totals.repeats_unknown {
            table.note(format!(
                "more than {} distinct keys: later keys are not deduplicated",
                grouped(crate::keys::MAX_REMEMBERED as u64)
            ));
        }
        let snapshot = ByteSize(run.snapshot_bytes_estimate).to_string();
        let mut note = format!("snapshot about {snapshot} (estimated)");
        if let Some(ns) = run.lookup_ns {
            note += &format!("; lookup {ns:.1} ns including hashing");
        }
        table.note(note);
        if run.unspread_keys > 0 {
            table.note(format!(
                "{} keys per million span fewer zones than possible",
                grouped(run.unspread_keys)
            ));
        }
        table
    }

    fn event_table(&self) -> Table {
        let replicas = self.run.rf > 1;
        let mut header = vec!["EVENT", "NODES", "MOVED", "MINIMUM", "X MIN", "BYTES"];
        if replicas {
            header.extend(["COPIES/KEY", "MINIMUM", "X MIN", "COPIED"]);
        }
        header.extend(["DELTA", "MAX/MEAN"]);
        let mut table = Table::new("Data movement per event", &header);
        for event in &self.events {
            let mut cells = vec![
                event.name.clone(),
                event.nodes.to_string(),
                percent(event.keys),
                percent(event.least),
                ratio(event.over_least),
                ByteSize(event.bytes).to_string(),
            ];
            if replicas {
                cells.extend([
                    format!("{:.4}", event.copies),
                    format!("{:.4}", event.least_copies),
                    ratio(event.copies_over_least),
                    ByteSize(event.copied_bytes).to_string(),
                ]);
            }
            cells.push(ByteSize(event.delta_bytes_estimate).to_string());
            cells.push(format!("{:.3}", event.max_over_mean));
            table.row(cells);
        }
        table.note(
            "moved: keys that change owner. Minimum: movement needed for fair shares by weight; X \
             MIN below 1",
        );
        table.note(
            "means that new nodes got less than their share. Delta: estimated size of the client update.",
        );
        if replicas {
            table.note("copies: new (key, replica) pairs, compared with fair shares by weight within zones.");
        }
        if self
            .events
            .iter()
            .any(|event| event.name.starts_with("flap"))
        {
            table.note(
                "flap: assumes a rebalance on every departure and return. Annulus marks an \
                 unresponsive node down",
            );
            table.note(
                "and moves nothing until the node is removed, so a short flap moves no data.",
            );
        }
        table
    }

    fn balance_table(&self) -> Table {
        let mut table = Table::new("Balance", &["BY", "WHEN", "MAX/MEAN", "MIN/MEAN", "CV"]);
        for summary in &self.balance {
            let mut row = |by: &str, balance: &Balance| {
                table.row([
                    by.to_owned(),
                    summary.name.clone(),
                    format!("{:.3}", balance.max_over_mean),
                    format!("{:.3}", balance.min_over_mean),
                    percent(balance.cv),
                ]);
            };
            row("keys owned", &summary.owned_keys);
            row("bytes owned", &summary.owned_bytes);
            row("requests", &summary.requests);
            if let Some(held) = &summary.held_keys {
                row("keys held, within the zone", held);
            }
        }
        table.note("mean: a node's fair share by weight; CV: standard deviation over mean");
        table
    }

    fn zone_table(&self) -> Table {
        let header = ["ZONE", "NODES", "OWNED", "REQUESTS", "REPLICAS/KEY", "FAIR"];
        let mut table = Table::new("Zones", &header);
        for zone in &self.zones {
            table.row([
                zone.name.clone(),
                zone.nodes.to_string(),
                percent(zone.owned_keys),
                percent(zone.requests),
                format!("{:.3}", zone.held),
                format!("{:.3}", zone.fair),
            ]);
        }
        table
    }

    fn loss_table(&self) -> Table {
        let header = [
            "FAILURE",
            "REQUESTS",
            "KEYS LOST",
            "BYTES LOST",
            "NO MAJORITY",
            "PEAK LOAD",
        ];
        let mut table = Table::new("Impact of a node or zone failure", &header);
        let is_node = |loss: &&FailureImpact| loss.name.starts_with("node");
        let worst = |of: fn(&FailureImpact) -> f64| {
            let nodes = self.losses.iter().filter(is_node);
            nodes.max_by(|a, b| of(a).total_cmp(&of(b)))
        };
        let mut row = |name: String, loss: &FailureImpact| {
            table.row([
                name,
                percent(loss.requests),
                percent(loss.gone_keys),
                ByteSize(loss.gone_bytes).to_string(),
                percent(loss.unwritable_keys),
                ratio(loss.busiest_survivor),
            ]);
        };
        if let Some(loss) = worst(|loss| loss.requests) {
            row(format!("{} (worst by requests)", loss.name), loss);
        }
        let harm = |loss: &FailureImpact| loss.gone_keys + loss.unwritable_keys;
        if let Some(loss) = worst(harm).filter(|loss| harm(loss) > 0.0) {
            row(format!("{} (worst by keys)", loss.name), loss);
        }
        for loss in self.losses.iter().filter(|loss| !is_node(loss)) {
            row(loss.name.clone(), loss);
        }
        table.note("requests: share whose owner failed. No majority: keys with too few replicas left for writes.");
        if self
            .losses
            .iter()
            .any(|loss| loss.busiest_survivor.is_some())
        {
            table.note(
                "peak load: the busiest remaining node after failover, relative to its fair share",
            );
        }
        table
    }

    fn cache_table(&self) -> Table {
        let Some(cache) = self.run.cache else {
            return Table::default();
        };
        let title = format!(
            "Backing store load: {} cache reads/s, {} hits, baseline of {} store reads/s",
            grouped(cache.reads_per_second as u64),
            percent(cache.hit_ratio),
            grouped((cache.reads_per_second * (1.0 - cache.hit_ratio)).round() as u64)
        );
        let header = [
            "EVENT",
            "COLD READS",
            "EXTRA MISSES/S",
            "FACTOR",
            "AFTER 1 MIN",
            "15 MIN",
            "1 H",
        ];
        let mut table = Table::new(title, &header);
        for load in &self.cache {
            let at = |seconds: f64| {
                let later = load.later.iter().find(|later| later.seconds == seconds);
                later.map_or_else(String::new, |later| format!("{:.2}", later.factor))
            };
            table.row([
                load.name.clone(),
                percent(load.cold_reads),
                grouped(load.extra_misses_per_second.round() as u64),
                format!("{:.2}", load.factor),
                at(60.0),
                at(900.0),
                at(3_600.0),
            ]);
        }
        table.note("factor: store reads relative to the baseline. A cold key misses once and is then cached;");
        table.note("popular keys warm up first. The model assumes no eviction.");
        table
    }

    fn sweep_table(&self) -> Table {
        let header = [
            "UNIT",
            "COUNT",
            "PER NODE",
            "MAX/MEAN KEYS",
            "CV KEYS",
            "MAX/MEAN REQUESTS",
            "SNAPSHOT",
        ];
        let mut table = Table::new("Balance and snapshot size by slot or token count", &header);
        for point in &self.sweep {
            table.row([
                point.name.clone(),
                grouped(point.pieces),
                format!("{:.1}", point.per_node),
                format!("{:.3}", point.keys.max_over_mean),
                percent(point.keys.cv),
                format!("{:.3}", point.requests_max_over_mean),
                ByteSize(point.snapshot_bytes_estimate).to_string(),
            ]);
        }
        if self.run.live {
            table.note("count: the ring's slots, or the tokens of a node of weight 100.");
            return table;
        }
        table.note(
            "tokens: per unit of weight. Four times as many tokens halve the CV. Slots are \
             assigned evenly:",
        );
        table.note(
            "above a few dozen per node, the remaining imbalance comes from the keys themselves.",
        );
        table
    }

    fn hot_table(&self) -> Table {
        let hot = &self.hot_key;
        let mut table = Table::new("Hottest key", &[]);
        table.note(format!(
            "{} gets {} of the requests: {:.2} x a node's fair share. Its owner {} has at least that load",
            hot.key,
            percent(hot.share),
            hot.floor,
            hot.owner
        ));
        table.note(format!(
            "with any layout and any number of slots or tokens; the busiest owner here is at {:.2} x.",
            hot.busiest
        ));
        table.note(if hot.floor >= 1.0 {
            format!(
                "To spread the load, read the key from at least {} replicas or cache it in the clients.",
                hot.nodes_needed
            )
        } else {
            "No single key exceeds a node's fair share.".to_owned()
        });
        table
    }

    fn node_table(&self) -> Table {
        let header = [
            "NODE",
            "ZONE",
            "WEIGHT",
            "X FAIR BEFORE",
            "AFTER",
            "OWNED",
            "REQUESTS",
            "BYTES OWNED",
            "HELD",
        ];
        let mut table = Table::new("Shares by node", &header);
        let mut shown: Vec<&Share> = self.nodes.iter().collect();
        let hidden = shown.len().saturating_sub(SHOWN_NODES);
        if hidden > 0 {
            // Show the most and least loaded nodes, which are more informative than the first by name.
            shown.sort_by(|a, b| b.before.unwrap_or(0.0).total_cmp(&a.before.unwrap_or(0.0)));
            let tail = shown.split_off(shown.len() - SHOWN_NODES / 2);
            shown.truncate(SHOWN_NODES / 2);
            shown.extend(tail);
            table.note(format!(
                "{hidden} nodes in the middle are omitted; -o json and -o csv list all nodes"
            ));
        }
        for share in shown {
            table.row([
                share.name.clone(),
                share.zone.clone(),
                share.weight.to_string(),
                ratio(share.before),
                ratio(share.after),
                percent(share.owned_keys),
                percent(share.requests),
                ByteSize(share.owned_bytes).to_string(),
                ByteSize(share.held_bytes).to_string(),
            ]);
        }
        table
    }
}
