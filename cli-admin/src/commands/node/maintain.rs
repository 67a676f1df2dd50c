//! `annulus node maintain`: start or end a member's maintenance, and wait for its handover.

use std::time::{Duration, Instant};

use annulus_client::AdminClient;
use annulus_proto::v1;
use annulus_ring::{NodeId, RingName};

use super::{MaintainArgs, restart::check_evictions};
use crate::{
    admin::ring_view,
    commands::follow::Done,
    exit::{Failure, Result},
    input::{Global, values::millis},
    output::{hints, progress, render},
};

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How long a handover may make no progress before the command asks whether it ever will.
const STALL_INTERVAL: Duration = Duration::from_secs(5);

pub async fn run(global: &Global, admin: &AdminClient, args: MaintainArgs) -> Result {
    let MaintainArgs { ring, node, .. } = &args;
    let request = v1::MaintainRequest {
        request_id: admin.request_id(),
        ring: ring.to_string(),
        node: node.to_string(),
        for_ms: args.time.map(millis),
        accept: args.accept,
    };
    let mut answer = match admin.maintain_node(request).await {
        Ok(answer) => answer,
        Err(error) => return Err(name_loss(admin, ring, error.into()).await),
    };
    let mut what = match args.time.map(millis) {
        Some(ms) => format!("{node} is in maintenance for {}", render::span(ms)),
        None => format!("{node} is no longer in maintenance"),
    };
    if args.wait {
        // The notes describe the state before the wait.
        progress::print_accepted(global, &what, &hints::notes(&answer, ring));
        answer.notes.clear();
        let waiting = until_stoppable(admin, ring, node, args.accept);
        let waited = tokio::time::timeout(args.max_wait.unwrap_or(Duration::MAX), waiting).await;
        answer.epoch = waited.map_err(|_| {
            Failure::unknown(
                format!("{node} is in maintenance, but could not be stopped within --max-wait"),
                format!("see `annulus node ok-to-restart {ring} {node}`, and `annulus status {ring}` for the cause"),
            )
        })??;
        what += " and can be stopped";
    }
    render::print(global.output, &Done::new(ring, what, &answer))
}

/// On a cache with one replica, `--accept` can cost the node's entries as well as an outage.
async fn name_loss(admin: &AdminClient, ring: &RingName, failure: Failure) -> Failure {
    if failure.reason.as_deref() == Some("TooManyAway")
        && let Ok(view) = ring_view(admin, ring).await
        && view.kind == "cache"
        && !view.exclusive
        && view.rf == 1
    {
        return failure.with_more_advice(
            "A restart can then lose the node's entries, and empties a Redis server that saves to \
             disk unless its agent runs with --keep-on-restart",
        );
    }
    failure
}

/// Waits until the node owns no slot that has another replica and, unless the operator `accepts` the loss
/// of quorums, its peers can do without it. Returns the ring's epoch then.
async fn until_stoppable(
    admin: &AdminClient,
    ring: &RingName,
    node: &NodeId,
    accepts: bool,
) -> Result<u64> {
    let (mut last_epoch, mut since) = (None, Instant::now());
    loop {
        let view = ring_view(admin, ring).await?;
        let Some(known) = view
            .node(node)
            .filter(|known| known.maintenance_left_ms.is_some())
        else {
            return Err(Failure::failed(
                format!("the maintenance of {node} ended before the node could be stopped"),
                format!("see `annulus status {ring}`, and start a longer one"),
            ));
        };
        // A released server does not report handovers in its answer to `ok_to_restart`.
        let owned = if view.rf > 1 { known.owned_ranges } else { 0 };
        if let Some(reason) = view.paused.as_ref().filter(|_| owned > 0) {
            return Err(Failure::refused(
                format!(
                    "{node} is in maintenance, but keeps its slots while the ring is paused ({reason})"
                ),
                format!("run `annulus ring resume {ring}`, and repeat this command"),
            ));
        }
        if last_epoch.replace(view.epoch) != Some(view.epoch) {
            since = Instant::now();
        }
        if owned > 0 && !accepts && view.kind == "cache" && since.elapsed() >= STALL_INTERVAL {
            let answer = admin
                .ok_to_restart(ring, std::slice::from_ref(node))
                .await?;
            check_evictions(&answer)?;
            // A refill that could still bring the keys would be running by now.
            if view.transition.is_none() && answer.keys_at_risk.iter().any(|keys| keys.uncopied) {
                return Err(Failure::refused(
                    format!(
                        "{node} is in maintenance, but keeps slots whose keys a refill could not copy"
                    ),
                    format!(
                        "`annulus check` shows the cause; to give up those keys, retry with --accept, or run \
                         `annulus node maintain {ring} {node} --end`"
                    ),
                ));
            }
            since = Instant::now();
        }
        if owned == 0 {
            let answer = admin
                .ok_to_restart(ring, std::slice::from_ref(node))
                .await?;
            let is_idle = answer.handing_over.is_empty() && answer.moving.is_empty();
            if is_idle && (accepts || answer.blocked.is_empty()) {
                return Ok(view.epoch.0);
            }
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
