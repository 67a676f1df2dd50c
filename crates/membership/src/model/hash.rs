//! The hash by which servers compare their states.
//!
//! Servers of different versions compare it, so the previous release's hash cannot change. Notes and
//! rejection details are left out: they hold text for people, which may be reworded within a level.

use std::mem;

use annulus_ring::{Handle, HashName, SlotTable};
use serde::Serialize;
use sha2::{Digest, Sha256};

use super::answers::Answer;
use crate::model::{ChangePhase, Outcome, Rejection, RingState, State, audit::Record};

/// How [`State::hash`] treats the cached hashes of the parts that have not changed.
///
/// A part loses its hash whenever it is borrowed mutably, and no hash is stored or sent with the state. The
/// cache therefore cannot hide what an entry did. It can hide damaged memory, until it is refreshed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HashCache {
    /// Reads only the parts that have changed.
    Reuse,
    /// Reads the whole state, and replaces the cached hashes in every copy that shares them.
    Refresh,
}

impl State {
    /// A hash that is equal on servers with equal states. It detects faults, and is no defense against a
    /// forged state. O(changed rings) with [`HashCache::Reuse`], and O(state) otherwise.
    #[must_use]
    pub fn hash(&self, cache: HashCache) -> [u8; 32] {
        // A new field of the state is hashed with the rest of this copy.
        let mut rest = self.clone();
        let rings = mem::take(&mut rest.rings);
        let answers = mem::take(&mut rest.answers);
        let audit = mem::take(&mut rest.audit);
        let parts = (
            rings.hashes(cache, hash_ring),
            answers.queue().hash(cache, hash_answer),
            audit.hashes(cache, hash_part::<Record>),
        );
        Sha256::digest(json(&(rest, parts))).into()
    }
}

fn hash_ring(ring: &RingState) -> u128 {
    let mut ring = ring.clone();
    let refused = strip_ring(&mut ring);
    let tables = take_tables(&mut ring);
    hash_part(&(ring, refused, tables))
}

/// Removes the tables that have an entry for each slot, and returns their hashes. Writing them as JSON would take
/// most of the time.
fn take_tables(ring: &mut RingState) -> [u64; 3] {
    let mut bytes = Vec::with_capacity(ring.slots.slot_count() * size_of::<u64>());
    let empty = SlotTable::empty(1, ring.slots.rf());
    let table = mem::replace(&mut ring.slots, empty);
    for slot in table.slots() {
        for handle in table.list(slot) {
            bytes.extend(handle.0.to_le_bytes());
        }
        bytes.extend(Handle::NONE.0.to_le_bytes());
    }
    let slots = HashName::Xxh3_64.hash(0, &bytes);
    let [reigns, last_changes] = [&mut ring.reigns, &mut ring.last_changes].map(|epochs| {
        bytes.clear();
        bytes.extend(
            mem::take(epochs)
                .iter()
                .flat_map(|epoch| epoch.0.to_le_bytes()),
        );
        HashName::Xxh3_64.hash(0, &bytes)
    });
    [slots, reigns, last_changes]
}

fn hash_answer(answer: &Answer) -> u128 {
    let mut answer = answer.clone();
    let rejected = strip_outcome(&mut answer.2);
    hash_part(&(answer, rejected))
}

/// The first half of the SHA-256 of a value's JSON.
fn hash_part<T: Serialize>(value: &T) -> u128 {
    let hash: [u8; 32] = Sha256::digest(json(value)).into();
    u128::from_be_bytes(std::array::from_fn(|at| hash[at]))
}

fn json(value: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(value).expect("the state always serializes")
}

/// Replaces a rejection with a fixed one, and returns its name.
fn strip(rejection: &mut Rejection) -> String {
    mem::replace(rejection, Rejection::NotInitialised).name()
}

/// Removes an outcome's text. Returns the name of its rejection.
fn strip_outcome(outcome: &mut Outcome) -> Option<String> {
    match outcome {
        Outcome::Applied(applied) => {
            applied.notes.clear();
            None
        }
        Outcome::Rejected(rejection) => Some(strip(rejection)),
    }
}

/// Removes the rejections of a ring's refused changes, and returns their names.
fn strip_ring(ring: &mut RingState) -> Vec<String> {
    let mut names = Vec::new();
    for change in ring.changes.values_mut() {
        if let ChangePhase::Refused(rejection) = &mut change.phase {
            names.push(strip(rejection));
        }
    }
    names
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use annulus_ring::{Checksum, ClusterId, FeatureLevel, RingName, Slot};

    use super::*;
    use crate::model::{
        ANSWER_AGE_MS, Applied, Command, Entry, Maintenance, RequestId, RingCommand, RingConfig,
        audit::{Action, Verdict},
    };

    fn cluster(level: u32) -> State {
        State {
            cluster_id: Some(ClusterId(1)),
            feature_level: FeatureLevel(level),
            ..State::new()
        }
    }

    fn name(number: u8) -> RingName {
        RingName::new(format!("r{number}")).unwrap()
    }

    fn create() -> RingCommand {
        let config = RingConfig {
            slot_bits: 2,
            ..RingConfig::default()
        };
        let accept = true;
        RingCommand::Create { config, accept }
    }

    fn on_ring(number: u8, command: RingCommand) -> Command {
        let ring = name(number);
        Command::Ring { ring, command }
    }

    fn apply(state: &mut State, id: u128, command: Command) {
        let effect = state.apply(&Entry {
            wall_ms: 0,
            request_id: Some(RequestId(id)),
            command,
        });
        if let Some(ring) = effect.published {
            state.note_checksum(&ring, Checksum([id as u8; 32]));
        }
    }

    fn add_maintenance(state: &mut State, number: u8, for_ms: u64) {
        let maintenance = Maintenance {
            until_ms: state.ring_time_ms + for_ms,
            since_ms: 0,
            by_node: false,
            keeps_keys: false,
            failed_heirs: Default::default(),
        };
        if let Some(ring) = state.rings.get_mut(&name(number)) {
            ring.maintenance.insert("n".parse().unwrap(), maintenance);
        }
    }

    /// The hash on a server that has just read the state from a log snapshot.
    fn from_scratch(state: &State) -> [u8; 32] {
        let read: State = serde_json::from_slice(&json(state)).unwrap();
        read.hash(HashCache::Reuse)
    }

    #[test]
    #[ignore = "slow"]
    fn the_cached_hash_equals_a_fresh_one_after_any_commands() {
        let mut random = fastrand::Rng::with_seed(1);
        let mut state = cluster(2);
        // A copy makes changes copy their part. Without one, they happen in place.
        let mut pending: Option<(State, [u8; 32])> = None;
        for step in 0..1_200 {
            let number = random.u8(..4);
            let reason = random.bool().then(|| format!("step {step}"));
            let command = match random.u8(..8) {
                0 => on_ring(number, create()),
                1 => on_ring(number, RingCommand::Delete { force: true }),
                2 | 3 => on_ring(number, RingCommand::Hold { reason }),
                4 => on_ring(number, RingCommand::Pause { reason }),
                5 => {
                    add_maintenance(&mut state, number, 15);
                    Command::Checkpoint
                }
                _ => Command::Tick { elapsed_ms: 10 },
            };
            let action = Action {
                ring: random.bool().then(|| name(number)),
                ..Action::default()
            };
            // Some requests are retries.
            apply(&mut state, random.u128(..5_000), command.audited(action));
            if step % 300 == 299 {
                // Evicts the older answers.
                state.ring_time_ms += ANSWER_AGE_MS / 2;
            }
            if step == 50 {
                let level = FeatureLevel(3);
                apply(&mut state, u128::MAX, Command::RaiseLevel { level });
            }
            if step == 700 {
                state = state.restored(1);
            }
            if random.u8(..8) == 0 {
                let hash = state.hash(HashCache::Reuse);
                assert_eq!(hash, from_scratch(&state), "step {step}");
                if let Some((copy, hash)) = &pending {
                    assert_eq!(copy.hash(HashCache::Refresh), *hash, "step {step}");
                }
                pending = random.bool().then(|| (state.clone(), hash));
            }
        }
        assert_eq!(state.feature_level, FeatureLevel(3));
    }

    #[test]
    fn a_change_to_any_part_changes_the_cached_hash() {
        let changes: [fn(&mut State); 7] = [
            |state| add_maintenance(state, 0, 1),
            |state| state.rings.values_mut().for_each(|ring| ring.epoch.0 += 1),
            |state| {
                let ring = state.rings[&name(0)].clone();
                state.rings = [(name(1), ring)].into();
            },
            |state| state.remember(RequestId(2), Outcome::Applied(Applied::default()), None),
            |state| state.answers.evict(),
            |state| state.record(0, Action::default(), Verdict::DONE),
            |state| state.ring_time_ms += 1,
        ];
        let mut state = cluster(3);
        apply(&mut state, 1, on_ring(0, create()));
        for (at, change) in changes.into_iter().enumerate() {
            let before = state.hash(HashCache::Reuse);
            change(&mut state);
            assert_ne!(state.hash(HashCache::Reuse), before, "change {at}");
        }
    }

    #[test]
    fn every_entry_of_a_rings_tables_is_hashed() {
        let changes: [fn(&mut RingState, Slot); 4] = [
            |ring, slot| ring.slots.set(slot, &[Handle(0)]),
            |ring, slot| ring.slots.set(slot, &[Handle(0), Handle(1)]),
            |ring, slot| ring.reigns[slot.index()].0 += 1,
            |ring, slot| ring.last_changes[slot.index()].0 += 1 << 40,
        ];
        let mut state = cluster(FeatureLevel::NEWEST.0);
        apply(&mut state, 1, on_ring(0, create()));
        let mut hashes = BTreeSet::from([state.hash(HashCache::Reuse)]);
        for (change, slot) in changes
            .iter()
            .flat_map(|change| (0..4).map(move |slot| (change, slot)))
        {
            let mut changed = state.clone();
            change(changed.rings.get_mut(&name(0)).unwrap(), Slot(slot));
            assert!(hashes.insert(changed.hash(HashCache::Reuse)), "slot {slot}");
        }
    }

    #[test]
    fn a_command_and_a_tick_keep_the_hashes_of_the_rings_that_they_leave_alone() {
        let mut state = cluster(3);
        for number in 0..4_u8 {
            apply(&mut state, number.into(), on_ring(number, create()));
        }
        add_maintenance(&mut state, 1, 5);
        add_maintenance(&mut state, 2, 50);
        state.rings.hashes(HashCache::Reuse, |_| 0);
        let reason = Some("r".to_owned());
        apply(&mut state, 8, on_ring(0, RingCommand::Hold { reason }));
        apply(&mut state, 9, Command::Tick { elapsed_ms: 10 });
        assert_eq!(
            state.rings.hashes(HashCache::Reuse, |_| 1),
            [("r0", 1), ("r1", 1), ("r2", 0), ("r3", 0)]
        );
    }

    #[test]
    fn state_hash_depends_on_outcomes_but_not_on_message_wording() {
        for level in [2, 3] {
            let hash_with = |outcome: Outcome| {
                let mut state = cluster(level);
                state.remember(RequestId(1), outcome, None);
                state.hash(HashCache::Reuse)
            };
            let applied = |note: &str| {
                hash_with(Outcome::Applied(Applied {
                    notes: vec![note.into()],
                    ..Applied::default()
                }))
            };
            let rejected =
                |text: &str| hash_with(Outcome::Rejected(Rejection::Assign(text.into())));
            assert_eq!(applied("old"), applied("new"));
            assert_eq!(rejected("old"), rejected("new"));
            assert_ne!(applied("old"), rejected("old"));
            assert_ne!(
                rejected("old"),
                hash_with(Outcome::Rejected(Rejection::NoWeight))
            );
        }
    }
}
