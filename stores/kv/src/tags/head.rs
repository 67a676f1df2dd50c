//! A tag's head: one record with the tag's recent changes, which hide its rows.
//!
//! The stored value is a version byte and a protobuf message.

use std::{collections::BTreeMap, num::NonZeroU64};

use bytes::Bytes;
use prost::Message;

use crate::{
    limits::{CHANGE_OVERHEAD, counted_bytes},
    refused::Cause,
};

const VERSION: u8 = 1;

/// An empty head is not stored.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Head {
    /// `None` deletes.
    pub changes: BTreeMap<Bytes, Option<Bytes>>,
    /// The import that has begun to replace the tag.
    pub import: Option<NonZeroU64>,
}

#[derive(Message)]
struct Stored {
    #[prost(message, repeated, tag = "1")]
    changes: Vec<StoredChange>,
    #[prost(fixed64, tag = "2")]
    import: u64,
}

#[derive(Message)]
struct StoredChange {
    #[prost(bytes = "bytes", tag = "1")]
    key: Bytes,
    #[prost(bytes = "bytes", optional, tag = "2")]
    value: Option<Bytes>,
}

impl Head {
    /// An upper bound of the stored size.
    pub fn size(&self) -> usize {
        let size = |(key, value): (&Bytes, &Option<Bytes>)| counted_bytes(key, value.as_deref());
        CHANGE_OVERHEAD + self.changes.iter().map(size).sum::<usize>()
    }

    pub fn has_delete(&self) -> bool {
        self.changes.values().any(Option::is_none)
    }

    pub fn is_empty(&self) -> bool {
        self.changes.is_empty() && self.import.is_none()
    }

    pub fn encode(&self) -> Option<Bytes> {
        if self.is_empty() {
            return None;
        }
        let changes = self.changes.iter().map(|(key, value)| StoredChange {
            key: key.clone(),
            value: value.clone(),
        });
        let stored = Stored {
            changes: changes.collect(),
            import: self.import.map_or(0, NonZeroU64::get),
        };
        let mut value = Vec::with_capacity(1 + stored.encoded_len());
        value.push(VERSION);
        stored.encode_raw(&mut value);
        Some(value.into())
    }

    pub fn decode(value: &Bytes) -> Result<Self, Cause> {
        let unreadable = |why: String| {
            let message = format!("cannot read the tag's head: {why}");
            Cause::invalid("UnreadableHead", message)
        };
        if value.first() != Some(&VERSION) {
            return Err(unreadable(format!(
                "its version is not {VERSION}; upgrade this node"
            )));
        }
        let stored = Stored::decode(value.slice(1..));
        let stored = stored.map_err(|error| unreadable(error.to_string()))?;
        let changes = stored.changes.into_iter();
        Ok(Self {
            changes: changes.map(|change| (change.key, change.value)).collect(),
            import: NonZeroU64::new(stored.import),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tags::records::{head_key, row_key};

    /// Derived from the format, not from `encode`. Never change these bytes.
    const HEAD: &[u8] = b"\x01\x0a\x06\x0a\x01a\x12\x011\x0a\x05\x0a\x01b\x12\x00\x0a\x03\x0a\x01c\x11\x07\0\0\0\0\0\0\0";
    const PREFIX: &[u8] = b"\xfd\xc0\xac\x62\xf3\x94\x74\x8b\xc9\x31\xcb\x2b\xad\xc3\x6e\x27";

    #[test]
    fn the_stored_form_of_a_tag_does_not_change() {
        let changes = [("a", Some("1")), ("b", Some("")), ("c", None)];
        let head = Head {
            changes: changes
                .map(|(key, value)| (key.into(), value.map(Bytes::from)))
                .into(),
            import: NonZeroU64::new(7),
        };
        assert_eq!(head.encode().unwrap(), HEAD);
        assert!(HEAD.len() <= head.size());
        assert_eq!(Head::decode(&HEAD.into()), Ok(head));
        assert_eq!(head_key(b"t"), [PREFIX, b"{t}\0"].concat());
        assert_eq!(row_key(b"t", b"k"), [PREFIX, b"{t}\x01k"].concat());
    }

    #[test]
    fn a_head_of_a_later_version_is_refused() {
        let error = Head::decode(&[&[2], &HEAD[1..]].concat().into()).unwrap_err();
        assert!(error.to_string().contains("upgrade"), "{error}");
    }
}
