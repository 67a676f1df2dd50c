//! The view of a ring's load balancer.

use super::{BalanceState, BalanceWait};
use std::{
    io::{self, Write},
    time::Duration,
};

use annulus_proto::v1;
use serde::Serialize;

use crate::{
    input::balance::{Measure, Mode},
    output::{
        hints,
        load::rate,
        render::{self, Render, Wide, ago, or_dash, span},
    },
};

const LISTED_MOVES: usize = 10;
const LISTED_ROUNDS: usize = 10;

/// A ring's load balancer. Only the leader reports the fields from `state` to `moves`.
#[derive(Clone, Debug, Default, Serialize)]
pub struct BalanceView {
    /// "off", "suggest" or "on", or "unknown" for a mode that is newer than this CLI.
    pub mode: &'static str,
    /// The length of a round.
    pub every_ms: Wide,
    /// What the balancer evens out, which is also the unit of the loads.
    pub by: Measure,
    /// A sentence for each node that is left out because it made rounds fail.
    pub excluded: Vec<String>,
    /// What the balancer is doing, such as "measuring" or "balanced".
    pub state: BalanceState,
    /// What it waits for, if `state` is "waiting".
    pub waiting_for: BalanceWait,
    /// A sentence that explains `state`.
    pub reason: String,
    /// How long it has been in this state.
    pub state_ms: Wide,
    /// The highest ratio of a node's load to its share. Absent until a round has been measured.
    pub skew: Option<f64>,
    /// The skew after `moves`.
    pub expected_skew: Option<f64>,
    /// The lowest skew that any placement could reach.
    pub bound: Option<f64>,
    /// The members' loads, sorted by name.
    pub nodes: Vec<NodeBalanceView>,
    /// The latest round's plan. Empty in a ring's status.
    pub moves: Vec<SlotMoveView>,
    /// The recent rounds that moved slots, oldest first.
    pub rounds: Vec<RoundView>,
}

/// A member's smoothed load, in requests or in the store's unit of cost per second, or its size.
#[derive(Clone, Debug, Serialize)]
pub struct NodeBalanceView {
    /// The node's name.
    pub node: String,
    /// The measured load.
    pub load: f64,
    /// The load after the planned moves.
    pub expected_load: f64,
    /// The node's part of the total load, by weight.
    pub share: f64,
    /// Whether the node answers so slowly that it is given no slots.
    pub slow: bool,
}

/// A planned change of one slot's owner.
#[derive(Clone, Debug, Serialize)]
pub struct SlotMoveView {
    /// The slot number.
    pub slot: u32,
    /// The owner before the move.
    pub from: String,
    /// The owner after the move.
    pub to: String,
    /// The load that moves with the slot.
    pub load: f64,
}

/// A round that moved slots.
#[derive(Clone, Debug, Serialize)]
pub struct RoundView {
    /// Rises by one with each such round.
    pub id: Wide,
    /// When it began, in ms since the Unix epoch.
    pub at_ms: Wide,
    /// The skew before the round.
    pub skew: f64,
    /// The skew that the plan expected afterward.
    pub expected_skew: f64,
    /// The slots that the round set out to move.
    pub planned: u32,
    /// The slots that have moved.
    pub moved: u32,
    /// Why a cache's round failed. Empty if it did not.
    pub failure: String,
    /// The keys that a cache's round has lost.
    pub dropped_keys: Wide,
    /// The moves, by pair of nodes. Empty in a ring's status.
    pub transfers: Vec<TransferView>,
}

/// The slots that one round moves from one owner to another.
#[derive(Clone, Debug, Serialize)]
pub struct TransferView {
    /// The round's ID.
    pub round: Wide,
    /// The owner before the round.
    pub from: String,
    /// The owner after the round.
    pub to: String,
    /// The load of `from` before the round, as a multiple of its share.
    pub from_ratio: f64,
    /// The load of `to` before the round, as a multiple of its share.
    pub to_ratio: f64,
    /// The slots, sorted. Empty in a slot's history.
    pub slots: Vec<u32>,
}

impl From<v1::BalanceTransfer> for TransferView {
    fn from(transfer: v1::BalanceTransfer) -> Self {
        Self {
            round: transfer.round.into(),
            from: transfer.from,
            to: transfer.to,
            from_ratio: transfer.from_ratio,
            to_ratio: transfer.to_ratio,
            slots: transfer.slots,
        }
    }
}

impl BalanceView {
    /// Converts the status of `ring`'s balancer.
    pub fn new(ring: &str, status: v1::BalanceStatus) -> Self {
        let by = Measure::from_wire(status.by());
        let nodes = status.nodes.into_iter().map(|node| NodeBalanceView {
            node: node.node,
            load: node.load,
            expected_load: node.expected_load,
            share: node.share,
            slow: node.slow,
        });
        let moves = status.moves.into_iter().map(|slot_move| SlotMoveView {
            slot: slot_move.slot,
            from: slot_move.from,
            to: slot_move.to,
            load: slot_move.load,
        });
        let rounds = status.rounds.into_iter().map(|round| RoundView {
            id: round.id.into(),
            at_ms: round.at_ms.into(),
            skew: round.skew,
            expected_skew: round.expected_skew,
            planned: round.planned,
            moved: round.moved,
            failure: round.failure,
            dropped_keys: round.dropped_keys.into(),
            transfers: round.transfers.into_iter().map(Into::into).collect(),
        });
        Self {
            mode: Mode::from_wire(status.mode).map_or("unknown", Mode::name),
            every_ms: status.every_ms.into(),
            by,
            excluded: status.excluded,
            state: BalanceState::of(&status.state),
            waiting_for: BalanceWait::of(&status.waiting_for),
            reason: hints::fill(&status.reason, ring),
            state_ms: status.state_ms.into(),
            skew: status.skew,
            expected_skew: status.expected_skew,
            bound: status.bound,
            nodes: nodes.collect(),
            moves: moves.collect(),
            rounds: rounds.collect(),
        }
    }

    /// Whether the balancer neither plans nor moves.
    pub(crate) fn is_off(&self) -> bool {
        self.mode == Mode::Off.name()
    }

    /// The mode and the round length, as in "on, every 1m".
    fn setting(&self) -> String {
        let every = humantime::format_duration(Duration::from_millis(self.every_ms.0));
        match self.by {
            Measure::Requests => format!("{}, every {every}", self.mode),
            by => format!("{}, by {by}, every {every}", self.mode),
        }
    }

    /// The column titles of a load and of a share.
    fn titles(&self) -> (&'static str, &'static str) {
        match self.by {
            Measure::Requests => ("LOAD/S", "SHARE/S"),
            Measure::Bytes => ("SIZE", "SHARE"),
            Measure::Keys => ("KEYS", "SHARE"),
        }
    }

    fn amount(&self, load: f64) -> String {
        match self.by {
            Measure::Keys if load < 100.0 => format!("{load:.0}"),
            Measure::Requests | Measure::Keys => rate(load),
            Measure::Bytes => render::size(load as u64),
        }
    }

    /// The balancer's line of the status screen.
    pub(super) fn sentence(&self) -> String {
        if self.is_off() {
            return self.mode.to_owned();
        }
        let mut sentence = self.setting();
        if !self.state.as_str().is_empty() {
            sentence += &format!("  {}", self.state);
        }
        if !self.reason.is_empty() {
            sentence += &format!(": {}", self.reason);
        }
        sentence
    }

    fn write_nodes(&self, out: &mut dyn Write) -> io::Result<()> {
        let (load, share) = self.titles();
        let header = ["NODE", load, share, "RATIO", "EXPECTED", "NOTE"];
        let mut table = render::columns(&header);
        for node in &self.nodes {
            let ratio = |load: f64| {
                let ratio = (node.share > 0.0).then(|| format!("{:.2}", load / node.share));
                or_dash(ratio)
            };
            let note = if node.slow { "slow: gets no slots" } else { "" };
            table.add_row([
                node.node.clone(),
                self.amount(node.load),
                self.amount(node.share),
                ratio(node.load),
                ratio(node.expected_load),
                note.to_owned(),
            ]);
        }
        render::write_table(out, &table)
    }

    fn write_moves(&self, out: &mut dyn Write) -> io::Result<()> {
        let count = self.moves.len();
        let kind = if self.mode == Mode::Suggest.name() {
            "suggested"
        } else {
            "planned"
        };
        write!(out, "{count} {kind} move(s)")?;
        if count > LISTED_MOVES {
            write!(out, "; these are the heaviest, and -o json lists all")?;
        }
        writeln!(out)?;
        let mut moves: Vec<&SlotMoveView> = self.moves.iter().collect();
        moves.sort_by(|a, b| b.load.total_cmp(&a.load));
        let mut table = render::columns(&["SLOT", "FROM", "TO", self.titles().0]);
        for one in moves.into_iter().take(LISTED_MOVES) {
            table.add_row([
                one.slot.to_string(),
                one.from.clone(),
                one.to.clone(),
                self.amount(one.load),
            ]);
        }
        render::write_table(out, &table)
    }

    fn write_rounds(&self, out: &mut dyn Write) -> io::Result<()> {
        let header = ["ROUND", "STARTED", "SKEW", "EXPECTED", "PLANNED", "MOVED"];
        let mut table = render::columns(&header);
        let older = self.rounds.len().saturating_sub(LISTED_ROUNDS);
        for round in &self.rounds[older..] {
            table.add_row([
                round.id.to_string(),
                ago(round.at_ms.0),
                format!("{:.2}", round.skew),
                format!("{:.2}", round.expected_skew),
                round.planned.to_string(),
                round.moved.to_string(),
            ]);
        }
        render::write_table(out, &table)?;
        for round in &self.rounds[older..] {
            if !round.failure.is_empty() {
                writeln!(out, "round {} failed: {}", round.id, round.failure)?;
            }
            if round.dropped_keys.0 > 0 {
                writeln!(out, "round {} lost {} key(s)", round.id, round.dropped_keys)?;
            }
        }
        Ok(())
    }
}

impl Render for BalanceView {
    fn table(&self, out: &mut dyn Write) -> io::Result<()> {
        writeln!(out, "mode    {}", self.setting())?;
        if !self.is_off() && !self.state.as_str().is_empty() {
            writeln!(out, "state   {}, for {}", self.state, span(self.state_ms.0))?;
        }
        if !self.reason.is_empty() {
            writeln!(out, "reason  {}", self.reason)?;
        }
        for sentence in &self.excluded {
            writeln!(out, "note    {sentence}")?;
        }
        let skews: Vec<String> = [
            (self.skew, "now"),
            (self.expected_skew, "expected"),
            (self.bound, "at best"),
        ]
        .into_iter()
        .filter_map(|(skew, when)| Some(format!("{:.2} {when}", skew?)))
        .collect();
        if !skews.is_empty() {
            writeln!(out, "skew    {}", skews.join(", "))?;
        }
        if !self.nodes.is_empty() {
            writeln!(out)?;
            self.write_nodes(out)?;
        }
        if !self.moves.is_empty() {
            writeln!(out)?;
            self.write_moves(out)?;
        }
        if !self.rounds.is_empty() {
            writeln!(out)?;
            self.write_rounds(out)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn suggesting() -> v1::BalanceStatus {
        let node = |name: &str, load, share| v1::NodeBalance {
            node: name.to_owned(),
            load,
            expected_load: share,
            share,
            slow: name == "n2",
        };
        let slot_move = |slot: u32| v1::SlotMove {
            slot: 1_000 + slot,
            from: "n1".to_owned(),
            to: "n3".to_owned(),
            load: slot.into(),
        };
        v1::BalanceStatus {
            mode: v1::BalanceMode::Suggest.into(),
            every_ms: 60_000,
            state: "suggesting".to_owned(),
            reason: "run `annulus ring balance RING on`".to_owned(),
            skew: Some(1.5),
            expected_skew: Some(1.04),
            bound: Some(1.0),
            nodes: vec![node("n1", 300.0, 200.0), node("n2", 5.0, 0.0)],
            moves: (0..30).map(slot_move).collect(),
            ..v1::BalanceStatus::default()
        }
    }

    /// The table form, with single spaces between the columns.
    fn text(status: v1::BalanceStatus) -> String {
        let mut out = Vec::new();
        let view = BalanceView::new("users", status);
        view.table(&mut out).expect("memory");
        let text = String::from_utf8(out).expect("text");
        text.split_whitespace().collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn a_suggestion_shows_the_skew_each_nodes_load_and_the_heaviest_moves() {
        let text = text(suggesting());
        for part in [
            "mode suggest, every 1m",
            "`annulus ring balance users on`",
            "1.50 now, 1.04 expected, 1.00 at best",
            "n1 300 200 1.50 1.00",
            "n2 5.0 0.0 - - slow",
            "30 suggested move(s); these are the heaviest",
            "LOAD/S 1029 n1 n3 29.0",
        ] {
            assert!(text.contains(part), "{part} is missing in\n{text}");
        }
        assert!(text.ends_with("1020 n1 n3 20.0"), "{text}");
    }

    #[test]
    fn balance_json_names_the_mode_and_lists_every_move() {
        let view = BalanceView::new("users", suggesting());
        let json = serde_json::to_value(view).expect("serializes");
        assert_eq!(json["mode"], "suggest");
        assert_eq!(json["every_ms"], "60000");
        assert_eq!(json["nodes"][0]["expected_load"], 200.0);
        assert_eq!(json["moves"].as_array().map(Vec::len), Some(30));
    }

    #[test]
    fn a_balancer_that_is_off_still_lists_its_latest_rounds() {
        let round = |id| v1::BalanceRound {
            id,
            planned: 9,
            moved: 7,
            ..v1::BalanceRound::default()
        };
        let text = text(v1::BalanceStatus {
            mode: v1::BalanceMode::Off.into(),
            every_ms: 2_000,
            state: "off".to_owned(),
            rounds: (1..=12).map(round).collect(),
            ..v1::BalanceStatus::default()
        });
        assert!(text.starts_with("mode off, every 2s ROUND"), "{text}");
        assert!(text.contains("MOVED 3 ") && text.ends_with("9 7"), "{text}");
    }
}
