//! What each step does to the records. `docs/external/mover.md` has the rules.

use std::sync::Arc;

use annulus_ring::Slot;

use super::{Live, Node, Order};
use crate::{
    error::{StepResult, copy_again, fail, storage_failed},
    records::Records,
    storage::first_with_rows,
    transfer::{Pull, expect_unchanged},
    wire::{Record, State, Step},
};

fn nothing(_: &Order, _: &mut Live) {}

fn stop_tracking(order: &Order, live: &mut Live) {
    live.tracker.stop(&order.scope);
}

fn forget_fenced_rows(order: &Order, live: &mut Live) {
    live.fenced_rows.forget(&order.scope);
}

/// Also forgets incoming copies and what the node started with, since the rows are about to change or serve.
fn forget_moves(order: &Order, live: &mut Live) {
    stop_tracking(order, live);
    forget_fenced_rows(order, live);
    for slot in &order.scope {
        live.copies.remove(slot);
        live.unconfirmed.remove(slot);
    }
}

impl Node {
    pub(super) async fn step(self: &Arc<Self>, order: &Arc<Order>) -> StepResult {
        if matches!(order.step, Step::Sync | Step::Fence | Step::Finish) {
            self.throttle.begin_pause();
        }
        let result = self.perform(order).await;
        if matches!(
            order.step,
            Step::Activate | Step::Retain | Step::Unfence | Step::Cancel
        ) {
            self.throttle.end_pause();
        }
        result
    }

    async fn perform(self: &Arc<Self>, order: &Arc<Order>) -> StepResult {
        match order.step {
            Step::Unspecified => fail("this node does not know the step; upgrade it"),
            Step::Survey => self.commit(order, |_, _, _| Ok(()), nothing).await,
            Step::Bootstrap | Step::Recover => self.first_activation(order).await,
            Step::Track => {
                let track = |order: &Order, live: &mut Live| {
                    live.tracker.start(&order.slots, order.tracking)
                };
                self.check_filing(order).await?;
                self.commit(order, begin_move, track).await
            }
            Step::Confirm => self.commit(order, confirm, nothing).await,
            Step::Copy => {
                expect_unchanged(self, &order.slots).await?;
                self.commit(order, stage_copy, forget_moves).await?;
                self.pull(order, async |pull| pull.copy().await).await
            }
            Step::Verify => {
                self.commit(order, continue_copy, nothing).await?;
                self.pull(order, async |pull| pull.verify().await).await
            }
            Step::Sync => {
                self.commit(order, continue_copy, nothing).await?;
                self.pull(order, async |pull| pull.prepare_fence().await)
                    .await
            }
            Step::Fence => {
                self.commit(order, fence, forget_fenced_rows).await?;
                self.unless_superseded(order, async {
                    self.wait_idle(&order.slots).await;
                    Ok(())
                })
                .await
            }
            // The same task's `Sync` has stored the token, which saves a write during the pause.
            Step::Finish => {
                self.records().check_identity(&order.address)?;
                self.pull(order, async |pull| pull.finish().await).await?;
                self.commit(order, finish_copy, nothing).await
            }
            Step::Unfence => self.commit(order, unfence, nothing).await,
            Step::Cancel => self.commit(order, unfence, stop_tracking).await,
            Step::Activate => self.open(order, activate).await,
            Step::Retain => self.commit(order, retain, stop_tracking).await,
            Step::Erase => {
                expect_unchanged(self, &order.slots).await?;
                self.commit(order, stage_erasure, forget_moves).await?;
                self.pull(order, async |pull| pull.erase().await).await?;
                self.commit(order, end_erasure, nothing).await
            }
        }
    }

    /// Ends `work` as soon as a later task needs its slots, even if it waits for the throttle or a peer.
    async fn unless_superseded(
        &self,
        order: &Order,
        work: impl Future<Output = StepResult>,
    ) -> StepResult {
        tokio::select! {
            biased;
            error = self.superseded(order) => Err(error),
            result = work => result,
        }
    }

    async fn pull(
        self: &Arc<Self>,
        order: &Arc<Order>,
        work: impl AsyncFnOnce(Pull) -> StepResult,
    ) -> StepResult {
        let pulled = async { work(Pull::lock(self, order).await).await };
        self.unless_superseded(order, pulled).await
    }

    /// Commits a change that makes slots serve, after any batch of an interrupted task has been written.
    async fn open(
        self: &Arc<Self>,
        order: &Arc<Order>,
        change: fn(&Self, &Order, &mut Records) -> StepResult,
    ) -> StepResult {
        let rows = self.row_locks.lock(&order.slots).await;
        let then = move |order: &Order, live: &mut Live| {
            let _rows = rows;
            // A repeated activation must not stop a later move, but a first activation ends all moves.
            if order.step == Step::Activate {
                live.copies
                    .retain(|slot, _| order.slots.binary_search(slot).is_err());
            } else {
                forget_moves(order, live);
            }
        };
        self.commit(order, change, then).await
    }

    async fn first_activation(self: &Arc<Self>, order: &Arc<Order>) -> StepResult {
        self.open(order, assign).await?;
        self.unless_superseded(order, async {
            self.wait_idle(&unlisted(order)).await;
            Ok(())
        })
        .await
    }

    /// Records the order's identity, if it is the one with which this node was started.
    fn take_identity(&self, order: &Order, records: &mut Records) -> StepResult {
        let (node, ring) = (&self.config.node, self.client.ring());
        let cluster = self.client.snapshot();
        let cluster = cluster.map(|map| map.table().snapshot().cluster_id.to_string());
        let asked = &order.address;
        if asked.node != node.as_str() || asked.ring != ring.as_str() {
            return fail(format!(
                "this node was started as {node} of ring {ring}, but the task is for {asked}; check its \
                 name and the member's address"
            ));
        }
        if let Some(own) = cluster.filter(|own| *own != asked.cluster) {
            return fail(format!(
                "this node watches cluster {own}, but the task is for {asked}; check its endpoints"
            ));
        }
        records.identity = Some(asked.clone());
        Ok(())
    }

    /// Rows in a slot without a copy may be anyone's, so no step may erase or serve them by accident.
    fn expect_no_rows(&self, slots: impl IntoIterator<Item = Slot>) -> StepResult {
        match first_with_rows(&*self.storage, slots).map_err(storage_failed)? {
            None => Ok(()),
            Some(slot) => fail(format!(
                "the storage has rows in slot {slot}, which this node does not hold; start it with empty storage"
            )),
        }
    }
}

fn unlisted(order: &Order) -> Vec<Slot> {
    let slots = order.scope.iter().copied();
    slots
        .filter(|slot| order.slots.binary_search(slot).is_err())
        .collect()
}

fn assign(node: &Node, order: &Order, records: &mut Records) -> StepResult {
    if records.identity.is_none() {
        node.take_identity(order, records)?;
    }
    let unlisted = unlisted(order);
    let is_bootstrap = order.step == Step::Bootstrap;
    if is_bootstrap {
        let has_moved =
            |slot: &Slot| !matches!(records.get(*slot).state(), State::Absent | State::Serving);
        if let Some(slot) = records.all_slots().find(has_moved) {
            let state = records.get(slot).describe();
            return fail(format!(
                "slot {slot} is {state}, so this node has been in a ring; recover that ring instead of \
                 bootstrapping it"
            ));
        }
        node.expect_no_rows(unlisted.iter().copied())?;
    }
    records.update(&order.slots, |record| order.activate(record));
    records.update(&unlisted, |record| {
        let state = match record.state() {
            _ if is_bootstrap => State::Absent,
            State::Serving | State::Fenced => State::Retained,
            state => state,
        };
        order.enter(record, state);
    });
    if is_bootstrap {
        node.check_filing_briefly(records)?;
    }
    Ok(())
}

/// Tracking is only in memory, so after a start every move from this node begins here.
fn begin_move(node: &Node, order: &Order, records: &mut Records) -> StepResult {
    order.expect(records, "serving", Record::is_serving)?;
    let live = node.live();
    if order
        .slots
        .iter()
        .any(|slot| live.unconfirmed.contains(slot))
    {
        return fail(
            "no server has confirmed its map since it started, so its rows may be from a backup; check its \
             endpoints",
        );
    }
    records.is_filing_checked = true;
    Ok(())
}

fn confirm(_: &Node, order: &Order, records: &mut Records) -> StepResult {
    order.expect(records, "serving or fenced", Record::is_source)
}

fn fence(node: &Node, order: &Order, records: &mut Records) -> StepResult {
    confirm(node, order, records)?;
    records.update(&order.slots, |record| order.enter(record, State::Fenced));
    Ok(())
}

fn unfence(node: &Node, order: &Order, records: &mut Records) -> StepResult {
    confirm(node, order, records)?;
    records.update(&order.slots, |record| order.enter(record, State::Serving));
    Ok(())
}

/// Fails unless the slots' rows are a copy that has been replaced, or that is incomplete.
fn expect_erasable(order: &Order, records: &Records) -> StepResult {
    order.expect(records, "a copy that does not serve", |record| {
        record.state() != State::Serving
    })?;
    for (slot, owners) in order.slots.iter().zip(&order.activations) {
        let record = records.get(*slot);
        let is_complete = matches!(record.state(), State::Fenced | State::Retained);
        if is_complete && record.activation() > Some(*owners) {
            return fail(format!(
                "its copy of slot {slot} is newer than the owner's, which may have been restored from a \
                 backup; see `annulus check`"
            ));
        }
    }
    Ok(())
}

fn stage_copy(node: &Node, order: &Order, records: &mut Records) -> StepResult {
    if records.identity.is_none() {
        node.take_identity(order, records)?;
        node.expect_no_rows(records.all_slots())?;
        // Each row is checked when it arrives.
        records.is_filing_checked = true;
    }
    expect_erasable(order, records)?;
    let slots = order.slots.iter().copied();
    node.expect_no_rows(slots.filter(|slot| records.get(*slot).state() == State::Absent))?;
    records.update(&order.slots, |record| order.enter(record, State::Staged));
    Ok(())
}

fn continue_copy(_: &Node, order: &Order, records: &mut Records) -> StepResult {
    let staged = order.expect(records, "staged", |record| record.state() == State::Staged);
    staged.or_else(copy_again)?;
    records.update(&order.slots, |record| record.is_final = false);
    Ok(())
}

fn finish_copy(node: &Node, order: &Order, records: &mut Records) -> StepResult {
    continue_copy(node, order, records)?;
    records.update(&order.slots, |record| record.is_final = true);
    Ok(())
}

fn activate(node: &Node, order: &Order, records: &mut Records) -> StepResult {
    // A storage that was restored to the middle of this move has the slots staged too.
    let expected = "serving, or staged with the source's last writes";
    order.expect(records, expected, |record| {
        record.is_serving() || record.is_final
    })?;
    let expected = "the rows of this move; the storage may have been restored, see `annulus check`";
    // These records still have the token of the task before this one.
    order.expect(&node.records(), expected, |record| {
        (record.is_final && Some(record.token()) >= order.fence)
            || record.activation() > order.fence
    })?;
    records.update(&order.slots, |record| order.activate(record));
    Ok(())
}

fn retain(_: &Node, order: &Order, records: &mut Records) -> StepResult {
    records.update(&order.slots, |record| {
        if matches!(record.state(), State::Serving | State::Fenced) {
            order.enter(record, State::Retained);
        }
    });
    Ok(())
}

/// A partly erased copy must never look complete.
fn stage_erasure(_: &Node, order: &Order, records: &mut Records) -> StepResult {
    expect_erasable(order, records)?;
    records.update(&order.slots, |record| {
        if record.state() != State::Absent {
            order.enter(record, State::Staged);
        }
    });
    Ok(())
}

fn end_erasure(_: &Node, order: &Order, records: &mut Records) -> StepResult {
    records.update(&order.slots, |record| {
        if record.state() == State::Staged {
            order.enter(record, State::Absent);
        }
    });
    Ok(())
}
