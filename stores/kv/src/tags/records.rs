//! The records that hold a tag.
//!
//! ```text
//!   PREFIX {tag} 0        the head
//!   PREFIX {tag} 1 key    a row
//! ```

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
};

use annulus_agent::store::{KeyHash, Record};
use bytes::Bytes;

use crate::{limits::LimitError, refused::Cause, store::SlotSnapshot};

/// Random, so that no key of an earlier release starts with it. It has no brace, because a key's hash tag starts at
/// its first one.
const PREFIX: &[u8; 16] = b"\xfd\xc0\xac\x62\xf3\x94\x74\x8b\xc9\x31\xcb\x2b\xad\xc3\x6e\x27";
const HEAD: u8 = 0;
const ROW: u8 = 1;
/// Sorts after the head and every row.
const END: u8 = 2;

/// Whether the key belongs to a tag.
pub(crate) fn is_reserved(key: &[u8]) -> bool {
    key.starts_with(PREFIX)
}

/// Keeps requests for single keys away from tags, whose heads would hide or overwrite their writes.
pub(crate) fn check_unreserved(key: &[u8]) -> Result<(), LimitError> {
    match is_reserved(key) {
        true => Err(LimitError::ReservedKey),
        false => Ok(()),
    }
}

fn record_key(tag: &[u8], kind: u8, key: &[u8]) -> Bytes {
    [PREFIX, &b"{"[..], tag, b"}", &[kind], key].concat().into()
}

pub(crate) fn head_key(tag: &[u8]) -> Bytes {
    record_key(tag, HEAD, b"")
}

pub(crate) fn row_key(tag: &[u8], key: &[u8]) -> Bytes {
    record_key(tag, ROW, key)
}

fn tag_of(key: &[u8]) -> Option<&[u8]> {
    let rest = key.strip_prefix(PREFIX)?.strip_prefix(b"{")?;
    rest.split(|byte| *byte == b'}').next()
}

/// The tags of one slot, at one point in time.
pub(super) struct Records {
    pub snapshot: SlotSnapshot,
    /// A replica that was converted from format 1 without a saved view has another order, until it is copied or split.
    /// Its tags are scattered, so each listing reads the whole replica.
    pub ring_order: KeyHash,
    /// Set once the caller has left, or its deadline has passed. Every read then fails.
    pub is_abandoned: Arc<AtomicBool>,
}

impl Records {
    pub fn check_wanted(&self) -> Result<(), Cause> {
        match self.is_abandoned.load(Relaxed) {
            true => Err(Cause::Unavailable("the caller has left".to_owned())),
            false => Ok(()),
        }
    }

    /// As [`SlotSnapshot::visit`], until the caller leaves.
    fn scan(
        &self,
        from: Option<&[u8]>,
        prefix: Option<&[u8]>,
        mut visit: impl FnMut(&[u8], Option<&[u8]>) -> bool,
    ) -> Result<(), Cause> {
        self.snapshot.visit(from, prefix, |key, value| {
            !self.is_abandoned.load(Relaxed) && visit(key, value)
        })?;
        self.check_wanted()
    }

    pub fn head(&self, tag: &[u8]) -> Result<Option<Record>, Cause> {
        Ok(self.snapshot.get(&head_key(tag))?)
    }

    pub fn row(&self, tag: &[u8], key: &[u8]) -> Result<Option<Bytes>, Cause> {
        let record = self.snapshot.get(&row_key(tag, key))?;
        Ok(record.and_then(|record| record.value))
    }

    /// Visits the rows that start with `prefix` in ascending order, from `from` until `visit` returns false.
    pub fn visit_rows(
        &self,
        tag: &[u8],
        prefix: &[u8],
        from: &[u8],
        mut visit: impl FnMut(&[u8], &[u8]) -> bool,
    ) -> Result<(), Cause> {
        let (start, from) = (row_key(tag, prefix), row_key(tag, from));
        let skipped = start.len() - prefix.len();
        if self.snapshot.order() == self.ring_order {
            return self.scan(Some(&from), Some(&start), |key, value| {
                value.is_none_or(|value| visit(&key[skipped..], value))
            });
        }
        let mut rows = BTreeMap::new();
        self.scan(None, None, |key, value| {
            let value = value.filter(|_| key.starts_with(&start) && *key >= *from);
            rows.extend(value.map(|value| (key[skipped..].to_vec(), value.to_vec())));
            true
        })?;
        let _ = rows.iter().all(|(key, value)| visit(key, value));
        Ok(())
    }

    /// Up to `limit` tags that follow `after`, in an order that all replicas share.
    pub fn tags(&self, after: Option<&[u8]>, limit: usize) -> Result<Vec<Bytes>, Cause> {
        if self.snapshot.order() != self.ring_order {
            return self.scattered_tags(after, limit);
        }
        let mut tags: Vec<Bytes> = Vec::new();
        while tags.len() < limit {
            let last = tags.last().map(|tag| &tag[..]).or(after);
            let (from, mut next) = (last.map(|tag| record_key(tag, END, b"")), None);
            self.scan(from.as_deref(), None, |key, value| {
                next = value.and(tag_of(key)).map(Bytes::copy_from_slice);
                next.is_none()
            })?;
            let Some(tag) = next else { break };
            tags.push(tag);
        }
        Ok(tags)
    }

    fn scattered_tags(&self, after: Option<&[u8]>, limit: usize) -> Result<Vec<Bytes>, Cause> {
        let place = |tag: &[u8]| (self.ring_order.hash(tag), head_key(tag));
        let (after, mut places) = (after.map(place), BTreeSet::new());
        self.scan(None, None, |key, value| {
            let found = value.and(tag_of(key)).map(place);
            places.extend(found.filter(|found| Some(found) > after.as_ref()));
            true
        })?;
        let tags = places.iter().filter_map(|(_, key)| tag_of(key));
        Ok(tags.take(limit).map(Bytes::copy_from_slice).collect())
    }
}

#[cfg(test)]
mod tests {
    use annulus_ring::hash::hash_tag;

    use super::*;
    use crate::limits::{MAX_KEY_BYTES, MAX_TAG_BYTES, MAX_TXN_KEY_BYTES};

    #[test]
    fn a_tags_records_hash_like_the_tag_and_fit_the_key_limit() {
        for tag in [&b"t"[..], b"{a", &[0xff; MAX_TAG_BYTES]] {
            for key in [head_key(tag), row_key(tag, &[b'}'; MAX_TXN_KEY_BYTES])] {
                assert_eq!((hash_tag(&key), tag_of(&key)), (hash_tag(tag), Some(tag)));
                assert!(key.len() <= MAX_KEY_BYTES);
            }
        }
    }
}
