//! The slots that a transition's step still waits for, so that a report costs only its own size.
//!
//! The tally only says that a step must wait. The evidence that ends a step is built from the reports themselves.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use annulus_ring::{Epoch, NodeId, Slot, Step, TransitionId};

use crate::rules::evidence::Barrier;

#[derive(Clone, Debug)]
pub(crate) struct Tally {
    pub basis: Basis,
    pub barrier: Arc<Barrier>,
    /// The slots without a proof, by receiving node and then by owner.
    pub unproven: BTreeMap<NodeId, BTreeMap<NodeId, BTreeSet<Slot>>>,
    /// The slots that nodes have reported on since the last refresh.
    pub reported: BTreeSet<Slot>,
}

/// What a tally depends on, besides the reports on single slots.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Basis {
    pub step: (Epoch, TransitionId, Step),
    /// For each member, whether its report is from its current incarnation.
    pub has_report: Vec<bool>,
}
