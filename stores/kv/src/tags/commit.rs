//! Commits a transaction by writing its tag's head, and *spills* a head into rows.
//!
//! A spill only moves changes that the head already shows, so one that fails needs no cleanup.

use std::sync::Arc;

use annulus_agent::guard::Intent;
use annulus_ring::Position;
use tokio::time::Instant;

use super::{head::Head, locks::Locked, records, run::Term};
use crate::{
    limits::{MAX_BATCH_ITEMS, MAX_VALUE_BYTES},
    refused::Refused,
    server::{
        full_peers::Kind,
        node::Node,
        service::DEFAULT_TIMEOUT,
        write::{Item, Write},
    },
};

/// Every commit writes the whole head, so a head above this size is spilled.
const SPILL_BYTES: usize = 2 << 10;
/// The same while other transactions wait for the tag, because a spill stalls them for two round trips.
const BUSY_SPILL_BYTES: usize = 8 << 10;

/// A head that has its position.
#[derive(Clone)]
pub(super) struct Written {
    pub term: Term,
    head: Arc<Head>,
    pub write: Arc<Write>,
}

impl Written {
    /// The head, and its position unless it is deleted.
    pub fn seen(&self) -> (Arc<Head>, Option<Position>) {
        let record = &self.write.record;
        (
            self.head.clone(),
            record.value.is_some().then_some(record.version),
        )
    }
}

impl Node {
    /// Gives `head` its position, so that the next transaction builds on it. After an error, nothing was written.
    pub(super) async fn write_head(
        self: &Arc<Self>,
        locked: &mut Locked,
        term: Term,
        head: Arc<Head>,
        kind: Kind,
        deadline: Instant,
    ) -> Result<Written, Refused> {
        let admission = self.admit_in(term, Intent::Write).await?;
        let items = vec![(records::head_key(&locked.entry.tag), head.encode())];
        // The entry keeps this head in memory until the store shows it, even if the caller leaves.
        let until_stored = locked.entry.clone();
        let started = self.start_writes(admission, items, kind, deadline, until_stored);
        let write = started.await?.pop().expect("one write for one item");
        let written = Written { term, head, write };
        *locked.latest = Some(written.clone());
        Ok(written)
    }

    /// Makes room for a transaction's `head` if failed spills have left too much in the one `before` it.
    pub(super) async fn fit(
        self: &Arc<Self>,
        locked: &mut Locked,
        term: Term,
        mut head: Head,
        before: Arc<Head>,
        kind: Kind,
        deadline: Instant,
    ) -> Result<Arc<Head>, Refused> {
        if head.size() > MAX_VALUE_BYTES {
            head.changes
                .retain(|key, value| before.changes.get(key) != Some(value));
            let written = self
                .write_head(locked, term, before, kind, deadline)
                .await?;
            self.spill(locked, &written)
                .await
                .map_err(Refused::without_effect)?;
        }
        Ok(Arc::new(head))
    }

    /// Spills a head that is large or holds a delete in the background, and keeps the lock until then.
    pub(super) fn spill_or_unlock(self: &Arc<Self>, mut locked: Locked, written: &Written) {
        let limit = if locked.is_wanted() {
            BUSY_SPILL_BYTES
        } else {
            SPILL_BYTES
        };
        if written.head.size() <= limit && !written.head.has_delete() {
            return;
        }
        let (node, written) = (self.clone(), written.clone());
        self.spawn(async move {
            if let Err(refused) = node.spill(&mut locked, &written).await {
                tracing::debug!(%refused, slot = %written.term.place.slot, "a head stays until its next commit");
            }
        });
    }

    /// `written` must be the tag's latest head. A full disk admits its rows if it has admitted the head.
    async fn spill(
        self: &Arc<Self>,
        locked: &mut Locked,
        written: &Written,
    ) -> Result<(), Refused> {
        let Written { term, head, write } = written;
        let deadline = || Instant::now() + DEFAULT_TIMEOUT;
        // Otherwise a row could outlive the transaction that it is a part of.
        self.acknowledged(write, deadline()).await?;
        let tag = &locked.entry.tag;
        let rows = head
            .changes
            .iter()
            .map(|(key, value)| (records::row_key(tag, key), value.clone()));
        let rows: Vec<Item> = rows.collect();
        for rows in rows.chunks(MAX_BATCH_ITEMS) {
            let (admission, deadline) = (self.admit_in(*term, Intent::Write).await?, deadline());
            let rows = self.start_writes(admission, rows.to_vec(), write.kind, deadline, ());
            // Otherwise the head's deletion could outlive a row.
            for row in rows.await? {
                self.acknowledged(&row, deadline).await?;
            }
        }
        let empty = Arc::new(Head {
            import: head.import,
            ..Head::default()
        });
        self.write_head(locked, *term, empty, write.kind, deadline())
            .await?;
        self.metrics.spills.inc();
        Ok(())
    }
}
