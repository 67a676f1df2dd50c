//! Transactions on one tag. The test plays the agents' part in a failover, so that it chooses what each disk holds.

mod api;
mod backup;
mod load;
mod rules;

use std::time::Duration;

use annulus_agent::store::{Copy, RangeStore, Record};
use annulus_ring::Slot;
use bytes::Bytes;
use tokio::time::Instant;
use tonic::Status;

use super::cluster::{Cluster, until};
use crate::{
    Tags, Txn,
    refused::Cause,
    server::node::Settings,
    tags::{Caller, records},
};

/// Makes a head large enough to spill.
const PADDING: [u8; 9_000] = [0; _];
/// Long enough for a local commit, and for nothing that needs a quorum that is not there.
const BRIEF: Duration = Duration::from_millis(300);

/// Three nodes, and a tag whose first owner is n0.
struct Rig {
    cluster: Cluster,
    tag: Bytes,
    slot: Slot,
}

impl Rig {
    async fn start() -> Self {
        Self::start_with(true, Duration::ZERO).await
    }

    /// The nodes take `replicate_delay` to store a replicated write.
    async fn start_with(is_in_ring_order: bool, replicate_delay: Duration) -> Self {
        let settings = |_| Settings {
            replicate_delay,
            ..Settings::default()
        };
        let cluster = Cluster::start_tagged(is_in_ring_order, settings).await;
        let tag = Bytes::from(cluster.key_of(&[0, 1, 2], 0));
        let slot = cluster.slot(&tag);
        Self { cluster, tag, slot }
    }

    fn tags(&self, node: usize) -> Tags {
        Tags::new(self.cluster.node(node).node.clone())
    }

    async fn write<T: Send + 'static>(
        &self,
        node: usize,
        work: impl FnOnce(&mut Txn) -> Result<T, Status> + Send + 'static,
    ) -> T {
        self.tags(node).write(&self.tag, work).await.unwrap()
    }

    /// All keys of the tag but the padding, as `key=value`.
    async fn contents(&self, node: usize) -> String {
        let tags = self.tags(node);
        let listed = tags
            .read(&self.tag, |txn| txn.list("", "", usize::MAX))
            .await
            .unwrap();
        let shown = listed.iter().filter(|(key, _)| key != "padding");
        let shown =
            shown.map(|(key, value)| format!("{}={}", key.escape_ascii(), value.escape_ascii()));
        shown.collect::<Vec<_>>().join(" ")
    }

    /// Runs a write that gets no answer in time.
    async fn write_briefly(
        &self,
        node: usize,
        work: impl FnOnce(&mut Txn) -> Result<(), Status> + Send + Clone + 'static,
    ) -> Cause {
        let node = &self.cluster.node(node).node;
        loop {
            let caller = Caller {
                deadline: Some(Instant::now() + BRIEF),
                ..Caller::default()
            };
            let place = node.place_of_tag(&self.tag).unwrap();
            match node
                .write_tag((place, &self.tag), caller, work.clone())
                .await
                .unwrap_err()
                .cause
            {
                Cause::Unavailable(text) if text.contains("before the write started") => {}
                Cause::Unavailable(text) if text.contains("did not finish") => {}
                cause => return cause,
            }
        }
    }

    /// Commits on the owner's disk alone, after the other nodes have sealed its term.
    async fn write_unacknowledged(
        &mut self,
        owner: usize,
        work: impl FnOnce(&mut Txn) -> Result<(), Status> + Send + Clone + 'static,
    ) {
        self.seal_others(owner);
        let before = self.head(owner);
        let cause = self.write_briefly(owner, work).await;
        assert!(matches!(cause, Cause::Unknown(_)), "{cause}");
        until("the local commit", || self.head(owner) != before).await;
    }

    fn seal_others(&mut self, owner: usize) {
        self.cluster.next_epoch(&[], false);
        for node in (0..3).filter(|node| *node != owner) {
            self.cluster.adopt_sealed(node, self.slot);
        }
    }

    /// `owner` takes the newest records of `other`, and these two begin a term. The third node learns nothing.
    fn fail_over(&mut self, owner: usize, other: usize) {
        let store = |node: usize| self.cluster.node(node).node.store.clone();
        let (successor, source) = (store(owner), store(other));
        let records = source.read_cut(self.slot).unwrap().records;
        let records = records.collect::<Result<_, _>>().unwrap();
        successor
            .merge(self.slot, Copy::Live, records, None)
            .unwrap();
        let list = [owner, other, 3 - owner - other].map(|node| u16::try_from(node).unwrap());
        self.cluster.hand_over(self.slot, &list);
        successor
            .begin_reign(&[(self.slot, self.cluster.snapshot.epoch)])
            .unwrap();
        self.cluster.adopt(other);
        self.cluster.adopt(owner);
        self.cluster.publish_to_clients();
    }

    fn record(&self, node: usize, key: &[u8]) -> Option<Record> {
        self.cluster
            .node(node)
            .node
            .store
            .get(self.slot, key)
            .unwrap()
    }

    fn head(&self, node: usize) -> Option<Record> {
        self.record(node, &records::head_key(&self.tag))
    }

    fn row(&self, node: usize, key: &str) -> Option<Record> {
        self.record(node, &records::row_key(&self.tag, key.as_bytes()))
    }

    fn is_spilled(&self, node: usize) -> bool {
        self.head(node).is_some_and(|head| head.value.is_none())
    }

    async fn until_spilled(&self, nodes: &[usize]) {
        until("the spill", || {
            nodes.iter().all(|node| self.is_spilled(*node))
        })
        .await;
    }
}

/// A transaction that puts `pairs`, which has the form `key=value key=value`.
fn put(
    pairs: &'static str,
) -> impl FnOnce(&mut Txn) -> Result<(), Status> + Send + std::marker::Copy {
    move |txn| {
        let mut pairs = pairs.split(' ').filter_map(|pair| pair.split_once('='));
        pairs.try_for_each(|(key, value)| txn.put(key, value))
    }
}

/// As [`put`], and spills the head.
fn put_rows(
    pairs: &'static str,
) -> impl FnOnce(&mut Txn) -> Result<(), Status> + Send + std::marker::Copy {
    move |txn| put(pairs)(txn).and_then(|()| txn.put("padding", PADDING))
}
