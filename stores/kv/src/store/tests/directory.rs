//! Directories that must not open, or not as empty ones.

use super::*;
use crate::{
    engine::{FJALL, REDB},
    store::{
        OpenError,
        directory::FILE,
        released::{FORMAT_KEY, META},
    },
};

#[test]
fn opening_fails_if_the_directory_is_locked_or_has_an_unknown_format() {
    let (dir, store) = open();
    let second = Store::open(dir.path()).unwrap_err();
    assert!(matches!(second, OpenError::Engine { .. }), "{second}");
    drop(store);
    let database = redb::Database::create(dir.path().join(FILE)).unwrap();
    let txn = database.begin_write().unwrap();
    let mut meta = txn.open_table(META).unwrap();
    assert_eq!(meta.insert(FORMAT_KEY, 99).unwrap().unwrap().value(), 2);
    drop(meta);
    txn.commit().unwrap();
    drop(database);
    let newer = Store::open(dir.path());
    assert!(matches!(newer, Err(OpenError::Format { found: 99, .. })));
}

#[test]
fn a_newer_storage_engine_format_is_not_reported_as_corruption() {
    let (dir, store) = open();
    drop(store);
    let path = dir.path().join(FILE);
    let mut bytes = std::fs::read(&path).unwrap();
    // The first byte of each of redb's two commit slots is the file format version.
    (bytes[64], bytes[192]) = (99, 99);
    std::fs::write(&path, &bytes).unwrap();
    let error = Store::open(dir.path()).unwrap_err().to_string();
    assert!(
        error.contains("newer version") && !error.contains("damaged"),
        "{error}"
    );
    assert!(std::fs::read(&path).unwrap() == bytes);
}

#[test]
fn a_directory_opens_only_with_its_own_engine() {
    let dir = scratch();
    open_on(REDB, dir.path()).open_live(&[SLOT]).unwrap();
    let options = StoreOptions {
        engine: Some(FJALL),
        ..StoreOptions::default()
    };
    let other = options.open(dir.path());
    assert!(matches!(other, Err(OpenError::OtherEngine { .. })));
    assert_eq!(Store::open(dir.path()).unwrap().count(SLOT).unwrap(), 0);
}

#[test]
#[ignore = "slow"]
fn a_directory_that_lacks_a_file_is_rejected_or_has_every_record() {
    for engine in BUILT_IN {
        let whole = scratch();
        let store = open_on(engine, whole.path());
        store.open_live(&[SLOT]).unwrap();
        store.begin_reign(&[(SLOT, Epoch(1))]).unwrap();
        fill(&store, SLOT, keys(300), 10_000);
        drop(store);
        let (mut paths, mut rejected) = (vec![whole.path().to_owned()], 0);
        while let Some(path) = paths.pop() {
            paths.extend(
                path.read_dir()
                    .into_iter()
                    .flatten()
                    .map(|entry| entry.unwrap().path()),
            );
            let (dir, name) = (scratch(), path.strip_prefix(whole.path()).unwrap());
            if name.as_os_str().is_empty() {
                continue;
            }
            copy_dir(whole.path(), dir.path());
            let lost = dir.path().join(name);
            drop(std::fs::remove_file(&lost).or_else(|_| std::fs::remove_dir_all(&lost)));
            match Store::open(dir.path()) {
                Ok(store) => assert_eq!(store.count(SLOT).ok(), Some(300), "without {name:?}"),
                Err(_) => rejected += 1,
            }
        }
        assert!(rejected >= 2);
    }
}

#[test]
fn a_damaged_stub_is_written_again() {
    let (dir, store) = live();
    fill(&store, SLOT, keys(7), 1);
    drop(store);
    std::fs::write(dir.path().join(FILE), [7; 5_000]).unwrap();
    assert_eq!(Store::open(dir.path()).unwrap().count(SLOT).unwrap(), 7);
    assert_eq!(crate::store::downgrade(dir.path()).unwrap().records, 7);
}

#[test]
fn a_store_starts_empty_only_if_all_of_its_files_are_gone() {
    for (lost, expected) in [
        (&[FILE][..], Some(7)),
        (&["commits"], Some(7)),
        (&[FILE, "commits"], Some(7)),
        (&["fjall"], None),
        (&["fjall", FILE], None),
        (&["fjall", "commits"], None),
        (&["fjall", FILE, "commits"], Some(0)),
    ] {
        let dir = scratch();
        let store = open_on(FJALL, dir.path());
        store.open_live(&[SLOT]).unwrap();
        store.begin_reign(&[(SLOT, Epoch(1))]).unwrap();
        fill(&store, SLOT, keys(7), 1);
        drop(store);
        for path in lost.iter().map(|name| dir.path().join(name)) {
            std::fs::remove_file(&path)
                .or_else(|_| std::fs::remove_dir_all(&path))
                .unwrap();
        }
        let records = Store::open(dir.path()).map(|store| store.count(SLOT).unwrap_or(0));
        if let Err(error) = &records {
            assert!(error.to_string().contains("except `agent`"), "{error}");
        }
        assert_eq!(records.ok(), expected, "without {lost:?}");
    }
}
