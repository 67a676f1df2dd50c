//! Compares the servers' state on demand.

use std::time::Duration;

use annulus_membership::Command;
use annulus_proto::v1::{self, verify_state_response::Server};
use tokio::time::Instant;

use super::{Admin, upgrade::commit};
use crate::{
    api::{forwarding::Call, status::ApiError},
    raft::inspect::{Reports, hash_at},
};

const POLL: Duration = Duration::from_millis(100);

/// Commits a checkpoint and collects the servers' hashes at one index that is newer than the call.
pub(super) async fn verify(
    admin: &Admin,
    call: &Call,
    _: v1::VerifyStateRequest,
) -> Result<v1::VerifyStateResponse, ApiError> {
    let context = &admin.context;
    let before = call.linearize(context).await?;
    commit(context, call, "checkpoint", Command::Checkpoint).await?;
    let deadline = call.caller_deadline();
    let mut reports = Reports::new();
    loop {
        let time_left = deadline.saturating_duration_since(Instant::now());
        let responses = context.node.inspect_all_within(time_left).await;
        let responsive = Vec::from_iter(responses.keys().copied());
        // The last round may be too short for a response, so earlier ones still count.
        reports.extend(responses);
        let index = reports
            .values()
            .flat_map(|report| &report.hashes)
            .map(|hash| hash.index)
            .filter(|index| *index > before)
            .max_by_key(|index| {
                reports
                    .values()
                    .filter_map(|report| hash_at(report, *index))
                    .count()
            })
            .unwrap_or(before + 1);
        let hash_of = |id| hash_at(reports.get(&id)?, index).cloned();
        if responsive.iter().all(|id| hash_of(*id).is_some()) || Instant::now() + POLL >= deadline {
            let ids = context.node.standing().servers.into_keys();
            let servers = ids
                .map(|id| Server {
                    id,
                    state_hash: hash_of(id).unwrap_or_default(),
                })
                .collect();
            return Ok(v1::VerifyStateResponse { index, servers });
        }
        tokio::time::sleep(POLL).await;
    }
}
