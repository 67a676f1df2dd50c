//! Encodes commands and replies, and decodes the replies that the gateway reads itself.

use std::{fmt::Display, io::Write as _};

use bytes::Bytes;
use redis::FromRedisValue;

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
pub(crate) fn decode<T: FromRedisValue>(reply: &[u8]) -> Option<T> {
    T::from_redis_value(redis::parse_redis_value(reply).ok()?.extract_error().ok()?).ok()
}
