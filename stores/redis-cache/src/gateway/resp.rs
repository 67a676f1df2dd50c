//! Encodes commands and replies, and decodes the replies that the gateway reads itself.

use std::{fmt::Display, io::Write as _};

use bytes::Bytes;
use redis::{FromRedisValue, Value};
use resp_rs::resp3::{Frame, parse_frame};

pub(super) const OK: Bytes = Bytes::from_static(b"+OK\r\n");
/// The most bytes of a client's text in an error.
const MAX_QUOTED_BYTES: usize = 128;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) enum Protocol {
    #[default]
    Resp2,
    Resp3,
}

impl Protocol {
    pub(super) fn version(self) -> u8 {
        match self {
            Self::Resp2 => 2,
            Self::Resp3 => 3,
        }
    }

    pub(super) fn null(self) -> Bytes {
        Bytes::from_static(match self {
            Self::Resp2 => b"$-1\r\n",
            Self::Resp3 => b"_\r\n",
        })
    }

    /// The header of a map.
    pub(super) fn map(self, pairs: usize) -> Vec<u8> {
        match self {
            Self::Resp2 => array(2 * pairs),
            Self::Resp3 => format!("%{pairs}\r\n").into(),
        }
    }
}

/// The header of an array.
pub(super) fn array(count: usize) -> Vec<u8> {
    format!("*{count}\r\n").into()
}

pub(super) fn put_string(out: &mut Vec<u8>, text: impl AsRef<[u8]>) {
    // Writing to a vector cannot fail.
    let _ = write!(out, "${}\r\n", text.as_ref().len());
    out.extend_from_slice(text.as_ref());
    out.extend_from_slice(b"\r\n");
}

/// Appends an array of strings, which is also the form of a command.
pub(super) fn put_strings(out: &mut Vec<u8>, items: &[impl AsRef<[u8]>]) {
    let _ = write!(out, "*{}\r\n", items.len());
    items.iter().for_each(|item| put_string(out, item));
}

pub(crate) fn strings(items: &[impl AsRef<[u8]>]) -> Bytes {
    let mut out = Vec::new();
    put_strings(&mut out, items);
    out.into()
}

pub(super) fn string(text: impl AsRef<[u8]>) -> Bytes {
    let mut out = Vec::new();
    put_string(&mut out, text);
    out.into()
}

pub(super) fn integer(value: impl Display) -> Bytes {
    format!(":{value}\r\n").into()
}

/// `message` starts with an error code.
pub(super) fn error(message: impl Display) -> Bytes {
    let line = message.to_string().replace(['\r', '\n'], " ");
    format!("-{line}\r\n").into()
}

pub(crate) fn is_error(reply: &[u8]) -> bool {
    matches!(reply.first(), Some(b'-' | b'!'))
}

/// The first word of an error reply, or nothing.
pub(super) fn error_code(reply: &[u8]) -> &[u8] {
    let text = reply.strip_prefix(b"-").unwrap_or_default();
    text.split(u8::is_ascii_whitespace).next().unwrap_or(text)
}

/// The text of an error reply.
pub(super) fn error_text(reply: &[u8]) -> String {
    String::from_utf8_lossy(reply.get(1..).unwrap_or_default().trim_ascii_end()).into_owned()
}

/// A client's text, for use in an error.
pub(super) fn quoted(text: &[u8]) -> impl Display {
    text[..text.len().min(MAX_QUOTED_BYTES)].escape_ascii()
}

pub(super) fn number<T: std::str::FromStr>(text: &[u8]) -> Option<T> {
    std::str::from_utf8(text).ok()?.parse().ok()
}

/// `None` for an error, or a reply of another shape.
pub(crate) fn decode<T: FromRedisValue>(reply: &Bytes) -> Option<T> {
    // The `redis` crate's own parser is several times slower, and a fence has thousands of fields.
    let (frame, _) = parse_frame(reply.clone()).ok()?;
    T::from_redis_value(value(frame)?).ok()
}

fn value(frame: Frame) -> Option<Value> {
    Some(match frame {
        Frame::SimpleString(text) | Frame::BulkString(Some(text)) => Value::BulkString(text.into()),
        Frame::VerbatimString { payload } => Value::BulkString(payload.get(4..)?.into()),
        Frame::Integer(number) => Value::Int(number),
        Frame::Null | Frame::BulkString(None) | Frame::Array(None) => Value::Nil,
        Frame::Array(Some(items)) | Frame::Set(items) => {
            Value::Array(items.into_iter().map(value).collect::<Option<_>>()?)
        }
        Frame::Map(pairs) => {
            let pairs = pairs
                .into_iter()
                .map(|(key, item)| value(key).zip(value(item)));
            Value::Map(pairs.collect::<Option<_>>()?)
        }
        _ => return None,
    })
}
