//! Reads a map from the output of `annulus ring dump`.

use annulus_proto::v1::{SlotSpan, slot_map::Row};
use annulus_ring::Slot;
use serde::Deserialize;
use serde_json::Value;

use super::{Hashing, Map};

#[derive(Deserialize)]
struct Dump {
    slot_bits: u32,
    hash: String,
    /// A string, unless another tool has rewritten the file.
    seed: Value,
    #[serde(default)]
    hash_tags: bool,
    ranges: Vec<Range>,
}

#[derive(Deserialize)]
struct Range {
    slot: u32,
    replicas: Vec<String>,
    target: Option<Vec<String>>,
}

pub(super) fn json(text: &str) -> Result<Map, String> {
    let invalid = |what: String| format!("not the JSON of a ring dump: {what}");
    let dump: Dump = serde_json::from_str(text).map_err(|error| invalid(error.to_string()))?;
    let seed = (dump.seed.as_u64()).or_else(|| dump.seed.as_str()?.parse().ok());
    let hashing = Hashing {
        hash: &dump.hash,
        seed: seed.ok_or_else(|| invalid("the seed is not a whole number".to_owned()))?,
        hash_tags: dump.hash_tags,
    };
    let mut lines = (1..)
        .zip(text.lines())
        .flat_map(|(line, text)| text.matches("\"slot\":").map(move |_| line));
    let rows = dump.ranges.into_iter().map(|range| {
        row(
            lines.next().unwrap_or(0),
            range.slot,
            range.replicas,
            range.target.is_some(),
        )
    });
    Ok(Map {
        rows: rows.collect::<Result<_, _>>()?,
        slot_bits: Some(dump.slot_bits),
        hashing: Some(hashing.to_string()),
    })
}

pub(super) fn table(text: &str) -> Result<Map, String> {
    let mut map = Map::default();
    for (line, text) in (1..).zip(text.lines().map(str::trim)) {
        if let ["hash", _, "seed", _, "tags", _] = Vec::from_iter(text.split_whitespace())[..] {
            map.hashing = Some(text.to_owned());
        }
        if !text.starts_with('(') {
            continue;
        }
        let found = range(text).filter(|(bits, ..)| map.slot_bits.get_or_insert(*bits) == bits);
        let (_, slot, nodes) = found
            .ok_or_else(|| format!("line {line}: the range is not one slot of the dumped ring"))?;
        let replicas = nodes.split_whitespace().map(str::to_owned).collect();
        map.rows
            .push(row(line, slot.0, replicas, nodes.contains("->"))?);
    }
    Ok(map)
}

/// Splits `(START,END] NODES` into the ring's slot bits, the slot and the nodes.
pub(super) fn range(line: &str) -> Option<(u32, Slot, &str)> {
    let (range, nodes) = line.trim_start().strip_prefix('(')?.split_once(']')?;
    let (start, end) = range.split_once(',')?;
    let [start, end] = [start, end].map(|token| u64::from_str_radix(token.trim(), 16).ok());
    let (start, end) = (start?, end?);
    let bits = end.wrapping_sub(start).leading_zeros() + 1;
    let slot = (bits < 32).then(|| Slot::of(end, bits as u8))?;
    let expected = slot.range(bits as u8);
    ((expected.start.0, expected.end.0) == (start, end)).then_some((bits, slot, nodes))
}

fn row(line: u32, slot: u32, nodes: Vec<String>, is_moving: bool) -> Result<Row, String> {
    if is_moving {
        return Err(format!(
            "line {line}: slot {slot} was moving, so either replica set may have its data; dump the ring \
             again when its change has completed"
        ));
    }
    let slots = vec![SlotSpan {
        first: slot,
        last: slot,
    }];
    Ok(Row { slots, nodes, line })
}
