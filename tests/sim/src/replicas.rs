//! REPAIRED: after damage, every replica becomes readable and trusted again, and has its owner's records.
//! The audit then shows that the owners have every acknowledged write.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use annulus_agent::{Copy, RangeStore as _, Record, StoreError};
use annulus_kv::{Server, store::Store};
use annulus_ring::{Position, Slot, Snapshot};
use bytes::Bytes;

use crate::{availability::names, process::NodePlan, world::World};

const COMPARE_INTERVAL: Duration = Duration::from_millis(300);

/// One node's live replicas at one instant.
#[derive(Clone, Debug)]
pub struct NodeReplicas {
    snapshot: Arc<Snapshot>,
    /// Each replica, or why it cannot be compared.
    slots: BTreeMap<Slot, Result<Replica, String>>,
}

#[derive(Clone, Debug)]
struct Replica {
    watermark: Option<Position>,
    records: BTreeMap<Bytes, Record>,
}

impl Replica {
    fn read(store: &Store, slot: Slot) -> Result<Self, StoreError> {
        let watermark = store.watermark(slot, Copy::Live)?.held;
        let mut records = BTreeMap::new();
        for record in store.records(slot, Copy::Live)?.into_iter().flatten() {
            let record = record?;
            records.insert(record.key.clone(), record);
        }
        Ok(Self { watermark, records })
    }

    /// Clients still write, so this skips the keys that changed above the lower watermark.
    fn matches(&self, owner: &Self) -> Result<(), String> {
        let cut = match (self.watermark, owner.watermark) {
            (Some(here), Some(there)) if here.reign == there.reign => here.min(there),
            (here, there) => return Err(format!("it is at {here:?}, the owner at {there:?}")),
        };
        for key in self.records.keys().chain(owner.records.keys()) {
            let both = [self.records.get(key), owner.records.get(key)];
            let is_newer = both.iter().flatten().any(|record| record.version > cut);
            // One side may have collected a tombstone already.
            let [here, there] = both.map(|found| found.filter(|record| record.value.is_some()));
            if !is_newer && here != there {
                return Err(format!("it has {here:?}, the owner {there:?}"));
            }
        }
        Ok(())
    }
}

/// Reads this node's replicas into the shared state, if the test driver is comparing them.
pub(crate) fn list(node: &NodePlan, server: &Server) {
    node.shared.with(|state| {
        let Some(listed) = &mut state.replicas else {
            return;
        };
        let guard = server.guard();
        let view = guard.view();
        let Some(lookup) = &view.lookup else { return };
        let snapshot = Arc::clone(lookup.snapshot());
        let read = |slot: Slot| match Replica::read(server.store(), slot) {
            Ok(_) if !guard.is_trusted(slot) => (slot, Err("it is not trusted".to_owned())),
            read => (slot, read.map_err(|error| error.to_string())),
        };
        let slots = snapshot.layout.slots.slots().map(read).collect();
        listed.insert(node.name.to_string(), NodeReplicas { snapshot, slots });
    });
}

fn compare(listed: &BTreeMap<String, NodeReplicas>) -> Result<(), String> {
    let snapshots = listed.values().map(|node| &node.snapshot);
    let snapshot = snapshots
        .max_by_key(|snapshot| snapshot.epoch)
        .ok_or("no node has a snapshot")?;
    for slot in snapshot.layout.slots.slots() {
        let mut owner = None;
        for node in names(snapshot, snapshot.sets(slot).read_set()) {
            let wrong = |why: &str| format!("the replica of slot {slot} on {node}: {why}");
            let replica = listed.get(&node).and_then(|one| one.slots.get(&slot));
            let replica = replica.ok_or_else(|| wrong("it is not listed"))?;
            let replica = replica.as_ref().map_err(|why| wrong(why))?;
            let first = *owner.get_or_insert(replica);
            replica.matches(first).map_err(|why| wrong(&why))?;
        }
    }
    Ok(())
}

/// Runs until all replicas match their owners.
///
/// # Errors
/// The time ran out, or a process failed.
pub fn until_equal(world: &mut World<'_>, timeout: Duration) -> Result<(), String> {
    let end = world.sim.elapsed() + timeout;
    loop {
        world
            .shared
            .with(|state| state.replicas = Some(BTreeMap::new()));
        world
            .run_for(COMPARE_INTERVAL)
            .map_err(|error| format!("a process ended: {error}"))?;
        let listed = world.shared.with(|state| state.replicas.take());
        match compare(&listed.unwrap_or_default()) {
            Ok(()) => return Ok(()),
            Err(why) if world.sim.elapsed() > end => {
                return Err(format!("REPAIRED: after {timeout:?}, {why}"));
            }
            Err(_) => {}
        }
    }
}
