//! Reads and writes the entries of a moving slot, and reports those that cannot move.

use std::sync::Arc;

use annulus_agent::{
    StoreError,
    peer::{CHUNK_BYTES, CHUNK_RECORDS},
};
use annulus_ring::{Lookup, Slot};
use bytes::Bytes;

use super::{RedisStore, failed};
use crate::{
    entry::Entry,
    lock,
    problems::Skip,
    request::{Dumped, Rejected, Restored},
};

/// Entries in one round trip.
const CHUNK: usize = 200;
/// Every server accepts a request of this size: its limits cannot be set below 1 MiB.
const SMALL_BYTES: usize = 1_000_000;

impl RedisStore {
    /// Dumps `keys` as the iterator advances.
    pub(super) fn dump(
        self,
        lookup: Arc<Lookup>,
        slot: Slot,
        mut keys: Vec<Bytes>,
    ) -> impl Iterator<Item = Result<(Bytes, Bytes), StoreError>> {
        let (mut next, mut records_read, mut bytes) = (0, 0, 0);
        let chunks = std::iter::from_fn(move || {
            let Some(chunk) = keys[next..].chunks(CHUNK).next() else {
                self.problems().succeed(slot);
                lock(&self.inner.first_dumps).remove(&slot);
                return None;
            };
            let dumps = match self.inner.server.at(&lookup).dump(chunk) {
                Ok(dumps) => dumps,
                Err(error) => return Some(vec![Err(self.rejected(slot, error))]),
            };
            let mut records = Vec::new();
            let is_first = records_read <= CHUNK_RECORDS && bytes <= CHUNK_BYTES;
            for dump in dumps {
                let key = std::mem::take(&mut keys[next]);
                next += 1;
                match dump {
                    Dumped::Entry(mut entry) => {
                        if is_first {
                            let mut first_dumps = lock(&self.inner.first_dumps);
                            let known = first_dumps.entry(slot).or_default().entry(key.clone());
                            entry.recency = *known.or_insert(entry.recency);
                        }
                        bytes += key.len() + entry.dump.len();
                        records.push(Ok((key, entry.to_bytes())));
                    }
                    Dumped::TooLarge => self.problems().skip(Skip::TooLarge, &key),
                    Dumped::Absent => {}
                }
            }
            records_read += records.len();
            Some(records)
        });
        let (mut records, mut ended) = (chunks.flatten(), false);
        std::iter::from_fn(move || match ended {
            true => None,
            false => records.next().inspect(|record| ended = record.is_err()),
        })
    }

    pub(super) fn load(
        &self,
        lookup: &Lookup,
        slot: Slot,
        entries: Vec<(Bytes, Entry)>,
    ) -> Result<(), StoreError> {
        let is_small = |(key, entry): &(Bytes, Entry)| key.len() + entry.dump.len() <= SMALL_BYTES;
        let (small, large): (Vec<_>, Vec<_>) = entries.into_iter().partition(is_small);
        let server = &self.inner.server;
        for chunk in small.chunks(CHUNK).chain(large.chunks(1)) {
            let outcomes = match server.at(lookup).restore(chunk) {
                Ok(outcomes) => outcomes,
                // A healthy server closes the connection if a request exceeds its limits.
                Err(Rejected::Server(error))
                    if !is_small(&chunk[0])
                        && error.is_disconnect()
                        && server.inspect().is_ok() =>
                {
                    self.problems().skip(Skip::TooLarge, &chunk[0].0);
                    continue;
                }
                Err(error) => return Err(self.rejected(slot, error)),
            };
            for ((key, _), outcome) in chunk.iter().zip(outcomes) {
                match outcome {
                    Restored::Full => self.problems().skip(Skip::Full, key),
                    Restored::Closed => self.problems().skip(Skip::Closed, key),
                    Restored::Unreadable => self.problems().skip(Skip::Unreadable, key),
                    Restored::Stored | Restored::Superseded => {}
                }
            }
        }
        Ok(())
    }

    /// Converts the error. If a retry is unlikely to help, also reports it in the node's health, which
    /// blocks the switch.
    fn rejected(&self, slot: Slot, error: Rejected) -> StoreError {
        if let Rejected::Server(error) = &error
            && !error.is_transient()
        {
            self.problems().fail(slot, error.to_string());
        }
        failed(error)
    }
}
