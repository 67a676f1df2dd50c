//! Operations that change only the owners of a ring with several replicas.

use annulus_client::AdminError;
use annulus_proto::v1;

use super::driver::{Driver, Result, ring_is};

impl Driver {
    /// The store elects a follower and then the owner again, and the second report arrives first.
    pub fn cross_reports(&mut self) -> Result {
        let set = self.shared.with(|state| state.store.replicas(0).to_vec());
        let epoch = self.read(|ring| ring.epoch.0)?;
        for node in [&set[1], &set[0]] {
            self.shared.with(|state| state.store.elect(0, node));
        }
        if !self.report(0, set[0].clone(), epoch)? || self.report(0, set[1].clone(), epoch)? {
            return Err("TRUE-OWNER: a late report has outranked a confirmation".to_owned());
        }
        self.shared.with(|state| state.store.elect(0, &set[2]));
        let epoch = self.read(|ring| ring.epoch.0)?;
        if !self.report(0, set[2].clone(), epoch)? {
            return Err(
                "TRUE-OWNER: a refusal left the next reporter without a newer epoch".to_owned(),
            );
        }
        self.call("even out the owners", async |admin, request_id| {
            let ring = admin.ring.to_string();
            admin
                .client
                .even_owners(v1::EvenOwnersRequest { request_id, ring })
                .await
        })?;
        self.drew("crossed reports");
        self.settle()
    }

    /// An activation hangs before its first step. Either the store elects the replica that has left the set, or the
    /// new owner is marked down. The activation must then go to another member.
    pub fn lose_new_owner(&mut self, elects_outgoing: bool) -> Result {
        self.shared.with(|state| state.hangs_activation = true);
        self.join()?;
        self.wait("an activation", |_, state| state.hung.is_some())?;
        let task = self.shared.with(|state| {
            state
                .hung
                .and_then(|token| state.running.get(&token).cloned())
        });
        let (_, task) = task.expect("the task hangs");
        let (group, slot) = (&task.groups[0], task.groups[0].slots[0]);
        let outgoing = group.old[1..].iter().find(|node| !group.new.contains(node));
        let owner = group.new[0].clone();
        match outgoing.filter(|_| elects_outgoing) {
            Some(outgoing) => {
                self.shared.with(|state| state.store.elect(slot, outgoing));
                let epoch = self.read(|ring| ring.epoch.0)?;
                if !self.report(slot, outgoing.clone(), epoch)? {
                    return Err(
                        "AVAILABLE: the report of an outgoing replica was refused".to_owned()
                    );
                }
                self.drew("elected outgoing replica");
            }
            None => self.mark(owner.clone(), true)?,
        }
        self.wait("the activation to be issued again", |world, _| {
            ring_is(world, |ring| {
                let claimed = ring
                    .external
                    .claimed(|claim| claim.token.counter == task.token.counter);
                claimed.is_none()
            })
        })?;
        if self.replica_sets()?[slot as usize][0] != owner {
            self.drew("redirected activation");
        }
        self.shared.with(|state| state.served.clear());
        self.wait("the slot to serve", |_, state| state.served.contains(&slot))?;
        self.shared.with(|state| state.hung = None);
        self.mark(owner, false)?;
        self.settle()
    }

    /// Reports the owner of a slot. Returns whether the servers accept that.
    fn report(&mut self, slot: u32, node: String, expected_term: u64) -> Result<bool> {
        let expected_generation = self.read(|ring| ring.generation.0)?;
        self.call(
            &format!("promote {node}"),
            async move |admin, request_id| {
                let request = v1::SetOwnerRequest {
                    request_id,
                    ring: admin.ring.to_string(),
                    node: node.clone(),
                    slots: vec![v1::SlotSpan {
                        first: slot,
                        last: slot,
                    }],
                    from: String::new(),
                    expected_term,
                    expected_generation,
                };
                match admin.client.set_owner(request).await {
                    Err(AdminError::Refused { .. }) => Ok(false),
                    result => result.map(|_| true),
                }
            },
        )
    }
}
