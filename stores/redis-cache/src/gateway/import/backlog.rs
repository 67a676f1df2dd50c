//! The names that wait for a copy. It hands out each name to one copier at a time, so that an older value
//! cannot overtake a newer one.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap, HashSet, VecDeque},
    rc::Rc,
    time::{Duration, Instant},
};

use super::Progress;
use crate::{gateway::resp, server::RESERVED_PREFIX};

/// What a name costs besides its bytes.
const NAME_BYTES: usize = 128;
const FIRST_RETRY_DELAY: Duration = Duration::from_millis(100);
/// The longest delay of a retry, before and after [`Backlog::hurry`].
const MAX_RETRY_DELAY: (Duration, Duration) = (Duration::from_secs(30), Duration::from_millis(500));
/// After this many failures a name is copied alone, because it may be what breaks the connection.
const FAILURES_IN_BATCHES: u32 = 2;
const SHOWN_FAILURES: usize = 10;

pub(super) type Name = Rc<[u8]>;

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    Waiting,
    InFlight,
    /// In flight, with a value that may be outdated.
    Changed,
}

#[derive(Default)]
pub(super) struct Backlog {
    states: HashMap<Name, State>,
    bytes: usize,
    /// A waiting name is in one of these two.
    ready: VecDeque<Name>,
    delayed: BTreeSet<(Instant, Name)>,
    /// The number of failures in a row, and the last error.
    failures: BTreeMap<Name, (u32, Rc<str>)>,
    /// Names with a write that got no reply, and so may have taken effect after its retry.
    unanswered: HashSet<Name>,
    unanswered_bytes: usize,
    is_hurried: bool,
    /// The number of copies that have succeeded.
    pub completed: usize,
}

fn size(name: &[u8]) -> usize {
    name.len() + NAME_BYTES
}

impl Backlog {
    /// The memory of the names that wait or are in flight.
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn exceeds(&self, bytes: usize) -> bool {
        self.bytes + self.unanswered_bytes > bytes
    }

    pub(super) fn add(&mut self, name: &[u8]) {
        match self.states.get_mut(name) {
            Some(State::Waiting) => {}
            Some(state) => *state = State::Changed,
            None if name.starts_with(RESERVED_PREFIX) => {}
            None => {
                let name = Name::from(name);
                self.bytes += size(&name);
                self.states.insert(name.clone(), State::Waiting);
                self.ready.push_back(name);
            }
        }
    }

    /// Up to `count` names. Each must be passed to [`Self::succeed`] or [`Self::fail`].
    pub(super) fn take(&mut self, count: usize, now: Instant) -> Vec<Name> {
        while self.delayed.first().is_some_and(|(due, _)| *due <= now) {
            self.ready
                .extend(self.delayed.pop_first().map(|entry| entry.1));
        }
        let may_share = |name: &&Name| self.failure_count(name) < FAILURES_IN_BATCHES;
        let count = self.ready.iter().take(count).take_while(may_share).count();
        let batch = Vec::from_iter(self.ready.drain(..count.max(1).min(self.ready.len())));
        for name in &batch {
            self.states.insert(name.clone(), State::InFlight);
        }
        batch
    }

    /// If the key has changed meanwhile, its next copy is due at `next`.
    pub(super) fn succeed(&mut self, name: Name, next: Instant) {
        self.completed += 1;
        self.failures.remove(&name);
        match self.states.remove(&name) {
            Some(State::Changed) => self.delay(name, next),
            _ => self.bytes -= size(&name),
        }
    }

    pub(super) fn fail(&mut self, name: Name, reason: Rc<str>, now: Instant) {
        let count = self.failure_count(&name);
        let longest = if self.is_hurried {
            MAX_RETRY_DELAY.1
        } else {
            MAX_RETRY_DELAY.0
        };
        let delay = FIRST_RETRY_DELAY * 2_u32.saturating_pow(count);
        self.failures.insert(name.clone(), (count + 1, reason));
        self.delay(name, now + delay.min(longest));
    }

    fn failure_count(&self, name: &Name) -> u32 {
        self.failures.get(name).map_or(0, |(count, _)| *count)
    }

    fn delay(&mut self, name: Name, due: Instant) {
        self.states.insert(name.clone(), State::Waiting);
        self.delayed.insert((due, name));
    }

    /// Ends the current delays, and shortens those of later retries.
    pub(super) fn hurry(&mut self) {
        self.is_hurried = true;
        let delayed = std::mem::take(&mut self.delayed);
        self.ready.extend(delayed.into_iter().map(|(_, name)| name));
    }

    pub(super) fn note_unanswered(&mut self, name: &Name) {
        if self.unanswered.insert(name.clone()) {
            self.unanswered_bytes += size(name);
        }
    }

    pub(super) fn repeat_unanswered(&mut self) {
        self.unanswered_bytes = 0;
        for name in std::mem::take(&mut self.unanswered) {
            self.add(&name);
        }
    }

    /// Forgets the names that a scan of both sides will find. It can miss those whose write is under way.
    pub(super) fn restart(&mut self) {
        self.states
            .retain(|_, state| std::mem::replace(state, State::Changed) != State::Waiting);
        self.bytes = self.states.keys().map(|name| size(name)).sum();
        self.ready.clear();
        self.delayed.clear();
        self.failures.clear();
        self.repeat_unanswered();
    }

    pub(super) fn describe(&self, progress: &mut Progress) {
        progress.backlog = self.states.len() as u64;
        progress.failing = self.failures.len() as u64;
        let shown = self.failures.iter().take(SHOWN_FAILURES);
        progress.failures = shown
            .map(|(name, (_, why))| (resp::quoted(name).to_string(), why.to_string()))
            .collect();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn name(text: &str) -> Name {
        text.as_bytes().into()
    }

    /// A backlog with `a` in flight.
    fn copying() -> (Backlog, Instant) {
        let (mut backlog, now) = (Backlog::default(), Instant::now());
        for text in ["a", "annulus:fence", "a"] {
            backlog.add(text.as_bytes());
        }
        assert_eq!(backlog.take(9, now), [name("a")]);
        (backlog, now)
    }

    #[test]
    fn a_key_that_changes_in_flight_is_copied_again_afterward() {
        let (mut backlog, now) = copying();
        backlog.add(b"a");
        assert!(backlog.take(9, now).is_empty());
        backlog.succeed(name("a"), now);
        assert_eq!(backlog.take(9, now), [name("a")]);
        backlog.succeed(name("a"), now);
        assert_eq!(backlog.bytes(), 0);
    }

    #[test]
    fn a_new_pass_repeats_only_the_copies_that_are_under_way() {
        let (mut backlog, now) = copying();
        backlog.add(b"waiting");
        backlog.note_unanswered(&name("b"));
        backlog.restart();
        backlog.succeed(name("a"), now);
        assert_eq!(backlog.take(9, now), [name("b"), name("a")]);
        assert_eq!(backlog.bytes(), 2 * size(b"a"));
    }

    #[test]
    fn a_key_that_keeps_failing_waits_and_is_copied_alone() {
        let (mut backlog, now) = copying();
        for expected in [vec![name("a"), name("1")], vec![name("a")]] {
            backlog.fail(name("a"), "why".into(), now);
            assert!(backlog.take(9, now).is_empty());
            backlog.hurry();
            backlog.add(backlog.failure_count(&name("a")).to_string().as_bytes());
            assert_eq!(backlog.take(9, now), expected);
        }
    }
}
