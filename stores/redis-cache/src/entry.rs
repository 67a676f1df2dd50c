//! The encoding of a cache entry in a transfer between agents.

use bytes::{BufMut, Bytes, BytesMut};

/// An entry dumped from a Redis server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Entry {
    /// The remaining TTL in milliseconds; 0 means no TTL.
    pub ttl_ms: u64,
    /// The output of `DUMP`, which includes a format version and a checksum.
    pub dump: Bytes,
}

impl Entry {
    /// Encodes the TTL as 8 big-endian bytes, followed by the dump.
    pub(crate) fn to_bytes(&self) -> Bytes {
        let mut bytes = BytesMut::with_capacity(8 + self.dump.len());
        bytes.put_u64(self.ttl_ms);
        bytes.put_slice(&self.dump);
        bytes.freeze()
    }

    /// Returns `None` if `bytes` is too short to hold a TTL.
    pub(crate) fn from_bytes(bytes: &Bytes) -> Option<Self> {
        let (ttl, _) = bytes.split_first_chunk::<8>()?;
        Some(Self {
            ttl_ms: u64::from_be_bytes(*ttl),
            dump: bytes.slice(8..),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_entry_is_unchanged_by_encoding_and_decoding() {
        for (ttl_ms, dump) in [(0, &b"\0dump"[..]), (u64::MAX, b""), (1_500, b"x")] {
            let dump = Bytes::from_static(dump);
            let entry = Entry { ttl_ms, dump };
            assert_eq!(Entry::from_bytes(&entry.to_bytes()), Some(entry));
        }
        assert_eq!(Entry::from_bytes(&Bytes::from_static(b"1234567")), None);
    }
}
