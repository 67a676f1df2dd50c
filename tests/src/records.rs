//! Numbered records with distinct random values, for tests that need a known amount of data.

use std::ops::Range;

use annulus_kv::KvClient;
use annulus_ring::{Position, Slot};
use bytes::Bytes;
use futures::{StreamExt, stream};

use crate::{cluster::CHANGE_TIMEOUT, wait::until};

/// The number of concurrent writes of [`fill`].
pub const CONCURRENCY: usize = 8;

/// An acknowledged write.
#[derive(Clone, Debug)]
pub struct Record {
    /// The key's slot when it was written.
    pub slot: Slot,
    /// The key.
    pub key: Bytes,
    /// The value.
    pub value: Bytes,
    /// The acknowledged version.
    pub version: Position,
}

/// Writes record `number`, and retries until the write is acknowledged.
///
/// # Panics
/// If that takes longer than [`CHANGE_TIMEOUT`].
pub async fn write(kv: &KvClient, number: usize, value_bytes: usize) -> Record {
    let key = Bytes::from(format!("record-{number}"));
    let mut value = vec![0; value_bytes];
    fastrand::Rng::with_seed(number as u64).fill(&mut value);
    let value = Bytes::from(value);
    let written = until(CHANGE_TIMEOUT, format!("a write of {key:?}"), || async {
        let written = kv.put(&key, value.clone()).await;
        written.map_err(|error| error.to_string())
    })
    .await;
    Record {
        slot: kv.ring().lookup(&key).expect("the key has an owner").slot,
        key,
        value,
        version: written.version,
    }
}

/// Writes the records with these numbers.
pub async fn fill(kv: &KvClient, numbers: Range<usize>, value_bytes: usize) -> Vec<Record> {
    stream::iter(numbers)
        .map(|number| write(kv, number, value_bytes))
        .buffered(CONCURRENCY)
        .collect()
        .await
}

/// Reads every record. Retries only failed reads.
///
/// # Panics
/// If a read returns another value.
pub async fn assert_served(kv: &KvClient, records: &[Record]) {
    for Record { key, value, .. } in records {
        let found = until(CHANGE_TIMEOUT, format!("a read of {key:?}"), || async {
            kv.get(key).await.map_err(|error| error.to_string())
        })
        .await;
        assert!(found.value.is_some(), "{key:?} is lost");
        assert!(
            found.value.as_ref() == Some(value),
            "{key:?} has a wrong value"
        );
    }
}
