//! This node's part in a change of the ring's hash.
//!
//! Each owner [`send`]s its records to the nodes that replicate them under the new hash, one stream
//! per pair of nodes. Each receiver keeps them in hidden staging replicas and must [`verify`] them
//! against the owners' digests. [`Intake`] tracks a receiver's progress.

use std::sync::Arc;

use annulus_ring::{Lookup, Slot, SnapshotError};

use crate::{
    context::{Shared, intake::Intake},
    types::{repartition::Repartition, simulated},
};

pub(crate) mod checkpoint;
mod pace;
mod read;
mod send;
mod verify;

/// Loads this node's saved progress in a repartition. The staging replicas must be open.
pub(crate) async fn open(
    shared: &Arc<Shared>,
    running: Repartition,
    current: &Lookup,
    hosted: Vec<Slot>,
) -> Result<Intake, SnapshotError> {
    let mut snapshot = (**current.snapshot()).clone();
    (snapshot.layout.hash, snapshot.layout.seed) = (running.hash, running.seed);
    let slots = snapshot.layout.slots.slot_count();
    let target = Lookup::compile(Arc::new(snapshot))?;
    let dir = shared.config.dir.clone();
    let saved = simulated::blocking(move || checkpoint::load(&dir, running.session)).await;
    let positions = saved
        .ok()
        .flatten()
        .filter(|positions| positions.len() == slots);
    let positions = positions.unwrap_or_else(|| vec![None; slots]);
    Ok(Intake::new(running.session, target, hosted, positions))
}

/// Sends and verifies until it is canceled.
pub(super) async fn run(shared: Arc<Shared>, intake: Arc<Intake>) {
    futures::join!(send::run(&shared, &intake), verify::run(&shared, &intake));
}

fn report(shared: &Shared, intake: &Intake) {
    let view = shared.guard.view();
    intake.report(&view, |progress| {
        shared.board.repartition(Some(progress), view.converting);
    });
}
