use std::{ops::ControlFlow, sync::atomic::AtomicBool};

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

#[test]
fn snapshots_show_whole_commits_and_outlast_flushes_and_compactions() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path(), 4 << 20).unwrap();
    write_round(&*engine, 0);
    let (first, is_done) = (engine.snapshot().unwrap(), AtomicBool::new(false));
    std::thread::scope(|scope| {
        scope.spawn(|| {
            while !is_done.load(Relaxed) {
                let rounds = rounds(&*engine.snapshot().unwrap());
                assert_eq!(rounds, [rounds[0]; KEYS as usize]);
            }
        });
        // 15 to 20 flushes, which is enough for one merge of level 0.
        (1..=200).for_each(|round| write_round(&*engine, round));
        is_done.store(true, Relaxed);
    });
    // An old snapshot keeps none of the tables that were written and replaced since.
    let tables = || dir.path().join(TABLES).read_dir().unwrap().count();
    let began = std::time::Instant::now();
    // Compaction runs in the background, and may be behind the writes.
    while tables() >= shape::L0_TABLES.into() {
        assert!(began.elapsed().as_secs() < 60, "{} tables", tables());
        std::thread::sleep(std::time::Duration::from_millis(10));
    }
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
