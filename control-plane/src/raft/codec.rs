//! Encodes a log entry's payload for storage: one byte for its kind, then JSON.
//!
//! The log outlives releases, and a self-describing format such as JSON can gain fields.

use std::{fmt, io, path::Path};

use annulus_membership::{State, json};
use annulus_ring::level::UnsupportedLevel;
use bytes::{BufMut, Bytes, BytesMut};
use serde::{
    Deserialize, Deserializer,
    de::{DeserializeOwned, Error as _},
};
use serde_json::value::RawValue;

use super::types::{LogEntry, Payload};
use super::{StartError, stored};

const BLANK: u8 = 0;
const NORMAL: u8 = 1;
const MEMBERSHIP: u8 = 2;

/// Why stored or received bytes cannot be used.
#[derive(Debug, thiserror::Error)]
pub(super) enum CodecError {
    /// The bytes are corrupt: no version writes them.
    #[error("{0}")]
    Damaged(String),
    /// The bytes are intact, but hold something that this version does not know.
    #[error("{0}")]
    Newer(String),
}

impl CodecError {
    /// Prefixes the message with the name of the record that failed to decode.
    pub(super) fn within(self, record: impl fmt::Display) -> Self {
        match self {
            Self::Damaged(reason) => Self::Damaged(format!("{record}: {reason}")),
            Self::Newer(reason) => Self::Newer(format!("{record}: {reason}")),
        }
    }

    /// The startup error for data at `path`.
    pub(super) fn at(self, path: &Path) -> StartError {
        let path = path.to_owned();
        match self {
            Self::Damaged(reason) => StartError::Damaged { path, reason },
            Self::Newer(reason) => StartError::Newer { path, reason },
        }
    }
}

impl From<UnsupportedLevel> for CodecError {
    fn from(error: UnsupportedLevel) -> Self {
        Self::Newer(error.to_string())
    }
}

impl From<String> for CodecError {
    fn from(reason: String) -> Self {
        Self::Damaged(reason)
    }
}

impl From<serde_json::Error> for CodecError {
    /// Checksums are verified first, so valid JSON of an unknown shape must come from a newer version.
    fn from(error: serde_json::Error) -> Self {
        if error.is_data() {
            Self::Newer(error.to_string())
        } else {
            Self::Damaged(error.to_string())
        }
    }
}

/// Decodes all of `json` or fails. By default serde skips unknown fields, and a server would
/// then apply a different command than the one that was committed.
pub(super) fn from_json<T: DeserializeOwned>(json: &[u8]) -> Result<T, CodecError> {
    Ok(json::decode(json)?.complete()?)
}

/// Decodes a field with [`State::from_json`], so that this crate does not compile the state's decoder again.
pub(super) fn state_field<'de, D: Deserializer<'de>>(from: D) -> Result<State, D::Error> {
    let json = <&RawValue>::deserialize(from)?.get();
    State::from_json(json.as_bytes()).map_err(|error| D::Error::custom(format!("state: {error}")))
}

pub(super) fn encode_payload(payload: &Payload) -> io::Result<Bytes> {
    let mut bytes = BytesMut::new().writer();
    match payload {
        Payload::Blank => bytes.get_mut().put_u8(BLANK),
        Payload::Normal(entry) => {
            bytes.get_mut().put_u8(NORMAL);
            bytes.get_mut().put_slice(entry.json());
        }
        Payload::Membership(membership) => {
            bytes.get_mut().put_u8(MEMBERSHIP);
            serde_json::to_writer(&mut bytes, &stored::Membership(membership.clone()))?;
        }
    }
    Ok(bytes.into_inner().freeze())
}

pub(super) fn decode_payload(bytes: &Bytes) -> Result<Payload, CodecError> {
    let (kind, json) = bytes
        .split_first()
        .ok_or_else(|| "the payload is empty".to_owned())?;
    match *kind {
        BLANK => Ok(Payload::Blank),
        NORMAL => Ok(Payload::Normal(LogEntry::from_json(bytes.slice(1..))?)),
        MEMBERSHIP => Ok(Payload::Membership(
            from_json::<stored::Membership>(json)?.0,
        )),
        kind => Err(CodecError::Newer(format!("unknown payload kind {kind}"))),
    }
}
