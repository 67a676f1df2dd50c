//! The calls of the script in `lua/gateway`. A connection appends each one's last two arguments: the offset
//! of its server's clock, and the fence's token.

use std::sync::LazyLock;

use annulus_ring::{Lookup, Slot, Step};
use bytes::Bytes;

use super::{
    backend::{Command, Handling, Kind, Unit},
    image::Image,
    resp::{self, Protocol, put_string},
};
use crate::{
    fence::{COPY_KEY, FENCE_KEY},
    request::MAX_ENTRY_BYTES,
};

const SOURCE: &str = concat!(
    include_str!("../../lua/deadline.lua"),
    include_str!("../../lua/gateway/common.lua"),
    include_str!("../../lua/gateway/send.lua"),
    include_str!("../../lua/gateway/keyed_send.lua"),
    include_str!("../../lua/gateway/stamp.lua"),
    include_str!("../../lua/gateway/replay.lua"),
    include_str!("../../lua/gateway/receive.lua"),
    include_str!("../../lua/gateway/keyed_receive.lua"),
    include_str!("../../lua/gateway/store.lua"),
);
/// The largest dump that is made together with a small write. One call returns at most twice as much.
pub(super) const MAX_IMAGE_BYTES: usize = 1 << 20;
/// The smallest dump whose key's writes are replayed. A smaller image costs about as much as a replay, and
/// never waits for another write.
pub(super) const MIN_REPLAY_BYTES: usize = 4 << 10;

/// Without comments and indentation, because [`LOAD`] is sent often.
static SCRIPT: LazyLock<String> = LazyLock::new(|| {
    let lines = SOURCE.lines().map(str::trim_start);
    Vec::from_iter(lines.map(|line| if line.starts_with("--") { "" } else { line })).join("\n")
});
static DIGEST: LazyLock<String> =
    LazyLock::new(|| sha1_smol::Sha1::from(&*SCRIPT).digest().to_string());
/// Part of each batch that calls the script, because a server may forget it at any time.
pub(super) static LOAD: LazyLock<Bytes> =
    LazyLock::new(|| resp::strings(&["SCRIPT", "LOAD", SCRIPT.as_str()]));

/// What all steps of one attempt have in common.
pub(super) struct Steps<'a> {
    pub lookup: &'a Lookup,
    pub slot: Slot,
    /// Whether the slot is moving between two servers that are both up.
    pub is_exact: bool,
    pub keys: &'a [Bytes],
    pub max_image_bytes: usize,
    pub min_replay_bytes: usize,
}

impl Steps<'_> {
    pub(super) fn peek(&self) -> Command {
        self.dump("peek", self.max_image_bytes, &vec![true; self.keys.len()])
    }

    pub(super) fn begin(&self) -> Command {
        Command::new(self.start("begin", self.keys, 0).into(), Kind::Step)
    }

    /// `replayable` says for each key whether its dump may be omitted. It may be empty.
    pub(super) fn stamp(&self, has_peers: bool, replayable: &[bool]) -> Command {
        let limit = if has_peers { self.max_image_bytes } else { 0 };
        self.dump("stamp", limit, replayable)
    }

    pub(super) fn merge(&self, images: &[Image]) -> Command {
        self.receive("merge", images.len(), 0, images)
    }

    /// If `is_costly`, a replica that needs a large key's dump also prepares to drop the key at later writes.
    pub(super) fn store(&self, images: &[Image], is_costly: bool) -> Command {
        self.receive("store", images.len(), is_costly.into(), images)
    }

    pub(super) fn offer(&self, image: &Image, bytes: usize) -> Command {
        self.receive("offer", 1, bytes, std::slice::from_ref(image))
    }

    pub(super) fn fetch(&self) -> Command {
        self.dump("fetch", MAX_ENTRY_BYTES, &[])
    }

    pub(super) fn refetch(&self) -> Command {
        self.dump("refetch", MAX_ENTRY_BYTES, &[])
    }

    pub(super) fn deliver(&self, image: &Image, offered: usize) -> Command {
        self.receive("deliver", 1, offered, std::slice::from_ref(image))
    }

    fn dump(&self, operation: &str, limit: usize, may_omit: &[bool]) -> Command {
        let mut out = self.start(operation, self.keys, 2);
        put_string(&mut out, limit.to_string());
        let digits = may_omit.iter().map(|omitted| b'0' + u8::from(*omitted));
        put_string(&mut out, Vec::from_iter(digits));
        Command::new(out.into(), Kind::Step).with(Handling::ReadImages)
    }

    fn receive(&self, operation: &str, keys: usize, offered: usize, images: &[Image]) -> Command {
        let arguments = 2 + Image::ARGUMENTS * images.len();
        let mut out = self.start(operation, &self.keys[..keys], arguments);
        put_string(&mut out, self.phase());
        put_string(&mut out, offered.to_string());
        images.iter().for_each(|image| image.put(&mut out));
        Command::new(out.into(), Kind::Step).with(Handling::WriteImages)
    }

    fn phase(&self) -> &'static str {
        match self.lookup.sets(self.slot).step {
            Some(Step::Switched) if self.is_exact => "soak",
            Some(Step::FlippingBack) if self.is_exact => "rollback",
            Some(_) => "move",
            None => "",
        }
    }

    fn start(&self, operation: &str, keys: &[Bytes], arguments: usize) -> Vec<u8> {
        let session = if self.is_exact {
            session(self.lookup)
        } else {
            0
        };
        let (epoch, least) = (self.lookup.epoch().0, self.min_replay_bytes as u64);
        let numbers = [self.slot.0.into(), epoch, session, least];
        let mut out = Vec::new();
        put_head(&mut out, keys, operation, numbers, arguments);
        out
    }
}

fn session(lookup: &Lookup) -> u64 {
    let transition = lookup.snapshot().transition.as_ref();
    transition.map_or(0, |transition| transition.id.0)
}

fn put_head(
    out: &mut Vec<u8>,
    keys: &[Bytes],
    operation: &str,
    numbers: [u64; 4],
    arguments: usize,
) {
    let count = (keys.len() + 2).to_string();
    let words = ["EVALSHA", &DIGEST, &count, FENCE_KEY, COPY_KEY];
    // The operation, and the connection's two arguments.
    out.extend(resp::array(
        words.len() + keys.len() + numbers.len() + arguments + 3,
    ));
    words.iter().for_each(|word| put_string(out, word));
    keys.iter().for_each(|key| put_string(out, key));
    put_string(out, operation);
    numbers
        .iter()
        .for_each(|number| put_string(out, number.to_string()));
}

/// The number of words in an encoded command, and those words.
pub(super) fn words_of(command: &[u8]) -> (usize, &[u8]) {
    let (header, words) =
        command.split_at(command.iter().take_while(|byte| **byte != b'$').count());
    let count = header
        .get(1..)
        .and_then(|digits| resp::number(digits.trim_ascii_end()));
    (count.unwrap_or(0), words)
}

/// Runs a unit's writes in the script, for a server that refuses transactions.
pub(crate) struct Wrapper {
    keys: Vec<Bytes>,
    numbers: [u64; 4],
}

impl Wrapper {
    pub(crate) fn of(unit: &Unit) -> Self {
        Self {
            keys: unit.versioned.clone(),
            // Only the `stamp` raises the slot's epoch.
            numbers: [unit.slot.0.into(), 0, session(&unit.lookup), 0],
        }
    }

    /// Appends a call that runs the encoded `command`.
    pub(crate) fn put(&self, out: &mut Vec<u8>, command: &[u8], protocol: Protocol) {
        let (count, words) = words_of(command);
        put_head(out, &self.keys, "call", self.numbers, count + 1);
        put_string(out, protocol.version().to_string());
        out.extend_from_slice(words);
    }
}
