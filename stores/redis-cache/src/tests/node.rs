//! A store and its server, driven by constructed views instead of an agent.

use std::sync::Arc;

use annulus_agent::{NodeView, RangeStore as _};
use annulus_ring::{
    Availability, Checksum, ClusterId, Endpoint, Epoch, Generation, Handle, HashName, Incarnation,
    Layout, Lookup, Member, MemberState, NodeId, Replication, RingName, SlotChange, SlotTable,
    Snapshot, Step, Transition, TransitionId, Weight, Zone,
};
use bytes::Bytes;

use super::Redis;
use crate::{
    RedisStore,
    entry::Entry,
    request::{Dumped, Rejected, Request, Restored, Write, Written},
    server::Server,
};

pub(super) const A: Handle = Handle(0);
pub(super) const B: Handle = Handle(1);

/// One epoch of a test ring in which every slot has the same replicas.
pub(super) struct Ring {
    pub lookup: Arc<Lookup>,
    last_change: Epoch,
    term: Epoch,
}

fn table(replicas: &[Handle]) -> SlotTable {
    let mut table = SlotTable::empty(1, replicas.len().try_into().unwrap());
    table.slots().for_each(|slot| table.set(slot, replicas));
    table
}

impl Ring {
    pub(super) fn new(replicas: &[Handle]) -> Self {
        let members = [(A, "a"), (B, "b")].map(|(handle, name)| Member {
            node_id: NodeId::new(name).unwrap(),
            incarnation: Incarnation(1),
            handle,
            zone: Zone::new("z").unwrap(),
            weight: Weight::new(1).unwrap(),
            endpoint: Endpoint::new("127.0.0.1:1").unwrap(),
            state: MemberState::Active,
            availability: Availability::Up,
        });
        let slots = table(replicas);
        let snapshot = Snapshot {
            format: annulus_ring::snapshot::FORMAT,
            cluster_id: ClusterId(1),
            ring: RingName::new("cache").unwrap(),
            generation: Generation(1),
            epoch: Epoch(1),
            previous_checksum: Checksum::default(),
            created_at_ms: 0,
            layout: Layout {
                placement_version: 1,
                hash: HashName::Xxh3_64,
                seed: 0,
                replication: Replication {
                    rf: slots.rf(),
                    w: 1,
                    r: 1,
                },
                slots,
            },
            members: members.into(),
            transition: None,
        };
        Self {
            lookup: Lookup::compile(snapshot.into()).unwrap().into(),
            last_change: Epoch(1),
            term: Epoch(1),
        }
    }

    pub(super) fn next(&self, changes_sets: bool, edit: impl FnOnce(&mut Snapshot)) -> Self {
        let mut snapshot = Snapshot::clone(self.lookup.snapshot());
        let epoch = snapshot.epoch.next();
        snapshot.epoch = epoch;
        edit(&mut snapshot);
        let mut next = Self {
            lookup: Lookup::compile(snapshot.into()).unwrap().into(),
            last_change: if changes_sets {
                epoch
            } else {
                self.last_change
            },
            term: self.term,
        };
        if next.owner() != self.owner() {
            next.term = epoch;
        }
        next
    }

    pub(super) fn owner(&self) -> Handle {
        self.lookup.route(b"k").unwrap().owner().handle
    }

    pub(super) fn prepare(&self, to: Handle) -> Self {
        self.prepare_sets(&[to])
    }

    pub(super) fn prepare_sets(&self, to: &[Handle]) -> Self {
        self.next(false, |snapshot| {
            let change = |slot| SlotChange {
                slot,
                to: to.into(),
            };
            snapshot.transition = Some(Transition {
                id: TransitionId(snapshot.epoch.0),
                step: Step::Prepared,
                target: snapshot.layout.slots.slots().map(change).collect(),
                replication: None,
            });
        })
    }

    pub(super) fn step(&self, step: Step) -> Self {
        self.next(step.changes_sets(), |snapshot| {
            snapshot.transition.as_mut().unwrap().step = step
        })
    }

    /// The next epoch, with these replicas and no transition, as after a completion, abort or handover.
    pub(super) fn assign(&self, replicas: &[Handle]) -> Self {
        self.next(true, |snapshot| {
            (snapshot.transition, snapshot.layout.slots) = (None, table(replicas))
        })
    }

    pub(super) fn with_availability(&self, node: Handle, availability: Availability) -> Self {
        self.next(false, |snapshot| {
            snapshot.members[usize::from(node == B)].availability = availability
        })
    }

    pub(super) fn view(&self, own: Handle) -> NodeView {
        let node = self.lookup.member(own).unwrap().node_id.clone();
        NodeView {
            lookup: Some(self.lookup.clone()),
            reigns: [self.term; 2].into(),
            last_changes: [self.last_change; 2].into(),
            own: Some(own),
            incarnation: Some(Incarnation(1)),
            ..NodeView::unknown(self.lookup.snapshot().ring.clone(), node)
        }
    }
}

pub(super) struct Node {
    pub redis: Redis,
    pub server: Server,
    pub store: RedisStore,
    handle: Handle,
}

impl Node {
    pub(super) fn start(handle: Handle) -> Self {
        Self::on(Redis::start(), handle)
    }

    pub(super) fn on(redis: Redis, handle: Handle) -> Self {
        let store = RedisStore::open(redis.dir.path(), &redis.address).unwrap();
        Self {
            server: redis.server(),
            redis,
            store,
            handle,
        }
    }

    pub(super) fn restart_agent(&mut self) {
        self.store = RedisStore::open(self.redis.dir.path(), &self.redis.address).unwrap();
    }

    pub(super) fn adopt(&self, ring: &Ring) {
        self.store.begin_epoch(&ring.view(self.handle)).unwrap();
    }

    fn is_down(&self, ring: &Ring) -> bool {
        ring.lookup.member(self.handle).unwrap().availability == Availability::Down
    }

    /// Reads `key`, and returns its value or "miss", "stale" or "unready". The script and the
    /// transaction must agree, unless the server refuses the latter.
    pub(super) fn get(&self, ring: &Ring, key: &str) -> String {
        let server = self.server.at(&ring.lookup);
        let server = server.of(ring.lookup.member(self.handle).unwrap());
        let (keys, down) = ([key.as_bytes()], self.is_down(ring));
        let by_transaction = server.get_by_transaction(&keys, down).transpose().map(word);
        let by_script = word(server.get_by_script(&keys, down));
        assert_eq!(by_transaction.as_ref().unwrap_or(&by_script), &by_script);
        by_script
    }

    /// Sets `key`, or deletes it if `value` is empty.
    pub(super) fn write(
        &self,
        ring: &Ring,
        key: &str,
        value: &str,
        order: &str,
    ) -> Result<String, Rejected> {
        let write = match value.as_bytes() {
            [] => Write::Delete,
            value => Write::Set { value, ttl_ms: 0 },
        };
        Ok(self.send(ring, key, write, order)?.version)
    }

    /// Skips the time for which an owner waits for its agent.
    pub(super) fn send(
        &self,
        ring: &Ring,
        key: &str,
        write: Write<'_>,
        order: &str,
    ) -> Result<Written, Rejected> {
        match self.send_once(ring, key, write, order) {
            Err(Rejected::Unready) if order == "first" => {
                let expire = "local since = redis.call('HGET', KEYS[1], 'awaited')
                    if since then redis.pcall('HSET', KEYS[1], 'awaited', string.match(since, '%d+ ') .. 0) end";
                let mut command = redis::cmd("EVAL");
                command.arg((expire, 1, "annulus:fence"));
                let expired = self.server.with("expire", |link| command.exec(link));
                expired.map_err(|_| Rejected::Unready)?;
                self.send_once(ring, key, write, order)
            }
            result => result,
        }
    }

    pub(super) fn send_once(
        &self,
        ring: &Ring,
        key: &str,
        write: Write<'_>,
        order: &str,
    ) -> Result<Written, Rejected> {
        let (key, server) = (key.as_bytes(), self.server.at(&ring.lookup));
        server
            .write(&[Request { key, write, order }], self.is_down(ring))?
            .remove(0)
    }

    pub(super) fn dump(&self, ring: &Ring, key: &str) -> Option<(Bytes, Entry)> {
        match self.server.at(&ring.lookup).dump(&[key]).ok()?.pop()? {
            Dumped::Entry(entry) => Some((key.to_owned().into(), entry)),
            Dumped::Absent | Dumped::TooLarge => None,
        }
    }

    pub(super) fn restore(&self, ring: &Ring, entry: (Bytes, Entry)) -> Result<Restored, Rejected> {
        Ok(self.server.at(&ring.lookup).restore(&[entry])?[0])
    }
}

pub(super) fn word(read: Result<Vec<Option<Vec<u8>>>, Rejected>) -> String {
    match read {
        Ok(mut values) => values
            .remove(0)
            .map_or("miss".into(), |value| String::from_utf8(value).unwrap()),
        Err(Rejected::Stale) => "stale".into(),
        Err(Rejected::Unready) => "unready".into(),
        Err(error) => panic!("{error}"),
    }
}

/// Two nodes in the copying step of a move from the first to the second.
pub(super) fn copying() -> (Node, Node, Ring) {
    copying_between(Node::start(A), Node::start(B))
}

pub(super) fn copying_between(from: Node, to: Node) -> (Node, Node, Ring) {
    let prepared = Ring::new(&[A]).prepare(B);
    to.adopt(&prepared);
    let ring = prepared.step(Step::Writing).step(Step::Copying);
    from.adopt(&ring);
    to.adopt(&ring);
    (from, to, ring)
}
