//! A replica's running digest, which every change of a record adjusts in the same transaction.

use annulus_agent::{
    digest::{self, Sum},
    store::{Copy, DigestAt, StoreError},
};
use annulus_ring::{Position, Slot};

use super::{Store, catalog::is_collected};

/// The sum over a replica's rows, including collected tombstones that are still on disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Running {
    pub sum: Sum,
    /// How often the sum was set from the rows. With 0, it covers only the changes since a version that
    /// kept none last wrote the replica.
    pub basis: u64,
}

impl Running {
    /// For a replica without rows.
    pub fn empty() -> Self {
        Self {
            sum: Sum::new(),
            basis: 1,
        }
    }
}

impl Store {
    pub(super) fn digest_without_scan(
        &self,
        slot: Slot,
        copy: Copy,
        cut: Option<Position>,
    ) -> Result<Option<DigestAt>, StoreError> {
        let reader = self.reading(slot, copy)?;
        if reader.area.running.basis == 0 || reader.area.unswept {
            return Ok(None);
        }
        let sum = reader.area.running.sum;
        reader
            .digest_from(self.shared(), copy, cut, || Ok(sum))
            .map(Some)
    }

    /// Scans the rows, and sets the running digest from them if it is unknown or differs.
    pub(super) fn check_rows(
        &self,
        slot: Slot,
        copy: Copy,
        on_damage: &mut dyn FnMut() -> Result<(), StoreError>,
    ) -> Result<(), StoreError> {
        let reader = self.reading(slot, copy)?;
        let (id, running) = (reader.id, reader.area.running);
        let (mut found, mut has_collected) = (Sum::new(), false);
        for record in reader.rows()? {
            if let Err(StoreError::Damaged { .. }) = record {
                on_damage()?;
            }
            let record = record?;
            found.add(digest::hash(&record));
            has_collected |= is_collected(reader.area.collected, &record);
        }
        drop(reader);
        if running.basis > 0 {
            if found == running.sum {
                return Ok(());
            }
            on_damage()?;
        }
        // Writes since the scan have changed the rows and the sum alike, so the difference still holds.
        found.subtract(running.sum);
        self.execute(move |batch| {
            batch.correct_digest(id, running.basis, found, has_collected);
            Ok(())
        })
    }
}

#[cfg(test)]
mod tests {
    use annulus_agent::store::{RangeStore as _, Record};
    use annulus_ring::Epoch;
    use redb::ReadableTable as _;

    use super::*;
    use crate::store::tables::{AREAS, RECORDS};

    const SLOT: Slot = Slot(0);

    fn put(store: &Store, key: &str, seq: u64) {
        let version = Position::new(Epoch(1), seq);
        let record = Record {
            key: key.to_owned().into(),
            version,
            value: Some("value".into()),
        };
        store
            .merge(SLOT, Copy::Live, vec![record], Some(version))
            .unwrap();
    }

    /// A store with three records, after `edit` has changed its file behind its back.
    fn edited(edit: impl FnOnce(&redb::WriteTransaction)) -> (tempfile::TempDir, Store) {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::open(dir.path()).unwrap();
        store.open_live(&[SLOT]).unwrap();
        (1..=3).for_each(|seq| put(&store, &format!("k{seq}"), seq));
        let txn = store.shared().file().database.begin_write().unwrap();
        edit(&txn);
        txn.commit().unwrap();
        drop(store);
        let store = Store::open(dir.path()).unwrap();
        (dir, store)
    }

    fn agrees(store: &Store) -> bool {
        let scanned = store.digest(SLOT, Copy::Live, None).unwrap();
        store.running_digest(SLOT, Copy::Live, None).unwrap() == Some(scanned)
    }

    #[test]
    fn a_lost_record_is_reported_until_the_report_succeeds() {
        let (_dir, store) =
            edited(|txn| drop(txn.open_table(RECORDS).unwrap().pop_first().unwrap()));
        let missing = || StoreError::Missing {
            slot: SLOT,
            copy: Copy::Live,
        };
        store
            .read_back(SLOT, Copy::Live, &mut || Err(missing()))
            .unwrap_err();
        assert!(!agrees(&store));
        let mut reports = 0;
        for _ in 0..2 {
            let mut report = || {
                reports += 1;
                // This write lands between the scan and the correction.
                put(&store, "k2", 4);
                Ok(())
            };
            store.read_back(SLOT, Copy::Live, &mut report).unwrap();
        }
        assert!(reports == 1 && agrees(&store));
    }

    #[test]
    fn a_replica_that_a_released_version_wrote_gets_its_digest_from_a_read_back() {
        let (_dir, store) = edited(|txn| {
            let mut areas = txn.open_table(AREAS).unwrap();
            let released = areas.get(1).unwrap().unwrap().value()[..85].to_vec();
            areas.insert(1, &released[..]).unwrap();
        });
        put(&store, "k1", 4);
        assert_eq!(store.running_digest(SLOT, Copy::Live, None).unwrap(), None);
        store
            .read_back(SLOT, Copy::Live, &mut || panic!("no damage"))
            .unwrap();
        put(&store, "k9", 5);
        assert!(agrees(&store));
    }
}
