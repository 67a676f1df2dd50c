//! Serves the hottest string keys from memory for a short time, and merges concurrent reads of them.

use std::{
    cell::RefCell,
    collections::HashMap,
    hash::{BuildHasher as _, RandomState},
    time::{Duration, Instant},
};

use bytes::Bytes;
use prometheus_client::metrics::counter::Counter;
use tokio::sync::watch;

use super::{
    flight::Op,
    metrics::Metrics,
    resp::{self, Protocol},
    ring::{Caller, Ring},
};

/// A key is hot from this many reads within one lifetime of an entry.
const HOT_READS: u8 = 8;
const COUNTERS: usize = 1 << 14;
const MAX_ENTRIES: usize = 1 << 10;
/// The largest key, and the largest value, that is kept.
const MAX_BYTES: usize = 32 << 10;

type Reply = Option<Bytes>;

struct Entry {
    /// When the read began, so that the value is at least this new.
    asked: Instant,
    reply: watch::Receiver<Reply>,
}

struct State {
    /// By protocol version.
    entries: [HashMap<Bytes, Entry>; 2],
    /// Reads by key hash, since `counted_since`.
    reads: Vec<u8>,
    counted_since: Instant,
}

pub(super) struct NearCache {
    ttl: Duration,
    hasher: RandomState,
    state: RefCell<State>,
    hits: Counter,
}

enum Role {
    /// Reads the key for all.
    Fill(watch::Sender<Reply>),
    Wait(watch::Receiver<Reply>),
}

fn is_get(op: &Op) -> bool {
    let name = op.command.bytes.get(..13);
    name.is_some_and(|name| name.eq_ignore_ascii_case(b"*2\r\n$3\r\nGET\r\n"))
}

impl NearCache {
    pub(super) fn new(ttl: Duration, metrics: &Metrics) -> Self {
        let state = State {
            entries: Default::default(),
            reads: vec![0; COUNTERS],
            counted_since: Instant::now(),
        };
        Self {
            ttl,
            hasher: RandomState::new(),
            state: state.into(),
            hits: metrics.near_cache_hits.clone(),
        }
    }

    pub(super) fn clear(&self) {
        (self.state.borrow_mut().entries.iter_mut()).for_each(HashMap::clear);
    }

    fn forget(&self, key: &[u8]) {
        for entries in &mut self.state.borrow_mut().entries {
            entries.remove(key);
        }
    }

    /// `None` for a key that is not hot.
    fn role(&self, key: &Bytes, protocol: Protocol, now: Instant) -> Option<Role> {
        let state = &mut *self.state.borrow_mut();
        let is_fresh = |entry: &Entry| now.saturating_duration_since(entry.asked) < self.ttl;
        if now.saturating_duration_since(state.counted_since) >= self.ttl {
            // Halving keeps a hot key hot.
            state.reads.iter_mut().for_each(|reads| *reads /= 2);
            state.counted_since = now;
            for entries in &mut state.entries {
                entries.retain(|_, entry| is_fresh(entry));
            }
        }
        let reads = &mut state.reads[self.hasher.hash_one(key) as usize % COUNTERS];
        *reads = reads.saturating_add(1);
        let entries = &mut state.entries[protocol as usize];
        if let Some(entry) = entries.get(key).filter(|entry| is_fresh(entry)) {
            return Some(Role::Wait(entry.reply.clone()));
        }
        let has_room = entries.len() < MAX_ENTRIES || entries.contains_key(key);
        (*reads >= HOT_READS && has_room && key.len() <= MAX_BYTES).then(|| {
            let (sender, reply) = watch::channel(None);
            entries.insert(Bytes::copy_from_slice(key), Entry { asked: now, reply });
            Role::Fill(sender)
        })
    }

    /// As [`Ring::run`].
    async fn run(&self, ring: &Ring, ops: &mut [Op], is_atomic: bool, caller: Caller<'_>) -> usize {
        if is_atomic || ops.iter().any(|op| op.command.writes()) {
            let size = ring.run(ops, is_atomic, caller).await;
            // Only now, because a read that began during the write may have missed it.
            let written = ops.iter().filter(|op| op.command.writes());
            written
                .flat_map(|op| &op.keys)
                .for_each(|key| self.forget(key));
            return size;
        }
        let (now, mut fills, mut waits) = (Instant::now(), Vec::new(), Vec::new());
        for (at, op) in ops.iter_mut().enumerate().filter(|(_, op)| is_get(op)) {
            match self.role(&op.keys[0], caller.protocol, now) {
                Some(Role::Fill(sender)) => fills.push((at, sender)),
                Some(Role::Wait(reply)) => {
                    // Keeps the command from being sent.
                    op.command.reply = Some(Ok(Bytes::new()));
                    waits.push((at, reply));
                }
                None => {}
            }
        }
        let size = ring.run(ops, false, caller).await;
        // Before waiting, so that two clients cannot wait for each other.
        for (at, sender) in fills {
            let Op { command, keys, .. } = &ops[at];
            match &command.reply {
                Some(Ok(reply))
                    if !command.is_rejected
                        && !resp::is_error(reply)
                        && reply.len() <= MAX_BYTES =>
                {
                    sender.send_replace(Some(Bytes::copy_from_slice(reply)));
                }
                _ => self.forget(&keys[0]),
            }
        }
        for (at, mut reply) in waits {
            let filled = reply.wait_for(Option::is_some).await;
            ops[at].command.reply = filled.ok().and_then(|reply| reply.clone()).map(Ok);
            self.hits.inc_by(ops[at].command.reply.is_some().into());
        }
        size + ring.run(ops, false, caller).await
    }
}

impl Ring {
    /// As [`Self::run`], through the near cache if there is one.
    pub(super) async fn serve(&self, ops: &mut [Op], is_atomic: bool, caller: Caller<'_>) -> usize {
        match &self.near_cache {
            Some(cache) => Box::pin(cache.run(self, ops, is_atomic, caller)).await,
            None => self.run(ops, is_atomic, caller).await,
        }
    }
}
