//! Checks once that every row is stored under the slot of its key, as an adopted database's may not be.
//!
//! Checking only the slots that move would be too late: a key's slot could leave while its row stays in another.

use std::{sync::Arc, time::Duration};

use annulus_ring::Slot;
use bytes::Bytes;
use tokio::time::Instant;

use super::{Node, Order};
use crate::{
    error::{StepResult, storage_failed},
    records::Records,
    storage::{BATCH_BYTES, scan_page},
};

/// The slot and key at which a check continues.
pub(super) type Position = (Slot, Bytes);

pub(super) const START: Position = (Slot(0), Bytes::new());

/// The node serves nothing until its first activation, so the rest of a large storage waits for the first move.
const ACTIVATION_BUDGET: Duration = Duration::from_secs(5);
/// What a scan counts as besides its rows, so that a page of empty slots ends too.
const SCAN_BYTES: usize = 64;

impl Node {
    /// Checks as many rows as a first activation has time for. Blocks.
    pub(super) fn check_filing_briefly(&self, records: &mut Records) -> StepResult {
        let (began, mut next) = (std::time::Instant::now(), START);
        while !records.is_filing_checked && began.elapsed() < ACTIVATION_BUDGET {
            match self.check_page(records, next, BATCH_BYTES)? {
                (_, Some(position)) => next = position,
                (_, None) => {
                    records.is_filing_checked = true;
                    break;
                }
            }
        }
        Ok(())
    }

    /// Checks all rows at the rate of a move, unless that was done before. A later task continues where an
    /// interrupted one has stopped.
    pub(super) async fn check_filing(self: &Arc<Self>, order: &Order) -> StepResult {
        let records = self.records();
        records.check_identity(&order.address)?;
        if records.is_filing_checked || records.identity.is_none() {
            return Ok(());
        }
        let mut position = self.filing.lock().await;
        while let Some(from) = position.clone() {
            let (began, limit) = (Instant::now(), self.throttle.page_bytes());
            let page = move |node: &Self| node.check_page(&node.records(), from, limit);
            let (bytes, next) = self.blocking(page).await?;
            *position = next;
            self.throttle.pay(bytes, began).await;
        }
        Ok(())
    }

    /// Checks about `limit` bytes. Returns their number, and the next position if there is one.
    fn check_page(
        &self,
        records: &Records,
        (mut slot, mut from): Position,
        limit: usize,
    ) -> StepResult<(usize, Option<Position>)> {
        let mut bytes = 0;
        while records.has(slot) && bytes <= limit {
            let (mut next, mut checked) = (None, Ok(()));
            if records.get(slot).is_source() {
                bytes += SCAN_BYTES;
                let page = scan_page(&*self.storage, slot, &from, limit, |key, value| {
                    bytes += key.len() + value.len();
                    if checked.is_ok() {
                        checked = records.check_filing(slot, key);
                    }
                });
                next = page.map_err(storage_failed)?;
            }
            checked?;
            (slot, from) = next.map_or((Slot(slot.0 + 1), Bytes::new()), |key| (slot, key));
        }
        Ok((bytes, records.has(slot).then_some((slot, from))))
    }
}
