//! One cell of the failure table: a change, a failure during it, and a short description of the outcome.

use annulus_membership::{
    Change, ChangeId, ChangePhase, ForcedRemoval, HandOver, Rejection, RingCommand, Spans,
};
use annulus_ring::{NodeId, Step};

use super::Script;

/// The operation under test.
#[derive(Clone)]
pub enum What {
    Change(ChangeId),
    /// Maintenance needs no transition. It is done when the node has nothing left to hand over.
    Maintenance(NodeId),
}

/// A world in which a change has reached some step, just before a failure.
#[derive(Clone)]
pub struct Cell {
    pub world: Script,
    what: What,
    pub notes: Vec<String>,
    /// The change was already rolling back before the failure.
    flips_back: bool,
    /// A rejection has told the operator to confirm that the dead node's process is stopped.
    stopped: bool,
}

impl Cell {
    pub fn at(world: &Script, what: What) -> Self {
        Self {
            world: world.clone(),
            what,
            notes: Vec::new(),
            flips_back: world.step() == Some(Step::FlippingBack),
            stopped: false,
        }
    }

    /// Runs the change to its end, and returns the cell's full description.
    pub fn ends(mut self) -> String {
        let ended = self.rests();
        self.tell(ended);
        self.notes.join("; ")
    }

    pub fn has_ended(&self) -> bool {
        let ring = self.world.ring_state();
        match &self.what {
            What::Change(change) => ring.changes[change].phase.ended(),
            What::Maintenance(node) => {
                !ring.maintenance.contains_key(node) || !self.world.owns(node)
            }
        }
    }

    fn ended(&self) -> String {
        assert!(self.has_ended(), "it never ends");
        let ring = self.world.ring_state();
        match &self.what {
            What::Change(change) => match &ring.changes[change].phase {
                ChangePhase::Aborted if !self.flips_back => "aborted".to_owned(),
                ChangePhase::Refused(why) => format!("refused {}", why.name()),
                _ => "done".to_owned(),
            },
            What::Maintenance(node) if ring.maintenance.contains_key(node) => {
                format!("{node} can be stopped")
            }
            What::Maintenance(_) => "over".to_owned(),
        }
    }

    pub fn tell(&mut self, what: String) {
        if !self.notes.contains(&what) {
            self.notes.push(what);
        }
    }

    /// Advances the clock, and lets the responsive nodes and the leader act. Returns whether the leader
    /// did.
    fn advance(&mut self) -> bool {
        let world = &mut self.world;
        // Nodes send heartbeats more often than every five seconds.
        world.now_ms += if world.ring_state().batches.is_empty() {
            4_000
        } else {
            500
        };
        world.nodes_act();
        let batches = world.ring_state().batches.clone();
        let had_ended = self.has_ended();
        let Some(command) = self.world.leader_acts() else {
            return false;
        };
        if had_ended {
            return true;
        }
        let steps = match &command {
            RingCommand::HandOvers(steps) => steps.as_slice(),
            _ => &[],
        };
        for step in steps {
            if let HandOver::Succeed { batch, .. } = step {
                self.tell(format!("{} takes over", batches[batch].successor));
            }
        }
        if let RingCommand::Replan { without, .. } = command {
            self.tell(format!("planned anew without {without}"));
        }
        true
    }

    /// Runs until `is_so` holds or progress stops, and returns whether it holds.
    pub fn until(&mut self, is_so: impl Fn(&Self) -> bool) -> bool {
        let mut quiet = 0;
        // The limit outlasts every hold-down period here, and ends a failover that retries forever.
        for _ in 0..1_000 {
            if quiet > 30 {
                return false;
            }
            if self.advance() {
                quiet = 0;
            } else if is_so(self) {
                return true;
            } else {
                quiet += 1;
            }
        }
        false
    }

    /// The status line that names `node` as a reason why the change is waiting.
    pub fn waits_for(&self, node: &NodeId) -> String {
        let waits = self.world.waits();
        let line = waits.iter().find(|line| names(line, node));
        let line = line.unwrap_or_else(|| panic!("{node} is waited for without a word: {waits:?}"));
        let ends = [";", ", last", ", not connected", " ("];
        let end = ends.into_iter().filter_map(|end| line.find(end)).min();
        let what = &line[..end.unwrap_or(line.len())];
        let word = |word| {
            if str::parse::<u64>(word).is_ok() {
                "n"
            } else {
                word
            }
        };
        what.split(' ').map(word).collect::<Vec<_>>().join(" ")
    }

    /// Runs until the ring is idle. If unresponsive nodes block it, an operator follows the status's
    /// advice.
    fn rests(&mut self) -> String {
        for _ in 0..8 {
            if self.until(|cell| cell.world.is_at_rest()) {
                self.world.restart_twin();
                self.world.assert_holds();
                let changes = &self.world.ring_state().changes;
                assert!(changes.values().all(|record| record.phase.ended()));
                return self.ended();
            }
            self.operator_acts();
        }
        panic!("no rest; waiting for {:?}", self.world.waits());
    }

    fn operator_acts(&mut self) {
        let (waits, had_ended, notes) = (self.world.waits(), self.has_ended(), self.notes.clone());
        for node in self.world.silent() {
            let ring = self.world.ring_state();
            if !ring.members.contains_key(&node) {
                continue;
            }
            let forced_removal = |change: &Change| {
                change
                    .forced_removal()
                    .is_some_and(|(dead, _)| *dead == node)
            };
            let mut changes = ring.changes.iter();
            let removal =
                changes.find(|(_, record)| !record.phase.ended() && forced_removal(&record.change));
            let withdraw = |line: &String| names(line, &node) && line.contains("abort");
            match removal.map(|(change, _)| *change) {
                None => self.forced_removal(&node).unwrap(),
                Some(change) if waits.iter().any(withdraw) => {
                    self.tell(format!("removal of {node} withdrawn"));
                    self.world
                        .ring_command(RingCommand::Abort { change })
                        .unwrap();
                    self.stopped = true;
                }
                Some(_) => {}
            }
        }
        if had_ended {
            self.notes = notes;
        }
    }

    /// Removes a node by force, adding the confirmations that the rejections ask for.
    pub fn forced_removal(&mut self, node: &NodeId) -> Result<(), Rejection> {
        let stopped = || Some("seen".to_owned());
        let mut removal = ForcedRemoval {
            lost: Spans::default(),
            empty: Spans::default(),
            stopped: self.stopped.then(stopped).flatten(),
            accepts_zone_loss: false,
        };
        loop {
            let change = Change::Remove {
                node: node.clone(),
                removal: removal.clone(),
            };
            match self.world.change(change) {
                Ok(_) => return Ok(()),
                Err(Rejection::MayLose { slots, .. }) if removal.lost == Spans::default() => {
                    self.tell("--lost".to_owned());
                    removal.lost = slots;
                }
                Err(Rejection::NotStopped { .. }) if removal.stopped.is_none() => {
                    self.tell("--stopped".to_owned());
                    removal.stopped = stopped();
                }
                Err(Rejection::Pinned { .. }) => {
                    self.tell("unpinned".to_owned());
                    let (node, slots) = (node.clone(), None);
                    self.world.change(Change::Unpin { node, slots })?;
                }
                Err(refused) => return Err(refused),
            }
        }
    }
}

fn names(line: &str, node: &NodeId) -> bool {
    line.split([' ', ',', ';', ':'])
        .any(|word| word == node.as_str())
}
