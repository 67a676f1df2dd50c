//! Damages each file of a small directory in every way. The store must refuse to open, or give no wrong
//! answer before it has reported the damage, and take a repair.

use std::{
    fs,
    os::unix::fs::{FileExt, symlink},
    path::PathBuf,
};

use parking_lot::Mutex;

use super::{damage::read_back, *};
use crate::engine::{FJALL, REDB};

const SLOTS: [Slot; 2] = [SLOT, Slot(9)];
const KEYS: usize = 30;
/// Values consist of this byte, so that every other one is metadata.
const FILLER: u8 = b'~';
/// One in this many bytes of the values, and of the unused space, is flipped.
const CONTENT_SAMPLE: usize = 64;
/// Reading this file at its start fails with `EIO`.
const UNREADABLE: &str = "/proc/self/mem";
/// Most of a case's time is a wait for the engine's upkeep.
const THREADS: usize = 12;

#[derive(Clone, Debug)]
enum Damage {
    Remove,
    Truncate(u64),
    Flip(u64, u8),
    Unreadable,
    UnreadableOnceOpen,
    /// A copy of the file under this name.
    Stray(String),
}

struct Sample {
    engine: EngineKind,
    dir: tempfile::TempDir,
    records: BTreeMap<(Slot, Bytes), Record>,
}

impl Sample {
    /// Two rounds of writes and deletes are in tables. A third is split between two journals, the first of
    /// which also has the second round.
    fn new(engine: EngineKind) -> Self {
        let (dir, mut records) = (scratch(), BTreeMap::new());
        let store = open_on(engine, dir.path());
        store.open_live(&SLOTS).unwrap();
        store
            .begin_reign(&SLOTS.map(|slot| (slot, Epoch(1))))
            .unwrap();
        let journal = dir.path().join("fjall/0.jnl");
        let mut ends = Vec::new();
        let mut flushed = Vec::new();
        for round in 1..=3 {
            if round == 3 && engine.name == FJALL.name {
                flushed = fs::read(&journal).unwrap();
            }
            if round > 1 {
                store.shared().engine.reopen_if_quiet(true).unwrap();
            }
            for piece in Vec::from_iter((0..KEYS).step_by(round)).chunks(5) {
                for slot in SLOTS {
                    let mut seq = store.last_position(slot).unwrap().seq;
                    let batch = Vec::from_iter(piece.iter().map(|key| {
                        seq += 1;
                        let mut record = tombstone(&format!("k{key}"), at(1, seq));
                        let value = || vec![FILLER; 300 + round].into();
                        record.value = (round == 1 || key % 4 != 0).then(value);
                        records.insert((slot, record.key.clone()), record.clone());
                        record
                    }));
                    store.merge(slot, Copy::Live, batch, None).unwrap();
                    ends.push(journal.metadata().map_or(0, |file| file.len() as usize));
                }
            }
        }
        drop(store);
        if engine.name == FJALL.name {
            let last = fs::read(&journal).unwrap();
            let (first, second) = last.split_at(ends[ends.len() - 3]);
            fs::write(&journal, [&flushed, first].concat()).unwrap();
            fs::write(journal.with_file_name("1.jnl"), second).unwrap();
        }
        fs::remove_file(dir.path().join("ballast")).unwrap();
        Self {
            engine,
            dir,
            records,
        }
    }

    fn cases(&self) -> Vec<(PathBuf, Damage)> {
        let mut random = fastrand::Rng::with_seed(1);
        let mut cases = Vec::new();
        for (name, bytes) in contents(self.dir.path()) {
            let length = bytes.len() as u64;
            let own = name.file_name().unwrap().to_str().unwrap();
            let strays = [
                format!("{own}.bak"),
                format!("0{own}"),
                format!("9{own}"),
                format!("salvaged.{own}"),
            ];
            let mut damages = vec![Damage::Remove];
            damages.extend([0, length / 2, length.saturating_sub(1)].map(Damage::Truncate));
            damages.extend(strays.map(Damage::Stray));
            if cfg!(target_os = "linux") {
                damages.push(Damage::Unreadable);
                let is_table = name.starts_with("fjall/keyspaces/1/tables");
                damages.extend(is_table.then_some(Damage::UnreadableOnceOpen));
            }
            // redb's pages are mostly unused.
            let is_content =
                |byte: u8| byte == FILLER || (own.ends_with(".redb") && [0, 255].contains(&byte));
            for (at, byte) in (0..).zip(bytes) {
                if !is_content(byte) || random.usize(..CONTENT_SAMPLE) == 0 {
                    damages.push(Damage::Flip(at, 1 << random.u32(..8)));
                }
            }
            cases.extend(damages.into_iter().map(|damage| (name.clone(), damage)));
        }
        cases
    }

    /// Returns what became of the case, or why that is wrong.
    fn try_case(&self, name: &Path, damage: &Damage) -> Result<&'static str, String> {
        let dir = scratch();
        copy_dir(self.dir.path(), dir.path());
        let mut path = dir.path().join(name);
        let make_unreadable =
            |path: &Path| fs::remove_file(path).and_then(|()| symlink(UNREADABLE, path));
        let file = File::options().read(true).write(true).open(&path).unwrap();
        let applied = match damage {
            Damage::Remove => fs::remove_file(&path),
            Damage::Truncate(length) => file.set_len(*length),
            Damage::Flip(at, bit) => {
                file.write_all_at(&[fs::read(&path).unwrap()[*at as usize] ^ bit], *at)
            }
            Damage::Unreadable => make_unreadable(&path),
            Damage::UnreadableOnceOpen => Ok(()),
            Damage::Stray(stray) => {
                let original = path.clone();
                path.set_file_name(stray);
                fs::copy(original, &path).map(drop)
            }
        };
        applied.unwrap();
        let before = contents(dir.path());
        let store = match Store::open(dir.path()) {
            Ok(store) => store,
            Err(_) if self.engine.name != FJALL.name => return Ok("refused"),
            Err(error) => {
                // Nothing shows which of the journals should have had the missing commits.
                let is_gone = matches!(damage, Damage::Remove | Damage::Truncate(0));
                let named = match path.extension() {
                    Some(extension) if is_gone && extension == "jnl" => ".jnl",
                    _ => path.file_name().unwrap().to_str().unwrap(),
                };
                let text = error.to_string();
                // A bare number could be anything in the text.
                let slash = if named.contains('.') { "" } else { "/" };
                if !text.contains(&format!("{slash}{named}")) {
                    return Err(format!("the error does not name the file: {error}"));
                }
                return match contents(dir.path()) == before {
                    true => Ok("refused"),
                    false => Err(format!("files changed before the error: {error}")),
                };
            }
        };
        if matches!(damage, Damage::UnreadableOnceOpen) {
            make_unreadable(&path).unwrap();
        }
        let was_damaged = self.repair(&store)?;
        // A later write must survive too, which it would not under a reused sequence number.
        let later = fill(&store, SLOT, keys(1), 10).remove(0);
        drop(store);
        let store = match Store::open(dir.path()) {
            Ok(store) => store,
            // The engine had read all it needed of the file.
            Err(_) if matches!(damage, Damage::UnreadableOnceOpen) && !was_damaged => {
                return Ok("refused");
            }
            Err(error) => return Err(format!("second start: {error}")),
        };
        match store.get(SLOT, &later.key) {
            Ok(found) if found.as_ref() == Some(&later) => {
                Ok(if was_damaged { "repaired" } else { "served" })
            }
            other => Err(format!("a later write reads as {other:?}")),
        }
    }

    fn of(&self, slot: Slot) -> impl Iterator<Item = Record> {
        let records = self.records.iter().filter(move |((of, _), _)| *of == slot);
        records.map(|(_, record)| record.clone())
    }

    /// Whether point reads and an export of the slot all succeed. Fails on a wrong answer.
    fn serves(&self, store: &Store, slot: Slot) -> Result<bool, String> {
        let mut serves = true;
        for record in self.of(slot) {
            match store.get(slot, &record.key) {
                Ok(found) if found.as_ref() == Some(&record) => {}
                Ok(found) => return Err(format!("{:?} reads as {found:?}", record.key)),
                Err(_) => serves = false,
            }
        }
        match store.read_page(slot, None, usize::MAX, usize::MAX) {
            Ok(Some(page))
                if by_key(page.records.iter().cloned().map(Ok))
                    == by_key(self.of(slot).map(Ok)) =>
            {
                Ok(serves)
            }
            Ok(_) => Err(format!("the export of slot {slot} is wrong")),
            Err(_) => Ok(false),
        }
    }

    /// Plays the agent, which restores a replica from its peers once the store has reported damage in it.
    fn repair(&self, store: &Store) -> Result<bool, String> {
        let (began, mut was_damaged) = (std::time::Instant::now(), false);
        loop {
            let mut is_whole = true;
            for slot in SLOTS {
                is_whole &= self.serves(store, slot)?;
                match read_back(store, slot) {
                    Ok(0) => continue,
                    Ok(_) => {
                        while store
                            .restore(slot, Copy::Live, self.of(slot).collect())
                            .is_err()
                        {
                            store.check().map_err(|error| error.to_string())?;
                            drop(read_back(store, slot));
                        }
                    }
                    Err(_) => {}
                }
                (is_whole, was_damaged) = (false, true);
            }
            if is_whole {
                return Ok(was_damaged);
            }
            if began.elapsed().as_secs() > 30 {
                return Err(format!("never repaired: {:?}", read_back(store, SLOT)));
            }
            std::thread::sleep(std::time::Duration::from_millis(100));
        }
    }
}

/// Every file by its relative path. A link counts as empty.
fn contents(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let (mut files, mut paths) = (BTreeMap::new(), vec![dir.to_owned()]);
    while let Some(path) = paths.pop() {
        match path.read_dir() {
            Ok(entries) => paths.extend(entries.map(|entry| entry.unwrap().path())),
            Err(_) => {
                let bytes = (!path.is_symlink()).then(|| fs::read(&path).unwrap());
                files.insert(
                    path.strip_prefix(dir).unwrap().to_owned(),
                    bytes.unwrap_or_default(),
                );
            }
        }
    }
    files
}

/// Tries every case but the flips, and `flips` of those.
fn check(engine: EngineKind, flips: usize) {
    let sample = Sample::new(engine);
    let is_flip = |(_, damage): &(PathBuf, Damage)| matches!(damage, Damage::Flip(..));
    let (mut flipped, mut cases): (Vec<_>, Vec<_>) = sample.cases().into_iter().partition(is_flip);
    fastrand::Rng::with_seed(1).shuffle(&mut flipped);
    cases.extend(flipped.into_iter().take(flips));
    let counts = try_all(&sample, cases);
    assert!(counts.contains_key("refused") && counts.contains_key("served"));
    assert!(engine.name != FJALL.name || counts.contains_key("repaired"));
}

/// Counts the cases by what became of them, and fails on a wrong one.
fn try_all(sample: &Sample, cases: Vec<(PathBuf, Damage)>) -> BTreeMap<&'static str, usize> {
    let (cases, outcomes) = (
        Mutex::new(cases),
        Mutex::new(BTreeMap::<_, Vec<String>>::new()),
    );
    let work = || {
        let next_case = || cases.lock().pop();
        while let Some((name, damage)) = next_case() {
            let outcome = sample.try_case(&name, &damage);
            let line = format!("{} {damage:?}: {outcome:?}", name.display());
            let mut outcomes = outcomes.lock();
            outcomes
                .entry(outcome.unwrap_or("wrong"))
                .or_default()
                .push(line);
        }
    };
    std::thread::scope(|scope| (0..THREADS).for_each(|_| drop(scope.spawn(work))));
    let outcomes = outcomes.into_inner();
    let counts = BTreeMap::from_iter(outcomes.iter().map(|(kind, all)| (*kind, all.len())));
    println!("{}: {counts:?}", sample.engine.name);
    if let Some(wrong) = outcomes.get("wrong") {
        panic!("{}", wrong[..wrong.len().min(40)].join("\n"));
    }
    counts
}

#[test]
fn a_flipped_bit_in_the_sequence_number_of_a_batch_gives_no_wrong_answer() {
    const TRAILER: &[u8] = b"FJL\x03";
    /// A tag and a count come first.
    const SEQNO_OFFSET: usize = 5;
    let (sample, mut cases) = (Sample::new(FJALL), Vec::new());
    for name in ["fjall/0.jnl", "fjall/1.jnl"] {
        let bytes = fs::read(sample.dir.path().join(name)).unwrap();
        let ends = (0..bytes.len()).filter(|at| bytes[..*at].ends_with(TRAILER));
        // The last batches are in no table.
        for start in ends.rev().take(3).chain([0]) {
            let flip =
                |byte: usize, bit: u8| Damage::Flip((start + SEQNO_OFFSET + byte) as u64, 1 << bit);
            let flips = (0..8).map(|bit| flip(0, bit)).chain([flip(7, 7)]);
            cases.extend(flips.map(|flip| (PathBuf::from(name), flip)));
        }
    }
    assert!(try_all(&sample, cases).contains_key("refused"));
}

#[test]
#[ignore = "slow"]
fn a_damaged_fjall_directory_is_refused_unchanged_or_repaired_without_a_wrong_answer() {
    check(FJALL, 400);
}

#[test]
#[ignore = "slow"]
fn a_damaged_redb_directory_is_refused_or_gives_no_wrong_answer() {
    check(REDB, 150);
}

#[test]
#[ignore = "long(kv, optimized)"]
fn every_byte_of_the_metadata_is_flipped() {
    check(FJALL, usize::MAX);
    check(REDB, usize::MAX);
}
