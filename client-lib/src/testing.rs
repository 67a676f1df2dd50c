//! A ring for tests, which needs no cluster, network or runtime.
//!
//! ```
//! use annulus_client::testing::TestRing;
//!
//! let ring = TestRing::new(["a", "b", "c"]);
//! let client = ring.client();
//! let owner = client.lookup(b"user:42")?.owner().node_id.clone();
//! ring.remove(owner.as_str());
//! assert_ne!(client.lookup(b"user:42")?.owner().node_id, owner);
//! # Ok::<(), annulus_client::LookupError>(())
//! ```

use std::{fmt::Display, sync::Arc};

use annulus_proto::snapshot::encode;
use annulus_ring::{
    Availability, Candidate, Checksum, ClusterId, Endpoint, Epoch, Generation, Handle, HashName,
    Incarnation, Layout, Member, MemberState, NodeId, Placement, Replication, RingName, SlotTable,
    Snapshot, Weight, Zone,
    node::MAX_WEIGHT,
    place::{ASSIGNER_VERSION, assign},
    slots::{MAX_RF, SLOT_BITS},
    snapshot::FORMAT,
};
use parking_lot::Mutex;

use crate::{Client, current::Current};

#[track_caller]
fn valid<T>(result: Result<T, impl Display>) -> T {
    match result {
        Ok(value) => value,
        Err(error) => panic!("invalid test ring: {error}"),
    }
}

/// A member of a [`TestRing`]. A name converts into one. Its methods panic on an invalid value.
#[derive(Clone, Debug)]
#[must_use]
pub struct TestMember {
    name: NodeId,
    endpoint: Endpoint,
    service: Option<Endpoint>,
    zone: Zone,
    weight: u32,
}

impl TestMember {
    /// A member of weight 100 in zone `default`, at `NAME.invalid:7000`.
    #[track_caller]
    pub fn new(name: &str) -> Self {
        Self {
            name: valid(NodeId::new(name)),
            endpoint: valid(Endpoint::new(format!("{name}.invalid:7000"))),
            service: None,
            zone: valid(Zone::new("default")),
            weight: 100,
        }
    }

    /// Sets the node's address, which is the target of a [`Router`](crate::Router).
    #[track_caller]
    pub fn endpoint(mut self, address: impl Display) -> Self {
        self.endpoint = valid(Endpoint::new(address.to_string()));
        self
    }

    /// Sets the address that [`Route::service`](crate::Route::service) returns.
    #[track_caller]
    pub fn service(mut self, address: impl Display) -> Self {
        self.service = Some(valid(Endpoint::new(address.to_string())));
        self
    }

    /// Sets the zone.
    #[track_caller]
    pub fn zone(mut self, zone: &str) -> Self {
        self.zone = valid(Zone::new(zone));
        self
    }

    /// Sets the relative share of the slots, at most 1,000,000.
    pub fn weight(mut self, weight: u32) -> Self {
        self.weight = weight;
        self
    }
}

impl From<&str> for TestMember {
    #[track_caller]
    fn from(name: &str) -> Self {
        Self::new(name)
    }
}

/// The settings of a [`TestRing`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct TestRingConfig {
    /// The ring's name. Default `test`.
    pub name: String,
    /// Replicas per slot, 1 to 7. Default 1. Both quorums are majorities.
    pub rf: u8,
    /// The ring has 2^`slot_bits` slots, with 1 to 20 bits. Default 10.
    pub slot_bits: u8,
    /// Whether only a key's `{tag}` is hashed. Default false.
    pub hash_tags: bool,
}

impl Default for TestRingConfig {
    fn default() -> Self {
        Self {
            name: "test".to_owned(),
            rf: 1,
            slot_bits: 10,
            hash_tags: false,
        }
    }
}

/// A ring that a test changes directly, and a real [`Client`] that follows it.
///
/// Slots are placed by the control plane's algorithm. Each change is one epoch, without a transition,
/// and the client has applied it when the method returns it. Methods panic on invalid arguments.
#[derive(Debug)]
pub struct TestRing {
    client: Client,
    current: Arc<Current>,
    draft: Mutex<Draft>,
}

/// What the next snapshot is encoded from.
#[derive(Clone, Debug)]
struct Draft {
    snapshot: Snapshot,
    placement: Placement,
}

impl Draft {
    #[track_caller]
    fn add(&mut self, member: TestMember) {
        let (members, name) = (&mut self.snapshot.members, member.name);
        let Err(at) = members.binary_search_by(|other| other.node_id.cmp(&name)) else {
            panic!("{name} is already a member of the test ring");
        };
        let Some(weight) = Weight::new(member.weight) else {
            panic!("{name} has weight {}, above {MAX_WEIGHT}", member.weight);
        };
        let mut handles = (0..u16::MAX).map(Handle);
        let free = handles.find(|handle| members.iter().all(|other| other.handle != *handle));
        if let Some(service) = member.service {
            self.placement.services.insert(name.clone(), service);
        }
        let member = Member {
            node_id: name,
            incarnation: Incarnation(self.snapshot.epoch.0 + 1),
            handle: free.unwrap_or(Handle::NONE),
            zone: member.zone,
            weight,
            endpoint: member.endpoint,
            state: MemberState::Active,
            availability: Availability::Up,
        };
        members.insert(at, member);
    }

    #[track_caller]
    fn position(&self, name: &str) -> usize {
        let mut members = self.snapshot.members.iter();
        let found = members.position(|member| member.node_id.as_str() == name);
        valid(found.ok_or_else(|| format!("{name} is not a member")))
    }

    #[track_caller]
    fn assign_slots(&mut self) {
        let candidates: Vec<_> = self.snapshot.members.iter().map(Candidate::from).collect();
        let mut layout = self.snapshot.layout.clone();
        let hash_tags = layout.hash_tags();
        layout.slots = if candidates
            .iter()
            .all(|candidate| candidate.weight == Weight::ZERO)
        {
            SlotTable::empty(layout.slots.bits(), layout.slots.rf())
        } else {
            valid(assign(&layout.slots, &candidates, &Default::default())).table
        };
        self.snapshot.layout = layout.with_hash_tags(hash_tags);
    }
}

impl TestRing {
    /// A ring at epoch 1 with the default settings. Without members, no key has an owner.
    #[track_caller]
    pub fn new(members: impl IntoIterator<Item = impl Into<TestMember>>) -> Self {
        Self::with_config(members, TestRingConfig::default())
    }

    /// Like [`Self::new`], with other settings.
    #[track_caller]
    pub fn with_config(
        members: impl IntoIterator<Item = impl Into<TestMember>>,
        config: TestRingConfig,
    ) -> Self {
        let (rf, bits) = (config.rf, config.slot_bits);
        assert!(
            (1..=MAX_RF).contains(&rf) && SLOT_BITS.contains(&bits),
            "a test ring has rf {rf} and {bits} slot bits, expected 1 to 7 and 1 to 20"
        );
        let majority = rf / 2 + 1;
        let layout = Layout {
            placement_version: ASSIGNER_VERSION,
            hash: HashName::default(),
            seed: 0,
            replication: Replication {
                rf,
                w: majority,
                r: majority,
            },
            slots: SlotTable::empty(bits, rf),
        };
        let snapshot = Snapshot {
            format: FORMAT,
            cluster_id: ClusterId(1),
            ring: valid(RingName::new(config.name)),
            generation: Generation(1),
            epoch: Epoch(0),
            previous_checksum: Checksum::default(),
            created_at_ms: 0,
            layout: layout.with_hash_tags(config.hash_tags),
            members: Vec::new(),
            transition: None,
        };
        let current = Arc::new(Current::new(snapshot.ring.clone(), None));
        let ring = Self {
            client: Client::without_watch(Arc::clone(&current)),
            current,
            draft: Mutex::new(Draft {
                snapshot,
                placement: Placement::default(),
            }),
        };
        ring.publish(|draft| {
            for member in members {
                draft.add(member.into());
            }
            draft.assign_slots();
        });
        ring
    }

    /// A client of this ring. It keeps the last epoch after the ring is dropped.
    #[must_use]
    pub fn client(&self) -> Client {
        self.client.clone()
    }

    /// Adds a member, which takes its share of the slots.
    pub fn join(&self, member: impl Into<TestMember>) -> Epoch {
        self.publish(|draft| {
            draft.add(member.into());
            draft.assign_slots();
        })
    }

    /// Removes a member, whose slots go to the others.
    pub fn remove(&self, name: &str) -> Epoch {
        self.publish(|draft| {
            let at = draft.position(name);
            draft.snapshot.members.remove(at);
            draft.placement.services.remove(name);
            draft.assign_slots();
        })
    }

    /// Marks a member down. It keeps its slots, and a router tries it last.
    pub fn mark_down(&self, name: &str) -> Epoch {
        self.set_availability(name, Availability::Down)
    }

    /// Marks a member up.
    pub fn mark_up(&self, name: &str) -> Epoch {
        self.set_availability(name, Availability::Up)
    }

    /// Publishes an epoch that changes nothing else.
    pub fn advance(&self) -> Epoch {
        self.publish(|_| {})
    }

    fn set_availability(&self, name: &str, availability: Availability) -> Epoch {
        self.publish(|draft| {
            let at = draft.position(name);
            draft.snapshot.members[at].availability = availability;
        })
    }

    fn publish(&self, change: impl FnOnce(&mut Draft)) -> Epoch {
        let mut draft = self.draft.lock();
        // Change a copy, so that a panic leaves the ring as it was.
        let mut next = Draft::clone(&draft);
        change(&mut next);
        next.snapshot.epoch = next.snapshot.epoch.next();
        let bytes = encode(&next.snapshot, &next.placement).message();
        let held = valid(self.current.offer(&bytes));
        let server = valid(Endpoint::new("test-ring.invalid:7000"));
        self.client.status_cell().accepted(held, &server);
        next.snapshot.previous_checksum = held.checksum;
        *draft = next;
        held.epoch
    }
}
