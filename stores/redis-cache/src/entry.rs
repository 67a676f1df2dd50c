//! The encoding of a cache entry in a transfer between agents.
//!
//! The output of `DUMP` is a type, a value, a format version and a CRC of all these.

use bytes::{BufMut, Bytes, BytesMut};
use crc::{CRC_64_REDIS, Crc, Table};

static CRC: Crc<u64, Table<16>> = Crc::<u64, Table<16>>::new(&CRC_64_REDIS);
/// The version and CRC that end a dump.
const FOOTER_BYTES: usize = 10;
const STRING_TYPE: u8 = 0;
/// The format of Redis 5. Later ones encode strings in the same way.
const PORTABLE_VERSION: u16 = 9;
const IDLE_TAG: &[u8; 8] = b"ann:idle";
const FREQUENCY_TAG: &[u8; 8] = b"ann:freq";
/// A tag, a number and a footer.
const TRAILER_BYTES: usize = 16 + FOOTER_BYTES;

/// An entry dumped from a Redis server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Entry {
    /// The remaining TTL in milliseconds; 0 means no TTL.
    pub ttl_ms: u64,
    /// The output of `DUMP`.
    pub dump: Bytes,
    pub recency: Option<Recency>,
}

/// What the eviction policy knows about an entry's use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Recency {
    IdleSeconds(u64),
    Frequency(u64),
}

impl Recency {
    /// The option of `RESTORE` that sets it.
    pub(crate) fn option(self) -> (&'static str, u64) {
        match self {
            Self::IdleSeconds(seconds) => ("IDLETIME", seconds),
            Self::Frequency(count) => ("FREQ", count),
        }
    }

    /// The same measure with another value.
    pub(crate) fn with_value(self, value: u64) -> Self {
        match self {
            Self::IdleSeconds(_) => Self::IdleSeconds(value),
            Self::Frequency(_) => Self::Frequency(value),
        }
    }
}

impl Entry {
    /// Encodes the TTL as 8 big-endian bytes, the dump, and a trailer with the recency.
    ///
    /// Released agents pass everything after the TTL to `RESTORE`, which ignores bytes between the value
    /// and the footer. So the trailer ends in a footer of its own. The CRC of a whole dump is 0, which makes
    /// the trailer's CRC valid for both together.
    pub(crate) fn to_bytes(&self) -> Bytes {
        let mut bytes = BytesMut::with_capacity(8 + self.dump.len() + TRAILER_BYTES);
        bytes.put_u64(self.ttl_ms);
        bytes.put_slice(&self.dump);
        if let (Some(recency), Some(footer)) =
            (self.recency, self.dump.last_chunk::<FOOTER_BYTES>())
        {
            let (tag, number) = match recency {
                Recency::IdleSeconds(seconds) => (IDLE_TAG, seconds),
                Recency::Frequency(count) => (FREQUENCY_TAG, count),
            };
            bytes.put_slice(&with_crc(
                [tag, &number.to_be_bytes(), &footer[..2]].concat(),
            ));
        }
        bytes.freeze()
    }

    /// Returns `None` if `bytes` is too short to hold a TTL.
    pub(crate) fn from_bytes(bytes: &Bytes) -> Option<Self> {
        let (ttl, rest) = bytes.split_first_chunk::<8>()?;
        let recency = rest.last_chunk().and_then(parse_trailer);
        let end = bytes.len() - recency.map_or(0, |_| TRAILER_BYTES);
        Some(Self {
            ttl_ms: u64::from_be_bytes(*ttl),
            dump: bytes.slice(8..end),
            recency,
        })
    }

    /// The same entry in a format that every server reads, if it is an intact string. Unlike `SET`,
    /// restoring it keeps the recency.
    pub(crate) fn portable(&self) -> Option<Self> {
        let (body, _) = self.dump.split_last_chunk::<FOOTER_BYTES>()?;
        (body.first() == Some(&STRING_TYPE) && CRC.checksum(&self.dump) == 0).then(|| Self {
            dump: with_crc([body, &PORTABLE_VERSION.to_le_bytes()].concat()).into(),
            ..*self
        })
    }
}

fn with_crc(mut bytes: Vec<u8>) -> Vec<u8> {
    bytes.extend(CRC.checksum(&bytes).to_le_bytes());
    bytes
}

fn parse_trailer(trailer: &[u8; TRAILER_BYTES]) -> Option<Recency> {
    let (tag, rest) = trailer.split_first_chunk()?;
    let number = u64::from_be_bytes(*rest.first_chunk()?);
    let recency = match tag {
        IDLE_TAG => Recency::IdleSeconds(number),
        FREQUENCY_TAG => Recency::Frequency(number),
        _ => return None,
    };
    (CRC.checksum(trailer) == 0).then_some(recency)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(body: &[u8], recency: Option<Recency>) -> Entry {
        Entry {
            ttl_ms: 1_500,
            dump: with_crc([body, &[80, 0]].concat()).into(),
            recency,
        }
    }

    #[test]
    fn an_entry_is_unchanged_by_encoding_and_decoding() {
        let recencies = [
            None,
            Some(Recency::IdleSeconds(7)),
            Some(Recency::Frequency(255)),
        ];
        for recency in recencies {
            for body in [&b"\0\x01v"[..], b"\0\x10ann:idle12345678"] {
                let entry = entry(body, recency);
                assert_eq!(Entry::from_bytes(&entry.to_bytes()), Some(entry));
            }
        }
        assert_eq!(Entry::from_bytes(&Bytes::from_static(b"1234567")), None);
    }

    #[test]
    fn only_an_intact_string_is_rewritten_in_the_portable_format() {
        let mut string = entry(b"\0\x01v", None);
        let portable = string.portable().expect("a string");
        assert!(portable.dump.starts_with(b"\0\x01v\x09\0"));
        assert_eq!(entry(b"\x10hash", None).portable(), None);
        string.dump = [b"\0\x01w", &string.dump[3..]].concat().into();
        assert_eq!(string.portable(), None);
    }
}
