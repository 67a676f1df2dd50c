//! Computes the clockwise walk for all tokens at once.
//!
//! A separate walk from each token can take a full circle if a zone has few nodes. Going backward
//! instead, each token only moves its node to the front of its zone and of the replica set.
//! `tests/it/tokens.rs` compares the result with the naive walk.

use smallvec::SmallVec;

use crate::{Token, slots::MAX_RF, zones::Zones};

/// A replica set as node indexes.
pub(super) type Row = SmallVec<u16, { MAX_RF as usize }>;

/// The replica set of every distinct token, sorted by token. `points` must be sorted by (token, node),
/// and `zone_of` is indexed by node.
pub(super) fn lists(
    points: &[(Token, u16)],
    zone_of: &[usize],
    zones: &Zones,
) -> Vec<(Token, Row)> {
    if zones.sizes.len() >= zones.rf {
        let mut front = Row::new();
        backwards(points, |_, node| {
            one_per_zone(&mut front, node, zone_of, zones.rf);
            front.clone()
        })
    } else {
        let mut fronts = vec![Front::new(); zones.sizes.len()];
        backwards(points, |at, node| {
            let front = &mut fronts[zone_of[usize::from(node)]];
            front.retain(|known| known.node != node);
            front.truncate(zones.rf - 1);
            front.insert(0, Seen { at, node });
            merge(&fronts, zones)
        })
    }
}

/// Calls `step` for every point, last to first, in two passes. The first pass only lets `step` see every
/// node. The second records its result for each distinct token.
fn backwards(
    points: &[(Token, u16)],
    mut step: impl FnMut(usize, u16) -> Row,
) -> Vec<(Token, Row)> {
    let count = points.len();
    for (at, (_, node)) in points.iter().enumerate().rev() {
        step(at + count, *node);
    }
    let mut lists: Vec<(Token, Row)> = Vec::with_capacity(count);
    for (at, (token, node)) in points.iter().enumerate().rev() {
        let row = step(at, *node);
        match lists.last_mut() {
            // Among equal tokens, the first in sort order gets the range.
            Some(last) if last.0 == *token => last.1 = row,
            _ => lists.push((*token, row)),
        }
    }
    lists.reverse();
    lists
}

/// Updates the replica set when the backward pass meets `node`, for a ring with at least rf zones. There the
/// set is the first node of each of the first rf zones, so `node` moves to the front and evicts its zone's
/// previous node, or else the last one.
fn one_per_zone(front: &mut Row, node: u16, zone_of: &[usize], rf: usize) {
    let zone = |node: u16| zone_of[usize::from(node)];
    match front.iter().position(|known| zone(*known) == zone(node)) {
        Some(same_zone) => drop(front.remove(same_zone)),
        None => front.truncate(rf - 1),
    }
    front.insert(0, node);
}

/// A node and the index of the point at which the walk first meets it, counted over two passes.
#[derive(Clone, Copy)]
struct Seen {
    at: usize,
    node: u16,
}

/// The first rf nodes of one zone, clockwise from the current point.
type Front = SmallVec<Seen, { MAX_RF as usize }>;

/// Runs the walk over each zone's nearest nodes (at most 6 x 7), raising the zone cap as needed.
fn merge(fronts: &[Front], zones: &Zones) -> Row {
    let mut row = Row::new();
    let mut taken = [0_usize; MAX_RF as usize];
    let mut cap = zones.first_cap();
    while row.len() < zones.rf {
        let next = |zone: &usize| {
            let seen = fronts[*zone]
                .get(taken[*zone])
                .filter(|_| taken[*zone] < cap)?;
            Some((seen.at, *zone, seen.node))
        };
        match (0..fronts.len()).filter_map(|zone| next(&zone)).min() {
            Some((_, zone, node)) => {
                taken[zone] += 1;
                row.push(node);
            }
            None if cap < zones.rf => cap += 1,
            None => break,
        }
    }
    row
}
