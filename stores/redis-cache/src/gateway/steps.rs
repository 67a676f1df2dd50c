//! The calls of `lua/gateway.lua`. A connection appends each one's last argument, the fence's token.

use std::sync::LazyLock;

use annulus_ring::{Lookup, Slot, Step};
use bytes::Bytes;

use super::{
    backend::{Command, Kind},
    resp::{self, Protocol, put_string},
};
use crate::{
    entry::Entry,
    fence::{COPY_KEY, FENCE_KEY},
    request::MAX_ENTRY_BYTES,
};

const SCRIPT: &str = include_str!("../../lua/gateway.lua");
/// The largest dump that is made together with a write. One call returns at most twice as much.
pub(super) const MAX_IMAGE_BYTES: usize = 1 << 20;
/// The TTL of an image that has its key's size in place of a dump.
const LARGE: i64 = -4;

static DIGEST: LazyLock<String> =
    LazyLock::new(|| sha1_smol::Sha1::from(SCRIPT).digest().to_string());
/// Part of each batch that calls the script, because a server may forget it at any time.
pub(super) static LOAD: LazyLock<Bytes> =
    LazyLock::new(|| resp::strings(&["SCRIPT", "LOAD", SCRIPT]));

/// The state of a key on one server.
#[derive(Clone, Debug)]
pub(super) struct Image {
    rule: String,
    version: String,
    ttl: i64,
    dump: Bytes,
}

impl Image {
    /// Reads the result of `peek` or `stamp` for `count` keys: the images of the first ones.
    pub(super) fn parse_all(reply: &Bytes, count: usize) -> Option<Vec<Self>> {
        let image = |value| {
            let (rule, version, ttl, dump): (_, _, _, Vec<u8>) =
                redis::from_redis_value(value).ok()?;
            let entry = Entry {
                ttl_ms: 0,
                dump: dump.into(),
                recency: None,
            };
            // The other server may have an older dump format.
            let dump = entry.portable().unwrap_or(entry).dump;
            Some(Self {
                rule,
                version,
                ttl,
                dump,
            })
        };
        let values = resp::decode::<redis::Value>(reply)?.into_sequence().ok()?;
        (1..=count)
            .contains(&values.len())
            .then(|| values.into_iter().map(image).collect())?
    }

    /// Whether the key has a version of its own.
    pub(super) fn is_exact(&self) -> bool {
        self.rule == "E"
    }

    /// The key's size, if its dump must be fetched separately.
    pub(super) fn large_bytes(&self) -> Option<usize> {
        (self.ttl == LARGE).then(|| resp::number(&self.dump))?
    }

    /// Whether the owner had already seen a write of a newer epoch.
    pub(super) fn is_refused(&self) -> bool {
        self.rule == "R"
    }
}

/// What all steps of one attempt have in common.
pub(super) struct Steps<'a> {
    pub lookup: &'a Lookup,
    pub slot: Slot,
    /// Whether the slot is moving between two servers that are both up.
    pub is_exact: bool,
    pub keys: &'a [Bytes],
    pub max_image_bytes: usize,
}

impl Steps<'_> {
    pub(super) fn peek(&self) -> Command {
        self.dump("peek", self.max_image_bytes)
    }

    pub(super) fn stamp(&self, has_peers: bool) -> Command {
        self.dump("stamp", if has_peers { self.max_image_bytes } else { 0 })
    }

    pub(super) fn merge(&self, images: &[Image]) -> Command {
        self.restore("merge", images)
    }

    pub(super) fn store(&self, images: &[Image]) -> Command {
        self.restore("store", images)
    }

    pub(super) fn offer(&self, image: &Image) -> Command {
        self.restore("offer", std::slice::from_ref(image))
    }

    pub(super) fn fetch(&self) -> Command {
        self.dump("fetch", MAX_ENTRY_BYTES)
    }

    pub(super) fn deliver(&self, image: &Image) -> Command {
        self.restore("deliver", std::slice::from_ref(image))
    }

    fn dump(&self, operation: &str, limit: usize) -> Command {
        let mut out = self.start(operation, self.keys, 1);
        put_string(&mut out, limit.to_string());
        Command::new(out.into(), Kind::Step)
    }

    fn restore(&self, operation: &str, images: &[Image]) -> Command {
        let mut out = self.start(operation, &self.keys[..images.len()], 4 * images.len() + 1);
        for image in images {
            put_string(&mut out, &image.rule);
            put_string(&mut out, &image.version);
            put_string(&mut out, image.ttl.to_string());
            put_string(&mut out, &image.dump);
        }
        let phase = match self.lookup.sets(self.slot).step.filter(|_| self.is_exact) {
            Some(Step::Switched) => "soak",
            Some(Step::FlippingBack) => "rollback",
            _ => "",
        };
        put_string(&mut out, phase);
        Command::new(out.into(), Kind::Step)
    }

    fn start(&self, operation: &str, keys: &[Bytes], arguments: usize) -> Vec<u8> {
        let transition = self.lookup.snapshot().transition.as_ref();
        let session = transition.filter(|_| self.is_exact).map_or(0, |it| it.id.0);
        let mut out = Vec::new();
        put_head(&mut out, keys, operation, 3 + arguments);
        for number in [self.slot.0.into(), self.lookup.epoch().0, session] {
            put_string(&mut out, number.to_string());
        }
        out
    }
}

fn put_head(out: &mut Vec<u8>, keys: &[Bytes], operation: &str, arguments: usize) {
    out.extend(resp::array(keys.len() + arguments + 7));
    for word in [
        "EVALSHA",
        &DIGEST,
        &(keys.len() + 2).to_string(),
        FENCE_KEY,
        COPY_KEY,
    ] {
        put_string(out, word);
    }
    keys.iter().for_each(|key| put_string(out, key));
    put_string(out, operation);
}

/// Appends a call that runs the encoded `command`.
pub(super) fn put_call(out: &mut Vec<u8>, command: &[u8], protocol: Protocol) {
    let (header, words) = command.split_at(command.iter().take_while(|it| **it != b'$').count());
    let count = header
        .get(1..)
        .and_then(|it| resp::number(it.trim_ascii_end()));
    put_head(out, &[], "call", count.unwrap_or(0) + 1);
    put_string(out, protocol.version().to_string());
    out.extend_from_slice(words);
}
