//! The keys that a server has dropped during a transition, by reason.
//!
//! The agent counts those that the bulk copy skips or displaces. The scripts of gateways and helpers count written
//! keys in `annulus:copy`. The sums are saved in a file, because both the agent and Redis may restart.

use std::{
    fs,
    io::{self, Write as _},
    path::Path,
    time::{Duration, Instant, SystemTime},
};

use annulus_agent::NodeView;
use annulus_proto::v1::DropCounts;
use annulus_ring::{SessionId, Slot, Step};
use annulus_util::write_atomically;
use serde::{Deserialize, Serialize};
use tracing::warn;

use crate::{fence::moves_alone, problems::Skip};

const FILE: &str = "drops.json";
/// How long after a transition its drops are a warning.
const WARNING_DURATION: Duration = Duration::from_secs(3_600);
/// How long after a transition a write that began during it may still drop a key.
const LATE_DROPS: Duration = Duration::from_secs(60);

/// The counts of incoming and of outgoing slots, and one such outgoing slot.
pub(crate) const FIELDS: [&str; 11] = [
    "in:full",
    "in:unreadable",
    "in:large",
    "in:unordered",
    "in:conflict",
    "out:full",
    "out:unreadable",
    "out:large",
    "out:unordered",
    "out:conflict",
    "out:slot",
];
const AT_LIMIT: &str = "Redis was at its maxmemory";
/// The warnings, in the order of [`FIELDS`]. Conflicts have none, because they are routine for helpers and with
/// several replicas.
const WARNINGS: [&str; 4] = [
    AT_LIMIT,
    "Redis cannot restore the other server's dump",
    "too large to move",
    "written out of order",
];

/// Written keys of one direction, in the order of [`FIELDS`].
type Written = [u64; 5];

/// One reading of [`FIELDS`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Counts {
    /// 0 between transitions.
    session: u64,
    incoming: Written,
    outgoing: Written,
    outgoing_slot: u32,
}

impl Counts {
    /// `session` is that field of the fence. `None` without a fence.
    pub(crate) fn parse(session: Option<&str>, values: &[Option<String>]) -> Option<Self> {
        let number = |at: usize| values.get(at)?.as_ref()?.parse::<u32>().ok();
        let counts = |from: usize| std::array::from_fn(|at| number(from + at).map_or(0, u64::from));
        Some(Self {
            session: session?.parse().ok()?,
            incoming: counts(0),
            outgoing: counts(5),
            outgoing_slot: number(10).unwrap_or(0),
        })
    }

    /// What was added since `last`. A count that has fallen was lost in between.
    fn since(self, last: Self) -> Self {
        let added = |now: Written, last: Written| {
            std::array::from_fn(|at| now[at].checked_sub(last[at]).unwrap_or(now[at]))
        };
        match self.session == last.session {
            true => Self {
                incoming: added(self.incoming, last.incoming),
                outgoing: added(self.outgoing, last.outgoing),
                ..self
            },
            false => self,
        }
    }

    fn is_empty(&self) -> bool {
        self.incoming == [0; 5] && self.outgoing == [0; 5]
    }
}

/// The keys of moving slots with one replica that the agent has deleted, as it must after the loss of the fence.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Purged {
    /// On the slot's owner.
    owned: u64,
    /// On the source after the switch, so that only a rollback loses them.
    outgoing: u64,
    /// On the target in the joint step, when the leader may already have switched.
    incoming: u64,
}

impl Purged {
    pub(crate) fn with_key(mut self, view: &NodeView, slot: Slot) -> Self {
        let sets = view.sets(slot);
        if moves_alone(&sets) {
            // The leader counts a target's purge in slots, if it learns of it before the switch.
            if sets.owner() == view.own {
                self.owned += 1;
            } else if sets.old.first().copied() == view.own {
                self.outgoing += 1;
            } else if sets.step == Some(Step::Joint) {
                self.incoming += 1;
            }
        }
        self
    }
}

/// The drops of the last transition that had any.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Tally {
    /// The transition, and the sum of its readings.
    written: Counts,
    /// The last reading, unless it was empty.
    reading: Counts,
    /// The bulk copy's, in the order of [`Skip::ALL`].
    skipped: [u64; 5],
    /// Evictions before the switch. They cause no warning, because many caches are always full.
    evicted: u64,
    purged: Purged,
    /// Whether the server was given more memory after the transition.
    has_more_memory: bool,
    has_switched: bool,
    /// When the agent saw that the transition had ended.
    ended: Option<SystemTime>,
}

impl Tally {
    /// Blocks. A failure is only logged, because it must not stop the node.
    pub(crate) fn save(&self, dir: &Path) {
        let path = dir.join(FILE);
        let write = |file: &mut fs::File| file.write_all(&serde_json::to_vec(self)?);
        if let Err(error) = write_atomically(&path, &path.with_extension("new"), write) {
            warn!(%error, path = %path.display(), "cannot save the counts of dropped keys");
        }
    }

    fn is_older_than(&self, age: Duration) -> bool {
        (self.ended).is_some_and(|at| at.elapsed().is_ok_and(|elapsed| elapsed >= age))
    }
}

#[derive(Debug, Default)]
pub(crate) struct Drops {
    tally: Tally,
    saved: Tally,
    /// The skips that are already counted. A restarted agent receives its incoming slots again, and repeats them.
    repeats: [u64; 5],
    /// The last transition that has switched, and when it was last seen running.
    switched: Option<(u64, Instant)>,
    /// The transition that was filling the server at the last check, and the server's evictions until then.
    evictions: Option<(SessionId, u64)>,
}

impl Drops {
    pub(crate) fn open(dir: &Path) -> Self {
        let path = dir.join(FILE);
        let read = fs::read(&path).and_then(|bytes| Ok(serde_json::from_slice(&bytes)?));
        let tally: Tally = read.unwrap_or_else(|error| {
            if error.kind() != io::ErrorKind::NotFound {
                warn!(%error, path = %path.display(), "ignoring the saved counts of dropped keys");
            }
            Tally::default()
        });
        let repeats = Skip::ALL.map(|skip| match skip {
            Skip::Full | Skip::Closed | Skip::Unreadable => tally.skipped[skip as usize],
            Skip::TooLarge | Skip::Purged => 0,
        });
        Self {
            tally,
            saved: tally,
            repeats,
            switched: None,
            evictions: None,
        }
    }

    /// The tally, if it has changed since the last call.
    pub(crate) fn take_unsaved(&mut self) -> Option<Tally> {
        (std::mem::replace(&mut self.saved, self.tally) != self.tally).then_some(self.tally)
    }

    /// Makes the tally that of `session`. Returns false if a later transition is running.
    fn begin(&mut self, session: u64) -> bool {
        let known = self.tally.written.session;
        if session < known && self.tally.ended.is_none() {
            return false;
        }
        if session != known {
            self.tally = Tally {
                reading: self.tally.reading,
                ..Tally::default()
            };
            (self.tally.written.session, self.repeats) = (session, [0; 5]);
        }
        true
    }

    /// Counts a key that the bulk copy has left out.
    pub(crate) fn skip(&mut self, view: &NodeView, skip: Skip, key: &[u8]) {
        if !view.session().is_some_and(|session| self.begin(session.0)) {
            return;
        }
        let count = &mut self.tally.skipped[skip as usize];
        if *count == 0 || skip == Skip::TooLarge {
            let key = key[..key.len().min(200)].escape_ascii();
            warn!(%key, reason = skip.reason(), "skipped an entry");
        }
        match &mut self.repeats[skip as usize] {
            0 => *count += 1,
            repeats => *repeats -= 1,
        }
    }

    /// Takes the server's `total` of evicted keys. Those until the next call count for the transition `filling`.
    pub(crate) fn count_evictions(&mut self, filling: Option<SessionId>, total: u64) {
        if let Some((session, before)) = self.evictions
            && total > before
            && self.begin(session.0)
        {
            self.tally.evicted += total - before;
        }
        self.evictions = filling.map(|session| (session, total));
    }

    pub(crate) fn count_purged(&mut self, view: &NodeView, purged: Purged) {
        if purged != Purged::default()
            && view.session().is_some_and(|session| self.begin(session.0))
        {
            self.tally.purged.owned += purged.owned;
            self.tally.purged.outgoing += purged.outgoing;
            self.tally.purged.incoming += purged.incoming;
        }
    }

    /// Ends the warnings about an earlier transition's lack of memory. The change's result keeps the counts.
    pub(crate) fn note_more_memory(&mut self) {
        self.tally.has_more_memory = self.tally.ended.is_some();
    }

    /// Takes readings, oldest first. They may be of the transition before that of `view`.
    pub(crate) fn update(&mut self, view: &NodeView, readings: &[Counts]) {
        if let Some(session) = view
            .session()
            .filter(|_| view.step() >= Some(Step::Switched))
        {
            self.switched = Some((session.0, Instant::now()));
        }
        // A recovered ring can use a transition's number again.
        if self.is_running(view) && self.tally.ended.is_some() {
            (self.tally, self.repeats) = Default::default();
        }
        let mut has_added = false;
        for reading in readings {
            has_added |= self.add(*reading);
        }
        let has_ended = !self.is_running(view) && self.tally.written.session != 0;
        let Tally {
            written,
            has_switched,
            ended,
            ..
        } = &mut self.tally;
        *has_switched |= self
            .switched
            .is_some_and(|(session, _)| session == written.session);
        if has_ended && (ended.is_none() || has_added) {
            *ended = Some(SystemTime::now());
            // Without a rollback, the new owners have these keys.
            if written.outgoing != [0; 5] && !owns(view, written.outgoing_slot) {
                written.outgoing = [0; 5];
            }
        }
    }

    /// Returns whether `reading` has new drops.
    fn add(&mut self, reading: Counts) -> bool {
        let added = reading.since(self.tally.reading);
        self.tally.reading = if reading.is_empty() {
            Counts::default()
        } else {
            reading
        };
        let session = match (reading.session, self.switched) {
            (0, Some((session, at))) if at.elapsed() < LATE_DROPS => session,
            (session, _) => session,
        };
        if added.is_empty() || session == 0 || !self.begin(session) {
            return false;
        }
        let sum = |first: Written, other: Written| std::array::from_fn(|at| first[at] + other[at]);
        let written = &mut self.tally.written;
        if written.is_empty() {
            warn!("the Redis server dropped keys that were written during a move");
        }
        written.incoming = sum(written.incoming, added.incoming);
        if added.outgoing != [0; 5] {
            written.outgoing = sum(written.outgoing, added.outgoing);
            written.outgoing_slot = added.outgoing_slot;
        }
        true
    }

    fn is_running(&self, view: &NodeView) -> bool {
        view.session() == Some(SessionId(self.tally.written.session))
    }

    /// Whether a rollback from `view` would lose keys, other than by conflicts.
    pub(crate) fn spoil_rollback(&self, view: &NodeView) -> bool {
        let [losses @ .., _conflicts] = self.tally.written.outgoing;
        self.is_running(view) && view.step() == Some(Step::Switched) && losses != [0; 4]
    }

    /// What the leader needs: the transition, the keys that it drops, and those that its rollback drops.
    pub(crate) fn report(&self) -> Option<(SessionId, DropCounts, DropCounts)> {
        let Tally {
            written,
            skipped,
            evicted,
            ..
        } = self.tally;
        let mut incoming = by_reason(written.incoming, skipped, evicted);
        // A write during the soak starts a dropped key afresh, and replaces the source's copy too.
        let both = std::array::from_fn(|at| written.incoming[at] + written.outgoing[at]);
        let mut rollback = match self.tally.has_switched {
            true => by_reason(both, skipped, evicted),
            // An abort does not bring back the server's own keys.
            false => by_reason(written.outgoing, [0; 5], evicted),
        };
        // The bulk copy also misses the purged keys that it had already listed.
        let purged = self.tally.purged;
        incoming.purged = incoming.purged.max(purged.owned);
        if self.tally.has_switched {
            incoming.purged += purged.incoming;
        }
        rollback.purged = incoming.purged + purged.outgoing;
        let is_current = written.session != 0 && !self.tally.is_older_than(LATE_DROPS);
        is_current.then_some((SessionId(written.session), incoming, rollback))
    }

    pub(crate) fn warnings(&self) -> Vec<String> {
        let tally = &self.tally;
        let rollback = match tally.ended {
            None => "a rollback would lose",
            // Before the switch, the sources have every key.
            Some(_) if !tally.has_switched || tally.is_older_than(WARNING_DURATION) => {
                return Vec::new();
            }
            Some(_) => "a rollback lost",
        };
        let mut warnings = Vec::new();
        for (what, counts) in [
            ("a move dropped", tally.written.incoming),
            (rollback, tally.written.outgoing),
        ] {
            for (count, reason) in counts
                .into_iter()
                .zip(WARNINGS)
                .filter(|counted| counted.0 > 0)
            {
                if reason == AT_LIMIT && tally.has_more_memory {
                    continue;
                }
                let noun = if count == 1 { "key" } else { "keys" };
                warnings.push(format!("{what} {count} written {noun}: {reason}"));
            }
        }
        for (count, skip) in
            tally.skipped.into_iter().zip(Skip::ALL).filter(|counted| {
                counted.0 > 0 && !(counted.1 == Skip::Full && tally.has_more_memory)
            })
        {
            let noun = if count == 1 { "entry" } else { "entries" };
            warnings.push(format!("skipped {count} {noun}: {}", skip.reason()));
        }
        if tally.ended.is_some() && !warnings.is_empty() {
            warnings.push("that move is over, and this warning ends within an hour".to_owned());
        }
        warnings
    }
}

fn by_reason(written: Written, skipped: [u64; 5], evicted: u64) -> DropCounts {
    let [full, unreadable, large, unordered, conflict] = written;
    let skipped = |skip: Skip| skipped[skip as usize];
    DropCounts {
        too_large: large + skipped(Skip::TooLarge),
        full: full + skipped(Skip::Full),
        unreadable: unreadable + skipped(Skip::Unreadable),
        unordered: unordered + conflict,
        untracked: skipped(Skip::Closed),
        purged: skipped(Skip::Purged),
        evicted,
    }
}

fn owns(view: &NodeView, number: u32) -> bool {
    let Some((lookup, own)) = view.lookup.as_ref().zip(view.own) else {
        return false;
    };
    let mut slots = lookup.snapshot().layout.slots.slots();
    slots.any(|slot| slot == Slot(number) && view.sets(slot).old.contains(&own))
}
