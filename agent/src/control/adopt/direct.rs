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
        // The directive predates a conversion, so its slot numbers are obsolete.
        if directive.epoch < view.converted {
            return Ok(());
        }
        self.run_batches(&directive, &view, own).await?;
        self.wipe(&directive).await?;
        self.shared
            .board
            .keep_live(|slot| directive.verify.contains(&slot));
        self.shared.directive.send_if_modified(|known| {
            let news = *known != directive;
            *known = directive;
            news
        });
        Ok(())
    }

    /// Deletes the staging replicas of closed sessions, once all members have adopted their end.
    async fn wipe(&mut self, directive: &Directive) -> Result<(), StepError> {
        let due: Vec<SessionId> = self
            .gone
            .iter()
            .filter(|(_, seen)| directive.everyone_adopted >= **seen)
            .map(|(session, _)| *session)
            .collect();
        for session in due {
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
