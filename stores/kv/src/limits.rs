//! Size limits of requests, checked by both the client and the node.

use bytes::Bytes;

use crate::pb;

/// The maximum key length in bytes. The minimum is 1.
pub const MAX_KEY_BYTES: usize = 1_024;
/// The maximum value length in bytes. A value may be empty.
pub const MAX_VALUE_BYTES: usize = 1 << 20;
/// The maximum number of writes in one batch.
pub const MAX_BATCH_ITEMS: usize = 1_000;
/// The maximum total size of the keys and values in one batch, in bytes.
pub const MAX_BATCH_BYTES: usize = 4 << 20;
/// The maximum gRPC message size in bytes, on clients and nodes. A full encoded batch fits.
pub const MAX_MESSAGE_BYTES: usize = 8 << 20;
/// The maximum number of slots in one request of an export.
pub(crate) const MAX_EXPORT_SLOTS: usize = 128;
/// The maximum length of a tag in bytes. The minimum is 1.
pub const MAX_TAG_BYTES: usize = 200;
/// The maximum length of a key within a tag, in bytes. The minimum is 1.
pub const MAX_TXN_KEY_BYTES: usize = 800;
/// The maximum size of one transaction's puts and deletes. Each counts its key, its value and [`CHANGE_OVERHEAD`].
pub const MAX_TXN_BYTES: usize = 512 << 10;
/// The maximum size of one list, and of all results of one `Txn` request, counted as for [`MAX_TXN_BYTES`].
pub const MAX_READ_BYTES: usize = 3 << 20;
/// The bytes that each key counts toward a transaction's limits, besides its length.
pub const CHANGE_OVERHEAD: usize = 16;
/// The maximum number of conditions, reads and lists in one `Txn` request.
pub const MAX_TXN_READS: usize = 10_000;
/// The size at which a part of an exported tag is full. Its last key may exceed this.
pub(crate) const PART_BYTES: usize = 128 << 10;
pub(crate) const MAX_PART_KEYS: usize = 4_096;
/// The names of the errors that a transaction's closure can cause.
pub(crate) const TXN_ERRORS: [&str; 4] =
    ["InvalidTag", "InvalidTxnKey", "TxnTooLarge", "ReadTooLarge"];

/// A request exceeds a size limit.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LimitError {
    /// The key is empty.
    #[error("the key is empty; 1 to {MAX_KEY_BYTES} bytes are allowed")]
    KeyEmpty,
    /// The key is longer than [`MAX_KEY_BYTES`].
    #[error("the key has {found} bytes, at most {MAX_KEY_BYTES} are allowed")]
    KeyTooLong {
        /// The key's length in bytes.
        found: usize,
    },
    /// The value is longer than [`MAX_VALUE_BYTES`].
    #[error("the value has {found} bytes, at most {MAX_VALUE_BYTES} are allowed")]
    ValueTooLong {
        /// The value's length in bytes.
        found: usize,
    },
    /// The batch has more than [`MAX_BATCH_ITEMS`] writes.
    #[error("the batch has {found} writes, at most {MAX_BATCH_ITEMS} are allowed; split it")]
    BatchTooLong {
        /// The number of writes in the batch.
        found: usize,
    },
    /// The batch is larger than [`MAX_BATCH_BYTES`].
    #[error("the batch has {found} bytes, at most {MAX_BATCH_BYTES} are allowed; split it")]
    BatchTooLarge {
        /// The total size of the batch's keys and values, in bytes.
        found: usize,
    },
    /// The key starts with the bytes that mark a tag's records.
    #[error("the key starts with the 16 bytes that are reserved for transactions; use another key")]
    ReservedKey,
    /// The tag is empty, longer than [`MAX_TAG_BYTES`], or contains `}`.
    #[error("the tag has {found} bytes{}; 1 to {MAX_TAG_BYTES} bytes without `}}` are allowed", if *.has_brace { " and a `}`" } else { "" })]
    InvalidTag {
        /// The tag's length in bytes.
        found: usize,
        /// Whether it contains `}`.
        has_brace: bool,
    },
    /// A transaction's key is empty, or longer than [`MAX_TXN_KEY_BYTES`].
    #[error("the key has {found} bytes; 1 to {MAX_TXN_KEY_BYTES} are allowed in a transaction")]
    InvalidTxnKey {
        /// The key's length in bytes.
        found: usize,
    },
    /// A transaction's changes exceed [`MAX_TXN_BYTES`].
    #[error(
        "the transaction changes at least {found} bytes, at most {MAX_TXN_BYTES} are allowed; split it"
    )]
    TxnTooLarge {
        /// The size of its changes so far.
        found: usize,
    },
    /// A list, or the results of a `Txn` request, exceed [`MAX_READ_BYTES`].
    #[error("the results exceed {MAX_READ_BYTES} bytes; read fewer keys at a time")]
    ReadTooLarge,
    /// A `Txn` request has more than [`MAX_TXN_READS`] conditions, reads and lists.
    #[error(
        "the transaction has {found} conditions, reads and lists, at most {MAX_TXN_READS} are allowed"
    )]
    TooManyReads {
        /// Their number.
        found: usize,
    },
    /// A list of a `Txn` request has the limit 0, which is what an omitted one reads as.
    #[error("a list has no limit; set it to the most keys that it may return")]
    NoLimit,
    /// A part of an imported tag is not one that an export writes.
    #[error("a part of a tag is too large, or its keys do not ascend")]
    InvalidPart,
}

impl LimitError {
    /// The error's name in a response.
    #[must_use]
    pub fn name(&self) -> &'static str {
        match self {
            Self::KeyEmpty => "KeyEmpty",
            Self::KeyTooLong { .. } => "KeyTooLong",
            Self::ValueTooLong { .. } => "ValueTooLong",
            Self::BatchTooLong { .. } => "BatchTooLong",
            Self::BatchTooLarge { .. } => "BatchTooLarge",
            Self::ReservedKey => "ReservedKey",
            Self::InvalidTag { .. } => "InvalidTag",
            Self::InvalidTxnKey { .. } => "InvalidTxnKey",
            Self::TxnTooLarge { .. } => "TxnTooLarge",
            Self::ReadTooLarge => "ReadTooLarge",
            Self::TooManyReads { .. } => "TooManyReads",
            Self::NoLimit => "NoLimit",
            Self::InvalidPart => "InvalidPart",
        }
    }
}

/// Checks a key's length.
///
/// # Errors
/// [`LimitError::KeyEmpty`], [`LimitError::KeyTooLong`].
pub fn check_key(key: &[u8]) -> Result<(), LimitError> {
    match key.len() {
        0 => Err(LimitError::KeyEmpty),
        found if found > MAX_KEY_BYTES => Err(LimitError::KeyTooLong { found }),
        _ => Ok(()),
    }
}

/// Checks the lengths of a write's key and value.
///
/// # Errors
/// As [`check_key`], and [`LimitError::ValueTooLong`].
pub(crate) fn check_write(key: &[u8], value: Option<&[u8]>) -> Result<(), LimitError> {
    check_key(key)?;
    match value.map_or(0, <[u8]>::len) {
        found if found > MAX_VALUE_BYTES => Err(LimitError::ValueTooLong { found }),
        _ => Ok(()),
    }
}

/// Checks the size of a batch, not its writes.
///
/// # Errors
/// [`LimitError::BatchTooLong`], [`LimitError::BatchTooLarge`].
pub(crate) fn check_batch<'a>(
    items: impl ExactSizeIterator<Item = (&'a Bytes, Option<&'a Bytes>)>,
) -> Result<(), LimitError> {
    let found = items.len();
    if found > MAX_BATCH_ITEMS {
        return Err(LimitError::BatchTooLong { found });
    }
    let found = items
        .map(|(key, value)| key.len() + value.map_or(0, Bytes::len))
        .sum();
    if found > MAX_BATCH_BYTES {
        return Err(LimitError::BatchTooLarge { found });
    }
    Ok(())
}

/// Checks the name of a tag.
///
/// # Errors
/// [`LimitError::InvalidTag`].
pub fn check_tag(tag: &[u8]) -> Result<(), LimitError> {
    let (found, has_brace) = (tag.len(), tag.contains(&b'}'));
    match (1..=MAX_TAG_BYTES).contains(&found) && !has_brace {
        true => Ok(()),
        false => Err(LimitError::InvalidTag { found, has_brace }),
    }
}

pub(crate) fn check_txn_key(key: &[u8]) -> Result<(), LimitError> {
    match key.len() {
        1..=MAX_TXN_KEY_BYTES => Ok(()),
        found => Err(LimitError::InvalidTxnKey { found }),
    }
}

/// Checks the bound of a list. A cursor is one byte longer than its key.
pub(crate) fn check_bound(bound: &[u8]) -> Result<(), LimitError> {
    match bound.len() {
        found if found > MAX_TXN_KEY_BYTES + 1 => Err(LimitError::InvalidTxnKey { found }),
        _ => Ok(()),
    }
}

/// What a key and its value count toward a transaction's limits.
pub(crate) fn counted_bytes(key: &[u8], value: Option<&[u8]>) -> usize {
    CHANGE_OVERHEAD + key.len() + value.map_or(0, <[u8]>::len)
}

/// Checks a whole request, so that its validity does not depend on its conditions.
pub(crate) fn check_txn(request: &pb::TxnRequest) -> Result<(), LimitError> {
    check_tag(&request.tag)?;
    let found = request.conditions.len() + request.reads.len() + request.lists.len();
    if found > MAX_TXN_READS {
        return Err(LimitError::TooManyReads { found });
    }
    for range in &request.lists {
        check_bound(&range.prefix).and(check_bound(&range.from))?;
        if range.limit == 0 {
            return Err(LimitError::NoLimit);
        }
    }
    let compared = request.conditions.iter().map(|condition| &condition.key);
    let written = request.writes.iter().map(|item| &item.key);
    compared
        .chain(&request.reads)
        .chain(written)
        .try_for_each(|key| check_txn_key(key))?;
    let size = |item: &pb::BatchItem| counted_bytes(&item.key, item.value.as_deref());
    let found: usize = request.writes.iter().map(size).sum();
    if found > MAX_TXN_BYTES {
        return Err(LimitError::TxnTooLarge { found });
    }
    let values = request
        .conditions
        .iter()
        .flat_map(|condition| &condition.value);
    match values.map(Bytes::len).sum::<usize>() <= MAX_READ_BYTES {
        true => Ok(()),
        false => Err(LimitError::ReadTooLarge),
    }
}

/// Checks a part of a tag, whose keys must ascend from `from`.
pub(crate) fn check_part(part: &pb::TagPart, from: &[u8]) -> Result<(), LimitError> {
    check_tag(&part.tag)?;
    let keys = || part.entries.iter().map(|entry| &entry.key[..]);
    keys().try_for_each(check_txn_key)?;
    let size = |entry: &pb::Entry| counted_bytes(&entry.key, Some(&entry.value));
    let is_valid = part.entries.iter().map(size).sum::<usize>() <= PART_BYTES + MAX_TXN_BYTES
        && keys().next().is_none_or(|first| first >= from)
        && keys().is_sorted_by(|key, next| key < next);
    is_valid.then_some(()).ok_or(LimitError::InvalidPart)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn size_limits_are_inclusive_and_each_has_its_own_error() {
        assert_eq!(check_key(b""), Err(LimitError::KeyEmpty));
        assert_eq!(check_key(&[0; MAX_KEY_BYTES]), Ok(()));
        let long = check_key(&[0; MAX_KEY_BYTES + 1]).unwrap_err();
        assert_eq!(
            (long.name(), long.to_string().contains("1025")),
            ("KeyTooLong", true)
        );
        assert_eq!(check_write(b"k", Some(&[])), Ok(()));
        assert_eq!(check_write(b"k", Some(&vec![0; MAX_VALUE_BYTES])), Ok(()));
        let value = vec![0; MAX_VALUE_BYTES + 1];
        assert!(matches!(
            check_write(b"k", Some(&value)),
            Err(LimitError::ValueTooLong { .. })
        ));

        let key = Bytes::from_static(b"k");
        let many = vec![(&key, None); MAX_BATCH_ITEMS + 1];
        assert_eq!(
            check_batch(many.into_iter()),
            Err(LimitError::BatchTooLong { found: 1_001 })
        );
        let value = Bytes::from(vec![0; MAX_VALUE_BYTES]);
        let large = vec![(&key, Some(&value)); 4];
        let found = 4 * (MAX_VALUE_BYTES + 1);
        assert_eq!(
            check_batch(large.into_iter()),
            Err(LimitError::BatchTooLarge { found })
        );
    }
}
