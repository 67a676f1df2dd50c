//! The settings for a ring of Redis servers: `ring create --redis`, and `redis = true` in a ring file.

use annulus_client::{AdminClient, admin::Read};
use annulus_proto::v1;
use annulus_ring::RingName;

use crate::exit::Result;

/// The time limit of the warm-up.
pub const WARM_UP_MS: u64 = 600_000;
/// How long a server is down before it is removed automatically, if its slots have other replicas. With one replica,
/// the removal of a server that is only unreachable would lose the writes that it still takes.
pub const AUTO_REMOVE_MS: u64 = 5_000;

/// Turns on automatic removal, which is not part of the request that creates a ring.
pub async fn enable_auto_remove(admin: &AdminClient, ring: &RingName) -> Result {
    let request = v1::AutoRemoveRequest {
        request_id: admin.request_id(),
        ring: ring.to_string(),
        after_ms: Some(AUTO_REMOVE_MS),
        ..Default::default()
    };
    admin.set_auto_remove(request).await?;
    Ok(())
}

/// Completes a `ring create --redis` that was interrupted, and returns a note if automatic removal was off.
/// A bootstrapped ring is left alone, because an operator may have turned it off on purpose.
pub async fn finish_creation(admin: &AdminClient, name: &RingName) -> Result<Option<String>> {
    let ring = admin.ring(name, Read::Linearizable).await?;
    if ring.auto_remove_ms != Some(0) || ring.rf == 1 {
        return Ok(None);
    }
    if ring.founded {
        return Ok(Some(format!(
            "automatic removal stays off; `annulus ring auto-remove {name} --after 5s` turns it on"
        )));
    }
    enable_auto_remove(admin, name).await?;
    Ok(Some("automatic removal was off, and is now on".to_owned()))
}
