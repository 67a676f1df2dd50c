//! Decides which writes the other servers of a shared slot may run themselves, in place of an image.
//!
//! These are the conditions on the commands and on the owner. `lua/gateway/replay.lua` has the receiver's.

use bytes::Bytes;

use super::Op;
use crate::gateway::{image::Image, resp, steps::words_of};

/// Commands whose effect follows from their arguments and their one key's value, on every supported server.
/// `docs/internals/gateway.md` says why others are missing.
pub(crate) const REPLAYED: &str = "APPEND BITFIELD SETBIT SETRANGE PERSIST \
    LINSERT LPOP LPUSH LPUSHX LREM LSET LTRIM RPOP RPUSH RPUSHX \
    HDEL HINCRBY HMSET HSET HSETNX SADD SREM \
    GEOADD ZADD ZINCRBY ZPOPMAX ZPOPMIN ZREM ZREMRANGEBYRANK ZREMRANGEBYSCORE";
/// Lua passes fewer than 8,000 arguments to a function.
const MAX_WORDS: usize = 7_000;
/// The most bytes of commands, which the receiver may have to queue.
const MAX_BYTES: usize = 1 << 20;

fn is_deterministic(op: &Op) -> bool {
    // Two lines with lengths precede the name.
    let name = op.command.bytes.split(|byte| *byte == b'\n').nth(2);
    let name = name.unwrap_or_default().trim_ascii_end();
    (REPLAYED.split(' ')).any(|known| name.eq_ignore_ascii_case(known.as_bytes()))
}

/// Says for each of the sorted `keys` whether all of its `writes` can be replayed. Empty if none can.
pub(super) fn candidates(keys: &[Bytes], writes: &[&Op]) -> Vec<bool> {
    let bytes: usize = writes.iter().map(|op| op.command.bytes.len()).sum();
    let is_long = |op: &&Op| words_of(&op.command.bytes).0 > MAX_WORDS;
    if bytes > MAX_BYTES || writes.iter().any(is_long) {
        return Vec::new();
    }
    let mut replayable = vec![true; keys.len()];
    for op in writes.iter().filter(|op| !is_deterministic(op)) {
        for at in op
            .keys
            .iter()
            .filter_map(|key| keys.binary_search(key).ok())
        {
            replayable[at] = false;
        }
    }
    if !replayable.contains(&true) {
        replayable.clear();
    }
    replayable
}

/// The replay that leads to a candidate's `image`. `before` is what `begin` found, and `writes` have their replies.
pub(super) fn encode(key: &Bytes, before: &[u64], writes: &[&Op], image: &Image) -> Option<Bytes> {
    let &[previous, length] = before else {
        return None;
    };
    let ran = writes.iter().filter(|op| !op.command.is_rejected);
    // Outside a transaction, each write has added 1. More means that something else changed the key.
    if image.previous > previous + ran.clone().count() as u64 {
        return None;
    }
    let mut replay = format!("{previous} {} {length} ", image.version).into_bytes();
    for Op { command, .. } in ran.filter(|op| op.keys[0] == key) {
        // A failed command has no effect, but could succeed on the other server. A skipped reply hides which it was.
        if !resp::is_error(command.reply.as_ref()?.as_ref().ok()?) {
            replay.extend_from_slice(&command.bytes);
        }
    }
    Some(replay.into())
}
