//! Writes rows, and compares the members' records and rows with the expected ones.

use std::{
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use serde_json::json;
use tokio::time::{sleep, timeout};

use super::{
    Probe, Refusal, Replies, Reply, Request, Result,
    prepare::is_truncated,
    session::{Check, FIRST, KEYS_PER_SLOT, MOVING, RESIDENT, SECOND, TOKEN_HINT, describe},
    violation,
};
use crate::{Perform, SurveyEntry, TaskKind};

/// One key of each slot is written only when a case begins, so that later writes cannot hide a bad copy.
const CHANGING_KEYS: usize = KEYS_PER_SLOT - 1;
/// Enough for a probe program to spend more time on writes than on its start.
const ROUNDS_PER_BATCH: usize = 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum State {
    Absent,
    Staged,
    Serving,
    Fenced,
    Retained,
}

impl State {
    fn name(self) -> String {
        format!("{self:?}").to_lowercase()
    }

    fn refusal(self) -> Option<Refusal> {
        match self {
            Self::Serving => None,
            Self::Staged | Self::Fenced => Some(Refusal::Sealed),
            Self::Absent | Self::Retained => Some(Refusal::Moved),
        }
    }
}

impl<M: Perform, P: Probe> Check<'_, M, P> {
    /// Returns `None` without a probe.
    pub(super) async fn send(
        &self,
        member: usize,
        requests: &[Request],
    ) -> Result<Option<Replies>> {
        let Some(probe) = self.probe else {
            return Ok(None);
        };
        let (member, limit) = (self.member(member), self.config.timeout);
        let problem = match timeout(limit, probe.send(&member, requests)).await {
            Ok(Ok(found)) if found.replies.len() == requests.len() => return Ok(Some(found)),
            Ok(Ok(found)) => format!(
                "gave {} replies to {} requests",
                found.replies.len(),
                requests.len()
            ),
            Ok(Err(error)) => format!("failed: {error}"),
            Err(_) => format!("did not end within {limit:?}"),
        };
        violation(format!("the probe of {} {problem}", member.node))
    }

    /// Writes to the first `keys` keys of each slot. Each round deletes another one.
    fn puts(&self, slots: &[u32], keys: usize, round: usize) -> Vec<Request> {
        let put = |slot: u32, at: usize| Request::Put {
            slot,
            key: self.keys[slot as usize][at],
            value: (at != round % CHANGING_KEYS).then(|| round.to_string()),
        };
        slots
            .iter()
            .flat_map(|&slot| (0..keys).map(move |at| put(slot, at)))
            .collect()
    }

    fn acknowledge(&mut self, request: Request) {
        if let Request::Put { key, value, .. } = request {
            self.history.values.insert(key, value);
        }
    }

    pub(super) async fn write(&mut self, member: usize, slots: &[u32], keys: usize) -> Result {
        self.history.write_rounds += 1;
        let requests = self.puts(slots, keys, self.history.write_rounds);
        let found = self.send(member, &requests).await?.unwrap_or_default();
        for (request, reply) in requests.into_iter().zip(found.replies) {
            self.compare(member, &request, &reply, &Reply::default())?;
            self.acknowledge(request);
        }
        Ok(())
    }

    /// Inserts, updates and deletes a row of each moving slot.
    pub(super) async fn change_rows(&mut self, owner: usize) -> Result {
        self.write(owner, &MOVING, CHANGING_KEYS).await
    }

    /// Performs a task while its source receives writes.
    pub(super) async fn step_under_load(&mut self, source: usize, kind: TaskKind) -> Result {
        let task = self.task(kind, source);
        let is_done = AtomicBool::new(false);
        let (mut round, mut writes) = (self.history.write_rounds, Vec::new());
        let perform = async {
            let result = self.attempt(&task).await;
            is_done.store(true, Ordering::Relaxed);
            result
        };
        let load = async {
            while !is_done.load(Ordering::Relaxed) {
                let mut requests = Vec::new();
                for _ in 0..ROUNDS_PER_BATCH {
                    round += 1;
                    requests.extend(self.puts(&MOVING, CHANGING_KEYS, round));
                }
                let found = self.send(source, &requests).await?.unwrap_or_default();
                writes.extend(requests.into_iter().zip(found.replies));
                sleep(Duration::from_millis(1)).await;
            }
            Ok(())
        };
        let (loaded, result) = tokio::join!(load, perform);
        self.history.write_rounds = round;
        self.record(&task, result?)?;
        for (request, reply) in writes {
            if reply.refused.is_none() {
                self.acknowledge(request);
            } else if kind != TaskKind::Fence {
                return violation(format!(
                    "the source refused a write during {}",
                    describe(&task)
                ));
            }
        }
        loaded
    }

    /// Checks both members, given the moving slots' state on each. This raises all their tokens.
    pub(super) async fn expect(&mut self, first: State, second: State) -> Result {
        for (member, state) in [(FIRST, first), (SECOND, second)] {
            let slots = [
                (MOVING[0], state),
                (MOVING[1], state),
                (RESIDENT[member], State::Serving),
                (RESIDENT[1 - member], State::Absent),
            ];
            let task = self.survey(member);
            let entries = self.succeed(&task).await?.entries;
            for (slot, state) in slots {
                self.expect_record(member, &entries, slot, state)?;
            }
            self.expect_rows(member, &slots).await?;
        }
        Ok(())
    }

    fn expect_record(
        &self,
        member: usize,
        entries: &[SurveyEntry],
        slot: u32,
        state: State,
    ) -> Result {
        let unlisted = SurveyEntry {
            state: State::Absent.name(),
            ..SurveyEntry::default()
        };
        let found = entries
            .iter()
            .find(|entry| entry.slots.contains(&slot))
            .unwrap_or(&unlisted);
        let mut fields = vec![("state", json!(found.state), json!(state.name()))];
        if MOVING.contains(&slot) {
            if let Some(token) = self.history.activations[member] {
                fields.push(("activation", json!(found.activation), json!(token)));
            }
            if self.history.has_destination[member] {
                let other = self.member(1 - member);
                fields.push(("to_node", json!(found.to_node), json!(other.node)));
                fields.push(("to_address", json!(found.to_address), json!(other.address)));
            }
        }
        let Some((field, reported, expected)) = fields.iter().find(|(_, a, b)| a != b) else {
            return Ok(());
        };
        let mut what = format!("reports {field} {reported} for slot {slot}, expected {expected}");
        if *field == "activation" && found.activation.is_some_and(is_truncated) {
            what = format!("{what}. {TOKEN_HINT}");
        }
        self.mismatch(member, &what)
    }

    async fn expect_rows(&self, member: usize, slots: &[(u32, State)]) -> Result {
        let (mut requests, mut expected) = (Vec::new(), Vec::new());
        let (mut fewest_rows, mut most_rows) = (0, 0);
        for &(slot, state) in slots {
            let (keys, refused) = (&self.keys[slot as usize], state.refusal());
            for &key in keys {
                let value = self.history.values.get(&key).cloned().flatten();
                fewest_rows +=
                    usize::from(value.is_some() && matches!(state, State::Serving | State::Fenced));
                most_rows +=
                    usize::from(state != State::Absent && (value.is_some() || refused.is_some()));
                requests.push(Request::Get { slot, key });
                expected.push(Reply {
                    refused,
                    value: value.filter(|_| refused.is_none()),
                });
            }
            if refused.is_some() {
                requests.push(Request::Put {
                    slot,
                    key: keys[0],
                    value: None,
                });
                expected.push(Reply {
                    refused,
                    value: None,
                });
            }
        }
        let Some(Replies { replies, rows }) = self.send(member, &requests).await? else {
            return Ok(());
        };
        for ((request, reply), expected) in requests.iter().zip(&replies).zip(&expected) {
            self.compare(member, request, reply, expected)?;
        }
        if rows < fewest_rows {
            return self.mismatch(
                member,
                &format!("stores {rows} rows, expected at least {fewest_rows}"),
            );
        }
        if rows > most_rows {
            return self.mismatch(
                member,
                &format!("stores {rows} rows, expected at most {most_rows}"),
            );
        }
        Ok(())
    }

    fn compare(&self, member: usize, request: &Request, found: &Reply, expected: &Reply) -> Result {
        if found == expected {
            return Ok(());
        }
        let (request, found, expected) = (json!(request), json!(found), json!(expected));
        self.mismatch(
            member,
            &format!("answers {request} with {found}, expected {expected}"),
        )
    }

    fn mismatch(&self, member: usize, what: &str) -> Result {
        let node = self.member(member).node;
        violation(format!("after {}, {node} {what}", self.history.last_task))
    }
}
