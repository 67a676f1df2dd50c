//! The graceful stop: which work is interrupted when, and the last tasks of a fenced move.

use std::{future::pending, time::Duration};

use annulus_client::AdminError;
use annulus_proto::v1;
use tokio::time::sleep;

use super::{LAST_CALL_TIMEOUT, Mover, RETRY_DELAY, is_refusal, is_transient};
use crate::{Perform, TaskKind};

/// Outlasts an election.
const LIST_TIMEOUT: Duration = Duration::from_secs(5);

impl<P: Perform> Mover<P> {
    /// Resolves when a stop interrupts a task that starts now.
    pub(super) async fn interruption(&self, kind: TaskKind) {
        let has_started = !self.stopping.is_cancelled();
        self.stopping.cancelled().await;
        if kind.restores_service() {
            pending::<()>().await;
        } else if kind == TaskKind::Fence && has_started {
            // The other half is for the activation or unfence.
            sleep(self.config.stop_timeout / 2).await;
        }
    }

    pub(super) async fn last_call_timeout(&self) {
        self.stopping.cancelled().await;
        sleep(LAST_CALL_TIMEOUT.min(self.config.stop_timeout / 4)).await;
    }

    /// Performs the tasks of a fenced move, until its slots serve or another mover has claimed it.
    pub(super) async fn lift_fence(&self) -> Result<(), AdminError> {
        let Some((cluster, _)) = self.newest().clone() else {
            return Ok(());
        };
        let admin = self
            .client_of(&cluster)
            .with_deadline(LIST_TIMEOUT.min(self.config.stop_timeout / 4));
        loop {
            let ring = self.config.ring.to_string();
            let moves = admin.list_moves(v1::ListMovesRequest { ring }).await?.moves;
            let Some(fenced) = moves
                .iter()
                .find(|slot_move| slot_move.fenced_ms.is_some() && slot_move.token.is_none())
            else {
                return Ok(());
            };
            if let Some(task) = self.claim_move(fenced.id).await? {
                self.see_through(task).await;
            }
            // A claim by ID skips the servers' retry delay.
            sleep(RETRY_DELAY).await;
        }
    }

    async fn claim_move(&self, id: u64) -> Result<Option<v1::MoveTask>, AdminError> {
        let mut request = self.claim_request();
        request.r#move = id;
        loop {
            match self.claim(request.clone()).await {
                Err(error) if is_transient(&error) => sleep(RETRY_DELAY).await,
                Err(error) if is_refusal(&error, &["TaskUnavailable", "UnknownMove"]) => {
                    return Ok(None);
                }
                claimed => return claimed,
            }
        }
    }
}
