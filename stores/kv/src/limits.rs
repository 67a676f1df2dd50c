//! Size limits of requests, checked by both the client and the node.

use bytes::Bytes;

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
pub const MAX_EXPORT_SLOTS: usize = 128;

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
pub fn check_write(key: &[u8], value: Option<&[u8]>) -> Result<(), LimitError> {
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
pub fn check_batch<'a>(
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
