//! The file of `annulus ring bootstrap --map`.
//!
//! The servers check that the rows cover every slot once, so a row that is mistaken for a title cannot go unnoticed.

mod columns;
mod dump;
#[cfg(test)]
mod tests;

use std::fmt;

use annulus_proto::v1::{RingStatus, slot_map::Row};

/// An assignment of slots to nodes.
#[derive(Debug, Default, PartialEq)]
pub struct Map {
    /// The rows, each with its line.
    pub rows: Vec<Row>,
    /// The slot count of a dumped ring, as a power of two.
    slot_bits: Option<u32>,
    /// A dumped ring's [`Hashing`], as text. The tables of version 0.3.0 lack it.
    hashing: Option<String>,
}

/// How a ring hashes its keys. It is displayed as a line of `ring dump`.
pub struct Hashing<'a> {
    /// The hash function.
    pub hash: &'a str,
    /// Its seed.
    pub seed: u64,
    /// Whether only a key's tag is hashed.
    pub hash_tags: bool,
}

impl fmt::Display for Hashing<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let tags = if self.hash_tags { "on" } else { "off" };
        write!(f, "hash {}  seed {}  tags {tags}", self.hash, self.seed)
    }
}

impl Map {
    /// Parses CSV, or either output of `ring dump`.
    ///
    /// # Errors
    /// A message with the line at fault.
    pub fn parse(text: &str) -> Result<Self, String> {
        let map = if text.trim_start().starts_with(['{', '[']) {
            dump::json(text)?
        } else if text.lines().any(|line| dump::range(line).is_some()) {
            dump::table(text)?
        } else {
            Self {
                rows: columns::rows(text)?,
                ..Self::default()
            }
        };
        if map.rows.is_empty() {
            return Err("no line assigns slots to a node; start each line with its slots, as in 0-63,db1, or add a header such as node,slots".to_owned());
        }
        Ok(map)
    }

    /// Checks that a dump's keys fall into the same slots on `ring`. Returns a warning if the dump does not say.
    ///
    /// # Errors
    /// A message with the settings that differ.
    pub fn check(&self, ring: &RingStatus) -> Result<Option<String>, String> {
        let name = &ring.ring;
        let expected = Hashing {
            hash: &ring.hash,
            seed: ring.seed,
            hash_tags: ring.hash_tags,
        }
        .to_string();
        match (self.slot_bits, &self.hashing) {
            (Some(bits), _) if bits != ring.slot_bits => Err(format!(
                "the dump has 2^{bits} slots, but ring {name} has 2^{}",
                ring.slot_bits
            )),
            (_, Some(found)) if !found.split_whitespace().eq(expected.split_whitespace()) => Err(
                format!("the dump has {found:?}, but ring {name} has {expected:?}"),
            ),
            (Some(_), None) => Ok(Some(format!(
                "the dump does not name its hash; check that its ring also has {expected:?}"
            ))),
            _ => Ok(None),
        }
    }
}
