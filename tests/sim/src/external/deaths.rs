//! Members and zones that die during a change, on a ring with three replicas in three zones.

use annulus_membership::RingState;
use annulus_mover::TaskKind;
use annulus_proto::v1;
use annulus_ring::Availability;

use super::{
    driver::{Driver, Result, ring_is},
    operations::zone_of,
    outages::Outage,
};
use crate::admin::AdminRequest;

impl Driver {
    /// One member, or two in different zones, die while others join. Their repairs must overtake the join.
    pub fn die_during_joins(&mut self) -> Result {
        let zones = self.zones()?;
        self.join_at_once(&[&zones[0], &zones[0], &zones[1], &zones[1]])?;
        self.reach(TaskKind::Copy)?;
        self.run_up_to(500)?;
        let (members, mut dead) = (self.members()?, Vec::new());
        for zone in &zones[self.random.usize(..2)..][..self.random.usize(1..=2)] {
            let mut in_zone = members.iter().filter(|(node, _)| zone_of(node) == zone);
            // A zone's last member is the subject of `lose_zone`.
            if let (Some((node, _)), Some(_)) = (in_zone.next(), in_zone.next()) {
                dead.push(node.clone());
            }
        }
        self.kill_for_good(&dead)?;
        dead.iter()
            .try_for_each(|node| self.remove_dead(node, false))
    }

    /// The outgoing member of a replacement dies after the first switch. An abort would move slots back to it.
    pub fn abort_after_death(&mut self) -> Result {
        let mut members = self.members()?;
        let (old, _) = members.remove(0);
        let has_neighbor = members
            .iter()
            .any(|(node, _)| zone_of(node) == zone_of(&old));
        let new = self.add_node(Some(zone_of(&old)))?;
        let change = self.ask(AdminRequest::Replace(old.clone(), new))?;
        self.wait("a switch", |world, _| {
            ring_is(world, |ring| ring.external.switched > 0)
        })?;
        // Otherwise the replacement could end before the abort.
        self.set_pause(Some("a test"))?;
        self.kill_for_good(std::slice::from_ref(&old))?;
        if self.try_abort(change, false)?.is_ok() {
            return Err(format!(
                "an abort that moves slots back to the dead {old} did not need to be accepted"
            ));
        }
        let is_aborted = self.random.u8(..3) > 0;
        if is_aborted {
            self.try_abort(change, true)??;
            self.drew("accepted abort");
        }
        self.set_pause(None)?;
        self.run_up_to(1_000)?;
        if is_aborted && has_neighbor && self.random.bool() {
            return self.remove_dead(&old, false);
        }
        self.shared
            .with(|state| state.start_store(&old, Outage::Detected));
        Ok(())
    }

    fn try_abort(&mut self, change_id: u64, accept: bool) -> Result<Result> {
        let what = format!("abort {change_id}, accept: {accept}");
        self.try_call(&what, async move |admin, request_id| {
            let request = v1::AbortChangeRequest {
                request_id,
                ring: admin.ring.to_string(),
                change_id,
                accept,
            };
            admin.client.abort_change(request).await.map(drop)
        })
    }

    /// Every member of a zone dies, perhaps during a join. The other zones take their replicas, or a new one does.
    pub fn lose_zone(&mut self) -> Result {
        let zones = self.zones()?;
        let members = self.members()?.into_iter().map(|(node, _)| node);
        let dead: Vec<_> = members.filter(|node| zone_of(node) == zones[0]).collect();
        // The two zones that remain need three members.
        self.join_at_once(&[&zones[1]])?;
        if self.random.bool() {
            self.settle()?;
        }
        self.kill_for_good(&dead)?;
        if self.random.bool() {
            let zone = self.new_zone();
            self.join_at_once(&[&zone, &zone])?;
            self.drew("zone replaced");
        }
        dead.iter()
            .try_for_each(|node| self.remove_dead(node, true))
    }

    /// Stops the stores, and waits until the map has them down and without a slot of their own.
    fn kill_for_good(&mut self, nodes: &[String]) -> Result {
        self.world.say(&format!("FAULT: {nodes:?} die"));
        for node in nodes {
            self.shared
                .with(|state| state.stop_store(node, Outage::Detected));
        }
        let has_failed_over = |ring: &RingState| {
            let members = ring.members.values();
            let mut dead = members.filter(|member| nodes.contains(&member.node_id.to_string()));
            dead.all(|member| {
                member.availability == Availability::Down && ring.owned_count(&member.node_id) == 0
            })
        };
        self.wait("the failover", |world, _| ring_is(world, has_failed_over))
    }

    fn remove_dead(&mut self, node: &str, accept: bool) -> Result {
        let what = format!("remove {node}, accept: {accept}");
        let mut attempts = 0..5;
        loop {
            let node = node.to_owned();
            let answer = self.try_call(&what, async move |admin, request_id| {
                let request = v1::RemoveNodeRequest {
                    request_id,
                    ring: admin.ring.to_string(),
                    node: node.clone(),
                    burial: Some(v1::Burial {
                        stopped: Some("the test killed it".to_owned()),
                        ..Default::default()
                    }),
                    accept,
                    ..Default::default()
                };
                admin.client.remove_node(request).await.map(drop)
            })?;
            // A running fence can give the member a slot, until the leader redirects the activation.
            match answer {
                Err(refusal) if refusal.ends_with("(StillOwner)") && attempts.next().is_some() => {}
                answer => return answer,
            }
        }
    }
}
