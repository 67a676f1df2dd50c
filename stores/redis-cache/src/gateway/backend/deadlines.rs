//! Translates the deadlines that the gateway's script cannot: those inside dumps, and those of a `RENAME`.
//!
//! The connection does this, because only it knows which server runs a command.

use annulus_agent::cache::Clock;
use bytes::Bytes;

use super::Handling;
use crate::{deadline::offset_of, entry::fields, gateway::resp};

/// A command with deadlines on the gateway's clock, as the server with `clock` must get it.
pub(super) fn to_server(command: &Bytes, handling: Handling, clock: &Clock) -> Bytes {
    let (offset, mut keys) = (offset_of(clock), 0);
    replace_strings(command, |at, text| match (at, handling) {
        (2, Handling::Restore) => Some(clock.to_remote(resp::number(text)?).to_string().into()),
        // The call of a script has the number of its keys there. A key's name may look like a dump.
        (2, _) => {
            keys = resp::number::<usize>(text)?;
            None
        }
        _ if at > 2 + keys => fields::shifted(text, offset),
        _ => None,
    })
}

/// That server's `reply`, with its deadlines on the gateway's clock.
pub(super) fn to_gateway(reply: &Bytes, handling: Handling, clock: &Clock) -> Bytes {
    let offset = -offset_of(clock);
    replace_strings(reply, |at, text| match (at, handling) {
        (0, Handling::Take) => Some(clock.to_local(resp::number(text)?).to_string().into()),
        _ => fields::shifted(text, offset),
    })
}

/// Offers each bulk string of `message` to `replace`, with its number. Copies nothing unless one is replaced.
fn replace_strings(
    message: &Bytes,
    mut replace: impl FnMut(usize, &[u8]) -> Option<Bytes>,
) -> Bytes {
    let (mut out, mut copied, mut next, mut number) = (Vec::new(), 0, 0, 0);
    while let Some(line) = message[next..]
        .split_inclusive(|byte| *byte == b'\n')
        .next()
    {
        let start = next;
        next += line.len();
        let length = line.trim_ascii_end().strip_prefix(b"$");
        let Some(length) = length.and_then(resp::number::<usize>) else {
            continue;
        };
        let Some([text @ .., _, _]) = message.get(next..next + length + 2) else {
            break;
        };
        next += length + 2;
        if let Some(new) = replace(number, text).filter(|new| new[..] != *text) {
            out.extend_from_slice(&message[copied..start]);
            resp::put_string(&mut out, new);
            copied = next;
        }
        number += 1;
    }
    if copied == 0 {
        return message.clone();
    }
    out.extend_from_slice(&message[copied..]);
    out.into()
}
