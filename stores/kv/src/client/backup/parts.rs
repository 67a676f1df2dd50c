//! The tags in an export file. Integers are big-endian.
//!
//! ```text
//!   tags    = repeated: flags (1), tag length (4), record count (4), tag, records as in a block
//!   flags   = 1: the tag's first part, 2: its last part
//! ```
//!
//! The parts of different tags can alternate. If a tag's owner fails, the export begins the tag again,
//! which voids its earlier parts.

use std::collections::BTreeMap;

use bytes::{Buf as _, BufMut as _, Bytes};

use super::{
    Totals,
    file::{decode_record, encode_record},
};
use crate::{engine::successor, limits, pb};

const FIRST: u8 = 1;
const LAST: u8 = 2;
/// Each worker of an export reads one tag at a time. This limits what a file can make a reader allocate.
const MAX_OPEN_TAGS: usize = 4_096;

/// Checks the order of parts, and counts a tag once it is whole.
#[derive(Default)]
pub(super) struct OpenTags(BTreeMap<Bytes, (Totals, Bytes)>);

impl OpenTags {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn add(&mut self, part: &pb::TagPart, totals: &mut Totals) -> Result<(), String> {
        let open = self.0.remove(&part.tag).filter(|_| !part.is_first);
        if (open.is_none() && !part.is_first) || self.0.len() == MAX_OPEN_TAGS {
            return Err(format!(
                "a part of tag \"{}\" is out of order",
                part.tag.escape_ascii()
            ));
        }
        let (mut own, from) = open.unwrap_or_default();
        limits::check_part(part, &from).map_err(|error| error.to_string())?;
        part.entries
            .iter()
            .for_each(|entry| own.count(&entry.key, &entry.value));
        if part.is_last {
            totals.add(Totals { tags: 1, ..own });
        } else {
            let from = part
                .entries
                .last()
                .map_or(from, |last| successor(&last.key));
            self.0
                .insert(Bytes::copy_from_slice(&part.tag), (own, from));
        }
        Ok(())
    }

    pub fn encode_part(
        &mut self,
        part: &pb::TagPart,
        totals: &mut Totals,
        frame: &mut Vec<u8>,
    ) -> Result<(), String> {
        self.add(part, totals)?;
        let flags = (u8::from(part.is_first) * FIRST) | (u8::from(part.is_last) * LAST);
        frame.put_u8(flags);
        frame.put_u32(part.tag.len() as u32);
        frame.put_u32(part.entries.len() as u32);
        frame.put_slice(&part.tag);
        part.entries
            .iter()
            .for_each(|entry| encode_record(&entry.key, &entry.value, frame));
        Ok(())
    }

    pub fn decode(
        &mut self,
        mut payload: Bytes,
        totals: &mut Totals,
    ) -> Result<Vec<pb::TagPart>, String> {
        let mut parts = Vec::new();
        while !payload.is_empty() {
            let (flags, part) = decode(&mut payload).ok_or("a part of a tag exceeds its frame")?;
            if flags > FIRST | LAST {
                return Err(format!("a part of a tag has the unknown flags {flags}"));
            }
            self.add(&part, totals)?;
            parts.push(part);
        }
        Ok(parts)
    }
}

fn decode(payload: &mut Bytes) -> Option<(u8, pb::TagPart)> {
    let flags = payload.try_get_u8().ok()?;
    let (length, count) = (
        payload.try_get_u32().ok()? as usize,
        payload.try_get_u32().ok()?,
    );
    let tag = (length <= payload.len()).then(|| payload.split_to(length))?;
    let entries =
        (0..count).map(|_| decode_record(payload).map(|(key, value)| pb::Entry { key, value }));
    let part = pb::TagPart {
        tag,
        entries: entries.collect::<Option<_>>()?,
        is_first: flags & FIRST != 0,
        is_last: flags & LAST != 0,
    };
    Some((flags, part))
}
