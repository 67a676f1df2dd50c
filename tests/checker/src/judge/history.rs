//! Records observations in a history, and saves and loads history files.

use std::{
    collections::BTreeMap,
    fmt,
    io::{self, BufRead, BufReader, BufWriter, Write},
    path::Path,
    sync::{
        Arc, Mutex, MutexGuard,
        atomic::{AtomicU64, Ordering},
    },
};

use annulus_ring::{Incarnation, NodeId, Slot, Snapshot};
use serde::{Deserialize, Serialize};

use super::observation::{Meaning, Moment, Observation, Range};

/// The version of the history file format. Raise it when old files would be read differently.
const FORMAT: u32 = 1;

/// All observations of one test run.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct History {
    /// A human-readable description of the run: the test, its seed and the command that repeats it.
    pub about: String,
    /// The observations in recording order, which preserves each observer's own order.
    pub observations: Vec<Observation>,
}

/// The first line of a history file.
#[derive(Serialize, Deserialize)]
struct Head {
    annulus_history: u32,
    about: String,
}

impl History {
    /// Creates an empty history of the run that `about` describes.
    #[must_use]
    pub fn of(about: impl Into<String>) -> Self {
        Self {
            about: about.into(),
            observations: Vec::new(),
        }
    }

    /// Appends an observation.
    pub fn note(&mut self, observation: Observation) {
        self.observations.push(observation);
    }

    /// Writes the history as JSON lines.
    ///
    /// # Errors
    /// If the file cannot be written.
    pub fn save(&self, path: &Path) -> io::Result<()> {
        let mut file = BufWriter::new(std::fs::File::create(path)?);
        let head = Head {
            annulus_history: FORMAT,
            about: self.about.clone(),
        };
        serde_json::to_writer(&mut file, &head)?;
        for observation in &self.observations {
            file.write_all(b"\n")?;
            serde_json::to_writer(&mut file, observation)?;
        }
        file.write_all(b"\n")?;
        file.flush()
    }

    /// Reads a file that [`History::save`] wrote.
    ///
    /// # Errors
    /// An I/O error, or `InvalidData` with the number of the malformed line.
    pub fn load(path: &Path) -> io::Result<Self> {
        let file = BufReader::new(std::fs::File::open(path)?);
        let mut lines = file.lines().enumerate();
        let (_, first) = lines.next().ok_or_else(|| wrong(1, "nothing there"))?;
        let head: Head = serde_json::from_str(&first?).map_err(|error| wrong(1, error))?;
        if head.annulus_history != FORMAT {
            let text = format!("format {}, expected {FORMAT}", head.annulus_history);
            return Err(wrong(1, text));
        }
        let mut history = Self::of(head.about);
        for (at, line) in lines {
            let observation = serde_json::from_str(&line?).map_err(|error| wrong(at + 1, error))?;
            history.note(observation);
        }
        Ok(history)
    }
}

fn wrong(line: usize, what: impl std::fmt::Display) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("line {line}: {what}"))
}

/// A history that many observers append to concurrently. Clones share the history.
#[derive(Clone, Default)]
pub struct Recorder {
    shared: Arc<Shared>,
}

/// Prints only the number of observations, because a whole history is too long to read.
impl fmt::Debug for Recorder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} observations", self.history().observations.len())
    }
}

#[derive(Default)]
struct Shared {
    clock: AtomicU64,
    history: Mutex<History>,
}

impl Recorder {
    /// Creates a recorder for the run that `about` describes.
    #[must_use]
    pub fn of(about: impl Into<String>) -> Self {
        let recorder = Self::default();
        recorder.history().about = about.into();
        recorder
    }

    /// Returns a logical timestamp that is later than all those returned before.
    #[must_use]
    pub fn now(&self) -> Moment {
        Moment(self.shared.clock.fetch_add(1, Ordering::SeqCst) + 1)
    }

    /// Appends an observation.
    pub fn note(&self, observation: Observation) {
        self.history().note(observation);
    }

    /// Returns a copy of the history so far.
    #[must_use]
    pub fn so_far(&self) -> History {
        self.history().clone()
    }

    fn history(&self) -> MutexGuard<'_, History> {
        self.shared
            .history
            .lock()
            .expect("nobody panics while holding it")
    }
}

/// Converts successive snapshots into [`Meaning`] observations, which hold only what changed.
#[derive(Debug, Default)]
pub struct LayoutDiffer {
    members: Vec<(NodeId, Incarnation)>,
    ranges: BTreeMap<Slot, Range>,
}

impl LayoutDiffer {
    /// Returns the members and replica sets that changed since the previous snapshot. Call this for every
    /// epoch, oldest first.
    pub fn next(&mut self, snapshot: &Snapshot) -> Observation {
        let members: Vec<_> = snapshot
            .members
            .iter()
            .map(|member| (member.node_id.clone(), member.incarnation))
            .collect();
        let members = (members != self.members).then(|| {
            self.members.clone_from(&members);
            members
        });
        let mut ranges = Vec::new();
        for slot in snapshot.layout.slots.slots() {
            let range = Range::of(snapshot, slot);
            if self.ranges.get(&slot) != Some(&range) {
                self.ranges.insert(slot, range.clone());
                ranges.push(range);
            }
        }
        Observation::Meaning(Meaning {
            epoch: snapshot.epoch,
            members,
            ranges,
        })
    }
}

#[cfg(test)]
mod tests {
    use annulus_ring::{Checksum, Epoch, Generation, Position};

    use super::*;
    use crate::judge::{
        Accepted, Acked, Act, Answer, Copied, CopyState, Current, Kept, Listed, Operation, Outcome,
        Request, Served, Service, Shown, Span, Stamp, Value, Watching,
    };

    fn one_of_each() -> Vec<Observation> {
        let span = Span {
            begin: Moment(1),
            end: Moment(2),
        };
        let stamp = Stamp {
            generation: Generation(1),
            epoch: Epoch(7),
            checksum: Checksum([0xa7; 32]),
        };
        let node = NodeId::new("n1").unwrap();
        let incarnation = Incarnation(1);
        vec![
            Observation::Operation(Operation {
                client: 3,
                key: "k".to_owned(),
                slot: Some(Slot(9)),
                act: Act::Get,
                span,
                outcome: Outcome::Ok(Answer {
                    value: Some(Value::of(b"v")),
                    version: Some(Position::new(Epoch(2), 5)),
                    epoch: Epoch(7),
                }),
            }),
            Observation::Operation(Operation {
                client: 3,
                key: "k".to_owned(),
                slot: None,
                act: Act::Put(Value(u64::MAX)),
                span,
                outcome: Outcome::Unknown,
            }),
            Observation::Served(Served {
                node: node.clone(),
                incarnation,
                slot: Slot(9),
                what: Service::Write,
                epoch: Epoch(7),
                reign: None,
                span,
            }),
            Observation::Request(Request {
                id: "0a".to_owned(),
                what: "join n7".to_owned(),
                span,
                outcome: Outcome::Ok(Accepted {
                    change: 4,
                    epoch: Epoch(7),
                }),
            }),
            Observation::Listed(Listed {
                span,
                epoch: Epoch(7),
                changes: vec![(4, "join n7".to_owned())],
            }),
            Observation::Watching(Watching {
                observer: "w1".to_owned(),
                at: Moment(1),
                held: Some(stamp),
            }),
            Observation::Shown(Shown {
                observer: "w1".to_owned(),
                at: Moment(2),
                stamp,
                previous: Some(Checksum([1; 32])),
            }),
            Observation::Current(Current {
                observer: "w1".to_owned(),
                at: Moment(2),
                generation: Generation(1),
                epoch: Epoch(7),
            }),
            Observation::Kept(Kept {
                server: "s1".to_owned(),
                at: Moment(3),
                stamp,
                previous: None,
            }),
            Observation::Meaning(Meaning {
                epoch: Epoch(7),
                members: Some(vec![(node.clone(), incarnation)]),
                ranges: vec![Range {
                    slot: Slot(9),
                    readers: vec![node.clone()],
                    copies: 1,
                }],
            }),
            Observation::Acked(Acked {
                node: node.clone(),
                incarnation,
                at: Moment(3),
                stamp,
            }),
            Observation::Copied(Copied {
                node,
                slot: Slot(9),
                at: Moment(3),
                epoch: Epoch(7),
                copy: CopyState::Gone,
            }),
        ]
    }

    #[test]
    fn a_saved_history_loads_unchanged() {
        let recorder = Recorder::of("seed 7");
        one_of_each().into_iter().for_each(|it| recorder.note(it));
        let history = recorder.so_far();
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("history.jsonl");
        history.save(&path).unwrap();
        assert_eq!(History::load(&path).unwrap(), history);
    }

    #[test]
    fn loading_a_malformed_history_reports_the_line_number() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("history.jsonl");
        std::fs::write(&path, "{\"annulus_history\":1,\"about\":\"\"}\n{}\n").unwrap();
        let error = History::load(&path).unwrap_err().to_string();
        assert!(error.starts_with("line 2: "), "{error}");
    }
}
