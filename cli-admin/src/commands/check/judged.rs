//! Turns a ring's conditions into findings. The leader has given each its severity, and a check adds only the advice.

use std::fmt::Display;

use annulus_membership::condition::Code;

use super::{changes, load, reachability, replication, report::Check};
use crate::output::views::{ConditionView, RingView};

/// What a finding adds to its condition.
pub struct Advice {
    /// The finding's code, where that differs from the condition's.
    code: Option<&'static str>,
    message: Option<String>,
    remedy: String,
}

impl Advice {
    pub fn new(remedy: impl Display) -> Self {
        Self {
            code: None,
            message: None,
            remedy: remedy.to_string(),
        }
    }

    pub fn with_code(self, code: &'static str) -> Self {
        let code = Some(code);
        Self { code, ..self }
    }

    pub fn with_message(self, message: impl Display) -> Self {
        let message = Some(message.to_string());
        Self { message, ..self }
    }
}

/// For a condition that is newer than this CLI, or that had no severity when it was built.
impl Default for Advice {
    fn default() -> Self {
        Self::new("follow the message, or see `annulus status RING`")
    }
}

/// The check that reports conditions with this code.
fn check_of(code: Option<Code>) -> &'static str {
    match code {
        Some(
            Code::NodeDown
            | Code::NodeSuspect
            | Code::NodeNoHeartbeat
            | Code::NodeRecovering
            | Code::NodeRefused
            | Code::NodeProblem
            | Code::ProblemReported
            | Code::DiskStalled
            | Code::DataLoss
            | Code::NodeUnreachable
            | Code::OwnerUnreachable
            | Code::PeerUnreachable
            | Code::ReplicationFailing,
        ) => reachability::NAME,
        Some(
            Code::ChangeStuck
            | Code::RingPaused
            | Code::DeletionHeld
            | Code::RepartitionBlocked
            | Code::SlotsBusy
            | Code::CopiesMissing
            | Code::MembersUnactivated
            | Code::MoverMissing
            | Code::OwnersUneven
            | Code::TooFewSlots
            | Code::MoveFailing
            | Code::MoveBlocked,
        ) => changes::NAME,
        Some(Code::BalanceUnsupported | Code::BalanceUnmeasured | Code::BalanceNodeExcluded) => {
            load::NAME
        }
        _ => replication::NAME,
    }
}

/// Adds a finding for each of the ring's conditions that has a severity and belongs to `check`.
pub fn report(check: &mut Check, ring: &RingView, advise: impl Fn(Code, &ConditionView) -> Advice) {
    report_except(check, ring, None, advise);
}

/// Like [`report`], for a check that judges the code `own` by itself because a flag changes its threshold.
pub fn report_except(
    check: &mut Check,
    ring: &RingView,
    own: Option<Code>,
    advise: impl Fn(Code, &ConditionView) -> Advice,
) {
    for one in &ring.conditions {
        let code = one.code();
        let is_due = check_of(code) == check.name && (own.is_none() || code != own);
        if let Some(severity) = one.severity.filter(|_| is_due) {
            let advice = code.map_or_else(Advice::default, |code| advise(code, one));
            advice.record(check, ring, severity.into(), one);
            check.attribute(one);
        }
    }
}

impl Advice {
    /// Adds the finding about `condition` to `check`.
    pub fn record(
        self,
        check: &mut Check,
        ring: &RingView,
        severity: super::Status,
        condition: &ConditionView,
    ) {
        let code = self.code.unwrap_or(&condition.code);
        let message = self.message.as_ref().unwrap_or(&condition.message);
        check.add(severity, code, Some(&ring.ring), message, self.remedy);
    }
}
