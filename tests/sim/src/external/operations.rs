//! What the operator does. Each operation returns while its last moves are still to come.

use std::{collections::BTreeSet, time::Duration};

use annulus_mover::TaskKind;
use annulus_proto::v1;
use annulus_ring::MemberState;

use super::{
    SLOTS,
    driver::{Driver, Result, ring_is},
    outages::Outage,
};
use crate::admin::AdminRequest;

pub(super) type Operation = (&'static str, fn(&mut Driver) -> Result);

pub(super) const OPERATIONS: [Operation; 7] = [
    ("join", |driver| driver.join().map(drop)),
    ("drain", |driver| driver.drain().map(drop)),
    ("replace", |driver| driver.replace().map(drop)),
    ("weight", |driver| driver.reweigh().map(drop)),
    ("abort", Driver::abort),
    ("pause", Driver::pause),
    ("weight and back", Driver::reweigh_and_undo),
];

/// A store's name ends in its zone.
pub(super) fn zone_of(node: &str) -> &str {
    node.split_once('-').map_or(node, |(_, zone)| zone)
}

impl Driver {
    /// Starts and declares a store, by default in a zone of its own.
    pub fn add_node(&mut self, zone: Option<&str>) -> Result<String> {
        let number = self.shared.with(|state| state.store.nodes.len() + 1);
        // A name that ends in a digit could be drained as if its agent were stopping.
        let node = format!("n{number}-{}", zone.unwrap_or(&self.new_zone()));
        let address = format!("{node}:1");
        self.shared
            .with(|state| state.store.add(&node, &address, SLOTS as usize));
        self.declare(v1::DeclareNodeRequest {
            node: node.clone(),
            address,
            zone: zone_of(&node).to_owned(),
            ..Default::default()
        })?;
        Ok(node)
    }

    /// A zone that has no store yet.
    pub fn new_zone(&self) -> String {
        let number = self.shared.with(|state| state.store.nodes.len() + 1);
        format!("z{number}db")
    }

    pub fn declare(&mut self, request: v1::DeclareNodeRequest) -> Result {
        let what = format!("declare {} at {}", request.node, request.address);
        self.call(&what, async move |admin, request_id| {
            let request = v1::DeclareNodeRequest {
                request_id,
                ring: admin.ring.to_string(),
                ..request.clone()
            };
            admin.client.declare_node(request).await.map(drop)
        })
    }

    /// Returns the change's ID.
    pub fn ask(&mut self, request: AdminRequest) -> Result<u64> {
        self.call(&request.to_string(), async move |admin, id| {
            Ok(admin.call(request.clone(), id).await?.change_id)
        })
    }

    /// The active members and their weights, in random order.
    pub fn members(&mut self) -> Result<Vec<(String, u32)>> {
        let mut members = self.read(|ring| {
            let active = ring
                .members
                .values()
                .filter(|member| member.state == MemberState::Active);
            Vec::from_iter(active.map(|member| (member.node_id.to_string(), member.weight.get())))
        })?;
        self.random.shuffle(&mut members);
        Ok(members)
    }

    /// The zones of the active members, in random order.
    pub fn zones(&mut self) -> Result<Vec<String>> {
        let members = self.members()?;
        let zones: BTreeSet<_> = members.iter().map(|(node, _)| zone_of(node)).collect();
        let mut zones: Vec<_> = zones.into_iter().map(str::to_owned).collect();
        self.random.shuffle(&mut zones);
        Ok(zones)
    }

    pub fn join(&mut self) -> Result<u64> {
        let zone = match self.setup.is_zoned {
            true => self.zones()?.pop(),
            false => None,
        };
        let node = self.add_node(zone.as_deref())?;
        self.ask(AdminRequest::Join(node))
    }

    /// Joins a new member in each of `zones`, in one transition.
    pub fn join_at_once(&mut self, zones: &[&str]) -> Result {
        self.set_pause(Some("to queue the joins"))?;
        for zone in zones {
            let node = self.add_node(Some(zone))?;
            self.call(&format!("join {node}"), async move |admin, request_id| {
                let request = v1::JoinNodeRequest {
                    request_id,
                    ring: admin.ring.to_string(),
                    node: node.clone(),
                    // The first member of a new zone may get a replica of every slot.
                    accept: true,
                    ..Default::default()
                };
                admin.client.join_node(request).await.map(drop)
            })?;
        }
        self.set_pause(None)
    }

    /// Five members join, two of them in a new zone, so that slots swap several replicas between zones.
    pub fn join_with_new_zone(&mut self) -> Result {
        let (zones, new) = (self.zones()?, self.new_zone());
        self.join_at_once(&[&new, &new, &zones[0], &zones[1], &zones[2]])
    }

    pub fn drain(&mut self) -> Result<u64> {
        let members = self.members()?;
        let (node, _) = &members[0];
        let zone = self.setup.is_zoned.then(|| zone_of(node));
        let neighbors = members
            .iter()
            .filter(|(other, _)| Some(zone_of(other)) == zone);
        if members.len() < self.setup.initial_members() || neighbors.count() == 1 {
            let joiner = self.add_node(zone)?;
            self.ask(AdminRequest::Join(joiner))?;
        }
        self.ask(AdminRequest::Drain(node.clone()))
    }

    fn replace(&mut self) -> Result<u64> {
        let (old, _) = self.members()?.remove(0);
        let new = self.add_node(Some(zone_of(&old)))?;
        self.ask(AdminRequest::Replace(old, new))
    }

    /// Returns the request that undoes the change.
    fn reweigh(&mut self) -> Result<AdminRequest> {
        let (node, old) = self.members()?.remove(0);
        self.ask(AdminRequest::Weigh(
            node.clone(),
            if old == 100 { 30 } else { 100 },
        ))?;
        Ok(AdminRequest::Weigh(node, old))
    }

    fn reweigh_and_undo(&mut self) -> Result {
        let undo = self.reweigh()?;
        self.settle()?;
        self.ask(undo).map(drop)
    }

    /// Starts a change, and returns its ID around its first switch.
    fn begin_midway(&mut self) -> Result<u64> {
        let change = [Self::join, Self::drain, Self::replace][self.random.usize(..3)](self)?;
        let kind = [TaskKind::Copy, TaskKind::Fence, TaskKind::Activate][self.random.usize(..3)];
        self.reach(kind)?;
        Ok(change)
    }

    fn abort(&mut self) -> Result {
        let change = self.begin_midway()?;
        self.aim = TaskKind::Cancel;
        self.call("abort", async move |admin, id| {
            match admin.call(AdminRequest::Abort(change), id).await {
                Err(error) if error.is_retryable() => Err(error),
                // A small change may have ended.
                _ => Ok(()),
            }
        })
    }

    /// A paused ring finishes its fenced move, and then serves every slot and switches none.
    fn pause(&mut self) -> Result {
        self.begin_midway()?;
        self.set_pause(Some("a test"))?;
        self.wait("the fenced move to finish", |world, _| {
            ring_is(world, |ring| {
                ring.external
                    .moves
                    .values()
                    .all(|running| running.fenced_since_ms.is_none())
            })
        })?;
        let before = self.replica_sets()?;
        self.run_for(Duration::from_secs(1))?;
        self.expect_full_service("a paused ring to serve")?;
        let after = self.replica_sets()?;
        let elected = self.shared.with(|state| state.elections.slots.clone());
        let has_switched = |slot: u32| {
            let (before, after) = (&before[slot as usize], &after[slot as usize]);
            match elected.contains(&slot) {
                true => before.iter().any(|node| !after.contains(node)),
                false => before != after,
            }
        };
        if (0..SLOTS).any(has_switched) {
            return Err("a slot switched during a pause".to_owned());
        }
        self.set_pause(None)
    }

    pub fn set_pause(&mut self, reason: Option<&'static str>) -> Result {
        self.call(
            &format!("pause: {reason:?}"),
            async move |admin, request_id| {
                let request = v1::BrakeRequest {
                    request_id,
                    ring: admin.ring.to_string(),
                    reason: reason.map(str::to_owned),
                    ..Default::default()
                };
                admin.client.pause_ring(request).await.map(drop)
            },
        )
    }

    /// A member dies for good. The store elects new owners, and the ring replaces its replicas without waiting for
    /// another member that is marked down.
    pub fn remove_dead_member(&mut self) -> Result {
        let mut members = self.members()?;
        let ((dead, _), (absent, _)) = (members.remove(0), members.remove(0));
        self.shared
            .with(|state| state.stop_store(&dead, Outage::Unnoticed));
        for node in [&dead, &absent] {
            self.mark(node.clone(), true)?;
            for (heir, _) in &members {
                self.elect(heir.clone(), node.clone())?;
            }
        }
        let concurrent_moves = self.random.u32(1..9);
        self.call("limit the moves", async move |admin, request_id| {
            let request = v1::SetMoveLimitRequest {
                request_id,
                ring: admin.ring.to_string(),
                concurrent_moves,
            };
            admin.client.set_move_limit(request).await
        })?;
        self.ask(AdminRequest::RemoveStopped(dead))?;
        self.drew("forced removal");
        // Tokens prescribe each replica set, so their repair must wait for that member.
        if self.read(|ring| !ring.config.strategy.is_slots())? {
            self.mark(absent, false)?;
            return self.settle();
        }
        let has_detoured = std::cell::Cell::new(false);
        self.wait("a repair without the absent member", |world, _| {
            ring_is(world, |ring| {
                has_detoured.set(has_detoured.get() || ring.external.detoured);
                ring.changes.values().all(|change| change.phase.ended())
            })
        })?;
        if has_detoured.get() {
            self.drew("detour");
        }
        self.mark(absent, false)?;
        self.settle()
    }

    pub fn mark(&mut self, node: String, down: bool) -> Result {
        self.call(
            &format!("{node} is down: {down}"),
            async move |admin, request_id| {
                let request = v1::SetAvailabilityRequest {
                    request_id,
                    ring: admin.ring.to_string(),
                    node: node.clone(),
                    down: Some(down),
                };
                admin.client.set_availability(request).await.map(drop)
            },
        )
    }

    /// Gives `heir` the slots of `dead` that it replicates.
    fn elect(&mut self, heir: String, dead: String) -> Result {
        let elected = self.shared.with(|state| {
            let store = &mut state.store;
            (0..SLOTS)
                .filter(|&slot| store.replicas(slot)[0] == dead && store.elect(slot, &heir))
                .count()
        });
        if elected == 0 {
            return Ok(());
        }
        let (expected_generation, expected_term) =
            self.read(|ring| (ring.generation.0, ring.epoch.0))?;
        self.call(
            &format!("promote {heir}"),
            async move |admin, request_id| {
                let request = v1::SetOwnerRequest {
                    request_id,
                    ring: admin.ring.to_string(),
                    node: heir.clone(),
                    slots: Vec::new(),
                    from: dead.clone(),
                    expected_term,
                    expected_generation,
                };
                admin.client.set_owner(request).await.map(drop)
            },
        )
    }
}
