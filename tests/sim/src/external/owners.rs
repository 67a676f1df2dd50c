//! Operations that change only the owners of a ring with several replicas.

use annulus_client::AdminError;
use annulus_mover::TaskKind;
use annulus_proto::v1;
use annulus_ring::NodeId;

use super::{
    driver::{Driver, Result, ring_is},
    faults::Injection,
};

impl Driver {
    /// A member hands over its slots through a fault, and is stopped while they all serve.
    pub fn maintain(&mut self, fault: Injection) -> Result {
        let (node, _) = self.members()?.remove(0);
        let id: NodeId = node.parse().expect("a member's name");
        self.set_maintenance(node.clone(), Some(3_600_000))?;
        self.aim = [TaskKind::Fence, TaskKind::Activate][self.random.usize(..2)];
        self.inject(fault)?;
        self.wait("the handovers", |world, _| {
            ring_is(world, |ring| {
                ring.owned_count(&id) == 0 && ring.external.running().next().is_none()
            })
        })?;
        for is_up in [false, true] {
            self.shared
                .with(|state| state.store.node(&node).is_up = is_up);
            self.settle()?;
        }
        self.set_maintenance(node, None)?;
        self.drew("maintenance");
        self.settle()
    }

    fn set_maintenance(&mut self, node: String, for_ms: Option<u64>) -> Result {
        self.call(
            &format!("maintain {node}: {for_ms:?}"),
            async move |admin, request_id| {
                let request = v1::MaintainRequest {
                    request_id,
                    ring: admin.ring.to_string(),
                    node: node.clone(),
                    for_ms,
                    accept: false,
                };
                admin.client.maintain_node(request).await.map(drop)
            },
        )
    }

    /// The store elects a follower and then the owner again, and the second report arrives first.
    pub fn cross_reports(&mut self) -> Result {
        let set = self.shared.with(|state| state.store.replicas(0).to_vec());
        let epoch = self.read(|ring| ring.epoch.0)?;
        for node in [&set[1], &set[0]] {
            self.shared.with(|state| state.store.elect(0, node));
        }
        if !self.report(set[0].clone(), epoch)? || self.report(set[1].clone(), epoch)? {
            return Err("TRUE-OWNER: a late report has outranked a confirmation".to_owned());
        }
        self.shared.with(|state| state.store.elect(0, &set[2]));
        let epoch = self.read(|ring| ring.epoch.0)?;
        if !self.report(set[2].clone(), epoch)? {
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

    /// Reports the owner of slot 0. Returns whether the servers accept that.
    fn report(&mut self, node: String, expected_term: u64) -> Result<bool> {
        self.call(
            &format!("promote {node}"),
            async move |admin, request_id| {
                let request = v1::SetOwnerRequest {
                    request_id,
                    ring: admin.ring.to_string(),
                    node: node.clone(),
                    slots: vec![v1::SlotSpan { first: 0, last: 0 }],
                    from: String::new(),
                    expected_term,
                };
                match admin.client.set_owner(request).await {
                    Err(AdminError::Refused { .. }) => Ok(false),
                    result => result.map(|_| true),
                }
            },
        )
    }
}
