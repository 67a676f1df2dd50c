//! The calls with which a cache's owner reads the slot's other replicas.

use std::sync::Arc;

use annulus_ring::{NodeId, Position, Slot};
use futures::TryStreamExt as _;
use tonic::Code;

use super::{
    fetch::{FetchError, Progress},
    merge::{Merge, Purpose},
};
use crate::{context::Shared, guard::NodeView, store::Copy};

/// The batch ID of these calls. A cache's handover seals nothing, so it is over before they begin.
pub(super) const NO_BATCH: u64 = u64::MAX;

/// What a peer holds of a slot.
#[derive(Clone, Debug)]
pub(crate) enum Replica {
    Filled(Filled),
    /// It has no watermark, so it may lack writes that it, or the replica that it replaced, has acknowledged.
    Unfilled,
}

/// A replica that has a watermark.
#[derive(Clone, Debug)]
pub(crate) struct Filled {
    pub node: NodeId,
    pub held: Position,
    pub floor: Option<Position>,
}

impl Shared {
    /// Asks what `node` holds of a slot that this node owns in `view`.
    pub(crate) async fn examine(
        self: &Arc<Self>,
        view: &NodeView,
        node: &NodeId,
        slot: Slot,
    ) -> Result<Replica, FetchError> {
        // A tail from a future term has no records.
        let from = Some(Position::new(view.reign(slot).next(), 0));
        let open = || self.replica_tail(view, NO_BATCH, node, slot, from);
        let (source, mut stream) = match open().await {
            // The peer's view has changed during the call.
            Err(FetchError::Answer {
                code: Code::FailedPrecondition,
                ..
            }) => open().await?,
            opened => opened?,
        };
        let chunk = source.received(stream.try_next().await)?;
        let chunk = chunk.ok_or_else(|| source.incomplete())?;
        let held = Position::from(chunk.cut.ok_or_else(|| source.incomplete())?);
        let (node, floor) = (node.clone(), chunk.collected.map(Into::into));
        Ok(match held == Position::default() {
            true => Replica::Unfilled,
            false => Replica::Filled(Filled { node, held, floor }),
        })
    }

    /// Merges the records above `from` of `replica`. Fails if it was emptied after [`Self::examine`].
    pub(crate) async fn inherit_from(
        self: &Arc<Self>,
        view: &NodeView,
        replica: &Filled,
        slot: Slot,
        from: Option<Position>,
    ) -> Result<(), FetchError> {
        let (source, stream) = self
            .replica_tail(view, NO_BATCH, &replica.node, slot, from)
            .await?;
        let merge = Merge {
            shared: self,
            source: &source,
            slot,
            copy: Copy::Live,
            purpose: Purpose::Fenced(from),
        };
        let end = merge.run(stream, &mut Progress::Nothing).await?;
        match end.cut >= replica.held && end.collected == replica.floor {
            true => Ok(()),
            false => Err(source.incomplete()),
        }
    }
}
