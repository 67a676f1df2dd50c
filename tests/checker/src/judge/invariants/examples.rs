//! Builds short histories for the unit tests of the invariant checks.

use annulus_ring::{Checksum, Epoch, Generation, Incarnation, NodeId, Position, Slot};

use crate::judge::{
    Accepted, Acked, Act, Answer, Copied, CopyState, Current, History, Kept, Listed, Meaning,
    Moment, Observation, Operation, Outcome, Range, Request, Served, Service, Shown, Span, Stamp,
    Value, Watching, judge,
};

/// A history builder. Each call appends one observation.
#[derive(Default)]
pub struct HistoryBuilder(History);

pub fn span(begin: u64, end: u64) -> Span {
    Span {
        begin: Moment(begin),
        end: Moment(end),
    }
}

pub fn node(name: &str) -> NodeId {
    NodeId::new(name).unwrap()
}

/// Returns a stamp for `epoch` whose checksum is one byte repeated.
pub fn stamp(epoch: u64, checksum: u8) -> Stamp {
    Stamp {
        generation: Generation(0),
        epoch: Epoch(epoch),
        checksum: Checksum([checksum; 32]),
    }
}

impl HistoryBuilder {
    /// Asserts that the history exercises this invariant and violates none.
    #[track_caller]
    pub fn keeps(&self, invariant: &str) {
        let verdict = judge(&self.0);
        assert!(verdict.is_good(), "{verdict}");
        assert!(verdict.judged(invariant) > 0, "{invariant} was not judged");
    }

    /// Asserts that the history violates this invariant, and returns the first violation's message.
    #[track_caller]
    pub fn breaks(&self, invariant: &str) -> String {
        let verdict = judge(&self.0);
        let mut findings = verdict.violations.iter();
        let finding = findings.find(|finding| finding.invariant == invariant);
        finding
            .unwrap_or_else(|| panic!("{invariant} holds: {verdict}"))
            .text
            .clone()
    }

    fn note(mut self, observation: Observation) -> Self {
        self.0.note(observation);
        self
    }

    /// Appends an operation on the key `k`.
    pub fn operation(self, act: Act, span: Span, outcome: Outcome<Answer>) -> Self {
        self.note(Observation::Operation(Operation {
            client: 1,
            key: "k".to_owned(),
            slot: None,
            act,
            span,
            outcome,
        }))
    }

    /// Appends an acknowledged put.
    pub fn put(self, value: u64, span: Span) -> Self {
        self.operation(Act::Put(Value(value)), span, Outcome::Ok(Answer::default()))
    }

    /// Appends an acknowledged delete.
    pub fn delete(self, span: Span) -> Self {
        self.operation(Act::Delete, span, Outcome::Ok(Answer::default()))
    }

    /// Appends a linearizable read that returned `found`.
    pub fn get(self, found: Option<u64>, span: Span) -> Self {
        let answer = Answer {
            value: found.map(Value),
            ..Answer::default()
        };
        self.operation(Act::Get, span, Outcome::Ok(answer))
    }

    /// Appends an acknowledged put to a key of slot 1, with its (ownership term, sequence number).
    pub fn versioned(self, key: &str, version: (u64, u64), span: Span) -> Self {
        let (reign, seq) = version;
        self.note(Observation::Operation(Operation {
            client: 1,
            key: key.to_owned(),
            slot: Some(Slot(1)),
            act: Act::Put(Value(span.begin.0)),
            span,
            outcome: Outcome::Ok(Answer {
                version: Some(Position::new(Epoch(reign), seq)),
                ..Answer::default()
            }),
        }))
    }

    /// Appends a request for slot 1 that the first incarnation of node `by` served.
    pub fn served(self, by: &str, what: Service, epoch: u64, reign: u64, span: Span) -> Self {
        self.note(Observation::Served(Served {
            node: node(by),
            incarnation: Incarnation(1),
            slot: Slot(1),
            what,
            epoch: Epoch(epoch),
            reign: Some(Epoch(reign)),
            span,
        }))
    }

    /// Appends an epoch with these members, in which `readers` are the replicas of slot 1, owner first.
    pub fn meaning(self, epoch: u64, members: &[&str], readers: &[&str]) -> Self {
        self.note(Observation::Meaning(Meaning {
            epoch: Epoch(epoch),
            members: Some(
                members
                    .iter()
                    .map(|name| (node(name), Incarnation(1)))
                    .collect(),
            ),
            ranges: vec![Range {
                slot: Slot(1),
                readers: readers.iter().map(|name| node(name)).collect(),
                copies: readers.len(),
            }],
        }))
    }

    pub fn acked(self, by: &str, stamp: Stamp, at: u64) -> Self {
        self.note(Observation::Acked(Acked {
            node: node(by),
            incarnation: Incarnation(1),
            at: Moment(at),
            stamp,
        }))
    }

    pub fn copy(self, by: &str, copy: CopyState, epoch: u64, at: u64) -> Self {
        self.note(Observation::Copied(Copied {
            node: node(by),
            slot: Slot(1),
            at: Moment(at),
            epoch: Epoch(epoch),
            copy,
        }))
    }

    pub fn watching(self, observer: &str, held: Option<Stamp>, at: u64) -> Self {
        self.note(Observation::Watching(Watching {
            observer: observer.to_owned(),
            at: Moment(at),
            held,
        }))
    }

    pub fn shown(self, observer: &str, stamp: Stamp, previous: Option<u8>, at: u64) -> Self {
        self.note(Observation::Shown(Shown {
            observer: observer.to_owned(),
            at: Moment(at),
            stamp,
            previous: previous.map(|byte| Checksum([byte; 32])),
        }))
    }

    pub fn current(self, observer: &str, epoch: u64, at: u64) -> Self {
        self.note(Observation::Current(Current {
            observer: observer.to_owned(),
            at: Moment(at),
            generation: Generation(0),
            epoch: Epoch(epoch),
        }))
    }

    pub fn kept(self, server: &str, stamp: Stamp, previous: Option<u8>, at: u64) -> Self {
        self.note(Observation::Kept(Kept {
            server: server.to_owned(),
            at: Moment(at),
            stamp,
            previous: previous.map(|byte| Checksum([byte; 32])),
        }))
    }

    /// Appends an operator's request, such as "join x". A successful `outcome` holds the change ID.
    pub fn request(self, id: &str, what: &str, outcome: Outcome<u64>, span: Span) -> Self {
        let outcome = match outcome {
            Outcome::Ok(change) => Outcome::Ok(Accepted {
                change,
                epoch: Epoch(change),
            }),
            Outcome::Refused(why) => Outcome::Refused(why),
            Outcome::Unknown => Outcome::Unknown,
        };
        self.note(Observation::Request(Request {
            id: id.to_owned(),
            what: what.to_owned(),
            span,
            outcome,
        }))
    }

    pub fn listed(self, changes: &[(u64, &str)], span: Span) -> Self {
        let newest = changes.last().map_or(0, |(change, _)| *change);
        self.note(Observation::Listed(Listed {
            span,
            epoch: Epoch(newest),
            changes: changes
                .iter()
                .map(|(change, what)| (*change, (*what).to_owned()))
                .collect(),
        }))
    }
}
