//! The edits that one call of `lua/install.lua` makes.
//!
//! The server answers no client during that call, which can change thousands of fields. So they share few commands.

use std::collections::BTreeMap;

use redis::Cmd;

/// The indexes of the script's hashes.
pub(super) const FENCE: u8 = 1;
pub(super) const COPY: u8 = 2;
pub(super) const TAKEOVERS: u8 = 4;
/// Lua passes fewer than 8,000 values to a function. The number is even, so that no pair is split.
const MAX_ARGUMENTS: usize = 4_000;

/// Applied in this order: whole hashes are deleted, then fields, and then fields are set, hash by hash.
#[derive(Default)]
pub(super) struct Edits {
    cleared: Vec<u8>,
    deleted: BTreeMap<u8, Vec<String>>,
    /// Fields and values, alternating.
    set: BTreeMap<u8, Vec<String>>,
}

impl Edits {
    pub(super) fn clearing(hashes: &[u8]) -> Self {
        Self {
            cleared: hashes.to_vec(),
            ..Self::default()
        }
    }

    pub(super) fn delete(&mut self, hash: u8, field: String) {
        self.deleted.entry(hash).or_default().push(field);
    }

    /// An empty value deletes the field.
    pub(super) fn set(&mut self, hash: u8, field: String, value: &str) {
        match value {
            "" => self.delete(hash, field),
            _ => (self.set.entry(hash).or_default()).extend([field, value.to_owned()]),
        }
    }

    pub(super) fn append_to(self, command: &mut Cmd) {
        for hash in self.cleared {
            command.arg(("UNLINK", hash, 0));
        }
        for (name, by_hash) in [("HDEL", self.deleted), ("HSET", self.set)] {
            for (hash, arguments) in by_hash {
                for part in arguments.chunks(MAX_ARGUMENTS) {
                    command.arg((name, hash, part.len())).arg(part);
                }
            }
        }
    }
}
