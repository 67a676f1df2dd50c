//! The last restart or purge of a cache's store, which `annulus check` shows for a while.

use std::time::Duration;

use annulus_proto::v1::StoreReset;

use super::EpochGuard;
use crate::identity::integrity::now_seconds;

impl EpochGuard {
    /// How long the agent repeats a [`Self::report_reset`].
    pub const RESET_REPORT_TIME: Duration = Duration::from_secs(15 * 60);

    /// Reports that a cache's store has restarted or been emptied, in place of any earlier report.
    ///
    /// `annulus check` shows `message` as the warning `entries_lost` if `is_loss`, and otherwise as the notice
    /// `store_reset`. `at_seconds` is the Unix time of the event, or `None` for now. The agent does not save the report.
    pub fn report_reset(&self, message: &str, is_loss: bool, at_seconds: Option<u64>) {
        *self.inner.store_reset.lock() = Some(StoreReset {
            message: message.to_owned(),
            lost: is_loss,
            at_ms: at_seconds.unwrap_or_else(now_seconds).saturating_mul(1_000),
        });
    }

    /// Reports that this node serves entries that an older release has replicated, unless that would hide a loss.
    pub(crate) fn report_unrepaired(&self) {
        if self.recent_reset().is_none_or(|reset| !reset.lost) {
            let message = "kept entries from release 0.3.0 or earlier, which did not repair replicas. \
                           Keys that were last written while a node was down may hold old values";
            self.report_reset(message, false, None);
        }
    }

    pub(crate) fn recent_reset(&self) -> Option<StoreReset> {
        let reset = self.inner.store_reset.lock().clone()?;
        // The clock may have been set back.
        let age = now_seconds().abs_diff(reset.at_ms / 1_000);
        (age < Self::RESET_REPORT_TIME.as_secs()).then_some(reset)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::guard::NodeView;

    #[test]
    fn a_reset_is_reported_for_a_limited_time() {
        let (ring, node) = ("r".parse().expect("a name"), "n".parse().expect("a name"));
        let guard = EpochGuard::detached(NodeView::unknown(ring, node));
        let old = now_seconds() - EpochGuard::RESET_REPORT_TIME.as_secs();
        for (at, is_shown) in [(None, true), (Some(old), false), (Some(u64::MAX), false)] {
            guard.report_reset("emptied", true, at);
            assert_eq!(guard.recent_reset().is_some(), is_shown, "{at:?}");
        }
    }
}
