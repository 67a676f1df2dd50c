//! Fake data nodes that speak the control stream protocol but store nothing. The control plane's tests
//! use the same code.

use annulus_proto::v1;
pub use annulus_test_doubles::servers::{Admin, Agent, channel, create, found, hello};

/// The name of the ring that the fake nodes register with.
pub const RING: &str = "r";

pub fn admin(endpoint: &str) -> Admin {
    Admin::new(channel(endpoint))
}

pub async fn epoch(admin: &Admin) -> u64 {
    let request = v1::GetRingRequest {
        ring: RING.to_owned(),
        mode: v1::ReadMode::Linearizable.into(),
    };
    let ring = admin.clone().get_ring(request).await;
    ring.expect("an answer").into_inner().epoch
}

pub fn plan_of_join(node: &str) -> v1::MakePlanRequest {
    let join = v1::PlannedJoin {
        node: node.to_owned(),
        ..v1::PlannedJoin::default()
    };
    v1::MakePlanRequest {
        request_id: annulus_test_doubles::servers::fresh_id(),
        ring: RING.to_owned(),
        changes: vec![v1::PlannedChange {
            change: Some(v1::planned_change::Change::Join(join)),
        }],
    }
}

pub fn abort(change_id: u64) -> v1::AbortChangeRequest {
    v1::AbortChangeRequest {
        request_id: annulus_test_doubles::servers::fresh_id(),
        ring: RING.to_owned(),
        change_id,
        accept: true,
    }
}

pub fn plan(plan_id: u64) -> v1::PlanRequest {
    v1::PlanRequest {
        request_id: annulus_test_doubles::servers::fresh_id(),
        ring: RING.to_owned(),
        plan_id,
        ..Default::default()
    }
}
