//! A directive taken in: seals lifted and made, staging of closed sessions wiped.

use annulus_ring::SessionId;
use tracing::info;

use super::{Adopter, Current, StepError};
use crate::types::directive::Directive;

impl Adopter {
    /// Takes in the newest directive, once its epoch is adopted.
    pub(super) async fn direct(&mut self) -> Result<(), StepError> {
        let Some(directive) = self.directive.clone() else {
            return Ok(());
        };
        let Some(Current { view, own }) = self.current.clone() else {
            return Ok(());
        };
        // Without the view that a committed wave made, "over" would look like "aborted".
        if directive.epoch > view.epoch() {
            return Ok(());
        }
        // Its slots are others.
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

    /// Deletes the staging copies of sessions that are over, once nobody sends to them any more.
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
