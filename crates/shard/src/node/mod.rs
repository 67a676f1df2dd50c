//! A node's state, which its handlers, its steps and its peers' reads share.
//!
//! One mutex, `live`, covers the published records, the running accesses and the tracked changes. An access is
//! therefore either refused, or counted before a fence looks for it. No I/O happens under that mutex.

mod access;
mod filing;
mod order;
mod probe;
mod service;
mod start;
mod steps;
mod tracking;

use std::{
    collections::{HashMap, HashSet},
    pin::pin,
    sync::{Arc, Weak},
    time::Duration,
};

use annulus_client::grpc::node::Calls;
use annulus_client::{
    Channels, Client, Dial,
    grpc::{Ownership, SlotRecord},
};
use annulus_daemon::{budget::Budget, capacity::Capacity};
use annulus_mover::TaskError;
use annulus_ring::Slot;
use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use tokio::{
    sync::{Notify, watch},
    time::timeout,
};
use tracing::{error, warn};

pub(crate) use self::{
    access::Access,
    order::Order,
    service::{MAX_MESSAGE_BYTES, Service},
    tracking::Tracker,
};
use crate::{
    Config, Storage,
    error::{StepResult, save_failed, storage_failed},
    locks::Locks,
    metrics::Metrics,
    records::Records,
    transfer::{FencedRows, Progress, Throttle},
};

/// A step's use of the storage that takes this long may be queued behind closures.
const SLOW_STEP: Duration = Duration::from_millis(250);

pub(crate) struct Node {
    pub(crate) storage: Arc<dyn Storage>,
    pub(crate) client: Client,
    pub(crate) config: Config,
    pub(crate) metrics: Metrics,
    pub(crate) peers: Channels,
    pub(crate) throttle: Throttle,
    /// Held while a step writes a slot's rows, until its blocking write has ended.
    pub(crate) row_locks: Locks<Slot>,
    key_locks: Locks<Bytes>,
    pub(crate) calls: Arc<Calls>,
    /// Separate, so that slow writes do not hold up reads.
    reads: Capacity,
    writes: Capacity,
    pub(crate) budget: Budget,
    live: Mutex<Live>,
    /// Held from reading the records until their successor is published.
    saving: Arc<tokio::sync::Mutex<()>>,
    /// Where the check of the rows' slots continues.
    filing: tokio::sync::Mutex<Option<filing::Position>>,
    changed: watch::Sender<()>,
    /// Notified when the last access to a slot that no longer serves ends.
    idle: Notify,
}

pub(crate) struct Live {
    pub(crate) records: Arc<Records>,
    pub(crate) tracker: Tracker,
    /// The incoming copies that are complete. A restart forgets them, so they are copied again.
    pub(crate) copies: HashMap<Slot, Progress>,
    pub(crate) fenced_rows: FencedRows,
    activity: HashMap<Slot, access::Activity>,
    /// The slots whose rows are from before the start, until a server has confirmed the map. They are not served.
    unconfirmed: HashSet<Slot>,
}

impl Node {
    pub(crate) fn new(
        storage: Arc<dyn Storage>,
        records: Records,
        client: Client,
        config: Config,
    ) -> Self {
        let metrics = Metrics::default();
        metrics.count_slots(&records);
        let held = records
            .all_slots()
            .filter(|slot| records.get(*slot).is_source());
        let live = Live {
            unconfirmed: held.collect(),
            records: Arc::new(records),
            tracker: Tracker::new(config.max_tracked_bytes, &metrics),
            copies: HashMap::new(),
            fenced_rows: FencedRows::default(),
            activity: HashMap::new(),
        };
        let overloaded = metrics.overloaded.clone();
        Self {
            storage,
            budget: Budget::new(config.max_call_bytes, move || _ = overloaded.inc()),
            peers: Channels::new(client.node_dial(Dial::default())),
            throttle: Throttle::new(config.move_bytes_per_second),
            reads: Capacity::new(config.max_running_closures),
            writes: Capacity::new(config.max_running_closures),
            client,
            config,
            metrics,
            row_locks: Locks::default(),
            key_locks: Locks::default(),
            calls: Arc::default(),
            live: Mutex::new(live),
            saving: Arc::default(),
            filing: tokio::sync::Mutex::new(Some(filing::START)),
            changed: watch::Sender::new(()),
            idle: Notify::new(),
        }
    }

    pub(crate) fn live(&self) -> MutexGuard<'_, Live> {
        self.live.lock()
    }

    pub(crate) fn records(&self) -> Arc<Records> {
        Arc::clone(&self.live().records)
    }

    /// As [`Self::without_priority`], but the handlers of an overloaded node make way for `work`.
    pub(crate) async fn blocking<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&Self) -> StepResult<T> + Send + 'static,
    ) -> StepResult<T> {
        let mut running = pin!(self.without_priority(work));
        loop {
            if let Ok(result) = timeout(SLOW_STEP, &mut running).await {
                return result;
            }
            self.reads.make_way();
            self.writes.make_way();
        }
    }

    /// Runs `work` on a blocking thread. It runs to its end even if this future is dropped.
    async fn without_priority<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&Self) -> StepResult<T> + Send + 'static,
    ) -> StepResult<T> {
        let node = Arc::clone(self);
        let result = tokio::task::spawn_blocking(move || work(&node)).await;
        result.map_err(|error| storage_failed(error.into()))?
    }

    /// Checks the order's identity and token, stores the token with what `change` does, and then publishes the
    /// records together with what `then` does.
    pub(crate) async fn commit(
        self: &Arc<Self>,
        order: &Arc<Order>,
        change: impl FnOnce(&Self, &Order, &mut Records) -> StepResult + Send + 'static,
        then: impl FnOnce(&Order, &mut Live) + Send + 'static,
    ) -> StepResult {
        let (saving, order) = (self.saving.clone().lock_owned().await, Arc::clone(order));
        self.blocking(move |node| {
            let _saving = saving;
            let mut records = Records::clone(&node.records());
            order.admit(&mut records)?;
            change(node, &order, &mut records)?;
            node.revoke(&mut records);
            let saved = node.storage.save_records(&records.encode());
            saved.map_err(save_failed)?;
            node.publish(records, |live| then(&order, live));
            Ok(())
        })
        .await
    }

    fn publish(&self, records: Records, then: impl FnOnce(&mut Live)) {
        self.metrics.count_slots(&records);
        let mut live = self.live();
        let old = std::mem::replace(&mut live.records, Arc::new(records));
        then(&mut live);
        drop((live, old));
        self.changed.send_replace(());
    }

    /// Resolves once a later task has taken over a slot of `order`.
    pub(crate) async fn superseded(&self, order: &Order) -> TaskError {
        let mut changes = self.changed.subscribe();
        loop {
            if let Err(error) = order.check_token(&self.records()) {
                return error;
            }
            // This node keeps the sender alive.
            let _ = changes.changed().await;
        }
    }

    /// Marks the slots that the newest map has revoked, and returns whether there were any.
    fn revoke(&self, records: &mut Records) -> bool {
        let Some(map) = self.client.snapshot() else {
            return false;
        };
        let slots = records.revoked_by(&map);
        let Some(first) = slots.first() else {
            return false;
        };
        error!(ring = %self.client.ring(), epoch = %map.epoch(), slots = slots.len(), %first,
            "the map shows a move that this node's storage lacks, as after a restore; no longer serving these slots");
        records.update(&slots, |record| record.is_revoked = true);
        true
    }

    /// Stops serving the slots that the newest map has revoked.
    pub(crate) async fn follow_map(self: &Arc<Self>) {
        let saving = self.saving.clone().lock_owned().await;
        let saved = self.blocking(move |node| {
            let _saving = saving;
            let mut records = Records::clone(&node.records());
            if !node.revoke(&mut records) {
                return Ok(());
            }
            // The slots close first, because a full disk must not keep them open.
            let bytes = records.encode();
            node.publish(records, |_| {});
            node.storage.save_records(&bytes).map_err(save_failed)
        });
        if let Err(error) = saved.await {
            warn!(%error, "cannot record the revoked slots");
        }
    }

    /// Calls [`Self::follow_map`] at each epoch, until the node and its client are dropped.
    pub(crate) fn keep_following_map(self: &Arc<Self>) {
        let (node, mut epochs) = (Arc::downgrade(self), self.client.epochs());
        let mut dropped = self.changed.subscribe();
        let follow = async move {
            while let (Ok(()), Some(node)) = (epochs.changed().await, Weak::upgrade(&node)) {
                node.follow_map().await;
            }
        };
        tokio::spawn(async move {
            tokio::select! {
                () = follow => {}
                () = async { while dropped.changed().await.is_ok() {} } => {}
            }
        });
    }
}

impl Ownership for Node {
    fn record(&self, key: &[u8], _method: &str) -> SlotRecord {
        let records = self.records();
        match records.slot_of(key) {
            Some(slot)
                if records.get(slot).is_serving() && self.live().unconfirmed.contains(&slot) =>
            {
                SlotRecord::Closed {
                    as_of: records.get(slot).as_of(),
                }
            }
            Some(slot) => records.get(slot).routing(),
            None => SlotRecord::Closed {
                as_of: Default::default(),
            },
        }
    }

    fn changes(&self) -> watch::Receiver<()> {
        self.changed.subscribe()
    }
}
