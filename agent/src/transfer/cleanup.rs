//! Deletes retained replicas, after confirming their permit with the leader (invariant LAST-COPY).

use std::{sync::Arc, time::Duration};

use annulus_proto::{convert, v1, v1::link_client::LinkClient};
use annulus_ring::{SessionId, Slot};
use annulus_util::Backoff;
use tracing::{info, warn};

use crate::{context::Shared, store::StoreError};

const RETRY: (Duration, Duration) = (Duration::from_millis(200), Duration::from_secs(10));
/// The timeout for the leader's confirmation.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug, thiserror::Error)]
enum ReleaseError {
    #[error("no connection to the leader")]
    NoLeader,
    #[error("the leader returned {code:?}: {message}")]
    Answer { code: tonic::Code, message: String },
    #[error(transparent)]
    Store(#[from] StoreError),
}

/// Deletes the retained replicas that have a permit, until the agent stops.
pub(crate) async fn release(shared: Arc<Shared>) {
    let mut directives = shared.directive.subscribe();
    let mut leaders = shared.leader.subscribe();
    let mut pauses = Backoff::new(RETRY.0, RETRY.1);
    loop {
        directives.mark_unchanged();
        leaders.mark_unchanged();
        let permits = shared.directive.borrow().permits.clone();
        let mut failed = false;
        for (session, mut slots) in permits {
            let kept = shared.board.kept(session);
            slots.retain(|slot| kept.contains(slot));
            if slots.is_empty() {
                continue;
            }
            let deleted = delete(&shared, session, slots);
            // If the slots are renumbered meanwhile, the next directive has the new numbers.
            if let Some(Err(error)) = shared.numbering.until_renumbered(deleted).await {
                warn!(%error, %session, "cannot delete retained replicas yet");
                failed = true;
            }
        }
        let again = async {
            if failed {
                tokio::time::sleep(pauses.next_delay()).await;
            } else {
                pauses.reset();
                std::future::pending().await
            }
        };
        tokio::select! {
            biased;
            () = shared.stop.cancelled() => return,
            changed = directives.changed() => if changed.is_err() { return },
            changed = leaders.changed() => if changed.is_err() { return },
            () = again => {}
        }
    }
}

async fn delete(shared: &Shared, session: SessionId, slots: Vec<Slot>) -> Result<(), ReleaseError> {
    let leader = shared
        .leader
        .borrow()
        .clone()
        .ok_or(ReleaseError::NoLeader)?;
    let mut request = tonic::Request::new(v1::ConfirmPermitRequest {
        ring: shared.config.ring.to_string(),
        node_id: shared.config.node_id.to_string(),
        incarnation: shared.identity.get().incarnation.0,
        copies: Some(convert::slot_set_message(session, &slots)),
        converted_epoch: shared.guard.view().converted.0,
        cluster_id: shared.cluster_id(),
        generation: Some(shared.guard.view().generation().0),
    });
    request.set_timeout(CONFIRM_TIMEOUT);
    let mut client = LinkClient::new(leader.channel);
    let confirming = client.confirm_permit(request);
    let Some(answer) = shared.stop.run_until_cancelled(confirming).await else {
        return Ok(());
    };
    let answer = answer.map_err(|status| ReleaseError::Answer {
        code: status.code(),
        message: status.message().to_owned(),
    })?;
    // Delete only slots that were both requested and granted, even if the response names others.
    let granted = std::collections::BTreeSet::from_iter(answer.into_inner().slots);
    let slots: Vec<Slot> = slots
        .into_iter()
        .filter(|slot| granted.contains(&slot.0))
        .collect();
    if slots.is_empty() {
        return Ok(());
    }
    let dropped = slots.clone();
    shared
        .store
        .call(move |store| store.drop_retained(session, &dropped))
        .await?;
    info!(%session, count = slots.len(), leader = %leader.endpoint, "deleted retained replicas as authorized by the leader");
    shared.board.released(session, &slots);
    Ok(())
}
