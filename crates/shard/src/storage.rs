//! The interface to the user's storage, and the operations that follow from it.

use std::ops::ControlFlow;

use annulus_ring::Slot;
use bytes::Bytes;

use crate::{BoxError, error::at_row};

/// The longest key.
pub const MAX_KEY_BYTES: usize = 64 << 10;
/// The longest value. A slot with a longer one cannot move, and the node's log names the key.
pub const MAX_VALUE_BYTES: usize = 16 << 20;

/// A batch of rows ends once it has this size.
pub(crate) const BATCH_BYTES: usize = 1 << 20;
/// What a row costs in memory besides its key and value.
const ROW_OVERHEAD: usize = 64;

/// A key and its new value, or `None` to delete it.
pub type Change = (Bytes, Option<Bytes>);

/// Receives a scan's keys and values, and says whether the scan continues.
pub type Visitor<'a> = dyn FnMut(&[u8], &[u8]) -> ControlFlow<()> + 'a;

/// A node's durable rows, each under the slot of its key. A row's value is everything that the service stores under
/// that key.
///
/// Methods run on blocking threads, concurrently with each other and with your handlers. Test an
/// implementation with [`conformance::check`](crate::conformance::check).
pub trait Storage: Send + Sync + 'static {
    /// Visits the rows of `slot` whose keys are at least `from`, in ascending byte order, until `visit` breaks.
    ///
    /// It must see every write that ended before it began. It needs no snapshot, but each value must be whole.
    /// Moves also use it to read single keys, so its start must cost no more than a lookup.
    ///
    /// # Errors
    /// Any failure to read. A scan that ends early without an error would lose rows.
    fn scan(&self, slot: Slot, from: &[u8], visit: &mut Visitor<'_>) -> Result<(), BoxError>;

    /// Stores or deletes rows of `slot`, and makes that durable. The keys are distinct and ascending. The batch
    /// need not be atomic.
    ///
    /// # Errors
    /// Any failure to make all changes durable.
    fn apply(&self, slot: Slot, changes: &[Change]) -> Result<(), BoxError>;

    /// Returns what [`Self::save_records`] last saved, or `None` if it has never run.
    ///
    /// # Errors
    /// Any failure to read.
    fn load_records(&self) -> Result<Option<Bytes>, BoxError>;

    /// Replaces the library's records atomically and durably. Keep them with the rows, so that a backup, a
    /// restore or a wipe takes both.
    ///
    /// # Errors
    /// Any failure to make them durable.
    fn save_records(&self, records: &[u8]) -> Result<(), BoxError>;

    /// Estimates the bytes of `slot`, for `annulus mover --sizes`. The default reads all its rows.
    ///
    /// # Errors
    /// Any failure to read.
    fn slot_bytes(&self, slot: Slot) -> Result<u64, BoxError> {
        let mut bytes = 0;
        self.scan(slot, &[], &mut |key, value| {
            bytes += (key.len() + value.len()) as u64;
            ControlFlow::Continue(())
        })?;
        Ok(bytes)
    }

    /// The bytes that copies may still add. The servers refuse a change that needs more. Unknown by default.
    fn room_bytes(&self) -> Option<u64> {
        None
    }
}

pub(crate) fn row_cost(key: &[u8], value: &[u8]) -> usize {
    key.len() + value.len() + ROW_OVERHEAD
}

/// Shortens and escapes a key for the log or a test. A task's error must not contain one.
pub(crate) fn printable(key: &[u8]) -> String {
    format!("\"{}\"", key[..key.len().min(64)].escape_ascii())
}

/// Scans, and fails if the keys do not ascend from `from`. A copy and its verification would skip the same
/// rows, so nothing else would notice.
pub(crate) fn scan(
    storage: &dyn Storage,
    slot: Slot,
    from: &[u8],
    visit: &mut Visitor<'_>,
) -> Result<(), BoxError> {
    let (mut last, mut is_first, mut misplaced) = (from.to_vec(), true, None);
    let mut flow = ControlFlow::Continue(());
    storage.scan(slot, from, &mut |key, value| {
        if flow.is_break() {
            return flow;
        }
        if key > last.as_slice() || (is_first && key == from) {
            is_first = false;
            key.clone_into(&mut last);
            flow = visit(key, value);
        } else {
            (misplaced, flow) = (Some(key.to_vec()), ControlFlow::Break(()));
        }
        flow
    })?;
    match misplaced {
        None => Ok(()),
        Some(key) => {
            let problem = format!("the scan of slot {slot} returned a key out of ascending order");
            Err(at_row(&key, problem).into())
        }
    }
}

/// Visits rows until they exceed `limit` bytes. Returns the key at which the next page begins, if there is one.
pub(crate) fn scan_page(
    storage: &dyn Storage,
    slot: Slot,
    from: &[u8],
    limit: usize,
    mut visit: impl FnMut(&[u8], &[u8]),
) -> Result<Option<Bytes>, BoxError> {
    let (mut bytes, mut next) = (0, None);
    scan(storage, slot, from, &mut |key, value| {
        if bytes >= limit.max(1) {
            next = Some(Bytes::copy_from_slice(key));
            return ControlFlow::Break(());
        }
        bytes += row_cost(key, value);
        visit(key, value);
        ControlFlow::Continue(())
    })?;
    Ok(next)
}

pub(crate) fn get(
    storage: &dyn Storage,
    slot: Slot,
    key: &[u8],
) -> Result<Option<Bytes>, BoxError> {
    let mut found = None;
    scan(storage, slot, key, &mut |first, value| {
        found = (first == key).then(|| Bytes::copy_from_slice(value));
        ControlFlow::Break(())
    })?;
    Ok(found)
}

/// The first of `slots` that has a row.
pub(crate) fn first_with_rows(
    storage: &dyn Storage,
    slots: impl IntoIterator<Item = Slot>,
) -> Result<Option<Slot>, BoxError> {
    for slot in slots {
        let mut has_rows = false;
        storage.scan(slot, &[], &mut |_, _| {
            has_rows = true;
            ControlFlow::Break(())
        })?;
        if has_rows {
            return Ok(Some(slot));
        }
    }
    Ok(None)
}

/// Deletes one batch of rows. Returns the key at which to continue, if rows remain.
pub(crate) fn erase_page(
    storage: &dyn Storage,
    slot: Slot,
    from: &[u8],
) -> Result<Option<Bytes>, BoxError> {
    let mut deletions = Vec::new();
    let next = scan_page(storage, slot, from, BATCH_BYTES, |key, _| {
        deletions.push((Bytes::copy_from_slice(key), None));
    })?;
    if !deletions.is_empty() {
        storage.apply(slot, &deletions)?;
    }
    Ok(next)
}
