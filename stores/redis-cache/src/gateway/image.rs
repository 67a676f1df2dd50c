//! The state of a key on one server, as it travels to another.

use bytes::Bytes;

use super::resp::{self, put_string};
use crate::{deadline, entry::Entry};

/// The deadlines of images that have their key's size in place of a dump.
const WITHOUT_DUMP: [i64; 2] = [-4, -5];

#[derive(Clone, Debug)]
pub(super) struct Image {
    /// A letter, and after `E` the key's epoch, if it has one.
    rule: String,
    pub version: u64,
    /// The version that `stamp` replaced.
    pub previous: u64,
    /// In Unix milliseconds on the gateway's clock, or a negative code.
    deadline: i64,
    /// Whether the script has rounded the deadline, so that [`Self::refine`] is due.
    pub is_rounded: bool,
    dump: Bytes,
    /// Commands that lead to this state, in the format of `lua/gateway/replay.lua`.
    pub replay: Option<Bytes>,
}

impl Image {
    /// The number of arguments that [`Self::put`] appends.
    pub(super) const ARGUMENTS: usize = 5;

    /// Reads the result of `peek` or `stamp` for `count` keys: the images of the first ones.
    pub(super) fn parse_all(reply: &Bytes, count: usize) -> Option<Vec<Self>> {
        let values = resp::decode::<redis::Value>(reply)?.into_sequence().ok()?;
        (1..=count)
            .contains(&values.len())
            .then(|| values.into_iter().map(Self::parse).collect())?
    }

    fn parse(value: redis::Value) -> Option<Self> {
        let (rule, version, deadline, dump, previous): (_, _, _, Vec<u8>, _) =
            redis::from_redis_value(value).ok()?;
        let entry = Entry {
            deadline: None,
            dump: dump.into(),
            recency: None,
        };
        Some(Self {
            rule,
            version,
            previous,
            deadline,
            is_rounded: deadline::is_rounded(deadline),
            // The other server may have an older dump format.
            dump: entry.portable().unwrap_or(entry).dump,
            replay: None,
        })
    }

    pub(super) fn put(&self, out: &mut Vec<u8>) {
        put_string(out, &self.rule);
        put_string(out, self.version.to_string());
        put_string(out, self.deadline.to_string());
        put_string(out, &self.dump);
        put_string(out, self.replay.as_deref().unwrap_or_default());
    }

    /// Takes the key's `PEXPIRETIME`, unless the server has refused to tell.
    pub(super) fn refine(&mut self, exact: Option<i64>) {
        self.deadline = exact.map_or(self.deadline, |exact| {
            deadline::refine(self.deadline, exact)
        });
        self.is_rounded = false;
    }

    /// Whether the key has a version of its own.
    pub(super) fn is_exact(&self) -> bool {
        self.rule.starts_with('E')
    }

    /// Whether a replica that cannot use the image asks for another.
    pub(super) fn is_keyed(&self) -> bool {
        self.rule == "K"
    }

    /// Lets a replica that cannot use the image drop the key.
    pub(super) fn settle(&mut self) {
        if self.is_keyed() {
            self.rule = "L".into();
        }
    }

    /// The key's size, if the image lacks a dump that can be fetched.
    pub(super) fn missing_bytes(&self) -> Option<usize> {
        ((self.is_exact() || self.is_keyed()) && WITHOUT_DUMP.contains(&self.deadline))
            .then(|| resp::number(&self.dump))?
    }

    /// Whether the image has neither a dump nor a replay.
    pub(super) fn needs_fetch(&self) -> bool {
        self.missing_bytes().is_some() && self.replay.is_none()
    }

    /// Whether the owner had already seen a write of a newer epoch.
    pub(super) fn is_refused(&self) -> bool {
        self.rule == "R"
    }
}
