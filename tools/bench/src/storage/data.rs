//! Numbered keys with incompressible values, which are computed from the key's number.

use std::{
    collections::HashMap,
    future::ready,
    time::{Duration, Instant},
};

use annulus_kv::{BatchItem, KvClient, WriteOptions};
use bytes::Bytes;
use futures::{StreamExt as _, stream};

use super::TIMEOUT;
use crate::setup;

const KEY_BYTES: usize = 16;
const BATCH_ITEMS: usize = 1_000;
const CONCURRENT_BATCHES: usize = 3;
const CONCURRENT_REQUESTS: usize = 32;
const RETRY_DELAY: Duration = Duration::from_millis(5);
const RETRIED: WriteOptions = WriteOptions {
    deadline: Some(TIMEOUT),
    idempotent: true,
};

/// The revision of each overwritten key, by its number. The load writes revision 0.
pub type Revisions = HashMap<usize, usize>;

#[derive(Clone, Copy)]
pub struct Data {
    pub keys: usize,
    pub value_bytes: usize,
}

impl Data {
    /// `mb` megabytes of keys and values, with values of 1,000 bytes.
    pub fn of(mb: usize) -> Self {
        Self::with_values(mb, 1_000)
    }

    pub fn with_values(mb: usize, value_bytes: usize) -> Self {
        let keys = mb * 1_000_000 / (KEY_BYTES + value_bytes);
        Self { keys, value_bytes }
    }

    /// The size of this many keys and values.
    pub fn bytes_of(self, records: usize) -> f64 {
        (records * (KEY_BYTES + self.value_bytes)) as f64
    }

    pub fn bytes(self) -> f64 {
        self.bytes_of(self.keys)
    }

    fn value(self, number: usize, revision: usize) -> Bytes {
        let mut seed = ((revision as u64) << 40) | number as u64;
        let mut state = setup::next(&mut seed);
        let mut value = Vec::with_capacity(self.value_bytes + 8);
        while value.len() < self.value_bytes {
            value.extend_from_slice(&setup::next(&mut state).to_le_bytes());
        }
        value.truncate(self.value_bytes);
        value.into()
    }

    /// Writes every key. Slot order keeps the load of a B-tree short.
    pub async fn load(self, client: &KvClient) {
        let lookup = client.ring().current().expect("a ring");
        let mut numbers = Vec::from_iter(0..self.keys);
        numbers.sort_by_cached_key(|number| lookup.slot(&key(*number)));
        let item = |number: &usize| BatchItem {
            key: key(*number),
            value: Some(self.value(*number, 0)),
        };
        stream::iter(numbers.chunks(BATCH_ITEMS))
            .for_each_concurrent(CONCURRENT_BATCHES, |numbers| async move {
                let items: Vec<_> = numbers.iter().map(item).collect();
                for written in client.batch(&items, RETRIED).await {
                    written.expect("a write");
                }
            })
            .await;
    }

    /// Retries one write until it is acknowledged.
    pub async fn put(self, client: &KvClient, number: usize, revision: usize) {
        let (key, value) = (key(number), self.value(number, revision));
        let began = Instant::now();
        while let Err(error) = client.write(&key, Some(value.clone()), RETRIED).await {
            assert!(began.elapsed() < TIMEOUT, "key {number}: {error}");
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    /// Overwrites `count` random keys, each with its own request.
    pub async fn overwrite(self, client: &KvClient, count: usize) {
        let mut state = 1;
        let numbers = (0..count).map(|_| setup::next(&mut state) as usize % self.keys);
        self.write_each(client, numbers).await;
    }

    /// Overwrites these keys, each with its own request. Returns the longest time that one took.
    pub async fn write_each(
        self,
        client: &KvClient,
        numbers: impl Iterator<Item = usize>,
    ) -> Duration {
        let put = async |(number, revision)| {
            let began = Instant::now();
            self.put(client, number, revision).await;
            began.elapsed()
        };
        let writes = stream::iter(numbers.zip(1..))
            .map(put)
            .buffer_unordered(CONCURRENT_REQUESTS);
        writes
            .fold(Duration::ZERO, |longest, took| ready(longest.max(took)))
            .await
    }

    /// Reads the first `count` keys, and returns how many are missing or have a wrong value.
    pub async fn count_wrong(
        self,
        client: &KvClient,
        count: usize,
        revisions: &Revisions,
    ) -> usize {
        stream::iter(0..count.min(self.keys))
            .map(|number| async move {
                let revision = revisions.get(&number).copied().unwrap_or(0);
                read(client, number).await != Some(self.value(number, revision))
            })
            .buffer_unordered(CONCURRENT_REQUESTS)
            .filter(|is_wrong| ready(*is_wrong))
            .count()
            .await
    }
}

fn key(number: usize) -> Bytes {
    format!("{number:0KEY_BYTES$}").into()
}

/// Retries one linearizable read until a node serves it.
pub async fn read(client: &KvClient, number: usize) -> Option<Bytes> {
    let (key, began) = (key(number), Instant::now());
    loop {
        match client.get(&key).await {
            Ok(found) => return found.value,
            Err(error) => assert!(began.elapsed() < TIMEOUT, "key {number}: {error}"),
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}
