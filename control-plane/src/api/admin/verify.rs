//! Compares the servers' state on demand.

use std::time::Duration;

use annulus_membership::Command;
use annulus_proto::v1::{self, verify_state_response::Server};
use futures::{StreamExt as _, stream::FuturesUnordered};
use tokio::time::{Instant, sleep, timeout_at};

use super::{Admin, upgrade::commit};
use crate::{
    api::{forwarding::Call, status::ApiError},
    raft::inspect::{Reports, hash_at},
};

const MIN_POLL: Duration = Duration::from_millis(100);
const MAX_POLL: Duration = Duration::from_secs(1);

/// Commits a checkpoint and collects the servers' hashes at one index that is newer than the call. Waits
/// for every server until the caller's deadline.
pub(super) async fn verify(
    admin: &Admin,
    call: &Call,
    _: v1::VerifyStateRequest,
) -> Result<v1::VerifyStateResponse, ApiError> {
    let context = &admin.context;
    let before = call.linearize(context).await?;
    commit(context, call, "checkpoint", Command::Checkpoint).await?;
    let (started, deadline) = (Instant::now(), call.caller_deadline());
    let servers = &context.node.standing().servers;
    let ask = |id: u64, delay: Duration| async move {
        sleep(delay).await;
        let time_left = deadline.saturating_duration_since(Instant::now());
        let report = context
            .node
            .inspect_within(id, &servers[&id].endpoint, time_left);
        (id, report.await)
    };
    // Each server is polled separately, so that one that hangs does not hide the others' hashes.
    let mut calls: FuturesUnordered<_> =
        servers.keys().map(|id| ask(*id, Duration::ZERO)).collect();
    let (mut reports, mut index) = (Reports::new(), before + 1);
    while let Ok(Some((id, report))) = timeout_at(deadline, calls.next()).await {
        reports.extend(report.ok().map(|report| (id, report)));
        let count = |index: &u64| {
            reports
                .values()
                .filter_map(|report| hash_at(report, *index))
                .count()
        };
        index = reports
            .values()
            .flat_map(|report| &report.hashes)
            .map(|hash| hash.index)
            .filter(|index| *index > before)
            .max_by_key(count)
            .unwrap_or(index);
        if count(&index) == servers.len() {
            break;
        }
        calls.push(ask(id, (started.elapsed() / 4).clamp(MIN_POLL, MAX_POLL)));
    }
    let hash_of = |id| hash_at(reports.get(&id)?, index).cloned();
    let servers = servers
        .keys()
        .map(|&id| Server {
            id,
            state_hash: hash_of(id).unwrap_or_default(),
        })
        .collect();
    Ok(v1::VerifyStateResponse { index, servers })
}
