//! How old each live replica's tombstones are.
//!
//! Every replica notes that, saves it, and exchanges it with the owner. So neither a restart nor a new owner begins the
//! grace period again. A lost or wrong age costs only time, because a collection first compares all replicas.

use std::{
    collections::BTreeMap,
    fs,
    io::{self, Write as _},
    path::Path,
    time::Duration,
};

use annulus_proto::v1;
use annulus_ring::{Epoch, Generation, Position, Slot};
use annulus_util::{fails_checksum, with_checksum, write_atomically};
use serde::{Deserialize, Serialize};

use super::Shared;
use crate::{guard::NodeView, identity::integrity::wall_time, store::Copy};

const FILE: &str = "tombstones";
const TEMPORARY: &str = "tombstones.new";

/// The tombstones up to a position existed at a wall-clock time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Age {
    term: Epoch,
    seq: u64,
    since_ms: u64,
}

fn now_ms() -> u64 {
    u64::try_from(wall_time().as_millis()).unwrap_or(u64::MAX)
}

impl Age {
    fn new(position: Position, age_ms: u64) -> Self {
        Self {
            term: position.reign,
            seq: position.seq,
            since_ms: now_ms().saturating_sub(age_ms),
        }
    }

    fn position(self) -> Position {
        Position::new(self.term, self.seq)
    }

    fn elapsed_ms(self) -> u64 {
        now_ms().saturating_sub(self.since_ms)
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct TombstoneAges {
    /// What gives the slots and positions their meaning.
    numbering: Option<(Generation, Epoch)>,
    slots: BTreeMap<Slot, Age>,
}

impl TombstoneAges {
    /// Empty if the file is missing or damaged.
    pub fn load(dir: &Path) -> Self {
        let bytes = fs::read(dir.join(FILE))
            .ok()
            .filter(|stored| !fails_checksum(stored));
        let ages = bytes.and_then(|bytes| serde_json::from_slice(&bytes).ok());
        ages.unwrap_or_default()
    }

    pub fn save(&self, dir: &Path) -> io::Result<()> {
        let bytes = with_checksum(serde_json::to_vec(self)?);
        write_atomically(&dir.join(FILE), &dir.join(TEMPORARY), |file| {
            file.write_all(&bytes)
        })?;
        Ok(())
    }

    pub fn is_empty(&self) -> bool {
        self.slots.is_empty()
    }

    fn follow(&mut self, view: &NodeView) {
        let numbering = Some((view.generation(), view.converted));
        if std::mem::replace(&mut self.numbering, numbering) != numbering {
            self.slots.clear();
        }
    }

    /// The position up to which a slot's tombstones have outlasted `grace`.
    pub fn expired(&self, slot: Slot, grace: Duration) -> Option<Position> {
        let age = self.slots.get(&slot)?;
        (Duration::from_millis(age.elapsed_ms()) >= grace).then(|| age.position())
    }

    pub fn forget(&mut self, slot: Slot) {
        self.slots.remove(&slot);
    }

    pub fn message(&self, slot: Slot) -> Option<v1::TombstoneAge> {
        self.slots.get(&slot).map(|age| v1::TombstoneAge {
            slot: slot.0,
            position: Some(age.position().into()),
            age_ms: age.elapsed_ms(),
        })
    }

    /// Begins the grace period of the slots that have none running. `newest` has every live replica with tombstones.
    pub fn note(
        &mut self,
        view: &NodeView,
        newest: &BTreeMap<Slot, Position>,
        floors: impl Floors,
    ) {
        self.follow(view);
        // A time in the future comes from a clock that was set back.
        self.slots.retain(|slot, age| {
            newest.contains_key(slot)
                && floors(*slot) < Some(age.position())
                && age.since_ms <= now_ms()
        });
        for (slot, position) in newest {
            self.slots
                .entry(*slot)
                .or_insert_with(|| Age::new(*position, 0));
        }
    }

    /// Adopts the ages of another replica that are older than this one's. It must share the numbering of `view`.
    pub fn adopt(&mut self, view: &NodeView, theirs: &[v1::TombstoneAge], floors: impl Floors) {
        self.follow(view);
        for message in theirs {
            let position = message.position.map(Into::into).unwrap_or_default();
            let (slot, age) = (Slot(message.slot), Age::new(position, message.age_ms));
            let is_running = |age: &&Age| floors(slot) < Some(age.position());
            let both = self.slots.get(&slot).into_iter().chain([&age]);
            if let Some(oldest) = both
                .filter(is_running)
                .min_by_key(|age| age.since_ms)
                .copied()
            {
                self.slots.insert(slot, oldest);
            }
        }
    }
}

/// Returns the collection floor of a live replica.
pub(crate) trait Floors: Fn(Slot) -> Option<Position> {}

impl<F: Fn(Slot) -> Option<Position>> Floors for F {}

impl Shared {
    pub(crate) fn floors(&self) -> impl Floors {
        |slot| self.store.inner().collected(slot, Copy::Live)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SLOT: Slot = Slot(3);
    const HOUR: Duration = Duration::from_secs(3_600);

    #[test]
    fn an_age_survives_a_restart_and_reaches_a_new_replica_until_it_is_collected() {
        let view = NodeView::unknown("r".parse().unwrap(), "n1".parse().unwrap());
        let at = |seq| Position::new(Epoch(1), seq);
        let (dir, mut old) = (tempfile::tempdir().unwrap(), TombstoneAges::default());
        old.follow(&view);
        old.slots.insert(SLOT, Age::new(at(5), 7_200_000));
        old.save(dir.path()).unwrap();

        let newest = BTreeMap::from([(SLOT, at(9))]);
        let (mut restarted, mut new) = (TombstoneAges::load(dir.path()), TombstoneAges::default());
        restarted.note(&view, &newest, |_| None);
        new.note(&view, &newest, |_| None);
        assert_eq!(new.expired(SLOT, HOUR), None);
        restarted.adopt(&view, new.message(SLOT).as_slice(), |_| None);
        new.adopt(&view, restarted.message(SLOT).as_slice(), |_| None);
        assert_eq!(new.expired(SLOT, HOUR), Some(at(5)));

        new.note(&view, &newest, |_| Some(at(5)));
        new.adopt(&view, restarted.message(SLOT).as_slice(), |_| Some(at(5)));
        assert_eq!(new.expired(SLOT, HOUR), None);
        assert_eq!(new.expired(SLOT, Duration::ZERO), Some(at(9)));
    }
}
