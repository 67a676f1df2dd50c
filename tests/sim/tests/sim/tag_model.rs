//! Explores every history of one tag on three replicas, over four ownership terms.
//!
//! Each replica keeps a key's newest record. Records arrive one by one and in any order, an owner can die at any step,
//! and its successor merges the records of one other replica. The owner's view of the tag must always be the result of
//! a sequence of whole transactions, which extends the last one that any caller was told about.
//!
//! This covers the rules about what disks hold. `stores/kv/src/tests/tags/rules.rs` covers those about one owner's concurrency.

use std::collections::HashSet;

const TERMS: u8 = 4;
const TRANSACTIONS: u8 = 2;
const HEAD: usize = 0;
const ROWS: [usize; 2] = [1, 2];
/// A change of a row: none, a delete, or else a put whose value is the number of its transaction.
const UNCHANGED: u8 = 0;
const DELETE: u8 = 9;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Broken {
    SpillsAnUnacknowledgedHead,
    SpillsAnEarlierTermsHead,
    DeletesTheHeadEarly,
    SkipsTheDeleteOfAnAbsentRow,
    AnswersFromAnUnacknowledgedHead,
    AnswersFromAnEarlierTermsHead,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
struct Record {
    /// Orders the records of one key. 0 if there is none.
    rank: u8,
    is_of_this_term: bool,
    /// A head's change of each row, or a row's own in both places. A deleted head has none.
    changes: [u8; 2],
    /// For the checks: the transactions that a head stands for as decimal digits, and the rows after them.
    history: u16,
    expected: [u8; 2],
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct State {
    /// The owner's records come first.
    disks: [[Record; 3]; 3],
    failovers: u8,
    transactions: u8,
    /// The rows that the running spill has passed.
    spilled: [bool; 2],
    answered: u16,
    /// Whether an owner may write any record of an earlier term again, as it does with those in doubt.
    rewrites: bool,
}

impl State {
    fn head(&self) -> Record {
        self.disks[0][HEAD]
    }

    fn is_acknowledged(&self, key: usize) -> bool {
        self.disks[1..]
            .iter()
            .any(|disk| disk[key].rank == self.disks[0][key].rank)
    }

    fn view(&self) -> [u8; 2] {
        [0, 1].map(|row| {
            match (
                self.head().changes[row],
                self.disks[0][ROWS[row]].changes[0],
            ) {
                (DELETE, _) | (UNCHANGED, DELETE) => UNCHANGED,
                (UNCHANGED, value) | (value, _) => value,
            }
        })
    }

    fn is_correct(&self) -> bool {
        let mut prefixes = std::iter::successors(Some(self.head().history), |rest| {
            (*rest > 0).then_some(rest / 10)
        });
        self.view() == self.head().expected && prefixes.any(|prefix| prefix == self.answered)
    }

    fn write(mut self, key: usize, record: Record) -> Self {
        self.disks[0][key] = Record {
            rank: u8::MAX,
            is_of_this_term: true,
            ..record
        };
        if key == HEAD {
            self.spilled = [false; 2];
        }
        self
    }

    fn commit(mut self, changes: [u8; 2]) -> Self {
        self.transactions += 1;
        let mut head = self.head();
        head.history = head.history * 10 + u16::from(self.transactions);
        for row in (0..2).filter(|row| changes[*row] != UNCHANGED) {
            (head.changes[row], head.expected[row]) = match changes[row] {
                DELETE => (DELETE, UNCHANGED),
                _ => (self.transactions, self.transactions),
            };
        }
        self.write(HEAD, head)
    }

    fn fail_over(mut self, owner: usize, other: usize) -> Self {
        for key in 0..3 {
            self.disks[owner][key] = self.disks[owner][key].max(self.disks[other][key]);
        }
        self.disks.swap(0, owner);
        self.disks
            .as_flattened_mut()
            .iter_mut()
            .for_each(|record| record.is_of_this_term = false);
        Self {
            failovers: self.failovers + 1,
            spilled: [false; 2],
            ..self
        }
    }

    /// Only the order of positions matters, and the two followers are alike.
    fn canonical(mut self) -> Self {
        for key in 0..3 {
            let ranks = self.disks.map(|disk| disk[key].rank);
            for disk in self.disks.iter_mut().filter(|disk| disk[key].rank > 0) {
                let is_lower = |at: &usize| {
                    (1..disk[key].rank).contains(&ranks[*at]) && !ranks[..*at].contains(&ranks[*at])
                };
                disk[key].rank = 1 + (0..3).filter(is_lower).count() as u8;
            }
        }
        self.disks[1..].sort_unstable();
        self
    }

    fn steps(self, broken: Option<Broken>) -> Vec<Self> {
        let (head, breaks, mut next) = (self.head(), |rule| broken == Some(rule), Vec::new());
        let (has_head, is_acknowledged) =
            (head.changes != [UNCHANGED; 2], self.is_acknowledged(HEAD));
        if self.transactions < TRANSACTIONS {
            next.extend(
                [[1, 1], [UNCHANGED, 1], [DELETE, UNCHANGED]].map(|changes| self.commit(changes)),
            );
        }
        if has_head && !head.is_of_this_term {
            next.push(self.write(HEAD, head));
        }
        if self.rewrites {
            let records = (0..3).zip(self.disks[0]);
            let old = records.filter(|(_, record)| record.rank > 0 && !record.is_of_this_term);
            next.extend(old.map(|(key, record)| self.write(key, record)));
        }
        let may_answer = (is_acknowledged || breaks(Broken::AnswersFromAnUnacknowledgedHead))
            && (head.is_of_this_term || breaks(Broken::AnswersFromAnEarlierTermsHead));
        if may_answer || !has_head {
            next.push(Self {
                answered: head.history,
                ..self
            });
        }
        let may_spill = (is_acknowledged || breaks(Broken::SpillsAnUnacknowledgedHead))
            && (head.is_of_this_term || breaks(Broken::SpillsAnEarlierTermsHead));
        if has_head && may_spill {
            next.extend(self.spill_step(broken));
        }
        for follower in 1..3 {
            for key in 0..3 {
                let mut replicated = self;
                replicated.disks[follower][key] = self.disks[follower][key].max(self.disks[0][key]);
                next.push(replicated);
            }
            // A repair also drops the follower's divergent records.
            let mut repaired = self;
            repaired.disks[follower] = self.disks[0];
            next.push(repaired);
        }
        let pairs = (0..3).flat_map(|owner| [(owner, (owner + 1) % 3), (owner, (owner + 2) % 3)]);
        next.extend(
            pairs
                .filter(|_| self.failovers + 1 < TERMS)
                .map(|(owner, other)| self.fail_over(owner, other)),
        );
        next
    }

    /// Writes the next row, or after the last one deletes the head.
    fn spill_step(mut self, broken: Option<Broken>) -> Option<Self> {
        let head = self.head();
        let changed = (0..2).filter(|row| head.changes[*row] != UNCHANGED);
        if let Some(row) = changed.clone().find(|row| !self.spilled[*row]) {
            self.spilled[row] = true;
            let is_absent = matches!(self.disks[0][ROWS[row]].changes[0], UNCHANGED | DELETE);
            if head.changes[row] == DELETE
                && is_absent
                && broken == Some(Broken::SkipsTheDeleteOfAnAbsentRow)
            {
                return Some(self);
            }
            return Some(self.write(
                ROWS[row],
                Record {
                    changes: [head.changes[row]; 2],
                    ..Record::default()
                },
            ));
        }
        let are_acknowledged = changed.clone().all(|row| self.is_acknowledged(ROWS[row]));
        (are_acknowledged || broken == Some(Broken::DeletesTheHeadEarly)).then(|| {
            self.write(
                HEAD,
                Record {
                    changes: [UNCHANGED; 2],
                    ..head
                },
            )
        })
    }
}

/// The number of reachable states, or one that is wrong.
fn explore(first: State, broken: Option<Broken>) -> Result<usize, Box<State>> {
    let mut seen = HashSet::from([first]);
    let mut open = std::collections::VecDeque::from([first]);
    while let Some(state) = open.pop_front() {
        if !state.is_correct() {
            return Err(state.into());
        }
        let next = state.steps(broken).into_iter();
        open.extend(
            next.filter(|next| *next != state)
                .map(State::canonical)
                .filter(|next| seen.insert(*next)),
        );
    }
    Ok(seen.len())
}

#[test]
fn two_transactions_stay_whole_and_answered_through_every_history_of_four_terms() {
    let states = explore(State::default(), None).unwrap();
    println!("{states} states");
    assert!(states > 10_000);
}

#[test]
#[ignore = "long(sim)"]
fn transactions_stay_whole_if_new_owners_rewrite_any_rows_and_heads() {
    let first = State {
        rewrites: true,
        ..State::default()
    };
    println!("{} states", explore(first, None).unwrap());
}

#[test]
#[ignore = "long(sim)"]
fn the_model_finds_a_wrong_history_without_each_rule() {
    for broken in [
        Broken::SpillsAnUnacknowledgedHead,
        Broken::SpillsAnEarlierTermsHead,
        Broken::DeletesTheHeadEarly,
        Broken::SkipsTheDeleteOfAnAbsentRow,
        Broken::AnswersFromAnUnacknowledgedHead,
        Broken::AnswersFromAnEarlierTermsHead,
    ] {
        assert!(
            explore(State::default(), Some(broken)).is_err(),
            "{broken:?}"
        );
    }
}
