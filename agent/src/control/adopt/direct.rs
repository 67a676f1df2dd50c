//! Applies a directive: sets and lifts seals, and deletes the staging replicas of closed sessions.

use annulus_ring::{FeatureLevel, SessionId};
use tracing::{info, warn};

use super::{Adopter, Current, StepError};
use crate::{
    identity::Identity,
    types::{directive::Directive, simulated},
};

impl Adopter {
    /// Applies the newest directive, once its epoch is adopted.
    pub(super) async fn direct(&mut self) -> Result<(), StepError> {
        let Some(directive) = self.directive.clone() else {
            return Ok(());
        };
        self.record_level(directive.feature_level).await;
        // A successor gets its batch in a directive, so it rewrites if any earlier owner has.
        if directive.feature_level > 0 {
            self.shared
                .guard
                .follow_level(FeatureLevel(directive.feature_level));
        }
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
        let (lost, adopted) = (
            directive.accepted_loss.iter().copied(),
            self.shared.guard.view(),
        );
        self.shared
            .note_accepted_loss(&adopted, lost.filter(|slot| adopted.owns(*slot)));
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

    /// Follows an upgrade that was finalized since the handshake. After a failure, as on a full disk, only a restart
    /// without a leader misses the level.
    async fn record_level(&mut self, level: u32) {
        if FeatureLevel(level) <= self.shared.guard.feature_level() {
            return;
        }
        let shared = self.shared.clone();
        let record = move || {
            let raise = |known: &mut Identity| known.format = known.format.max(level);
            shared.identity.update(raise)
        };
        if let Ok(Err(error)) = simulated::blocking(record).await {
            warn!(%error, level, "cannot record the cluster's feature level");
        }
        self.shared.guard.raise_feature_level(FeatureLevel(level));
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
