//! Changes a cache's warm-up, for `annulus ring set` and `annulus apply`.

use annulus_client::{AdminClient, AdminError};
use annulus_proto::v1;
use annulus_ring::RingName;

use crate::exit::{Failure, Result};

/// Replaces the ring's warm-up. A `limit_ms` of `None` removes it.
pub async fn set(
    admin: &AdminClient,
    ring: &RingName,
    limit_ms: Option<u64>,
    hit_ratio_permille: u32,
) -> Result<v1::MutationResponse> {
    let request = v1::SetWarmUpRequest {
        request_id: admin.request_id(),
        ring: ring.to_string(),
        warm_up: limit_ms.map(|limit_ms| v1::WarmUp {
            limit_ms: Some(limit_ms),
            hit_ratio_permille,
        }),
        ..Default::default()
    };
    match admin.set_warm_up(request).await {
        Err(AdminError::Refused { name, .. }) if name == "TransitionRuns" => {
            let wait = "repeat the command once `annulus status RING` shows no transition";
            let (verb, shortcut) = match limit_ms {
                Some(_) => ("add a", ""),
                None => (
                    "remove the",
                    "; `annulus ring set RING --warm-up 0s` ends a running copy",
                ),
            };
            let message = format!("cannot {verb} warm-up while ring {ring} runs a transition");
            Err(Failure::rejected(
                &name,
                &message,
                &format!("{wait}{shortcut}"),
            ))
        }
        response => Ok(response?),
    }
}
