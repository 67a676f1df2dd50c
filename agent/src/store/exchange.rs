//! What the replicas of a slot ask of each other and answer, as functions of their stores.
//!
//! The agent adds the network and the order of the calls. A store's own exploration can call these functions
//! directly, in every order.

use annulus_ring::{Epoch, Position, Slot};
use bytes::Bytes;

use super::{Copy, Cut, RangeStore, StoreError, Versions};

/// How many of a replica's latest writes are searched before all the others.
const RECENT_WRITES: u64 = 256;

/// What a peer must know about a replica besides its records.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Header {
    /// Only in an owner's tail: its watermark when its term began.
    pub fork: Option<Position>,
    /// The records up to here are settled.
    pub acknowledged: Option<Position>,
    /// The collection floor.
    pub collected: Option<Position>,
}

/// A live replica that is open for a peer.
pub type Opened = Result<(Cut, Header), StoreError>;

/// Repeats `open` until no collection overlaps it, so that the header describes the records.
fn with_header(
    store: &dyn RangeStore,
    slot: Slot,
    open: impl Fn(Option<Position>) -> Result<Cut, StoreError>,
) -> Opened {
    loop {
        let collected = store.collected(slot, Copy::Live);
        let before = store.acknowledged(slot);
        let cut = open(collected)?;
        if store.collected(slot, Copy::Live) == collected {
            let header = Header {
                fork: None,
                // The position falls if a record in doubt arrives below it.
                acknowledged: before.min(store.acknowledged(slot)),
                collected,
            };
            return Ok((cut, header));
        }
    }
}

/// All records.
pub fn whole(store: &dyn RangeStore, slot: Slot) -> Opened {
    with_header(store, slot, |_| store.read_cut(slot))
}

/// The records above `from`, or all of them if tombstones above it were collected.
pub fn above(store: &dyn RangeStore, slot: Slot, from: Option<Position>) -> Opened {
    with_header(store, slot, |floor| {
        store.tail(slot, from.filter(|_| from >= floor))
    })
}

/// The records that a replica with this watermark may lack.
pub fn lacking(store: &dyn RangeStore, slot: Slot, watermark: Option<Position>) -> Opened {
    let common = watermark.map(|at| store.common_position(slot, Copy::Live, at));
    above(store, slot, common)
}

/// An owner's tail for a replica with the watermark `from` and the collection floor `collected`.
pub fn tail(
    store: &dyn RangeStore,
    slot: Slot,
    from: Option<Position>,
    collected: Option<Position>,
) -> Opened {
    if let Some(floor) = collected
        && Some(floor) > store.collected(slot, Copy::Live)
    {
        store.collect(Copy::Live, &[(slot, floor)])?;
    }
    let held = store.watermark(slot, Copy::Live)?.held;
    // A tail from a future term asks only for the header.
    let (cut, header) = if from.map(|at| at.reign) > held.map(|at| at.reign) {
        above(store, slot, from)?
    } else {
        lacking(store, slot, from)?
    };
    let fork = store.fork(slot)?;
    Ok((cut, Header { fork, ..header }))
}

/// Where a replica with this watermark begins a tail from the owner of `term`.
pub fn repair_start(
    store: &dyn RangeStore,
    slot: Slot,
    copy: Copy,
    watermark: Option<Position>,
    term: Epoch,
) -> Result<Option<Position>, StoreError> {
    if copy == Copy::Live && watermark.is_some_and(|held| held.seq == 0 && held.reign < term) {
        // A restored directory begins the terms that the view assigns to it although it lacks earlier
        // writes. It never writes in them, so it fetches from its previous watermark, the fork.
        return Ok(store.fork(slot)?.or(watermark));
    }
    Ok(watermark)
}

/// The position above which a replica that enters a term may hold divergent records. `fork` is the owner's.
pub fn sift_start(
    store: &dyn RangeStore,
    slot: Slot,
    copy: Copy,
    watermark: Option<Position>,
    fork: Option<Position>,
) -> Option<Position> {
    // Only a replica in the fork's term can use it. An older one checks all its records.
    let fork = fork.filter(|fork| watermark.is_some_and(|held| held.reign == fork.reign))?;
    Some(store.common_position(slot, copy, fork))
}

/// The position above which a starting owner asks its peers for writes that it has lost. The slots were last
/// renumbered in the epoch `converted`.
pub fn witnessed_position(
    store: &dyn RangeStore,
    slot: Slot,
    converted: Epoch,
) -> Result<Option<Position>, StoreError> {
    let held = store.watermark(slot, Copy::Live)?.held;
    if held.is_none_or(|held| held.seq > 0) {
        return Ok(held);
    }
    // Starting a term raises the watermark even if writes are missing, so use the one from before.
    let fork = store.fork(slot)?;
    Ok(fork.filter(|fork| fork.reign >= converted).or(held))
}

/// The newest record above `from` that the owner of `term` must hold. `wrap` can interrupt the scans.
pub fn newest_above(
    store: &dyn RangeStore,
    slot: Slot,
    term: Epoch,
    from: Option<Position>,
    wrap: impl Fn(Versions) -> Versions,
) -> Result<Option<(Position, Bytes)>, StoreError> {
    let watermark = store.watermark(slot, Copy::Live)?;
    if watermark.held <= from && !watermark.pending {
        return Ok(None);
    }
    // Until a replica has caught up to the owner's term, its older records may be divergent ones.
    let joined = watermark.held.is_some_and(|held| held.reign == term);
    // An aborted failover can supply such a record later, which is then in doubt.
    let acknowledged = store.acknowledged(slot);
    let is_settled = |version| joined && acknowledged.is_none_or(|known| version <= known);
    // The owner may lack a whole slot, whose scan would outlast the call's timeout. If any recent write
    // qualifies, the newest one is among them.
    let recent = watermark
        .held
        .map(|held| Position::new(held.reign, held.seq.saturating_sub(RECENT_WRITES)))
        .filter(|recent| Some(*recent) > from);
    let mut newest = None;
    for above in recent.map(Some).into_iter().chain([from]) {
        for record in wrap(store.versions(slot, Copy::Live, above)?) {
            let (key, version) = record?;
            if version.reign == term || (version.reign < term && is_settled(version)) {
                newest = newest.max(Some((version, key)));
            }
        }
        if newest.is_some() {
            break;
        }
    }
    Ok(newest)
}

/// Whether the live replica neither holds nor has overwritten this version of a key.
pub fn has_lost(
    store: &dyn RangeStore,
    slot: Slot,
    key: &[u8],
    version: Position,
) -> Result<bool, StoreError> {
    let held = store.find(slot, Copy::Live, key)?.map(|held| held.version);
    Ok(held.max(store.collected(slot, Copy::Live)) < Some(version))
}
