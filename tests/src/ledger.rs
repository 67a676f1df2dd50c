//! Records the load generator's reads and writes for the history checker.
//!
//! Each key has one writer, which issues writes 1, 2, 3, ... one at a time. A value contains its write's
//! number, so any reader can tell which write it came from.
//!
//! A key is retired after a write with an unknown outcome. That write could still take effect later, and
//! would then hide the newest acknowledged write from a check of the replicas.

use annulus_kv::{Error, Found, Written};
use annulus_ring::{Epoch, Position, Slot};

use crate::judge::{Act, Answer, Moment, Observation, Operation, Outcome, Recorder, Span, Value};

/// An acknowledged write.
#[derive(Clone, Debug)]
pub struct Ack {
    /// The key that was written.
    pub key: Vec<u8>,
    /// The key's slot.
    pub slot: Slot,
    /// Whether the write was a delete.
    pub delete: bool,
    /// The position that the owner assigned to the write.
    pub version: Position,
    /// The owner's epoch when it accepted the write.
    pub epoch: Epoch,
}

/// A key and the state of its writes.
#[derive(Clone, Debug)]
pub struct Key {
    /// The key's bytes.
    pub bytes: Vec<u8>,
    /// The key's slot when it was created.
    pub slot: Slot,
    /// The number of the last put issued.
    issued: u64,
    /// The last acknowledged write.
    settled: Option<Act>,
    /// Set once a write has had an unknown outcome.
    is_retired: bool,
}

impl Key {
    /// Creates a key that has never been written.
    #[must_use]
    pub fn new(bytes: Vec<u8>, slot: Slot) -> Self {
        Self {
            bytes,
            slot,
            issued: 0,
            settled: None,
            is_retired: false,
        }
    }

    /// Whether the key must not be written again, because a write had an unknown outcome.
    #[must_use]
    pub fn is_retired(&self) -> bool {
        self.is_retired
    }

    /// Whether the last acknowledged write was a delete.
    #[must_use]
    pub fn is_deleted(&self) -> bool {
        self.settled == Some(Act::Delete)
    }

    /// Returns the next put, as an operation to record and the bytes to write.
    pub fn next_put(&mut self, value_bytes: usize) -> (Act, Vec<u8>) {
        self.issued += 1;
        let value = value(self.issued, value_bytes);
        (Act::Put(value_of(&value)), value)
    }
}

/// Records clients' reads and writes in a history.
#[derive(Clone, Debug, Default)]
pub struct Ledger {
    /// The history that receives the operations.
    pub seen: Recorder,
}

impl Ledger {
    /// Records a write's outcome. `begin` was taken before the request was sent. `slot` must be `None` if
    /// a conversion may have renumbered the slots.
    pub fn wrote(
        &self,
        key: &mut Key,
        slot: Option<Slot>,
        act: Act,
        begin: Moment,
        outcome: Outcome<Answer>,
    ) {
        match &outcome {
            Outcome::Ok(_) => key.settled = Some(act),
            Outcome::Refused(_) => {}
            Outcome::Unknown => key.is_retired = true,
        }
        self.note(key, slot, act, begin, outcome);
    }

    /// Records the result of a linearizable read.
    pub fn found(&self, key: &Key, begin: Moment, answer: Answer) {
        self.note(key, None, Act::Get, begin, Outcome::Ok(answer));
    }

    fn note(
        &self,
        key: &Key,
        slot: Option<Slot>,
        act: Act,
        begin: Moment,
        outcome: Outcome<Answer>,
    ) {
        let end = self.seen.now();
        self.seen.note(Observation::Operation(Operation {
            client: 0,
            key: String::from_utf8_lossy(&key.bytes).into_owned(),
            slot,
            act,
            span: Span { begin, end },
            outcome,
        }));
    }
}

/// Converts the result of a key-value write into an outcome for the history.
#[must_use]
pub fn outcome(written: &Result<Written, Error>) -> Outcome<Answer> {
    match written {
        Ok(written) => Outcome::Ok(Answer {
            value: None,
            version: Some(written.version),
            epoch: written.epoch,
        }),
        Err(error) if error.is_unknown() => Outcome::Unknown,
        Err(error) => Outcome::Refused(error.to_string()),
    }
}

/// Converts the result of a key-value read into a response for the history.
#[must_use]
pub fn answer(found: &Found) -> Answer {
    Answer {
        value: found.value.as_deref().map(value_of),
        version: found.version,
        epoch: found.epoch,
    }
}

const NUMBER_BYTES: usize = 8;

fn value(number: u64, bytes: usize) -> Vec<u8> {
    let mut value = number.to_be_bytes().to_vec();
    value.resize(bytes.max(NUMBER_BYTES), number as u8);
    value
}

/// Returns the write number that a value contains. Corrupt bytes yield a hash, which matches no write.
#[must_use]
pub fn value_of(value: &[u8]) -> Value {
    let number = value.split_at_checked(NUMBER_BYTES);
    let number = number.and_then(|(number, padding)| {
        let number = u64::from_be_bytes(number.try_into().ok()?);
        let is_whole = padding.iter().all(|byte| *byte == number as u8);
        is_whole.then_some(Value(number))
    });
    number.unwrap_or_else(|| Value::of(value))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_test_value_identifies_the_write_that_produced_it_unless_it_is_corrupted() {
        let mut key = Key::new(b"k".to_vec(), Slot(0));
        let _ = key.next_put(16);
        let (act, mut value) = key.next_put(16);
        assert_eq!(act, Act::Put(Value(2)));
        assert_eq!(value_of(&value), Value(2));
        *value.last_mut().unwrap() ^= 1;
        assert!(value_of(&value).0 > 1_000, "{value:?}");
        assert!(value_of(b"short").0 > 1_000);
    }
}
