//! The cursors of `SSCAN`, `HSCAN` and `ZSCAN`.
//!
//! A server's cursor is a position in the order of its hash function, which each process seeds at random. So a
//! client's cursor also names the process, and the scan starts again on any other.

use bytes::Bytes;

use crate::gateway::{failure::Failure, frames, resp};

/// The parts of a cursor, from the lowest bit. Some clients keep it in a double, which has 53 bits.
const POSITION_BITS: u32 = 28;
const TAG_BITS: u32 = 25;
/// The tag from `lua/cursor.lua` is shorter, because Lua prints only 14 digits of a number.
const SHORT_TAG_BITS: u32 = 18;

/// Stands for the server with the `run_id`. It is never 0, so a cursor without a tag starts again.
fn tag_of(run_id: &str) -> u64 {
    let [a, b, c, d, ..] = sha1_smol::Sha1::from(run_id).digest().bytes();
    u64::from(u32::from_be_bytes([a, b, c, d])) % ((1 << TAG_BITS) - 1) + 1
}

/// An array, and the cursor among its elements.
struct Message {
    elements: Vec<Bytes>,
    at: usize,
    cursor: u64,
}

impl Message {
    fn parse(bytes: &[u8], at: usize) -> Option<Self> {
        let elements = frames::elements(bytes)?;
        let cursor = resp::decode(elements.get(at)?)?;
        Some(Self {
            elements,
            at,
            cursor,
        })
    }

    fn with_cursor(mut self, cursor: u64) -> Bytes {
        self.elements[self.at] = resp::string(cursor.to_string());
        let header = resp::array(self.elements.len());
        self.elements.insert(0, header.into());
        self.elements.concat().into()
    }
}

/// A client's `command` as the server with the `run_id` must get it.
pub(super) fn to_server(command: &Bytes, run_id: &str) -> Bytes {
    // The server rejects an invalid cursor in its own words.
    let Some(message) = Message::parse(command, 2) else {
        return command.clone();
    };
    let (given, tag) = (message.cursor >> POSITION_BITS, tag_of(run_id));
    let continues = [tag, tag % ((1 << SHORT_TAG_BITS) - 1) + 1].contains(&given);
    let position = message.cursor % (1 << POSITION_BITS);
    message.with_cursor(if continues { position } else { 0 })
}

/// That server's `reply` as the client must get it.
pub(super) fn to_client(reply: Bytes, run_id: &str) -> Result<Bytes, Failure> {
    let Some(message) = Message::parse(&reply, 0).filter(|message| message.cursor != 0) else {
        return Ok(reply);
    };
    if message.cursor >> POSITION_BITS != 0 {
        return Err(Failure::refused(
            "ERR the key has too many members for the gateway's cursor",
        ));
    }
    let cursor = (tag_of(run_id) << POSITION_BITS) | message.cursor;
    Ok(message.with_cursor(cursor))
}

#[cfg(test)]
mod tests {
    use super::*;

    const LAST: u64 = (1 << POSITION_BITS) - 1;

    fn command(cursor: u64) -> Bytes {
        resp::strings(&["SSCAN", "7", &cursor.to_string(), "MATCH", "*"])
    }

    fn page(cursor: u64) -> Bytes {
        let (cursor, members) = (resp::string(cursor.to_string()), resp::strings(&["\r\n"]));
        [resp::array(2).into(), cursor, members].concat().into()
    }

    fn issued(position: u64, run_id: &str) -> u64 {
        let reply = to_client(page(position), run_id).expect("it fits");
        let cursor = Message::parse(&reply, 0).expect("a page").cursor;
        assert_eq!(reply, page(cursor));
        cursor
    }

    #[test]
    fn a_cursor_continues_only_on_the_process_that_issued_it() {
        for run_id in (0..100).map(|number| format!("{number:040x}")) {
            let cursor = issued(LAST, &run_id) as f64 as u64;
            assert_eq!(to_server(&command(cursor), &run_id), command(LAST));
            assert_eq!(to_server(&command(cursor), "other"), command(0));
        }
    }

    #[test]
    fn an_untagged_cursor_starts_again() {
        assert_eq!(to_server(&command(9), "run"), command(0));
    }

    #[test]
    fn errors_and_the_first_and_last_cursors_pass_unchanged() {
        for command in [command(0), resp::strings(&["SSCAN", "k", "x"])] {
            assert_eq!(to_server(&command, "run"), command);
        }
        for reply in [page(0), resp::error("ERR invalid cursor")] {
            assert_eq!(to_client(reply.clone(), "run"), Ok(reply));
        }
    }

    #[test]
    fn a_position_that_would_overlap_the_tag_is_refused() {
        assert!(to_client(page(LAST + 1), "run").is_err());
    }
}
