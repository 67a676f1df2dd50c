//! What a transaction's closure reads and changes.

use std::{fmt, ops::Bound, sync::OnceLock};

use annulus_daemon::budget::{Charge, EXHAUSTED};
use bytes::Bytes;
use parking_lot::Mutex;
use tonic::Status;

use super::{head::Head, records::Records};
use crate::{
    limits::{self, LimitError, MAX_READ_BYTES, MAX_TXN_BYTES},
    refused::Cause,
    server::full_peers::Kind,
};

/// A transaction's reads are charged in steps of this size, and its first step is free.
const CHARGE_STEP: usize = 64 << 10;

/// A key and its value.
pub type Entry = (Bytes, Bytes);

/// One transaction on the keys of a tag. Its reads see its own changes, and may wait for the disk.
///
/// After any of its methods has failed, the transaction fails and changes nothing, even if its closure goes on.
pub struct Txn {
    pub(super) tag: Bytes,
    pub(super) records: Records,
    /// The tag's head, with this transaction's changes.
    pub(super) head: Head,
    /// The position of the head that it began with, which the snapshot may not show yet.
    pub(super) head_version: Option<annulus_ring::Position>,
    /// `None` until it changes something.
    pub(super) kind: Option<Kind>,
    pub(super) changed_bytes: usize,
    /// The bytes that it has read, and their charge to its caller's connection. `None` if it must not be refused.
    pub(super) memory: Option<Mutex<(usize, Charge)>>,
    pub(super) failure: OnceLock<Cause>,
}

impl Txn {
    /// The tag whose keys this transaction uses.
    #[must_use]
    pub fn tag(&self) -> &Bytes {
        &self.tag
    }

    /// The value of `key`.
    ///
    /// # Errors
    /// The key is empty or too long, the caller has left, or the node is overloaded or cannot read its disk.
    pub fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<Bytes>, Status> {
        let key = key.as_ref();
        limits::check_txn_key(key).map_err(|error| self.fail(error))?;
        self.records
            .check_wanted()
            .map_err(|error| self.fail(error))?;
        let value = match self.head.changes.get(key) {
            Some(value) => value.clone(),
            None => (self.records.row(&self.tag, key)).map_err(|error| self.fail(error))?,
        };
        self.count_read(limits::counted_bytes(key, value.as_deref()))?;
        Ok(value)
    }

    /// Fails if the node has no memory for the result. A closure that reads page by page is charged for one page.
    fn count_read(&self, bytes: usize) -> Result<(), Status> {
        let Some(memory) = &self.memory else {
            return Ok(());
        };
        let (read, charge) = &mut *memory.lock();
        *read = (*read + bytes).min(MAX_READ_BYTES);
        let uncharged = read.saturating_sub(charge.bytes());
        match uncharged < CHARGE_STEP || charge.try_add(uncharged) {
            true => Ok(()),
            false => Err(self.fail(Cause::Unavailable(EXHAUSTED.to_owned()))),
        }
    }

    /// The first `limit` keys that start with `prefix` and are not below `from`, with their values, in the order of
    /// the keys' bytes. `from` is a whole key, or empty. To continue, pass the last key with a zero byte appended.
    ///
    /// # Errors
    /// The result would exceed [`MAX_READ_BYTES`], or as for [`Self::get`].
    pub fn list(
        &self,
        prefix: impl AsRef<[u8]>,
        from: impl AsRef<[u8]>,
        limit: usize,
    ) -> Result<Vec<Entry>, Status> {
        let (mut entries, mut bytes, mut counted) = (Vec::new(), 0, Ok(()));
        if limit > 0 {
            self.visit(prefix.as_ref(), from.as_ref(), |key, value| {
                let size = limits::counted_bytes(key, Some(value));
                (bytes, counted) = (bytes + size, self.count_read(size));
                entries.push((Bytes::copy_from_slice(key), Bytes::copy_from_slice(value)));
                entries.len() < limit && bytes <= MAX_READ_BYTES && counted.is_ok()
            })?;
        }
        counted?;
        match bytes <= MAX_READ_BYTES {
            true => Ok(entries),
            false => Err(self.fail(LimitError::ReadTooLarge)),
        }
    }

    /// Sets the value of `key`.
    ///
    /// # Errors
    /// The key is empty or too long, or the transaction's changes would exceed [`MAX_TXN_BYTES`].
    pub fn put(&mut self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Result<(), Status> {
        self.checked_change(key.as_ref(), Some(value.as_ref()))
    }

    /// Deletes `key`, if it exists.
    ///
    /// # Errors
    /// As for [`Self::put`].
    pub fn delete(&mut self, key: impl AsRef<[u8]>) -> Result<(), Status> {
        self.checked_change(key.as_ref(), None)
    }

    fn checked_change(&mut self, key: &[u8], value: Option<&[u8]>) -> Result<(), Status> {
        limits::check_txn_key(key).map_err(|error| self.fail(error))?;
        self.changed_bytes += limits::counted_bytes(key, value);
        if self.changed_bytes > MAX_TXN_BYTES {
            let found = self.changed_bytes;
            return Err(self.fail(LimitError::TxnTooLarge { found }));
        }
        self.change(
            Bytes::copy_from_slice(key),
            value.map(Bytes::copy_from_slice),
        );
        Ok(())
    }

    /// Records even the delete of a key that has no row here, because another replica may hold an unacknowledged one.
    pub(super) fn change(&mut self, key: Bytes, value: Option<Bytes>) {
        if self.kind != Some(Kind::Put) {
            self.kind = Some(Kind::of([&value].into_iter()));
        }
        self.head.changes.insert(key, value);
    }

    /// Visits the keys of a [list](Self::list) until `visit` returns false.
    pub(super) fn visit(
        &self,
        prefix: &[u8],
        from: &[u8],
        mut visit: impl FnMut(&[u8], &[u8]) -> bool,
    ) -> Result<(), Status> {
        let from = from.max(prefix);
        let checked = limits::check_bound(prefix).and(limits::check_bound(from));
        checked.map_err(|error| self.fail(error))?;
        let changes =
            (self.head.changes).range::<[u8], _>((Bound::Included(from), Bound::Unbounded));
        let mut changes = changes
            .take_while(|(key, _)| key.starts_with(prefix))
            .peekable();
        let mut wants_more = true;
        let visited = self
            .records
            .visit_rows(&self.tag, prefix, from, |key, value| {
                let mut is_hidden = false;
                while wants_more
                    && let Some((changed, new)) =
                        changes.next_if(|(changed, _)| changed[..] <= *key)
                {
                    is_hidden = changed == key;
                    wants_more = new.as_ref().is_none_or(|new| visit(changed, new));
                }
                wants_more = wants_more && (is_hidden || visit(key, value));
                wants_more
            });
        visited.map_err(|error| self.fail(error))?;
        while wants_more && let Some((changed, new)) = changes.next() {
            wants_more = new.as_ref().is_none_or(|new| visit(changed, new));
        }
        Ok(())
    }

    /// Fails the transaction. The returned status only ends the closure.
    pub(super) fn fail(&self, cause: impl Into<Cause>) -> Status {
        Status::aborted(self.failure.get_or_init(|| cause.into()).to_string())
    }
}

impl fmt::Debug for Txn {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Txn").field(&self.tag).finish()
    }
}
