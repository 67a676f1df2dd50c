//! The outcomes of recent requests, kept to answer retries.

use std::{collections::BTreeMap, sync::OnceLock};

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::queue::Queue;
use crate::model::{Outcome, RequestDigest, RequestId};

/// The ring time at which a request was applied, its ID, its outcome and, from feature level 8, its digest.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Answer(
    pub(crate) u64,
    pub(crate) RequestId,
    pub(crate) Outcome,
    #[serde(default, skip_serializing_if = "Option::is_none")] pub(crate) Option<RequestDigest>,
);

/// A cache of outcomes by request ID that evicts the oldest first; see [`crate::MAX_ANSWERS`].
///
/// It is serialized compactly as `[[ring time, id, outcome, digest], ..]`, oldest first, because it is most of a
/// small cluster's state.
#[derive(Debug, Default)]
pub struct Answers {
    queue: Queue<Answer>,
    /// Each request's position in the queue, plus `evicted`. A copy builds it at its first lookup, because
    /// most copies are only hashed or serialized.
    index: OnceLock<BTreeMap<RequestId, u64>>,
    evicted: u64,
}

impl Answers {
    /// The number of outcomes.
    #[must_use]
    pub fn len(&self) -> usize {
        self.queue.len()
    }

    /// Whether there are no outcomes.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.queue.is_empty()
    }

    fn index(&self) -> &BTreeMap<RequestId, u64> {
        self.index.get_or_init(|| {
            let ids = self.queue.iter().map(|Answer(_, id, ..)| *id);
            ids.zip(self.evicted..).collect()
        })
    }

    pub(crate) fn get(&self, id: RequestId) -> Option<&Answer> {
        let position = *self.index().get(&id)? - self.evicted;
        self.queue.get(position as usize)
    }

    /// The answers, oldest first.
    pub(crate) fn queue(&self) -> &Queue<Answer> {
        &self.queue
    }

    /// Adds the answer to a request that has none.
    pub(crate) fn push(&mut self, answer: Answer) {
        if let Some(index) = self.index.get_mut() {
            index.insert(answer.1, self.evicted + self.queue.len() as u64);
        }
        self.queue.push(answer);
    }

    /// Evicts the oldest answer, if there is one.
    pub(crate) fn evict(&mut self) {
        let Some(&Answer(_, id, ..)) = self.queue.get(0) else {
            return;
        };
        if let Some(index) = self.index.get_mut() {
            index.remove(&id);
        }
        self.queue.remove_oldest();
        self.evicted += 1;
    }

    fn unindexed(queue: Queue<Answer>) -> Self {
        Self {
            queue,
            ..Self::default()
        }
    }
}

impl Clone for Answers {
    fn clone(&self) -> Self {
        Self::unindexed(self.queue.clone())
    }
}

impl PartialEq for Answers {
    fn eq(&self, other: &Self) -> bool {
        self.queue == other.queue
    }
}

impl Eq for Answers {}

impl Serialize for Answers {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        self.queue.serialize(to)
    }
}

impl<'de> Deserialize<'de> for Answers {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        let answers = Self::unindexed(Queue::deserialize(from)?);
        // Build the index now, so that the next entry does not wait for it.
        answers.index();
        Ok(answers)
    }
}

#[cfg(test)]
mod tests {
    use annulus_ring::Epoch;

    use super::*;
    use crate::model::{ANSWER_AGE_MS, Applied, MAX_ANSWERS, State};

    fn outcome(id: u64) -> Outcome {
        Outcome::Applied(Applied {
            epoch: Epoch(id),
            ..Applied::default()
        })
    }

    fn remember(state: &mut State, id: u64) {
        state.remember(RequestId(id.into()), outcome(id), None);
    }

    #[test]
    #[ignore = "slow"]
    fn a_state_and_its_copy_answer_exactly_the_requests_within_the_limits() {
        let (mut state, limit) = (State::new(), MAX_ANSWERS as u64);
        assert_eq!(state.answer(RequestId(0)), None);
        (0..limit + 300).for_each(|id| remember(&mut state, id));
        for mut state in [state.clone(), state] {
            remember(&mut state, limit + 300);
            for id in [0, 300, 301, 5_000, limit + 300, limit + 301] {
                let expected = (301..=limit + 300).contains(&id).then(|| outcome(id));
                assert_eq!(state.answer(RequestId(id.into())), expected.as_ref());
            }
            state.ring_time_ms += ANSWER_AGE_MS + 1;
            remember(&mut state, 7);
            assert_eq!(state.answers.len(), 1);
            assert_eq!(state.answer(RequestId(7)), Some(&outcome(7)));
            assert_eq!(state.answer(RequestId(5_000)), None);
        }
    }
}
