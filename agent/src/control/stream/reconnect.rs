//! The reconnect loop: reacts to the end of each stream, and picks the next server and the delay.

use std::{collections::BTreeMap, time::Duration};

use annulus_proto::control_stream::RejectionKind;
use annulus_ring::Endpoint;
use annulus_util::Backoff;
use tokio::time::Instant;
use tracing::{debug, error, info, warn};

use super::{
    ControlStream, WARN_EVERY,
    end::{End, StreamError},
};
use crate::control::adopt::Order;

/// The backoff range while there is no leader or no server responds.
const RETRY: (Duration, Duration) = (Duration::from_millis(50), Duration::from_secs(2));
/// The backoff range after a rejection that needs outside action.
const REJECTED_BACKOFF: (Duration, Duration) =
    (Duration::from_millis(500), Duration::from_secs(10));
/// The retry delay for a removed node. Only a restored backup could change the response.
const REMOVED_RETRY_DELAY: Duration = Duration::from_secs(60);
/// How many redirects to another server are followed in a row without a delay.
const MAX_REDIRECTS: u32 = 3;
/// The longest pause between recovery reports.
const REPORT_EVERY: Duration = Duration::from_secs(1);

/// Limits how often one kind of warning is logged for each server.
#[derive(Default)]
struct Warnings(BTreeMap<Endpoint, Instant>);

impl Warnings {
    fn should_warn(&mut self, endpoint: &Endpoint) -> bool {
        self.0.retain(|_, at| at.elapsed() < WARN_EVERY);
        let first = !self.0.contains_key(endpoint);
        self.0.entry(endpoint.clone()).or_insert_with(Instant::now);
        first
    }
}

impl ControlStream {
    pub(super) async fn reconnect_loop(&mut self) {
        self.inbox.load().await;
        let mut hint = None;
        let mut hops = 0;
        let mut retry = Backoff::new(RETRY.0, RETRY.1);
        let mut refused = Backoff::new(REJECTED_BACKOFF.0, REJECTED_BACKOFF.1);
        let mut removal_logged = false;
        let [mut failing, mut foreign, mut recovering] = <[Warnings; 3]>::default();
        let mut connected_at = Instant::now();
        loop {
            let endpoint = hint.take().unwrap_or_else(|| self.servers.next());
            let mut welcomed = false;
            let sent_view = self.send_view;
            let ended = self.run_stream(&endpoint, &mut welcomed).await;
            if ended.as_ref().is_ok_and(End::is_rejection) {
                self.shared.forbid_resume();
            }
            self.disconnected();
            self.inbox.note_attempt();
            if welcomed {
                self.shared.restart.get().is_sole_user = false;
                connected_at = Instant::now();
                self.servers.rewind(&endpoint);
                retry.reset();
                refused.reset();
                hops = 0;
            }
            let epoch = self.shared.guard.view().epoch();
            let pause = match ended {
                Ok(End::Again) => Duration::ZERO,
                Ok(End::Recovering {
                    message,
                    ack,
                    outdated,
                }) => {
                    if recovering.should_warn(&endpoint) {
                        warn!(%endpoint, %epoch, reason = message, "keeping the current view until the ring is recovered");
                    }
                    retry.reset();
                    hops = 0;
                    self.send_view = ack.send_view;
                    let at_once = ack.send_view && !sent_view;
                    // Leave a server that predates a restore: newer ones may run elsewhere.
                    hint = (at_once || !outdated).then_some(endpoint);
                    if at_once {
                        Duration::ZERO
                    } else {
                        self.shared.config.renew.min(REPORT_EVERY)
                    }
                }
                Ok(End::LeaderAt(Some(leader))) if hops < MAX_REDIRECTS => {
                    hops += 1;
                    hint = Some(leader);
                    Duration::ZERO
                }
                Ok(End::LeaderAt(_)) => {
                    hops = 0;
                    if connected_at.elapsed() > self.shared.config.silence
                        && failing.should_warn(&endpoint)
                    {
                        warn!(%endpoint, %epoch, "server knows no leader, retrying");
                    } else {
                        debug!(%endpoint, %epoch, "server knows no leader");
                    }
                    retry.next_delay()
                }
                Ok(End::Refused { kind, rejection }) => {
                    let (name, message) = (rejection.name, rejection.message);
                    match kind {
                        Some(RejectionKind::SecondProcess) => {
                            // Two processes with one node ID would both act as owner (invariant ONE-OWNER).
                            if self.stop_serving().await.is_ok() {
                                warn!(%endpoint, %epoch, "another process registered as this node, no longer serving requests");
                            }
                        }
                        // This node's view belongs to no current ring.
                        Some(RejectionKind::RingDeleted | RejectionKind::AbandonedHistory) => {
                            let _stopping = self.stop_serving().await;
                        }
                        Some(RejectionKind::RemovedIncarnation | RejectionKind::NotInitialised)
                        | None => {}
                    }
                    let removed =
                        kind == Some(RejectionKind::RemovedIncarnation) && !rejection.replaced;
                    let pause = match (removed, rejection.r#final) {
                        (true, _) => REMOVED_RETRY_DELAY,
                        (false, true) => refused.next_delay(),
                        (false, false) => retry.next_delay(),
                    };
                    if !removed {
                        warn!(%endpoint, %epoch, name, reason = message, "the control plane rejected this node");
                    } else if !removal_logged {
                        // Removal is the normal end of a drain, so log it once and not as a warning.
                        // The process around an agent for a service may join again by itself, so it gives the advice.
                        let advice = match self.shared.store.inner().service() {
                            Some(_) => "",
                            None => {
                                "; this process can be stopped. To join again, start it with an empty directory"
                            }
                        };
                        info!(node = %self.shared.config.node_id, %epoch, "drained and removed{advice}");
                        removal_logged = true;
                    }
                    // A server without a cluster is not this node's control plane. Its response
                    // counts as an outage, through which the node stays ready.
                    if kind != Some(RejectionKind::NotInitialised)
                        || self.shared.identity.get().cluster_id.is_none()
                    {
                        self.shared.status.send_modify(|status| {
                            status.refused = Some(format!("{name}: {message}"));
                        });
                    }
                    pause
                }
                Err(error @ (StreamError::Cluster { .. } | StreamError::Outdated)) => {
                    if foreign.should_warn(&endpoint) {
                        error!(%error, %endpoint, %epoch, "ignoring a server of another cluster or history");
                    }
                    retry.next_delay()
                }
                Err(error) => {
                    if matches!(error, StreamError::Denied(_)) {
                        let status = &self.shared.status;
                        status.send_modify(|status| status.refused = Some(error.to_string()));
                    }
                    if welcomed {
                        info!(%error, %endpoint, %epoch, "lost the control stream to the leader, reconnecting");
                    } else if failing.should_warn(&endpoint) {
                        warn!(%error, %endpoint, %epoch, "cannot open a control stream, retrying");
                    } else {
                        debug!(%error, %endpoint, %epoch, "cannot open a control stream");
                    }
                    if self.servers.is_unlisted(&endpoint) {
                        RETRY.0
                    } else {
                        retry.next_delay()
                    }
                }
            };
            tokio::time::sleep(pause).await;
        }
    }

    async fn stop_serving(&self) -> Result<(), StreamError> {
        self.inbox.withdraw();
        self.order(Order::StopServing).await
    }
}
