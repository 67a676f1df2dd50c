//! Renders a plan as tables.

use super::view::PlanState;
use std::io::{self, Write};

use annulus_ring::RingName;
use serde::Serialize;

use super::view::{Amount, BeforeAfter, Export, Head, Load, Node, Outlook, PlanView};
use crate::output::render::{self, Render, Wide, ago, grouped, or_dash, size, span};

/// The most node pairs shown in a table. JSON output has all of them.
const PAIRS: usize = 40;

impl Head {
    /// Summarizes the plan's changes and state.
    pub(super) fn line(&self) -> String {
        let state = match self.state {
            PlanState::Committed => {
                format!("committed as change {}", render::commas(&self.committed))
            }
            PlanState::Stale => format!(
                "STALE: made on layout epoch {}, the ring is at {}",
                self.base_layout_epoch, self.layout_epoch
            ),
            PlanState::Open => format!("open, on layout epoch {}", self.base_layout_epoch),
        };
        format!(
            "plan {} of ring {}: {}\n  {state}, made {}",
            self.plan,
            self.ring,
            self.changes.join(", "),
            ago(self.created_at_ms.0)
        )
    }
}

/// Formats an amount's bytes, or `?` if it is unknown.
pub(super) fn amount(amount: Option<Amount>) -> String {
    amount.map_or("?".to_owned(), |amount| size(amount.bytes.0))
}

fn keys(amount: Option<Amount>) -> String {
    amount.map_or("?".to_owned(), |amount| grouped(amount.keys.0))
}

fn arrow(before: impl ToString, after: impl ToString) -> String {
    let (before, after) = (before.to_string(), after.to_string());
    if before == after {
        before
    } else {
        format!("{before} -> {after}")
    }
}

fn both(pair: BeforeAfter) -> String {
    arrow(pair.before, pair.after)
}

fn share(load: &Load) -> String {
    format!(
        "{}.{:02} %",
        load.share_ppm / 10_000,
        load.share_ppm % 10_000 / 100
    )
}

fn wide(value: Option<Wide>, show: impl Fn(u64) -> String) -> String {
    value.map_or("?".to_owned(), |value| show(value.0))
}

impl Render for PlanView {
    fn table(&self, out: &mut dyn Write) -> io::Result<()> {
        writeln!(out, "{}", self.head.line())?;
        let Some(outlook) = &self.outlook else {
            return writeln!(
                out,
                "  {} slot(s) change; the plan's base layout is no longer stored",
                self.head.changed_ranges
            );
        };
        outlook.summary(out, self.head.changed_ranges)?;
        outlook.pairs(out)?;
        outlook.nodes(out)?;
        outlook.zones(out)?;
        outlook.undo_options(out)?;
        if !outlook.warnings.is_empty() {
            writeln!(out)?;
        }
        for warning in &outlook.warnings {
            writeln!(out, "WARNING: {warning}")?;
        }
        Ok(())
    }
}

impl Outlook {
    fn summary(&self, out: &mut dyn Write, changed_ranges: u32) -> io::Result<()> {
        if self.external {
            let (copies, grace) = (self.copies, span(self.grace_ms.0));
            writeln!(
                out,
                "  copies      {copies} replica(s) for {changed_ranges} changed slot(s)"
            )?;
            writeln!(
                out,
                "  time        depends on the mover; outgoing replicas are retained for {grace}"
            )?;
        } else {
            self.estimates(out, changed_ranges)?;
        }
        writeln!(
            out,
            "  spread      too few replicas: {} slot(s); too few zones: {} slot(s)",
            both(self.short_ranges),
            both(self.unspread_ranges)
        )
    }

    fn estimates(&self, out: &mut dyn Write, changed_ranges: u32) -> io::Result<()> {
        writeln!(
            out,
            "  copies      {} replica(s) for {changed_ranges} changed slot(s), about {} and {} keys \
             (estimated from node reports)",
            self.copies,
            amount(self.copied),
            keys(self.copied)
        )?;
        let time = match self.copy_ms {
            Some(ms) => format!("at least {} of copying", span(ms.0)),
            None => "unthrottled copying (pass --throttle for an estimate)".to_owned(),
        };
        let (soak, grace) = (span(self.soak_ms.0), span(self.grace_ms.0));
        writeln!(
            out,
            "  time        {time}, then a soak of {soak}; outgoing replicas are retained \
             for {grace}"
        )?;
        writeln!(
            out,
            "  handovers   {} before copying, in {} batch(es); {} afterwards to rebalance owners",
            self.leaving_hand_overs, self.leaving_waves, self.evening_hand_overs
        )
    }

    fn pairs(&self, out: &mut dyn Write) -> io::Result<()> {
        if self.pairs.is_empty() {
            return Ok(());
        }
        writeln!(out)?;
        let mut table = render::columns(&["FROM", "TO", "SLOTS", "BYTES", "KEYS", "ZONES"]);
        for pair in self.pairs.iter().take(PAIRS) {
            let zones = if pair.crosses_zones { "across" } else { "same" };
            table.add_row([
                pair.source.clone(),
                pair.gainer.clone(),
                pair.ranges.to_string(),
                amount(pair.amount),
                keys(pair.amount),
                zones.to_owned(),
            ]);
        }
        render::write_table(out, &table)?;
        match self.pairs.len().checked_sub(PAIRS) {
            None | Some(0) => Ok(()),
            Some(more) => writeln!(out, "and {more} more pairs; -o json shows all"),
        }
    }

    fn nodes(&self, out: &mut dyn Write) -> io::Result<()> {
        writeln!(out)?;
        let mut table = render::columns(&[
            "NODE", "ZONE", "WEIGHT", "REPLICAS", "OWNED", "SHARE", "BYTES", "KEYS", "INCOMING",
            "OUTGOING", "PEAK", "FREE", "TIME",
        ]);
        table.add_rows(self.nodes.iter().map(node_row));
        render::write_table(out, &table)
    }

    fn zones(&self, out: &mut dyn Write) -> io::Result<()> {
        writeln!(out)?;
        let mut table = render::columns(&["ZONE", "NODES", "WEIGHT", "REPLICAS", "COPIED IN"]);
        for zone in &self.zones {
            table.add_row([
                zone.zone.clone(),
                both(zone.nodes),
                arrow(zone.weight_before, zone.weight_after),
                both(zone.ranges),
                zone.copies_in.to_string(),
            ]);
        }
        render::write_table(out, &table)
    }

    fn undo_options(&self, out: &mut dyn Write) -> io::Result<()> {
        writeln!(out)?;
        let mut table = render::columns(&["UNDO AT", "METHOD", "WASTED", "COST"]);
        for undo in &self.undo {
            let at = match undo.step {
                0 => undo.step_name.to_owned(),
                step => format!("{step} {}", undo.step_name),
            };
            table.add_row([
                at,
                undo.way.replace("flip back", "roll back"),
                amount(undo.wasted),
                undo.words.clone(),
            ]);
        }
        render::write_table(out, &table)
    }
}

fn node_row(node: &Node) -> [String; 13] {
    let free = match node.lacking_bytes.0 {
        0 => wide(node.free_bytes, size),
        lacking => format!("{}, LACKS {}", wide(node.free_bytes, size), size(lacking)),
    };
    let time = match (node.gained, node.copy_ms) {
        (0, _) => "-".to_owned(),
        (_, ms) => wide(ms, span),
    };
    [
        node.node.clone(),
        node.zone.clone(),
        arrow(or_dash(node.weight_before), or_dash(node.weight_after)),
        arrow(node.before.ranges, node.after.ranges),
        arrow(node.before.owned, node.after.owned),
        arrow(share(&node.before), share(&node.after)),
        arrow(amount(node.before.held), amount(node.after.held)),
        arrow(keys(node.before.held), keys(node.after.held)),
        node.gained.to_string(),
        node.lost.to_string(),
        wide(node.peak_bytes, size),
        free,
        time,
    ]
}

/// All plans of a ring.
#[derive(Serialize)]
pub(super) struct PlanList {
    pub ring: RingName,
    pub plans: Vec<Head>,
}

impl Render for PlanList {
    fn table(&self, out: &mut dyn Write) -> io::Result<()> {
        let mut table =
            render::columns(&["PLAN", "STATE", "LAYOUT", "SLOTS", "CREATED", "CHANGES"]);
        for plan in &self.plans {
            table.add_row([
                plan.plan.to_string(),
                plan.state.to_string(),
                plan.base_layout_epoch.to_string(),
                plan.changed_ranges.to_string(),
                ago(plan.created_at_ms.0),
                plan.changes.join(", "),
            ]);
        }
        render::write_table(out, &table)
    }
}

impl Render for Export {
    fn table(&self, out: &mut dyn Write) -> io::Result<()> {
        // An export is always JSON, regardless of `--output`.
        serde_json::to_writer_pretty(&mut *out, self)?;
        writeln!(out)
    }
}

#[cfg(test)]
mod tests {
    use annulus_proto::v1;

    use super::*;

    fn amount(bytes: u64, keys: u64) -> Option<v1::Amount> {
        Some(v1::Amount { bytes, keys })
    }

    fn status() -> v1::PlanStatus {
        let load = |ranges, owned, share_ppm, held| v1::PlanLoad {
            ranges,
            owned,
            share_ppm,
            held,
        };
        let join = v1::planned_change::Change::Join(v1::PlannedJoin {
            node: "x".to_owned(),
            ..v1::PlannedJoin::default()
        });
        v1::PlanStatus {
            id: 3,
            changes: vec![v1::PlannedChange { change: Some(join) }],
            base_layout_epoch: (1 << 53) + 1,
            layout_epoch: (1 << 53) + 1,
            changed_ranges: 5,
            slot_bits: 4,
            lists: vec![v1::PlannedList {
                slot: 15,
                before: vec!["a".to_owned(), "b".to_owned()],
                after: vec!["a".to_owned(), "x".to_owned()],
            }],
            outlook: Some(v1::PlanOutlook {
                changed_ranges: 5,
                copies: 8,
                copied: amount(u64::MAX, 50),
                pairs: vec![v1::PlanPair {
                    source: "a".to_owned(),
                    gainer: "x".to_owned(),
                    ranges: 5,
                    amount: amount(5 << 20, 50),
                    crosses_zones: true,
                }],
                nodes: vec![v1::PlanNode {
                    node: "x".to_owned(),
                    zone: "z1".to_owned(),
                    weight_after: Some(100),
                    before: Some(load(0, 0, 0, amount(0, 0))),
                    after: Some(load(5, 0, 104_166, amount(5 << 20, 50))),
                    gained: 5,
                    free_bytes: Some(1 << 20),
                    lacking_bytes: 4 << 20,
                    copy_ms: Some(61_000),
                    ..v1::PlanNode::default()
                }],
                copy_ms: Some(61_000),
                soak_ms: 1_000,
                undo: vec![v1::PlanUndo {
                    step: 7,
                    way: "flip back".to_owned(),
                    words: "nothing is copied".to_owned(),
                    ..v1::PlanUndo::default()
                }],
                warnings: vec!["look out".to_owned()],
                ..v1::PlanOutlook::default()
            }),
            ..v1::PlanStatus::default()
        }
    }

    fn text(value: &impl Render) -> String {
        let mut out = Vec::new();
        value.table(&mut out).expect("memory");
        String::from_utf8(out).expect("text")
    }

    #[test]
    fn plan_output_shows_load_disk_use_and_undo_options() {
        let output = text(&PlanView::new("users", status()));
        for part in [
            "plan 3 of ring users: join x",
            "open, on layout epoch 9007199254740993",
            "copies      8 replica(s) for 5 changed slot(s), about 16.0 EiB and 50 keys",
            "at least 1 min 1 s of copying, then a soak of 1.0 s",
            "a     x   5      5.0 MiB  50    across",
            "0.00 % -> 10.41 %",
            "1.0 MiB, LACKS 4.0 MiB",
            "7 switched  roll back",
            "WARNING: look out",
        ] {
            assert!(output.contains(part), "{part} is missing in\n{output}");
        }
    }

    #[test]
    fn plan_output_says_when_the_plan_is_stale_or_committed() {
        let mut stale = status();
        stale.layout_epoch += 1;
        stale.outlook = None;
        let output = text(&PlanView::new("users", stale));
        assert!(output.contains("STALE: made on layout epoch"), "{output}");
        assert!(output.contains("no longer stored"), "{output}");
        let mut committed = status();
        committed.layout_epoch += 1;
        committed.committed = vec![7, 8];
        let output = text(&PlanView::new("users", committed));
        assert!(output.contains("committed as change 7, 8"), "{output}");
    }

    /// Values that may exceed 2^53 must be strings, because many JSON parsers use doubles.
    #[test]
    fn plan_export_loses_no_precision_in_json_parsers_that_use_doubles() {
        let export = text(&Export::new("users", status()));
        let json: serde_json::Value = serde_json::from_str(&export).expect("json");
        fn small(value: &serde_json::Value) -> bool {
            match value {
                serde_json::Value::Number(number) => {
                    number.as_u64().is_some_and(|number| number < 1 << 53)
                }
                serde_json::Value::Array(items) => items.iter().all(small),
                serde_json::Value::Object(fields) => fields.values().all(small),
                _ => true,
            }
        }
        assert!(small(&json), "{export}");
        assert_eq!(json["format"], 1);
        assert_eq!(json["base_layout_epoch"], "9007199254740993");
        assert_eq!(json["outlook"]["copied"]["bytes"], u64::MAX.to_string());
        assert_eq!(json["lists"][0]["end"], "ffffffffffffffff");
        assert_eq!(json["lists"][0]["after"][1], "x");
    }
}
