//! Two nodes in a test's own process, between which the test moves slots. It needs no servers.
//!
//! ```no_run
//! # use annulus_shard::{BoxError, Shard, Storage, client::v1::watch_server::*, testing::TestNodes};
//! # async fn test<S: Storage, W: Watch>(storages: [S; 2], service: fn(Shard<S>) -> WatchServer<W>) -> Result<(), BoxError> {
//! let mut nodes = TestNodes::start(storages, |shard| shard.server().add_service(service(shard))).await?;
//! let channel = nodes.channel(); // Write through your generated client.
//! nodes.move_all().await?; // Then read everything back.
//! # Ok(())
//! # }
//! ```

use std::{fmt, future::pending};

use annulus_client::{
    Client, Dial, Router, RouterConfig,
    grpc::RingChannel,
    testing::{TestMember, TestRing, TestRingConfig},
};
use annulus_mover::{Group, Member, Origin, Perform as _, Task, TaskKind, Token};
use annulus_ring::{Slot, Snapshot};
use tokio::{net::TcpListener, task::JoinSet};

use crate::{BoxError, Config, Server, Shard, ShardMover, StartError, Storage};

/// The default of `ring create --external`.
const SLOT_BITS: u8 = 8;

/// The nodes `n1` and `n2` on loopback, in a ring of 256 slots with hash tags. They stop when this is dropped.
///
/// Moves take the same steps as under `annulus mover`. The ring's map always gives every slot to `n1`, which forwards
/// the calls for slots that have moved.
pub struct TestNodes<S> {
    shards: [Shard<S>; 2],
    members: [Member; 2],
    client: Client,
    map: Snapshot,
    mover: ShardMover,
    /// The tasks so far, from which each gets a higher token and epoch.
    tasks: u64,
    /// The position in `members` of each slot's owner.
    owners: Vec<usize>,
    /// The slots that have a retained copy on their other node.
    retained: Vec<bool>,
    _servers: JoinSet<Result<(), StartError>>,
}

impl<S: Storage> TestNodes<S> {
    /// Starts a node on each storage, with the server that `serve` builds for it, and gives all slots to `n1`. The first
    /// storage may have rows to adopt. The second must be empty.
    ///
    /// # Errors
    /// If a node does not start, or its first activation fails.
    pub async fn start(
        storages: [S; 2],
        mut serve: impl FnMut(Shard<S>) -> Server,
    ) -> Result<Self, BoxError> {
        let (first, second) = (listen("n1").await?, listen("n2").await?);
        let members = [first.1.clone(), second.1.clone()];
        let mut config = TestRingConfig::default();
        (config.slot_bits, config.hash_tags) = (SLOT_BITS, true);
        let owner = TestMember::new("n1").endpoint(&members[0].address);
        let client = TestRing::with_config([owner], config).client();
        let map = client.current().ok_or("the test ring has no snapshot")?;

        let mut servers = JoinSet::new();
        let mut open = async |storage: S, (listener, member): (TcpListener, Member)| {
            let config = Config::new(member.node.parse()?);
            let shard = Shard::open(storage, client.clone(), config).await?;
            servers.spawn(serve(shard.clone()).serve(listener, pending()));
            Ok::<_, BoxError>(shard)
        };
        let [first_storage, second_storage] = storages;
        let shards = [
            open(first_storage, first).await?,
            open(second_storage, second).await?,
        ];
        let mut nodes = Self {
            shards,
            members,
            client,
            map: Snapshot::clone(map.snapshot()),
            mover: ShardMover::new(Dial::default()),
            tasks: 0,
            owners: vec![0; 1 << SLOT_BITS],
            retained: vec![false; 1 << SLOT_BITS],
            _servers: servers,
        };
        let bootstrap = Task {
            origin: Origin::Bootstrap,
            source: None,
            ..nodes.task(TaskKind::Activate, 1, &all_slots().collect::<Vec<_>>())
        };
        nodes.mover.perform(&bootstrap).await?;
        Ok(nodes)
    }

    /// A new channel for your generated client.
    #[must_use]
    pub fn channel(&self) -> RingChannel {
        RingChannel::new(Router::new(self.client.clone(), RouterConfig::default()))
    }

    /// The handles of `n1` and `n2`.
    #[must_use]
    pub fn shards(&self) -> &[Shard<S>; 2] {
        &self.shards
    }

    /// Moves the slots of `keys` to their other node. The old owner retains its copy.
    ///
    /// # Errors
    /// The error of the step that failed. The nodes are then of no further use.
    pub async fn move_keys(
        &mut self,
        keys: impl IntoIterator<Item: AsRef<[u8]>>,
    ) -> Result<(), BoxError> {
        let slot = |key: &[u8]| Slot::of(self.map.layout.hash_key(key), SLOT_BITS);
        let named: Vec<Slot> = keys.into_iter().map(|key| slot(key.as_ref())).collect();
        self.move_slots(all_slots().filter(|slot| named.contains(slot)).collect())
            .await
    }

    /// Moves every slot to its other node, as [`Self::move_keys`] does.
    ///
    /// # Errors
    /// As [`Self::move_keys`].
    pub async fn move_all(&mut self) -> Result<(), BoxError> {
        self.move_slots(all_slots().collect()).await
    }

    /// Deletes the old owners' copies, as a mover does after the ring's grace period.
    ///
    /// # Errors
    /// As [`Self::move_keys`].
    pub async fn delete_retained(&mut self) -> Result<(), BoxError> {
        let retained = all_slots().filter(|slot| self.retained[slot.index()]);
        for (owner, slots) in self.by_owner(retained.collect()) {
            let delete = Task {
                target: None,
                ..self.task(TaskKind::Delete, 1 - owner, &slots)
            };
            self.mover.perform(&delete).await?;
        }
        self.retained.fill(false);
        Ok(())
    }

    async fn move_slots(&mut self, slots: Vec<Slot>) -> Result<(), BoxError> {
        use TaskKind::{Activate, CatchUp, Copy, Fence};
        for (source, slots) in self.by_owner(slots) {
            let mut cursor = String::new();
            for kind in [Copy, CatchUp, Fence, Activate] {
                let task = Task {
                    cursor,
                    ..self.task(kind, source, &slots)
                };
                cursor = self.mover.perform(&task).await?.cursor.unwrap_or_default();
            }
            for slot in slots {
                (self.owners[slot.index()], self.retained[slot.index()]) = (1 - source, true);
            }
        }
        Ok(())
    }

    /// No list is empty.
    fn by_owner(&self, slots: Vec<Slot>) -> Vec<(usize, Vec<Slot>)> {
        let is_first = |slot: &Slot| self.owners[slot.index()] == 0;
        let (first, second) = slots.into_iter().partition(is_first);
        let mut lists: Vec<(usize, Vec<Slot>)> = vec![(0, first), (1, second)];
        lists.retain(|(_, slots)| !slots.is_empty());
        lists
    }

    /// The next task of a move away from the member at `source`.
    fn task(&mut self, kind: TaskKind, source: usize, slots: &[Slot]) -> Task {
        self.tasks += 1;
        let (map, slots) = (&self.map, slots.iter().map(|slot| slot.0));
        let (old, new) = (&self.members[source], &self.members[1 - source]);
        Task {
            kind,
            origin: Origin::Transition,
            cluster: map.cluster_id.to_string(),
            ring: map.ring.to_string(),
            move_id: 1,
            token: Token {
                generation: map.generation.0,
                counter: self.tasks,
            },
            // The nodes' records are newer than the map, so they route by those.
            epoch: map.epoch.0 + self.tasks,
            slots: slots.clone().collect(),
            groups: vec![Group {
                slots: slots.collect(),
                old: vec![old.node.clone()],
                new: vec![new.node.clone()],
            }],
            members: self.members.to_vec(),
            source: Some(old.clone()),
            target: Some(new.clone()),
            cursor: String::new(),
            lease_ms: u64::MAX,
            slot_bits: SLOT_BITS.into(),
            hash: map.layout.hash.to_string(),
            seed: map.layout.seed,
            hash_tags: true,
            rf: 1,
        }
    }
}

impl<S> fmt::Debug for TestNodes<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("TestNodes").field(&self.members).finish()
    }
}

fn all_slots() -> impl Iterator<Item = Slot> {
    (0..1 << SLOT_BITS).map(Slot)
}

async fn listen(name: &str) -> Result<(TcpListener, Member), BoxError> {
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let member = Member {
        node: name.to_owned(),
        address: listener.local_addr()?.to_string(),
        zone: "z1".to_owned(),
        dead: false,
    };
    Ok((listener, member))
}
