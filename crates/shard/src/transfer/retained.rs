//! Keeps a source's old copy from being erased if it has changed since its fence. Only a write outside the library
//! can do that, and the slot's new owner lacks it.

use std::{collections::HashMap, sync::Arc};

use annulus_ring::Slot;
use bytes::Bytes;
use tokio::time::Instant;

use super::digest::{Digest, row_hash};
use crate::{
    error::{StepResult, fail, storage_failed},
    node::Node,
    storage::scan_page,
    wire::State,
};

/// The digest of each slot that was compared under its last fence, and the key at which that comparison continues.
/// A restart forgets them, which lets an operator release a copy, or a new release convert its rows.
#[derive(Default)]
pub(crate) struct FencedRows(HashMap<Slot, (Digest, Option<Bytes>)>);

impl FencedRows {
    pub(super) fn add_page(&mut self, slot: Slot, from: &Bytes, next: Option<Bytes>, page: Digest) {
        let mut digest = match self.0.remove(&slot) {
            _ if from.is_empty() => Digest::default(),
            Some((digest, Some(expected))) if expected == *from => digest,
            _ => return,
        };
        digest.merge(page);
        self.0.insert(slot, (digest, next));
    }

    pub(crate) fn forget(&mut self, slots: &[Slot]) {
        for slot in slots {
            self.0.remove(slot);
        }
    }

    fn complete(&self, slot: Slot) -> Option<Digest> {
        let (digest, next) = self.0.get(&slot)?;
        next.is_none().then_some(*digest)
    }
}

/// Reads the old copies of `slots` at the rate of a move, and fails at one that has changed.
pub(crate) async fn expect_unchanged(node: &Arc<Node>, slots: &[Slot]) -> StepResult {
    for &slot in slots {
        let Some(expected) = node.live().fenced_rows.complete(slot) else {
            continue;
        };
        let is_closed = node.records().get(slot).state() != State::Serving;
        if is_closed && digest(node, slot).await? != expected {
            return fail(format!(
                "its old copy of slot {slot} was changed outside `Shard::write` after the slot had moved, so \
                 the owner lacks that change; repeat the change on the owner, and then restart this node to \
                 let it erase the copy"
            ));
        }
    }
    Ok(())
}

async fn digest(node: &Arc<Node>, slot: Slot) -> StepResult<Digest> {
    let (mut digest, mut next) = (Digest::default(), Some(Bytes::new()));
    while let Some(from) = next {
        let (began, limit) = (Instant::now(), node.throttle.page_bytes());
        let page = node.blocking(move |node| {
            let (mut page, mut bytes) = (Digest::default(), 0);
            let rest = scan_page(&*node.storage, slot, &from, limit, |key, value| {
                bytes += key.len() + value.len();
                page.add(row_hash(key, value));
            });
            Ok((page, bytes, rest.map_err(storage_failed)?))
        });
        let (page, bytes, rest) = page.await?;
        digest.merge(page);
        next = rest;
        node.throttle.pay(bytes, began).await;
    }
    Ok(digest)
}
