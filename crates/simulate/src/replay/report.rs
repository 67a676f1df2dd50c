//! The result of a replay, and its text form.

use std::path::Path;

use serde::Serialize;

use crate::{
    InputError,
    table::{Report, Table},
    text::grouped,
};

/// Above this bound, the report names a hot slot as the limit.
const HOT_SLOT_BOUND: f64 = 1.1;

/// The result of `annulus simulate balance`.
///
/// A skew is the highest ratio of a node's requests to its weighted share.
#[derive(Clone, Debug, Serialize)]
pub struct Replay {
    /// The replay's parameters.
    pub run: Run,
    /// One entry per plan.
    pub rounds: Vec<Round>,
    /// The means over the second half of the rounds.
    pub settled: Summary,
}

/// The parameters of a replay.
#[derive(Clone, Debug, Serialize)]
pub struct Run {
    /// A description of the requests.
    pub workload: String,
    /// The node count.
    pub nodes: usize,
    /// The slot count.
    pub slots: usize,
    /// The replication factor.
    pub rf: u8,
    /// Whether the ring is exclusive, so that each move copies a slot.
    pub exclusive: bool,
    /// The length of a round.
    pub every_ms: u64,
    /// The request rate, including the requests for cached keys.
    pub requests_per_second: f64,
    /// The number of hottest keys whose requests never reach the ring.
    pub cached_keys: u64,
    /// Whether the requests follow a file's order. Otherwise they are drawn by popularity.
    pub in_file_order: bool,
}

/// One plan, and the skews in the round that follows it.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Round {
    /// The plan's number, from 1.
    pub round: u64,
    /// The slots that the plan moved.
    pub moves: usize,
    /// Whether the request rate was too low for the plan to follow the load.
    pub idle: bool,
    /// The skew without the balancer.
    pub by_count: f64,
    /// The skew with the balancer.
    pub balanced: f64,
    /// The skew that the busiest slot alone causes, or 1.
    pub bound: f64,
}

/// The means of the fields of [`Round`] over several rounds.
#[derive(Clone, Debug, Serialize)]
pub struct Summary {
    /// The first of the rounds.
    pub from_round: u64,
    /// The slots moved per round.
    pub moves: f64,
    /// The skew without the balancer.
    pub by_count: f64,
    /// The skew with the balancer.
    pub balanced: f64,
    /// The skew that the busiest slot alone causes, or 1.
    pub bound: f64,
}

impl Replay {
    pub(super) fn new(run: Run, rounds: Vec<Round>) -> Self {
        let later = &rounds[rounds.len() / 2..];
        let mean = |value: fn(&Round) -> f64| {
            later.iter().map(value).sum::<f64>() / later.len().max(1) as f64
        };
        let settled = Summary {
            from_round: later.first().map_or(1, |round| round.round),
            moves: mean(|round| round.moves as f64),
            by_count: mean(|round| round.by_count),
            balanced: mean(|round| round.balanced),
            bound: mean(|round| round.bound),
        };
        Self {
            run,
            rounds,
            settled,
        }
    }

    fn parameters(&self) -> Table {
        let run = &self.run;
        let mut table = Table::new(format!("Load balancing: {}", run.workload), &[]);
        table.note(format!(
            "{} nodes, {} slots, {}",
            grouped(run.nodes as u64),
            grouped(run.slots as u64),
            if run.exclusive {
                "exclusive: each move copies a slot".to_owned()
            } else {
                format!("rf {}: a move copies nothing", run.rf)
            }
        ));
        table.note(format!(
            "{} requests per second, {}, in rounds of {} s",
            grouped(run.requests_per_second.round() as u64),
            if run.in_file_order {
                "in the file's order"
            } else {
                "drawn by popularity"
            },
            run.every_ms as f64 / 1000.0
        ));
        if run.in_file_order {
            table.note(
                "The file repeats a key, so it is read as a request log, not as totals per key",
            );
        }
        match run.cached_keys {
            0 => {}
            1 => table.note("Clients cache the hottest key"),
            keys => table.note(format!("Clients cache the {} hottest keys", grouped(keys))),
        }
        table
    }
}

impl Report for Replay {
    fn tables(&self) -> Vec<Table> {
        let mut table = Table::new(
            "Requests, max/mean by weight, in the round after each plan",
            &["round", "moves", "by count", "balanced", "bound"],
        );
        for round in &self.rounds {
            let skews =
                [round.by_count, round.balanced, round.bound].map(|skew| format!("{skew:.3}"));
            table.row(
                [round.round.to_string(), grouped(round.moves as u64)]
                    .into_iter()
                    .chain(skews),
            );
        }
        let settled = &self.settled;
        table.note(format!(
            "Mean from round {}: {:.2} by count, {:.2} balanced, bound {:.2}, {:.1} moves per round.",
            settled.from_round, settled.by_count, settled.balanced, settled.bound, settled.moves
        ));
        if settled.bound > HOT_SLOT_BOUND {
            table.note(
                "One slot exceeds a node's share, which no placement helps. If one key is the cause, \
                 cache it in the clients (try --cached-keys), read it from replicas or split it.",
            );
        }
        let idle = self.rounds.iter().filter(|round| round.idle).count();
        if idle > 0 {
            table.note(format!(
                "The ring was idle in {idle} of {} rounds: under 10 requests per second per node. {}",
                self.rounds.len(),
                if self.run.in_file_order {
                    "Shorten --every or lower --rounds."
                } else {
                    "Raise --rate."
                }
            ));
        }
        vec![self.parameters(), table]
    }

    fn charts(&self, _: &Path) -> Result<Vec<String>, InputError> {
        Ok(Vec::new())
    }
}
