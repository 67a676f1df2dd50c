//! The bounded audit trail.
//!
//! The proposer writes all text, so servers of different versions store the same records.

use annulus_ring::{Epoch, Generation, RingName};
use serde::{Deserialize, Serialize};

use super::queue::Queue;
use crate::model::{ChangeId, HashCache, PlanId, RequestDigest, RequestId, State};

/// How many records of ring changes are kept.
pub const MAX_RING_RECORDS: usize = 5_000;
/// How many records of server changes, backups and access changes are kept.
pub(crate) const MAX_CLUSTER_RECORDS: usize = 1_000;
/// How many records of rejected requests are kept.
pub const MAX_REJECTED_RECORDS: usize = 1_000;
/// How many records of the load balancer's rounds are kept.
pub(crate) const MAX_BALANCE_RECORDS: usize = 1_000;
/// How many records of external rings' switches and deletions are kept.
pub(crate) const MAX_MOVE_RECORDS: usize = 5_000;
/// The name of the action that gives a move's slots to their new replicas.
pub const SWITCH_SLOTS: &str = "switch_slots";
/// The name of the action that removes the copy that a move has left behind.
pub const DELETE_COPY: &str = "delete_copy";
/// The name of the action that starts a round of the load balancer.
pub const AUTO_BALANCE: &str = "auto_balance";
/// The actor of an action that has no caller.
pub const SYSTEM: &str = "system";

/// A request, with its caller and reason.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Action {
    /// The caller's identity.
    pub actor: String,
    /// The operation, such as `drain_node`.
    pub name: String,
    /// The affected ring; `None` for an action on the cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ring: Option<RingName>,
    /// The arguments, for display.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub details: String,
    /// The caller's reason; may be empty.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub reason: String,
    /// The caller's request ID, which its retries share.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub request_id: Option<RequestId>,
    /// What the caller asked under that ID. It is kept with the request's answer, and never in the trail.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub request_digest: Option<RequestDigest>,
}

impl Action {
    /// The action as the trail stores it.
    #[must_use]
    pub fn recorded(self) -> Self {
        Self {
            request_digest: None,
            ..self
        }
    }
}

/// The result of an action.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Verdict {
    /// An action of several steps began. A later record has its result.
    Started,
    /// The action took effect, or its change was queued.
    Applied {
        /// The change that it created.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        change: Option<ChangeId>,
        /// The plan that it stored or committed.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        plan: Option<PlanId>,
    },
    /// The action was rejected.
    Rejected {
        /// The stable reason name.
        name: String,
        /// The error message.
        message: String,
    },
}

impl Verdict {
    /// Applied, without a change or plan.
    pub const DONE: Self = Self::Applied {
        change: None,
        plan: None,
    };

    /// `started`, `applied` or `rejected`.
    #[must_use]
    pub fn as_str(&self) -> &'static str {
        match self {
            Self::Started => "started",
            Self::Applied { .. } => "applied",
            Self::Rejected { .. } => "rejected",
        }
    }
}

/// One entry of the trail.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    /// The record's number. Numbers are consecutive, from 1.
    pub id: u64,
    /// Unix time in ms, by the leader's clock. Only `id` orders the records.
    pub wall_ms: u64,
    /// The request.
    pub action: Action,
    /// Its result.
    pub verdict: Verdict,
    /// The ring's generation and epoch after the action, if the ring exists then.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub epoch: Option<(Generation, Epoch)>,
}

/// The newest records. Each class has its own bound, so that rejected requests, the balancer and movers cannot
/// evict changes, and ring changes cannot evict access changes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Trail {
    last_id: u64,
    rings: Queue<Record>,
    cluster: Queue<Record>,
    rejected: Queue<Record>,
    #[serde(default, skip_serializing_if = "Queue::is_empty")]
    balancer: Queue<Record>,
    #[serde(default, skip_serializing_if = "Queue::is_empty")]
    moves: Queue<Record>,
}

impl Trail {
    /// Whether nothing was ever recorded.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.last_id == 0
    }

    /// All kept records, oldest first, in O(records).
    #[must_use]
    pub fn records(&self) -> Vec<&Record> {
        let mut records: Vec<_> = self.newest_first().collect();
        records.reverse();
        records
    }

    /// All kept records, newest first, in O(1) for each one that is read.
    pub fn newest_first(&self) -> impl Iterator<Item = &Record> {
        let classes = [
            &self.rings,
            &self.cluster,
            &self.rejected,
            &self.balancer,
            &self.moves,
        ];
        let mut classes = classes.map(|class| class.iter().rev().peekable());
        std::iter::from_fn(move || {
            let heads = classes
                .iter_mut()
                .filter_map(|class| Some((class.peek()?.id, class)));
            let (_, newest) = heads.max_by_key(|(id, _)| *id)?;
            newest.next()
        })
    }

    /// The last ID and the hash of each class.
    pub(crate) fn hashes(
        &self,
        cache: HashCache,
        hash_record: impl Fn(&Record) -> u128,
    ) -> (u64, Vec<u128>) {
        let Self {
            last_id,
            rings,
            cluster,
            rejected,
            balancer,
            moves,
        } = self;
        // The hashes of feature levels below 5 have no class of moves.
        let moves = (!moves.is_empty()).then_some(moves);
        let classes = [rings, cluster, rejected, balancer]
            .into_iter()
            .chain(moves);
        (
            *last_id,
            classes
                .map(|class| class.hash(cache, &hash_record))
                .collect(),
        )
    }

    /// Whether an earlier attempt of this request was rejected for the same reason.
    fn repeats(&self, action: &Action, verdict: &Verdict) -> bool {
        let (Some(_), Verdict::Rejected { name, .. }) = (action.request_id, verdict) else {
            return false;
        };
        self.rejected.iter().any(|record| {
            record.action == *action
                && matches!(&record.verdict, Verdict::Rejected { name: known, .. } if known == name)
        })
    }
}

impl State {
    /// Appends to the audit trail.
    pub(crate) fn record(&mut self, wall_ms: u64, action: Action, verdict: Verdict) {
        let action: Action = action.recorded();
        if self.audit.repeats(&action, &verdict) {
            return;
        }
        let ring = action.ring.as_ref().and_then(|name| self.rings.get(name));
        let trail = &mut self.audit;
        let (class, limit) = match (&verdict, &action.ring) {
            (Verdict::Rejected { .. }, _) => (&mut trail.rejected, MAX_REJECTED_RECORDS),
            _ if action.name == AUTO_BALANCE => (&mut trail.balancer, MAX_BALANCE_RECORDS),
            _ if action.name == SWITCH_SLOTS || action.name == DELETE_COPY => {
                (&mut trail.moves, MAX_MOVE_RECORDS)
            }
            (_, Some(_)) => (&mut trail.rings, MAX_RING_RECORDS),
            (_, None) => (&mut trail.cluster, MAX_CLUSTER_RECORDS),
        };
        if class.len() >= limit {
            class.remove_oldest();
        }
        trail.last_id += 1;
        class.push(Record {
            id: trail.last_id,
            wall_ms,
            action,
            verdict,
            epoch: ring.map(|ring| (ring.generation, ring.epoch)),
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn records_of_moves_do_not_evict_those_of_operators() {
        let mut state = State::new();
        let moves = [SWITCH_SLOTS, DELETE_COPY].repeat(MAX_RING_RECORDS);
        for name in ["join_node"].into_iter().chain(moves) {
            let action = Action {
                name: name.to_owned(),
                ring: RingName::new("r").ok(),
                ..Action::default()
            };
            state.record(0, action, Verdict::DONE);
        }
        let records = state.audit.records();
        assert_eq!(records[0].action.name, "join_node");
        assert_eq!(records.len(), 1 + MAX_MOVE_RECORDS);
    }

    #[test]
    fn records_of_all_classes_are_read_in_the_order_of_their_ids() {
        let mut state = State::new();
        for name in ["a", AUTO_BALANCE, AUTO_BALANCE, "r", "a", "r", AUTO_BALANCE] {
            let action = Action {
                name: name.to_owned(),
                ring: RingName::new(name).ok().filter(|_| name == "r"),
                ..Action::default()
            };
            state.record(0, action, Verdict::DONE);
        }
        let ids: Vec<_> = state.audit.newest_first().map(|record| record.id).collect();
        assert_eq!(ids, [7, 6, 5, 4, 3, 2, 1]);
        assert_eq!(state.audit.records()[0].id, 1);
    }
}
