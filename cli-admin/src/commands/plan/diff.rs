//! Compares two plans of one ring.

use std::{
    collections::{BTreeMap, BTreeSet},
    io::{self, Write},
};

use serde::Serialize;

use super::{
    table::amount,
    view::{Amount, Head, ListView, PlanView},
};
use crate::output::render::{self, Hex64, Render, Wide, span};

/// The most slots shown in a table. JSON output has all of them.
const RANGES: usize = 20;

/// Two plans and their differences.
#[derive(Debug, Serialize)]
pub(super) struct Diff {
    one: Head,
    other: Head,
    /// Whether both plans start from the same layout epoch. If not, unchanged slots may also differ.
    same_base: bool,
    /// Changes that only the first plan has.
    changes_only_in_one: Vec<String>,
    /// Changes that only the second plan has.
    changes_only_in_other: Vec<String>,
    figures: Figures,
    /// Slots that end up with different replica sets.
    ranges: Vec<RangeDiff>,
}

#[derive(Debug, Serialize)]
struct Figures {
    one: Option<Figure>,
    other: Option<Figure>,
}

#[derive(Debug, Serialize)]
struct Figure {
    changed_ranges: u32,
    copies: u32,
    copied: Option<Amount>,
    copy_ms: Option<Wide>,
    leaving_hand_overs: u32,
    evening_hand_overs: u32,
}

/// A slot's replica set after each plan. `None` means that the plan does not change it.
#[derive(Debug, Serialize)]
struct RangeDiff {
    slot: u32,
    start: Hex64,
    end: Hex64,
    one: Option<Vec<String>>,
    other: Option<Vec<String>>,
}

impl Diff {
    pub(super) fn new(
        (one, one_lists): (PlanView, Vec<ListView>),
        (other, other_lists): (PlanView, Vec<ListView>),
    ) -> Self {
        let figure = |plan: &PlanView| {
            let outlook = plan.outlook.as_ref()?;
            Some(Figure {
                changed_ranges: plan.head.changed_ranges,
                copies: outlook.copies,
                copied: outlook.copied,
                copy_ms: outlook.copy_ms,
                leaving_hand_overs: outlook.leaving_hand_overs,
                evening_hand_overs: outlook.evening_hand_overs,
            })
        };
        let figures = Figures {
            one: figure(&one),
            other: figure(&other),
        };
        let without = |these: &Head, those: &Head| -> Vec<String> {
            let is_missing = |change: &&String| !those.changes.contains(change);
            these.changes.iter().filter(is_missing).cloned().collect()
        };
        Self {
            same_base: one.head.base_layout_epoch == other.head.base_layout_epoch,
            changes_only_in_one: without(&one.head, &other.head),
            changes_only_in_other: without(&other.head, &one.head),
            figures,
            ranges: ranges(&one_lists, &other_lists),
            one: one.head,
            other: other.head,
        }
    }

    fn is_equal(&self) -> bool {
        self.changes_only_in_one.is_empty()
            && self.changes_only_in_other.is_empty()
            && self.ranges.is_empty()
    }
}

fn ranges(one: &[ListView], other: &[ListView]) -> Vec<RangeDiff> {
    let by_slot = |lists: &[ListView]| -> BTreeMap<u32, ListView> {
        lists.iter().map(|list| (list.slot, list.clone())).collect()
    };
    let (one, other) = (by_slot(one), by_slot(other));
    let slots: BTreeSet<&u32> = one.keys().chain(other.keys()).collect();
    let differ = |slot: &u32| {
        let (first, second) = (one.get(slot), other.get(slot));
        let known = first.or(second)?;
        let after = |list: Option<&ListView>| list.map(|list| list.after.clone());
        let (one, other) = (after(first), after(second));
        (one != other).then_some(RangeDiff {
            slot: *slot,
            start: known.start,
            end: known.end,
            one,
            other,
        })
    };
    slots.into_iter().filter_map(differ).collect()
}

impl Render for Diff {
    fn table(&self, out: &mut dyn Write) -> io::Result<()> {
        writeln!(out, "{}", self.one.line())?;
        writeln!(out, "{}", self.other.line())?;
        if !self.same_base {
            writeln!(
                out,
                "the plans start from different layouts: unchanged slots may also differ"
            )?;
        }
        if self.is_equal() {
            return writeln!(out, "no difference: same changes and replica sets");
        }
        let (one, other) = (self.one.plan, self.other.plan);
        for (plan, changes) in [
            (one, &self.changes_only_in_one),
            (other, &self.changes_only_in_other),
        ] {
            if !changes.is_empty() {
                writeln!(out, "only in plan {plan}: {}", changes.join(", "))?;
            }
        }
        if let (Some(first), Some(second)) = (&self.figures.one, &self.figures.other) {
            writeln!(out)?;
            let mut table = render::columns(&[
                "PLAN",
                "SLOTS",
                "COPIES",
                "BYTES",
                "TIME",
                "HANDOVERS",
                "REBALANCED",
            ]);
            for (plan, figure) in [(one, first), (other, second)] {
                table.add_row([
                    plan.to_string(),
                    figure.changed_ranges.to_string(),
                    figure.copies.to_string(),
                    amount(figure.copied),
                    figure.copy_ms.map_or("?".to_owned(), |ms| span(ms.0)),
                    figure.leaving_hand_overs.to_string(),
                    figure.evening_hand_overs.to_string(),
                ]);
            }
            render::write_table(out, &table)?;
        }
        writeln!(
            out,
            "\n{} slot(s) end up with different replica sets",
            self.ranges.len()
        )?;
        let list = |list: &Option<Vec<String>>| {
            list.as_ref()
                .map_or("unchanged".to_owned(), |list| list.join(" "))
        };
        for range in self.ranges.iter().take(RANGES) {
            writeln!(
                out,
                "  slot {} ({},{}]  {}  |  {}",
                range.slot,
                range.start,
                range.end,
                list(&range.one),
                list(&range.other)
            )?;
        }
        match self.ranges.len().checked_sub(RANGES) {
            None | Some(0) => Ok(()),
            Some(more) => writeln!(out, "  and {more} more; -o json shows all"),
        }
    }
}

#[cfg(test)]
mod tests {
    use annulus_proto::v1::{self, planned_change::Change};

    use super::*;
    use crate::commands::plan::view;

    fn plan(id: u64, nodes: &[&str], lists: &[(u32, &[&str])]) -> (PlanView, Vec<ListView>) {
        let drain = |node: &&str| v1::PlannedChange {
            change: Some(Change::Drain(v1::PlannedDrain {
                node: (*node).to_owned(),
            })),
        };
        let status = v1::PlanStatus {
            id,
            changes: nodes.iter().map(drain).collect(),
            slot_bits: 2,
            lists: lists
                .iter()
                .map(|(slot, after)| v1::PlannedList {
                    slot: *slot,
                    before: Vec::new(),
                    after: after.iter().map(|&node| node.to_owned()).collect(),
                })
                .collect(),
            ..v1::PlanStatus::default()
        };
        let lists = view::lists(&status);
        (PlanView::new("users", status), lists)
    }

    fn describe(one: (PlanView, Vec<ListView>), other: (PlanView, Vec<ListView>)) -> String {
        let mut out = Vec::new();
        Diff::new(one, other).table(&mut out).expect("memory");
        String::from_utf8(out).expect("text")
    }

    #[test]
    fn plan_diff_shows_differing_changes_and_replica_sets() {
        let one = plan(1, &["a", "b"], &[(0, &["c", "d"]), (1, &["c"])]);
        let other = plan(2, &["b", "c"], &[(1, &["c"]), (3, &["d"])]);
        let text = describe(one, other);
        for part in [
            "only in plan 1: drain a\n",
            "only in plan 2: drain c\n",
            "2 slot(s) end up with different replica sets",
            "slot 0 (ffffffffffffffff,3fffffffffffffff]  c d  |  unchanged",
            "unchanged  |  d",
        ] {
            assert!(text.contains(part), "{part} is missing in\n{text}");
        }
        let same = || plan(1, &["a"], &[(0, &["c"])]);
        assert!(describe(same(), same()).contains("no difference"));
    }
}
