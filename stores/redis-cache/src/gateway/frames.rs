//! Cuts a stream into RESP messages without decoding them.
//!
//! A parser needs the whole message in memory. This scan resumes where it stopped, knows a message's size
//! from its headers, and skips one that is too large, so replies can pass through as bytes.

use bytes::{Buf, Bytes, BytesMut};

use super::budget::Limit;

/// The most arguments of a request.
const MAX_ARGUMENTS: usize = 1 << 20;
/// The longest request that is a line of words.
const MAX_INLINE_BYTES: usize = 64 << 10;
/// The longest line that holds a length.
const MAX_HEADER_BYTES: usize = 24;
/// The least and the most that one read asks for, unless a message needs more.
const READ_BYTES: (usize, usize) = (1 << 10, 32 << 10);
/// A buffer that held a larger message is replaced, to free its memory.
const LARGE_BYTES: usize = 128 << 10;

/// What is wrong with a stream. It cannot be read further.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Malformed(pub &'static str);

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Next {
    Message(Bytes),
    /// The rest of this message is skipped as it arrives.
    Refused(Limit),
    Pending,
}

#[derive(Debug, Default)]
pub(super) struct Frames {
    buffer: BytesMut,
    /// Whether a message must be an array of strings, or else one line.
    has_requests: bool,
    /// Where the scan continues. It is beyond the buffer while a string is arriving.
    at: usize,
    /// The values of the current message that the scan has not begun.
    left: usize,
    is_in_message: bool,
    is_in_line: bool,
    is_skipping: bool,
    read_bytes: usize,
}

impl Frames {
    pub(super) fn of_requests() -> Self {
        Self {
            has_requests: true,
            ..Self::default()
        }
    }

    /// The bytes that have arrived, from the start of the next message.
    pub(super) fn buffered(&self) -> &[u8] {
        &self.buffer
    }

    /// The buffer to read into.
    pub(super) fn space(&mut self) -> &mut BytesMut {
        let missing = match self.is_skipping {
            true => 0,
            false => self.at.saturating_sub(self.buffer.len()),
        };
        self.buffer
            .reserve(missing.max(self.read_bytes).max(READ_BYTES.0));
        &mut self.buffer
    }

    /// Adapts the size of reads to the last one, so that an idle client has a small buffer.
    pub(super) fn note_read(&mut self, bytes: usize) {
        self.read_bytes = (2 * bytes).min(READ_BYTES.1);
    }

    /// Between messages: removes the header of an array, so that its elements follow as messages.
    pub(super) fn enter_array(&mut self) -> Result<Option<usize>, Malformed> {
        let Some((length, end)) = header(&self.buffer)? else {
            return Ok(None);
        };
        self.buffer.advance(end);
        length.map(Some).ok_or(Malformed("unexpected null array"))
    }

    /// Returns the next message. `admit` gets its size, or a lower bound while it is incomplete.
    pub(super) fn next(
        &mut self,
        admit: impl FnOnce(usize) -> Result<(), Limit>,
    ) -> Result<Next, Malformed> {
        if self.is_skipping {
            let is_complete = self.scan()?;
            self.skip(is_complete);
            if !is_complete {
                return Ok(Next::Pending);
            }
        }
        let is_complete = self.scan()?;
        if self.is_in_message
            && let Err(limit) = admit(self.at)
        {
            self.skip(is_complete);
            return Ok(Next::Refused(limit));
        }
        Ok(match is_complete {
            true => Next::Message(self.take(true)),
            false => Next::Pending,
        })
    }

    fn skip(&mut self, is_complete: bool) {
        self.take(is_complete);
        self.is_skipping = !is_complete;
    }

    /// Removes the scanned bytes.
    fn take(&mut self, is_complete: bool) -> Bytes {
        let scanned = self.at.min(self.buffer.len());
        (self.at, self.is_in_message) = (self.at - scanned, !is_complete);
        let taken = self.buffer.split_to(scanned).freeze();
        if scanned > LARGE_BYTES {
            self.buffer = BytesMut::from(&self.buffer[..]);
        }
        taken
    }

    /// Continues the scan, and returns whether the message is complete.
    fn scan(&mut self) -> Result<bool, Malformed> {
        loop {
            let Some(rest) = self.buffer.get(self.at..) else {
                return Ok(false);
            };
            if self.is_in_line {
                let end = rest.iter().position(|byte| *byte == b'\n');
                self.at += end.map_or(rest.len(), |end| end + 1);
                self.is_in_line = end.is_none();
                if self.has_requests && self.at > MAX_INLINE_BYTES {
                    return Err(Malformed("too big inline request"));
                }
                if self.is_in_line {
                    return Ok(false);
                }
                continue;
            }
            if self.is_in_message && self.left == 0 {
                return Ok(true);
            }
            let Some(&kind) = rest.first() else {
                return Ok(false);
            };
            let is_first = !self.is_in_message;
            let is_line = match (self.has_requests, is_first, kind) {
                (true, true, kind) => kind != b'*',
                (true, false, b'$') => false,
                (true, false, _) => return Err(Malformed("expected '$'")),
                (false, _, b'+' | b'-' | b':' | b'_' | b'#' | b',' | b'(') => true,
                (false, _, b'$' | b'=' | b'!' | b'*' | b'~' | b'>' | b'%' | b'|') => false,
                (false, _, _) => return Err(Malformed("unknown type")),
            };
            let mut values = 0;
            if !is_line {
                let Some((length, end)) = header(rest)? else {
                    return Ok(false);
                };
                self.at += end;
                match (kind, length) {
                    (b'$', None) if self.has_requests => return Err(Malformed("invalid length")),
                    (_, None) => {}
                    (b'$' | b'=' | b'!', Some(length)) => {
                        self.at = self.at.saturating_add(length + 2)
                    }
                    (_, Some(count)) if self.has_requests && count > MAX_ARGUMENTS => {
                        return Err(Malformed("too many arguments"));
                    }
                    (b'%', Some(count)) => values = 2 * count,
                    // An attribute precedes the value that it describes.
                    (b'|', Some(count)) => values = 2 * count + 1,
                    (_, Some(count)) => values = count,
                }
            }
            self.left = (self.left - usize::from(!is_first)).saturating_add(values);
            (self.is_in_message, self.is_in_line) = (true, is_line);
        }
    }
}

/// The length in a header such as `$5\r\n`, or `None` for -1, and the header's size.
fn header(bytes: &[u8]) -> Result<Option<(Option<usize>, usize)>, Malformed> {
    const INVALID: Malformed = Malformed("invalid length");
    let mut line = bytes.iter().take(MAX_HEADER_BYTES);
    let Some(end) = line.position(|byte| *byte == b'\n') else {
        return (bytes.len() < MAX_HEADER_BYTES)
            .then_some(None)
            .ok_or(INVALID);
    };
    let length = match &bytes[..end] {
        [_, b'-', b'1', b'\r'] => None,
        // Redis rejects a leading zero, and would close the shared connection.
        [_, b'0', _, _, ..] => return Err(INVALID),
        [_, digits @ .., b'\r'] if !digits.is_empty() => {
            let add = |sum: u32, digit: &u8| {
                let digit = char::from(*digit).to_digit(10)?;
                sum.checked_mul(10)?.checked_add(digit)
            };
            Some(digits.iter().try_fold(0, add).ok_or(INVALID)? as usize)
        }
        _ => return Err(INVALID),
    };
    Ok(Some((length, end + 1)))
}

/// The elements of a whole array, or `None` for any other message.
pub(super) fn elements(message: &[u8]) -> Option<Vec<Bytes>> {
    let mut frames = Frames {
        buffer: message.starts_with(b"*").then(|| message.into())?,
        ..Frames::default()
    };
    let count = frames.enter_array().ok()??;
    let next = |_| match frames.scan() {
        Ok(true) => Some(frames.take(true)),
        _ => None,
    };
    (0..count).map(next).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Feeds `stream` in pieces of `step` bytes, with a limit of 40 for each message.
    fn cut(mut frames: Frames, stream: &[u8], step: usize) -> Result<Vec<Next>, Malformed> {
        let mut found = Vec::new();
        for piece in stream.chunks(step) {
            frames.space().extend_from_slice(piece);
            loop {
                match frames.next(|size| (size <= 40).then_some(()).ok_or(Limit::Full))? {
                    Next::Pending => break,
                    next => found.push(next),
                }
            }
            assert!(frames.buffered().len() <= 40 + MAX_HEADER_BYTES);
        }
        Ok(found)
    }

    #[test]
    fn replies_are_cut_alike_however_they_arrive_and_large_ones_are_skipped() {
        let long = "x".repeat(100);
        let replies = [
            "+OK\r\n".to_owned(),
            format!("$100\r\n{long}\r\n"),
            "*2\r\n%1\r\n_\r\n,1.5\r\n$4\r\n\r\n\r\n\r\n".to_owned(),
            format!("*2\r\n-{long}\r\n*1\r\n:1\r\n"),
            "*-1\r\n".to_owned(),
            "|1\r\n+a\r\n#t\r\n~0\r\n".to_owned(),
        ];
        let expected = Vec::from_iter(replies.iter().map(|reply| match reply.len() > 40 {
            true => Next::Refused(Limit::Full),
            false => Next::Message(reply.clone().into()),
        }));
        for step in 1..300 {
            let found = cut(Frames::default(), replies.concat().as_bytes(), step);
            assert_eq!(found.as_ref(), Ok(&expected), "{step}");
        }
    }

    #[test]
    fn a_huge_value_is_refused_at_its_header() {
        let found = cut(
            Frames::of_requests(),
            b"*2\r\n$1\r\na\r\n$536870912\r\n",
            99,
        );
        assert_eq!(found, Ok(vec![Next::Refused(Limit::Full)]));
    }

    #[test]
    fn a_request_that_redis_would_reject_is_malformed() {
        for request in [
            "*1\r\n*1\r\n",
            "*1\r\n$-1\r\n",
            "*1\r\n$01\r\na\r\n",
            "*+1\r\n",
            "*1\n",
            "*9999999\r\n",
            "*1\r\n$99999999999\r\n",
            "*111111111111111111111111111111",
        ] {
            let found = cut(Frames::of_requests(), request.as_bytes(), 99);
            assert!(found.is_err(), "{request:?}");
        }
    }
}
