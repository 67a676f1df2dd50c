//! Checks that the operations on one key are linearizable.
//!
//! Each operation must take effect at one instant between its start and its end, and each read must
//! return the latest write before it (Herlihy, Wing: Linearizability, 1990). The search makes one pass in
//! time order and tracks every possible state of the key. Operations take effect as late as possible:
//! when the first of them ends (Lowe: Testing for linearizability, 2017, section 5). Memory therefore
//! depends on the concurrency, not on the length of the history. Properties of a register keep the number
//! of states small:
//!
//! - A read takes effect as soon as it can, because it changes nothing.
//! - Put values are unique. A value with pending readers cannot be overwritten, and all values without
//!   pending readers are equivalent.
//! - A put whose readers have all started may take effect, with those reads, just before the next write.
//!   No other operation can observe the difference.
//! - Of two concurrent deletes, the one that ends first takes effect first.
//!
//! A put with an unknown outcome took effect before the end of the first read that returned it, and is
//! ignored if no read did. A delete with an unknown outcome may take effect at any later time.
//!
//! A general search cannot use these properties. Stateright's `LinearizabilityTester` took 0.3 s to
//! reject 36 operations of four clients, and three times as long for every four more.

use std::collections::{HashMap, HashSet};

use super::observation::{Act, Moment, Operation, Outcome, Value};

/// The checker gives up if one operation leads to more states than this, which take about 10 MB.
const MAX_STATES: usize = 200_000;

/// Why a key's history did not pass.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Failure {
    /// The history is not linearizable.
    Broken(String),
    /// The checker gave up without a result.
    TooMuch(String),
}

/// A key's value, or `None` if the key is absent.
type Content = Option<Value>;

/// The key's content in one candidate state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum Held {
    /// Content that a pending or future read returns.
    Awaited(Content),
    /// Content that no remaining read returns, so its value does not matter.
    Any,
}

/// A bit set of in-flight operations.
type Open = u128;

/// One candidate state of the key during the search.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
struct State {
    /// The in-flight operations that have already taken effect.
    done: Open,
    held: Held,
    /// How many deletes with an unknown outcome have taken effect. Fewer leaves more options.
    spent: u32,
}

/// An operation that is known to have taken effect.
#[derive(Clone, Copy, Debug)]
struct Definite<'a> {
    operation: &'a Operation,
    begin: Moment,
    end: Moment,
    /// The content that the operation wrote or read.
    content: Content,
    is_read: bool,
}

/// Checks the operations on one key, which is absent before the first of them.
pub(super) fn judge(operations: &[&Operation]) -> Result<(), Failure> {
    let (sure, maybe_deleted) = classify(operations)?;
    let mut events: Vec<(Moment, Event)> = Vec::with_capacity(2 * sure.len());
    for (at, one) in sure.iter().enumerate() {
        events.push((one.begin, Event::Begin(at)));
        events.push((one.end, Event::End(at)));
    }
    events.extend(maybe_deleted.iter().map(|at| (*at, Event::MayDelete)));
    events.sort_unstable();
    let mut search = Search::new(&sure);
    for (_, event) in events {
        match event {
            Event::MayDelete => search.may_delete += 1,
            Event::Begin(at) => search.begin(at)?,
            Event::End(at) => search.end(at)?,
        }
    }
    Ok(())
}

/// The variant order makes all starts sort before all ends at the same timestamp.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Event {
    MayDelete,
    Begin(usize),
    End(usize),
}

/// Returns the operations that certainly took effect, and the start times of deletes that may have.
fn classify<'a>(operations: &[&'a Operation]) -> Result<(Vec<Definite<'a>>, Vec<Moment>), Failure> {
    // For each value, the earliest end of a read that returned it. The value was written by then.
    let mut found: HashMap<Content, Moment> = HashMap::new();
    for operation in operations {
        if let (Act::Get, Outcome::Ok(answer)) = (operation.act, &operation.outcome) {
            let end = operation.span.end;
            let first = found.entry(answer.value).or_insert(end);
            *first = end.min(*first);
        }
    }
    let mut writers: HashMap<Value, &Operation> = HashMap::new();
    let mut sure = Vec::with_capacity(operations.len());
    let mut maybe_deleted = Vec::new();
    for operation in operations {
        let span = operation.span;
        let mut is_sure = |end, content, is_read| {
            sure.push(Definite {
                operation,
                begin: span.begin,
                end,
                content,
                is_read,
            });
        };
        if let Act::Put(value) = operation.act
            && writers.insert(value, operation).is_some()
        {
            let text = format!("{} was put twice as value {}", operation.key, value.0);
            return Err(Failure::TooMuch(text));
        }
        match (operation.act, &operation.outcome) {
            (Act::Get, Outcome::Ok(answer)) => is_sure(span.end, answer.value, true),
            (Act::Put(value), Outcome::Ok(_)) => is_sure(span.end, Some(value), false),
            (Act::Delete, Outcome::Ok(_)) => is_sure(span.end, None, false),
            (Act::Put(value), Outcome::Unknown) => {
                if let Some(end) = found.get(&Some(value)) {
                    is_sure((*end).max(span.begin), Some(value), false);
                }
            }
            (Act::Delete, Outcome::Unknown) => maybe_deleted.push(span.begin),
            (Act::Get, Outcome::Unknown) | (_, Outcome::Refused(_)) => {}
        }
    }
    for one in sure.iter().filter(|one| one.is_read) {
        let Some(value) = one.content else { continue };
        let why = match writers.get(&value).map(|writer| (writer, &writer.outcome)) {
            None => "which nobody wrote to it".to_owned(),
            Some((writer, Outcome::Refused(_))) => {
                format!("which was refused: {}", show(writer))
            }
            Some((writer, _)) if writer.span.begin > one.end => {
                format!("which was written later: {}", show(writer))
            }
            Some(_) => continue,
        };
        return Err(Failure::Broken(format!("{}, {why}", show(one.operation))));
    }
    Ok((sure, maybe_deleted))
}

struct Search<'a> {
    sure: &'a [Definite<'a>],
    states: Vec<State>,
    /// Maps each bit position to the index of its in-flight operation.
    open: Vec<Option<usize>>,
    bits: HashMap<usize, u32>,
    /// The in-flight reads, by the content that they returned.
    reads: HashMap<Content, Open>,
    /// The number of unfinished reads of each content, including reads that have not started.
    readers: HashMap<Content, u32>,
    /// The in-flight puts whose readers have all started, together with those reads.
    unnoticed: Open,
    /// The in-flight deletes, ordered by end time.
    deletes: Vec<Open>,
    /// How many deletes with an unknown outcome have started.
    may_delete: u32,
}

impl<'a> Search<'a> {
    fn new(sure: &'a [Definite<'a>]) -> Self {
        let mut readers = HashMap::new();
        for one in sure.iter().filter(|one| one.is_read) {
            *readers.entry(one.content).or_default() += 1;
        }
        let start = State {
            done: 0,
            held: Held::Awaited(None),
            spent: 0,
        };
        Self {
            sure,
            states: vec![start],
            open: Vec::new(),
            bits: HashMap::new(),
            reads: HashMap::new(),
            readers,
            unnoticed: 0,
            deletes: Vec::new(),
            may_delete: 0,
        }
    }

    fn begin(&mut self, at: usize) -> Result<(), Failure> {
        let one = &self.sure[at];
        let free = self.open.iter().position(Option::is_none);
        let place = free.unwrap_or(self.open.len());
        if place >= Open::BITS as usize {
            let text = format!(
                "{}: more than {place} operations at once",
                one.operation.key
            );
            return Err(Failure::TooMuch(text));
        }
        if place == self.open.len() {
            self.open.push(None);
        }
        self.open[place] = Some(at);
        let bit = u32::try_from(place).expect("it is below 128");
        self.bits.insert(at, bit);
        if one.is_read {
            *self.reads.entry(one.content).or_default() |= 1 << bit;
            for state in &mut self.states {
                if state.held == Held::Awaited(one.content) {
                    state.done |= 1 << bit;
                }
            }
        }
        Ok(())
    }

    fn end(&mut self, at: usize) -> Result<(), Failure> {
        let one = &self.sure[at];
        let bit: Open = 1 << self.bits.remove(&at).expect("it began before it ended");
        let (mut reached, todo): (Vec<State>, Vec<State>) =
            self.states.iter().partition(|state| state.done & bit != 0);
        if !todo.is_empty() {
            self.prepare_step();
            self.explore(todo, bit, &mut reached).map_err(|()| {
                Failure::TooMuch(format!("too much at once: {}", show(one.operation)))
            })?;
        }
        if reached.is_empty() {
            return Err(Failure::Broken(self.explain(one)));
        }
        let place = bit.trailing_zeros() as usize;
        self.open[place] = None;
        if one.is_read {
            *self.reads.get_mut(&one.content).expect("it is open") &= !bit;
            *self.readers.get_mut(&one.content).expect("it was counted") -= 1;
        }
        for state in &mut reached {
            state.done &= !bit;
            state.held = match state.held {
                Held::Awaited(content) => self.held(content),
                Held::Any => Held::Any,
            };
        }
        // Among states that differ only in `spent`, keep the lowest: it permits everything that the
        // others do.
        reached.sort_unstable();
        reached.dedup_by_key(|state| (state.done, state.held));
        self.states = reached;
        Ok(())
    }

    /// Computes `unnoticed` and `deletes`, which all states share while one operation ends.
    fn prepare_step(&mut self) {
        self.unnoticed = 0;
        self.deletes.clear();
        let mut deletes = Vec::new();
        for (place, at) in self.open.iter().enumerate() {
            let Some(one) = at.map(|at| &self.sure[at]) else {
                continue;
            };
            let bit: Open = 1 << place;
            match (one.is_read, one.content) {
                (true, _) => {}
                (false, None) => deletes.push((one.end, bit)),
                (false, put) => {
                    let reads = self.reads.get(&put).copied().unwrap_or_default();
                    if reads.count_ones() == self.readers_of(put) {
                        self.unnoticed |= bit | reads;
                    }
                }
            }
        }
        deletes.sort_unstable();
        self.deletes.extend(deletes.into_iter().map(|(_, bit)| bit));
    }

    fn readers_of(&self, content: Content) -> u32 {
        self.readers.get(&content).copied().unwrap_or_default()
    }

    fn held(&self, content: Content) -> Held {
        if self.readers_of(content) == 0 {
            Held::Any
        } else {
            Held::Awaited(content)
        }
    }

    /// Adds to `reached` every state in which operation `bit` has just taken effect, after any in-flight
    /// writes.
    fn explore(&self, mut todo: Vec<State>, bit: Open, reached: &mut Vec<State>) -> Result<(), ()> {
        let mut seen = HashSet::new();
        while let Some(state) = todo.pop() {
            if !seen.insert(state) {
                continue;
            }
            if seen.len() > MAX_STATES {
                return Err(());
            }
            if let Held::Awaited(value @ Some(_)) = state.held {
                let reads = self.reads.get(&value).copied().unwrap_or_default();
                if (reads & state.done).count_ones() < self.readers_of(value) {
                    continue;
                }
            }
            let mut next = |state: State| {
                if state.done & bit == 0 {
                    todo.push(state);
                } else {
                    reached.push(state);
                }
            };
            for (place, at) in self.open.iter().enumerate() {
                let put = at.map(|at| &self.sure[at]);
                let put = put.filter(|one| !one.is_read && one.content.is_some());
                if let Some(put) = put.filter(|_| state.done & 1 << place == 0) {
                    next(self.written(state, 1 << place, put.content));
                }
            }
            let delete = self
                .deletes
                .iter()
                .find(|delete| state.done & **delete == 0);
            if let Some(delete) = delete {
                next(self.written(state, *delete, None));
            }
            if state.held != Held::Awaited(None) && state.spent < self.may_delete {
                let mut deleted = self.written(state, 0, None);
                deleted.spent += 1;
                next(deleted);
            }
        }
        Ok(())
    }

    fn written(&self, state: State, bit: Open, content: Content) -> State {
        let reads = self.reads.get(&content).copied().unwrap_or_default();
        State {
            done: state.done | bit | self.unnoticed | reads,
            held: self.held(content),
            spent: state.spent,
        }
    }

    /// Describes why an operation cannot have taken effect in any state.
    fn explain(&self, one: &Definite<'_>) -> String {
        let writes = || self.sure.iter().filter(|write| !write.is_read);
        if one.is_read {
            let before = writes().filter(|write| write.end < one.begin);
            let last = before.max_by_key(|write| write.end);
            return match last {
                Some(write) => format!("{}, after {}", show(one.operation), show(write.operation)),
                None => format!("{}, before anything was written", show(one.operation)),
            };
        }
        // A write is impossible if a later read returned the content that it would have overwritten.
        let held = |read: &&Definite<'_>| {
            read.is_read
                && self
                    .states
                    .iter()
                    .any(|state| state.held == Held::Awaited(read.content))
        };
        let later = self.sure.iter().filter(held).max_by_key(|read| read.begin);
        match later {
            Some(read) => format!("{}, after {}", show(read.operation), show(one.operation)),
            None => format!("{} has no place", show(one.operation)),
        }
    }
}

fn content(content: Content) -> String {
    content.map_or("nothing".to_owned(), |value| format!("value {}", value.0))
}

/// Formats an operation for a violation message.
pub(super) fn show(operation: &Operation) -> String {
    let Operation {
        client, key, span, ..
    } = operation;
    let did = match (operation.act, &operation.outcome) {
        (Act::Get, Outcome::Ok(answer)) => format!("found {} in", content(answer.value)),
        (Act::Get, _) => "read".to_owned(),
        (Act::Put(value), _) => format!("put value {} to", value.0),
        (Act::Delete, _) => "deleted".to_owned(),
    };
    let how = match &operation.outcome {
        Outcome::Ok(answer) => match answer.version {
            Some(version) => format!("version {version}, epoch {}", answer.epoch),
            None => format!("epoch {}", answer.epoch),
        },
        Outcome::Refused(why) => format!("refused: {why}"),
        Outcome::Unknown => "outcome unknown".to_owned(),
    };
    format!(
        "client {client} {did} {key:?} ({how}, {} to {})",
        span.begin, span.end
    )
}

#[cfg(test)]
mod tests {

    use super::*;
    use crate::judge::{Answer, Span};

    /// Generates a linearizable history of concurrent clients. Each operation takes effect at a random
    /// instant within its span; one with an unknown outcome may do so later, or never.
    fn random(rng: &mut fastrand::Rng, clients: u32, operations: usize) -> Vec<Operation> {
        let mut now = 0;
        let mut content = None;
        let mut under_way: Vec<(Operation, bool)> = Vec::new();
        let mut history = Vec::new();
        let mut late: Vec<Act> = Vec::new();
        let take_effect = |act: Act, content: &mut Content| match act {
            Act::Put(value) => *content = Some(value),
            Act::Delete => *content = None,
            Act::Get => {}
        };
        while history.len() < operations {
            now += 1;
            if !late.is_empty() && rng.u32(..9) == 0 {
                take_effect(late.swap_remove(rng.usize(..late.len())), &mut content);
            }
            if under_way.len() < clients as usize && rng.bool() {
                let act = match rng.u32(..10) {
                    0 => Act::Delete,
                    1..4 => Act::Put(Value(now)),
                    _ => Act::Get,
                };
                let moment = Moment(now);
                let operation = Operation {
                    client: rng.u32(..clients),
                    key: "k".to_owned(),
                    slot: None,
                    act,
                    span: Span {
                        begin: moment,
                        end: moment,
                    },
                    outcome: Outcome::Unknown,
                };
                under_way.push((operation, false));
            } else if !under_way.is_empty() {
                let at = rng.usize(..under_way.len());
                let (operation, done) = &mut under_way[at];
                if !*done && rng.u32(..12) == 0 {
                    late.push(operation.act);
                } else if !*done {
                    *done = true;
                    take_effect(operation.act, &mut content);
                    operation.outcome = Outcome::Ok(Answer {
                        value: content.filter(|_| operation.act == Act::Get),
                        ..Answer::default()
                    });
                    continue;
                }
                let (mut operation, _) = under_way.swap_remove(at);
                operation.span.end = Moment(now);
                history.push(operation);
            }
        }
        for (mut operation, _) in under_way {
            operation.outcome = Outcome::Unknown;
            history.push(operation);
        }
        history
    }

    /// A brute-force linearizability check: whether some order of the operations explains every response.
    fn explained(left: &[&Operation], content: Content) -> bool {
        let must = |one: &&Operation| matches!(one.outcome, Outcome::Ok(_));
        if !left.iter().any(must) {
            return true;
        }
        // An operation can go next only if it started before every remaining successful one ended.
        let ends = left.iter().filter(|one| must(one)).map(|one| one.span.end);
        let first_end = ends.min().expect("there is one");
        left.iter().enumerate().any(|(at, next)| {
            let found = match (next.act, &next.outcome) {
                (_, Outcome::Refused(_)) | (Act::Get, Outcome::Unknown) => return false,
                (Act::Get, Outcome::Ok(answer)) if answer.value != content => return false,
                (Act::Get, Outcome::Ok(_)) => content,
                (Act::Put(value), _) => Some(value),
                (Act::Delete, _) => None,
            };
            let mut rest = left.to_vec();
            rest.remove(at);
            next.span.begin <= first_end && explained(&rest, found)
        })
    }

    #[test]
    fn the_linearizability_check_agrees_with_brute_force_on_short_histories() {
        let (mut right, mut wrong) = (0, 0);
        for seed in 0..6_000 {
            let mut rng = fastrand::Rng::with_seed(seed);
            let mut history = random(&mut rng, 4, 8);
            // Corrupt a third of the reads with a random operation's value, to get invalid histories too.
            let acts: Vec<Act> = history.iter().map(|one| one.act).collect();
            for one in &mut history {
                if let (Act::Get, Outcome::Ok(answer), 0) =
                    (one.act, &mut one.outcome, rng.u32(..3))
                {
                    answer.value = match acts[rng.usize(..acts.len())] {
                        Act::Put(value) => Some(value),
                        Act::Delete | Act::Get => None,
                    };
                }
            }
            let history: Vec<&Operation> = history.iter().collect();
            let expected = explained(&history, None);
            let judged = judge(&history);
            assert_eq!(
                judged.is_ok(),
                expected,
                "seed {seed}: {judged:?} {history:#?}"
            );
            *if expected { &mut right } else { &mut wrong } += 1;
        }
        assert!(
            right > 1_000 && wrong > 1_000,
            "{right} right, {wrong} wrong"
        );
    }

    #[test]
    fn the_checker_handles_ten_thousand_operations_on_one_key_without_giving_up() {
        for clients in [1, 8, 32] {
            let history = random(&mut fastrand::Rng::with_seed(1), clients, 10_000);
            let history: Vec<&Operation> = history.iter().collect();
            assert_eq!(judge(&history), Ok(()), "{clients} clients");
        }
    }
}
