use std::{collections::BTreeSet, ops::ControlFlow, sync::atomic::AtomicBool};

use super::*;

const KEYS: u32 = 200;

/// Sets every key to `round`. With the smallest memtable, every few rounds cause a flush.
fn write_round(engine: &dyn Engine, round: u8) {
    let value = Bytes::from(vec![round; 1_000]);
    let change = |key: u32| (key.to_be_bytes().to_vec().into(), Some(value.clone()));
    let changes = Vec::from_iter((0..KEYS).map(change));
    engine.commit(&changes, false).unwrap();
}

/// The round of each key.
fn rounds(snapshot: &dyn Snapshot) -> Vec<u8> {
    let mut rounds = Vec::new();
    let scanned = snapshot.range(&[0][..]..&[1], &mut |_, value| {
        rounds.push(value[0]);
        ControlFlow::Continue(())
    });
    scanned.map(|()| rounds).unwrap()
}

fn table_files(dir: &Path) -> BTreeSet<u64> {
    let files = dir.join(TABLES).read_dir().unwrap();
    let names = files.map(|file| file.unwrap().file_name().into_string().unwrap());
    names.map(|name| name.parse().unwrap()).collect()
}

/// Waits until level 0 was merged, and every table file is in the tree or among `held`.
fn wait_for_merged_tables(dir: &Path, held: &BTreeSet<u64>) {
    let began = Instant::now();
    loop {
        // Reading the list fails while a merge replaces it.
        let listed = inspect::list_tables(&dir.join("keyspaces/1")).unwrap_or_default();
        let listed = BTreeSet::from_iter(listed.iter().map(|table| table.id));
        let is_merged = listed.len() < usize::from(shape::L0_TABLES)
            && listed.last() >= Some(&u64::from(shape::L0_TABLES));
        let files = table_files(dir);
        if is_merged && files.is_subset(&(&listed | held)) {
            return;
        }
        assert!(
            began.elapsed().as_secs() < 60,
            "files {files:?}, tree {listed:?}"
        );
        std::thread::sleep(Duration::from_millis(10));
    }
}

#[test]
fn snapshots_show_whole_commits_and_outlast_flushes_and_compactions() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path(), 4 << 20).unwrap();
    write_round(&*engine, 0);
    let (first, is_done) = (engine.snapshot().unwrap(), AtomicBool::new(false));
    (1..=30).for_each(|round| write_round(&*engine, round));
    let (early, early_tables) = (engine.snapshot().unwrap(), table_files(dir.path()));
    assert!(!early_tables.is_empty());
    std::thread::scope(|scope| {
        scope.spawn(|| {
            while !is_done.load(Relaxed) {
                let rounds = rounds(&*engine.snapshot().unwrap());
                assert_eq!(rounds, [rounds[0]; KEYS as usize]);
            }
        });
        // 15 to 20 flushes in all, which is enough for one merge of level 0.
        (31..=200).for_each(|round| write_round(&*engine, round));
        is_done.store(true, Relaxed);
    });
    // An old snapshot keeps none of the tables that were written and replaced since.
    wait_for_merged_tables(dir.path(), &early_tables);
    assert_eq!(rounds(&*early), [30; KEYS as usize]);
    drop(early);
    wait_for_merged_tables(dir.path(), &BTreeSet::new());
    assert_eq!(rounds(&*first), [0; KEYS as usize]);
    assert_eq!(first.get(&[0; 4]).unwrap().unwrap()[0], 0);
}

#[test]
fn a_planned_reopening_has_no_journal_to_read_and_keeps_every_row() {
    let dir = tempfile::tempdir().unwrap();
    for round in 0..3 {
        let engine = open(dir.path(), 4 << 20).unwrap();
        write_round(&*engine, round);
        engine.prepare_reopening().unwrap();
        drop(engine);
        assert_eq!(Gauge::new(dir.path()).journal_bytes(), 0);
        let engine = open(dir.path(), 4 << 20).unwrap();
        assert_eq!(rounds(&*engine.snapshot().unwrap()), [round; KEYS as usize]);
    }
}

#[test]
fn an_io_error_is_damage_when_reading_but_not_when_writing() {
    let failure = |errno: Errno| io::Error::from(errno);
    assert!(matches!(
        read_error(failure(Errno::IO)),
        EngineError::Damaged(_)
    ));
    assert!(matches!(error(failure(Errno::IO)), EngineError::Other(_)));
    assert!(matches!(
        read_error(failure(Errno::MFILE)),
        EngineError::NoDescriptors
    ));
}

#[test]
fn lookups_and_entries_match_a_scan_while_rows_move_through_the_layers() {
    let dir = crate::store::tests::scratch();
    let (engine, mut rng) = (open(dir.path(), 0).unwrap(), fastrand::Rng::with_seed(1));
    let key = |number: u32| Bytes::from(number.to_be_bytes().to_vec());
    let mut snapshots = Vec::new();
    for round in 0..150_u8 {
        let value = Bytes::from(vec![round; 8_000]);
        // Key 1 gets more versions than a scan steps over.
        let numbers: BTreeSet<u32> = (0..10).map(|_| rng.u32(..KEYS)).chain([1]).collect();
        let change = |number| (key(number), rng.bool().then(|| value.clone()));
        let changes: Vec<Change> = numbers.into_iter().map(change).collect();
        engine.commit(&changes, false).unwrap();
        if round % 10 == 9 || rng.u8(..10) == 0 {
            snapshots.push(engine.snapshot().unwrap());
        }
    }
    assert!(!table_files(dir.path()).is_empty());
    for snapshot in snapshots {
        let (mut scanned, mut entries) = (Vec::new(), Vec::new());
        let scan = snapshot.range(&[0][..]..&[1], &mut |key, value| {
            scanned.push((Bytes::copy_from_slice(key), value[0]));
            ControlFlow::Continue(())
        });
        let step = snapshot.entries(&[0][..]..&[1], &mut |key, value| {
            entries.extend(value.map(|value| (Bytes::copy_from_slice(key), value[0])));
            ControlFlow::Continue(())
        });
        scan.and(step).unwrap();
        let get = |key: Bytes| Some((key.clone(), snapshot.get(&key).unwrap()?[0]));
        let found: Vec<_> = (0..KEYS).map(key).filter_map(get).collect();
        assert!(!scanned.is_empty() && entries == scanned && found == scanned);
    }
}
