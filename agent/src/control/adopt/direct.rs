//! Applies a directive: sets and lifts seals, and deletes the staging replicas of closed sessions.

use annulus_ring::SessionId;
use tracing::info;

use super::{Adopter, Current, StepError};
use crate::types::directive::Directive;

impl Adopter {
    /// Applies the newest directive, once its epoch is adopted.
    pub(super) async fn direct(&mut self) -> Result<(), StepError> {
        let Some(directive) = self.directive.clone() else {
            return Ok(());
        };
        let Some(Current { view, own }) = self.current.clone() else {
            return Ok(());
        };
        // Wait for the directive's view. Without it, a committed handover would look like an aborted one.
        if directive.epoch > view.epoch() {
            return Ok(());
        }
        // The directive predates a change of hash or slot count, so its slot numbers are obsolete.
        if directive.epoch < view.converted {
            return Ok(());
        }
        if directive.restart.is_none_or(|restart| restart.ready) {
            self.shared.restart.get().is_returning = false;
        }
        self.run_batches(&directive, &view, own).await?;
        self.drop_closed_staging(&directive).await?;
        self.shared
            .board
            .keep_live(|slot| directive.verify.contains(&slot));
        self.shared.directive.send_if_modified(|known| {
            let changed = *known != directive;
            *known = directive;
            changed
        });
        Ok(())
    }

    /// Deletes the staging replicas of closed sessions, once all members have adopted their end.
    async fn drop_closed_staging(&mut self, directive: &Directive) -> Result<(), StepError> {
        let expired: Vec<SessionId> = self
            .gone
            .iter()
            .filter(|(_, seen)| directive.everyone_adopted >= **seen)
            .map(|(session, _)| *session)
            .collect();
        for session in expired {
            self.shared
                .store
                .call(move |store| store.drop_staging(session))
                .await?;
            self.gone.remove(&session);
            info!(%session, everyone = %directive.everyone_adopted, "deleted the staging replicas of a closed session");
        }
        Ok(())
    }
}
