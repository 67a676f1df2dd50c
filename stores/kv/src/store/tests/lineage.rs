//! Which records a new owner sends again before a read may return them.

use super::*;

async fn replicate(store: &Store, record: Record, acknowledged: Position) {
    let known = Some((record.version.reign, acknowledged));
    let stored = store.merge_durably(SLOT, Copy::Live, vec![record], known, ());
    stored.await.unwrap();
}

async fn unconfirmed_keys(store: &Store) -> Vec<Bytes> {
    let records = store.unconfirmed(SLOT, false).await.unwrap();
    records.into_iter().map(|record| record.key).collect()
}

/// The owner of term 1 has died with an unacknowledged write, and has then stored one of term 2.
async fn briefly_returned() -> (tempfile::TempDir, Store) {
    let (dir, store) = live();
    replicate(&store, put("kept", at(1, 1), "v"), at(1, 0)).await;
    replicate(&store, put("stranded", at(1, 2), "v"), at(1, 1)).await;
    replicate(&store, put("later", at(2, 2), "v"), at(2, 1)).await;
    (dir, store)
}

fn reopen(dir: &Path, store: Store) -> Store {
    drop(store);
    Store::open(dir).unwrap()
}

#[tokio::test]
async fn a_divergent_record_stays_in_doubt_despite_a_newer_terms_acknowledgements() {
    let (dir, store) = briefly_returned().await;
    let store = reopen(dir.path(), store);
    store.begin_reign(&[(SLOT, Epoch(3))]).unwrap();
    assert_eq!(unconfirmed_keys(&store).await, ["stranded", "later"]);
}

#[tokio::test]
async fn a_position_that_an_older_release_accepted_too_early_is_not_trusted() {
    for has_begun_term in [false, true] {
        let (dir, store) = briefly_returned().await;
        if has_begun_term {
            store.begin_reign(&[(SLOT, Epoch(3))]).unwrap();
        }
        let as_released = store.update(|batch| {
            let id = batch.catalog.find(SLOT, Copy::Live).unwrap();
            let area = batch.touch(id);
            (area.acknowledged, area.lineage) = (Some(at(2, 1)), Default::default());
        });
        as_released.unwrap();
        let store = reopen(dir.path(), store);
        store.begin_reign(&[(SLOT, Epoch(3))]).unwrap();
        let keys = unconfirmed_keys(&store).await;
        assert_eq!(keys, ["kept", "stranded", "later"]);
    }
}

#[tokio::test]
async fn a_successor_doubts_a_revived_record_but_not_the_acknowledged_ones_after_it() {
    let (dir, store) = live();
    store
        .merge(SLOT, Copy::Live, Vec::new(), Some(at(2, 0)))
        .unwrap();
    replicate(&store, put("kept", at(2, 1), "v"), at(2, 0)).await;
    replicate(&store, put("last", at(2, 2), "v"), at(2, 1)).await;
    let tail = vec![put("revived", at(1, 2), "v")];
    store.merge(SLOT, Copy::Live, tail, None).unwrap();
    let store = reopen(dir.path(), store);
    store.begin_reign(&[(SLOT, Epoch(3))]).unwrap();
    assert_eq!(unconfirmed_keys(&store).await, ["revived", "last"]);
    replicate(&store, put("new", at(3, 1), "v"), at(3, 0)).await;
    assert_eq!(unconfirmed_keys(&store).await, ["new"]);
}

#[tokio::test]
async fn a_copy_that_takes_over_doubts_the_tails_that_it_has_merged() {
    let (_dir, store) = open();
    store.open_live(&[SLOT]).unwrap();
    let copied = vec![put("copied", at(1, 1), "v")];
    store
        .merge(SLOT, Copy::Live, copied, Some(at(1, 1)))
        .unwrap();
    let tail = vec![put("next", at(1, 2), "v"), put("fetched", at(2, 1), "v")];
    store.merge(SLOT, Copy::Live, tail, None).unwrap();
    store.begin_reign(&[(SLOT, Epoch(3))]).unwrap();
    assert_eq!(unconfirmed_keys(&store).await, ["next", "fetched"]);
}

#[tokio::test]
async fn an_owner_reports_no_position_above_a_doubtful_record() {
    let (_dir, store) = briefly_returned().await;
    store.begin_reign(&[(SLOT, Epoch(3))]).unwrap();
    assert_eq!(store.acknowledged(SLOT), Some(at(1, 1)));
    replicate(&store, put("new", at(3, 1), "v"), at(3, 0)).await;
    assert_eq!(store.acknowledged(SLOT), Some(at(3, 0)));
}
