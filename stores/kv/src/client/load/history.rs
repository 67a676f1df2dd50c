//! The consistency checker: tracks each key's possible values and checks reads against them. No I/O.

use annulus_ring::Position;
use bytes::Bytes;
use tokio::time::Instant;

use super::MIN_VALUE_BYTES;
use crate::client::Found;

/// Generates values that identify the write that stored them.
#[derive(Clone, Debug)]
pub(super) struct Values {
    /// A random ID that distinguishes this run's values from those of other runs.
    run: u64,
    bytes: usize,
}

impl Values {
    pub fn new(bytes: usize) -> Self {
        Self {
            run: fastrand::u64(..),
            bytes,
        }
    }

    /// The value of a key's n-th write.
    pub fn make(&self, index: usize, write: u64) -> Bytes {
        let mut value = format!("{:016x}-{index}-{write}-", self.run).into_bytes();
        value.resize(self.bytes.max(value.len()), b'x');
        value.into()
    }

    /// Whether some run, with any value size, has made `value`.
    pub fn is_synthetic(value: &[u8]) -> bool {
        let parts: Vec<&[u8]> = value.splitn(4, |byte| *byte == b'-').collect();
        let [run, index, write, padding] = parts[..] else {
            return false;
        };
        let is_number = |part: &[u8]| !part.is_empty() && part.iter().all(u8::is_ascii_digit);
        value.len() >= MIN_VALUE_BYTES
            && run.len() == 16
            && run.iter().all(u8::is_ascii_hexdigit)
            && is_number(index)
            && is_number(write)
            && padding.iter().all(|byte| *byte == b'x')
    }

    /// The number of the write that stored `value`, if this run wrote it to this key.
    fn parse(&self, index: usize, value: &[u8]) -> Option<u64> {
        let text = std::str::from_utf8(value).ok()?;
        let mut parts = text.splitn(4, '-');
        let run = u64::from_str_radix(parts.next()?, 16).ok()?;
        let of: usize = parts.next()?.parse().ok()?;
        let write: u64 = parts.next()?.parse().ok()?;
        // Compare every byte, including the padding.
        (run == self.run && of == index && *value == *self.make(index, write)).then_some(write)
    }
}

/// A possible state of a key.
#[derive(Clone, Debug, PartialEq, Eq)]
enum State {
    /// The key was never written, or was deleted.
    Absent,
    /// The n-th write of this run.
    Write(u64),
    /// A value that this run did not write to the key.
    Foreign(Bytes),
    /// Whatever the key held before this run. The first read replaces it.
    Unread,
}

/// The result of a consistency check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Right,
    /// A read missed an acknowledged write.
    Lost(String),
    /// A deleted key has a value again.
    Resurrected(String),
    /// Any other consistency violation.
    Wrong(String),
}

/// One key's history.
#[derive(Debug)]
pub(super) struct History {
    pub key: Bytes,
    /// The key's index in the load's list of keys.
    pub index: usize,
    /// The key's last certain state, followed by later writes with an unknown outcome. If empty, any
    /// state is valid.
    possible: Vec<State>,
    /// Whether the first of `possible` was acknowledged (and not only observed).
    acknowledged: bool,
    /// Whether a put or delete of this run may have taken effect.
    pub is_written: bool,
    /// The number of puts started.
    writes: u64,
    /// The newest version that was acknowledged or read.
    version: Position,
    /// The key is not used until this time, because a write with an unknown outcome may be in flight.
    pub blocked_until: Option<Instant>,
}

impl History {
    pub fn new(key: Bytes, index: usize) -> Self {
        Self {
            key,
            index,
            possible: Vec::new(),
            acknowledged: false,
            is_written: false,
            writes: 0,
            version: Position::default(),
            blocked_until: None,
        }
    }

    /// Returns the number of the next put.
    pub fn begin_put(&mut self) -> u64 {
        self.writes += 1;
        self.writes
    }

    /// Records an acknowledged put, or a delete if `write` is `None`, and checks that the version rose.
    pub fn acknowledged(&mut self, write: Option<u64>, version: Position) -> Verdict {
        self.is_written = true;
        self.possible.clear();
        self.possible
            .push(write.map_or(State::Absent, State::Write));
        self.acknowledged = true;
        let before = std::mem::replace(&mut self.version, version);
        if version <= before {
            return Verdict::Wrong(format!(
                "key {}: a write got version {version}, expected one above {before}",
                self.key.escape_ascii()
            ));
        }
        Verdict::Right
    }

    /// Records a put, or a delete if `write` is `None`, with an unknown outcome. The key must not be used
    /// before `blocked_until`, by when the write has either got a position or never will.
    pub fn unknown(&mut self, write: Option<u64>, blocked_until: Instant) {
        self.is_written = true;
        self.blocked_until = Some(blocked_until);
        if self.possible.is_empty() {
            self.possible.push(State::Unread);
        }
        self.possible
            .push(write.map_or(State::Absent, State::Write));
    }

    /// Checks the result of a linearizable read, and narrows the key's possible states.
    pub fn check_read(&mut self, values: &Values, found: &Found) -> Verdict {
        let state = match &found.value {
            None => State::Absent,
            Some(value) => match values.parse(self.index, value) {
                Some(write) => State::Write(write),
                None => State::Foreign(value.clone()),
            },
        };
        if let Some(first @ State::Unread) = self.possible.first_mut() {
            *first = state.clone();
        }
        let verdict = self.verdict(&state, found);
        let at = self.possible.iter().position(|possible| *possible == state);
        match at {
            // The state that was read rules out earlier ones. Later writes may still take effect.
            Some(0) => {}
            Some(at) => {
                self.possible.drain(..at);
                self.acknowledged = false;
            }
            None => {
                // Adopt the unexpected state, so that the violation is counted only once.
                self.possible = vec![state];
                self.acknowledged = false;
            }
        }
        if let Some(version) = found.version {
            self.version = self.version.max(version);
        }
        verdict
    }

    fn verdict(&self, state: &State, found: &Found) -> Verdict {
        if self.possible.is_empty() || self.possible.contains(state) {
            return Verdict::Right;
        }
        let key = self.key.escape_ascii();
        let version = found
            .version
            .map_or("none".to_owned(), |version| version.to_string());
        let text = format!(
            "key {key}: expected {:?} (version {}), found {state:?} (version {version}) at epoch {}",
            self.possible, self.version, found.epoch
        );
        match (&self.possible[0], state) {
            _ if !self.acknowledged => Verdict::Wrong(text),
            (State::Absent, _) => Verdict::Resurrected(text),
            (State::Write(_) | State::Foreign(_), State::Absent) => Verdict::Lost(text),
            (State::Write(expected), State::Write(found)) if found < expected => {
                Verdict::Lost(text)
            }
            (State::Write(_), State::Foreign(_)) => Verdict::Lost(text),
            (State::Write(_) | State::Foreign(_), State::Write(_) | State::Foreign(_))
            | (State::Unread, _)
            | (_, State::Unread) => Verdict::Wrong(text),
        }
    }
}

#[cfg(test)]
mod tests {
    use annulus_ring::Epoch;

    use super::*;

    #[test]
    fn only_the_values_of_a_load_are_synthetic() {
        let made = Values::new(MIN_VALUE_BYTES).make(12, 3);
        assert!(Values::is_synthetic(&made));
        let longer = [&made[..], b"y"].concat();
        let uuid = b"0a1b2c3d-1111-2222-3333-444455556666-with-a-long-suffix";
        for real in [&b""[..], b"real", &made[..22], &longer, uuid] {
            assert!(!Values::is_synthetic(real), "{}", real.escape_ascii());
        }
    }

    struct Case {
        values: Values,
        history: History,
        seq: u64,
    }

    impl Case {
        fn new() -> Self {
            let history = History::new(Bytes::from_static(b"k"), 3);
            Self {
                values: Values::new(64),
                history,
                seq: 0,
            }
        }

        fn put(&mut self) -> u64 {
            let write = self.history.begin_put();
            self.seq += 1;
            let version = Position::new(Epoch(1), self.seq);
            assert_eq!(
                self.history.acknowledged(Some(write), version),
                Verdict::Right
            );
            write
        }

        fn delete(&mut self) {
            self.seq += 1;
            let version = Position::new(Epoch(1), self.seq);
            assert_eq!(self.history.acknowledged(None, version), Verdict::Right);
        }

        fn unknown_put(&mut self) -> u64 {
            let write = self.history.begin_put();
            self.history.unknown(Some(write), Instant::now());
            write
        }

        fn find(&mut self, write: Option<u64>) -> Verdict {
            let value = write.map(|write| self.values.make(3, write));
            self.find_value(value)
        }

        fn find_value(&mut self, value: Option<Bytes>) -> Verdict {
            let found = Found {
                value,
                version: None,
                watermark: None,
                epoch: Epoch(1),
            };
            self.history.check_read(&self.values, &found)
        }
    }

    #[test]
    fn the_last_acknowledged_write_must_be_found() {
        let mut case = Case::new();
        let first = case.put();
        let second = case.put();
        assert_eq!(case.find(Some(second)), Verdict::Right);
        assert!(matches!(case.find(Some(first)), Verdict::Lost(_)));
        assert_eq!(case.find(Some(first)), Verdict::Right, "counted once");
        case.put();
        assert!(matches!(case.find(None), Verdict::Lost(_)));
    }

    #[test]
    fn a_deleted_key_must_not_come_back() {
        let mut case = Case::new();
        let write = case.put();
        case.delete();
        assert_eq!(case.find(None), Verdict::Right);
        assert!(matches!(case.find(Some(write)), Verdict::Resurrected(_)));
    }

    #[test]
    fn a_write_with_an_unknown_outcome_may_be_missed_until_it_is_read_or_overwritten() {
        let mut case = Case::new();
        let sure = case.put();
        let maybe = case.unknown_put();
        assert_eq!(case.find(Some(sure)), Verdict::Right, "not yet");
        assert_eq!(case.find(Some(maybe)), Verdict::Right, "now");
        assert!(
            matches!(case.find(Some(sure)), Verdict::Wrong(_)),
            "and no way back"
        );

        let mut case = Case::new();
        case.put();
        let maybe = case.unknown_put();
        let replaced_by = case.put();
        assert!(matches!(case.find(Some(maybe)), Verdict::Lost(_)));
        case.find(Some(replaced_by));
    }

    #[test]
    fn a_delete_with_an_unknown_outcome_may_take_effect() {
        let mut case = Case::new();
        let sure = case.put();
        case.history.unknown(None, Instant::now());
        assert_eq!(case.find(Some(sure)), Verdict::Right);
        assert_eq!(case.find(None), Verdict::Right);
        assert!(matches!(case.find(Some(sure)), Verdict::Wrong(_)));
    }

    #[test]
    fn any_value_is_accepted_on_the_first_read_of_a_key() {
        let mut case = Case::new();
        case.unknown_put();
        assert_eq!(
            case.find_value(Some(Bytes::from_static(b"of another run"))),
            Verdict::Right
        );
        assert!(matches!(case.find(None), Verdict::Wrong(_)));
    }

    #[test]
    fn an_unknown_write_to_a_key_that_was_not_preloaded_may_appear_after_a_miss() {
        let mut case = Case::new();
        let maybe = case.unknown_put();
        assert_eq!(case.find(None), Verdict::Right);
        assert_eq!(case.find(Some(maybe)), Verdict::Right);
        assert!(matches!(case.find(None), Verdict::Wrong(_)));
    }

    #[test]
    fn a_value_with_one_corrupt_byte_counts_as_a_lost_write() {
        let mut case = Case::new();
        let write = case.put();
        let mut value = case.values.make(3, write).to_vec();
        *value.last_mut().unwrap() = b'y';
        assert!(matches!(
            case.find_value(Some(value.into())),
            Verdict::Lost(_)
        ));
    }

    #[test]
    fn a_write_whose_version_does_not_increase_is_a_violation() {
        let mut case = Case::new();
        case.put();
        let again = case.history.acknowledged(None, Position::new(Epoch(1), 1));
        assert!(matches!(again, Verdict::Wrong(_)));
    }
}
