//! Exit codes, and failures with a message and a next step.

use std::{fmt, sync::Arc};

use annulus_client::AdminError;
use annulus_util::hints::EARLIER;

use crate::output::{
    hints,
    redact::redact,
    shorten::{shorten, shorten_lines},
};

/// The kind of failure. Its number is the exit code.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// The command failed, possibly in part, or found incorrect data.
    Failed = 1,
    /// The command line or a configuration file is invalid. clap uses the same code.
    Usage = 2,
    /// The control plane or a node rejected the request, and would reject a retry too.
    Refused = 3,
    /// No server or node could handle the request. Nothing changed, and a retry may succeed.
    Unavailable = 4,
    /// The request may have been applied. Check before retrying.
    Unknown = 5,
    /// The requested key does not exist.
    Absent = 6,
}

impl Kind {
    /// The process's exit code.
    #[must_use]
    pub fn code(self) -> u8 {
        self as u8
    }

    /// The prefix of the error message.
    #[must_use]
    pub fn word(self) -> &'static str {
        match self {
            Self::Failed => "failed",
            Self::Usage => "usage",
            Self::Refused => "refused",
            Self::Unavailable => "unavailable",
            Self::Unknown => "unknown outcome",
            Self::Absent => "not found",
        }
    }
}

/// A command's failure, ready to be printed.
#[derive(Clone, Debug)]
pub struct Failure {
    kind: Kind,
    message: String,
    next: String,
    /// The control plane's name for the rejection, such as `NotMember`.
    pub reason: Option<String>,
    /// The node that the rejection concerns.
    pub node: Option<String>,
    /// Whether the control plane says that the opposite of the request has happened.
    pub conflicts: bool,
    /// The error of an admin call that no server answered, kept for diagnosis.
    pub unanswered: Option<Arc<AdminError>>,
}

impl Failure {
    /// Creates a failure from what happened and what the user should do next. Secrets are redacted,
    /// and a huge message is shortened.
    pub fn new(kind: Kind, message: impl fmt::Display, next: impl fmt::Display) -> Self {
        let message = redact(&message.to_string());
        Self {
            kind,
            message: match kind {
                Kind::Usage => shorten_lines(&message),
                _ => shorten(&message),
            },
            next: redact(&next.to_string()),
            reason: None,
            node: None,
            conflicts: false,
            unanswered: None,
        }
    }

    /// Creates a [`Kind::Failed`] failure.
    pub fn failed(message: impl fmt::Display, next: impl fmt::Display) -> Self {
        Self::new(Kind::Failed, message, next)
    }

    /// Creates a [`Kind::Usage`] failure.
    pub fn usage(message: impl fmt::Display, next: impl fmt::Display) -> Self {
        Self::new(Kind::Usage, message, next)
    }

    /// Creates a [`Kind::Refused`] failure.
    pub fn refused(message: impl fmt::Display, next: impl fmt::Display) -> Self {
        Self::new(Kind::Refused, message, next)
    }

    /// Like [`Self::refused`], for a report that the user needs whole.
    pub fn refused_at_length(report: impl fmt::Display, next: impl fmt::Display) -> Self {
        Self {
            message: redact(&report.to_string()),
            ..Self::refused("", next)
        }
    }

    /// Adds a sentence to the next step.
    pub fn with_more_advice(mut self, advice: &str) -> Self {
        self.next = format!("{}. {}", self.next, redact(advice));
        self
    }

    /// Creates a failure for a control-plane rejection named `reason`.
    pub fn rejected(reason: &str, message: &str, next: &str) -> Self {
        Self {
            reason: Some(reason.to_owned()),
            ..Self::refused(format!("{message} ({reason})"), next)
        }
    }

    /// The machine-readable form, with `ring` in place of the placeholder `RING` in suggested commands.
    pub fn json(&self, ring: &str) -> serde_json::Value {
        serde_json::json!({"error": {
            "kind": self.kind.word(),
            "exit_code": self.kind.code(),
            "reason": self.reason,
            "message": hints::fill(&self.message, ring),
            "next": hints::fill(&self.next, ring),
        }})
    }

    /// Creates a [`Kind::Unavailable`] failure.
    pub fn unavailable(message: impl fmt::Display, next: impl fmt::Display) -> Self {
        Self::new(Kind::Unavailable, message, next)
    }

    /// Creates a [`Kind::Unknown`] failure.
    pub fn unknown(message: impl fmt::Display, next: impl fmt::Display) -> Self {
        Self::new(Kind::Unknown, message, next)
    }

    /// Turns [`Kind::Unavailable`] into [`Kind::Unknown`] if the command has already made `count`
    /// successful mutations, because the former tells a script that nothing changed.
    pub fn after_mutations(self, count: u64) -> Self {
        if count == 0 || self.kind != Kind::Unavailable {
            return self;
        }
        let cause = self
            .message
            .replace("; nothing was changed", "")
            .replace(", try again", "");
        Self::unknown(
            format!("the control plane accepted a request, but a later step failed: {cause}"),
            format!("check `annulus audit` before you retry; {}", self.next),
        )
    }

    /// The earlier requests that the control plane named in a rejection, for display.
    pub fn earlier(&self) -> Option<&str> {
        let (_, earlier) = self.message.split_once(EARLIER)?;
        earlier.strip_suffix(format!(" ({})", self.reason.as_deref()?).as_str())
    }

    /// Adds the earlier requests that explain a rejection, in the control plane's format.
    pub fn with_earlier(mut self, earlier: &[String]) -> Self {
        let reason = format!(" ({})", self.reason.as_deref().unwrap_or_default());
        if !earlier.is_empty()
            && let Some(what) = self.message.strip_suffix(reason.as_str())
        {
            self.message = redact(&format!("{what}{EARLIER}{}{reason}", earlier.join("; ")));
        }
        self
    }

    /// Fills in the placeholder `RING`, for a command whose arguments do not name the ring, or a
    /// failure that is logged or passed on.
    #[must_use]
    pub fn for_ring(mut self, ring: &str) -> Self {
        hints::fill_all([&mut self.message, &mut self.next], ring);
        self
    }

    /// Replaces a rejection's next step, and drops the advice that follows the semicolon in its message.
    pub fn with_advice(self, next: &str) -> Self {
        let (Some(reason), Some((fact, _))) = (&self.reason, self.message.split_once("; ")) else {
            return Self {
                next: next.to_owned(),
                ..self
            };
        };
        let earlier = Vec::from_iter(self.earlier().map(str::to_owned));
        Self::rejected(reason, fact, next).with_earlier(&earlier)
    }

    /// Makes the advice that follows the semicolon in a rejection's message its next step.
    pub fn with_own_advice(self) -> Self {
        let reason = format!(" ({})", self.reason.as_deref().unwrap_or_default());
        let own = match self.message.split_once(EARLIER) {
            Some((own, _)) => own,
            None => self.message.trim_end_matches(reason.as_str()),
        };
        let advice = own.split_once("; ").map_or("", |(_, advice)| advice);
        let advice = advice.to_owned();
        self.with_advice(&advice)
    }

    /// Names the flag `new` instead of `old` in the next step.
    pub fn with_flag(mut self, old: &str, new: &str) -> Self {
        self.next = self.next.replace(old, new);
        self
    }

    /// What kind of failure it is.
    #[must_use]
    pub fn kind(&self) -> Kind {
        self.kind
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.kind.word(), self.message)?;
        if !self.next.is_empty() {
            write!(f, "\n  next: {}", self.next)?;
        }
        Ok(())
    }
}

impl std::error::Error for Failure {}

impl From<std::io::Error> for Failure {
    fn from(error: std::io::Error) -> Self {
        Self::failed(
            error,
            "check the disk, the terminal or the pipe that the output goes to",
        )
    }
}

/// What every command returns.
pub type Result<T = (), E = Failure> = std::result::Result<T, E>;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_kind_of_failure_has_its_own_exit_code() {
        let kinds = [
            Kind::Failed,
            Kind::Usage,
            Kind::Refused,
            Kind::Unavailable,
            Kind::Unknown,
            Kind::Absent,
        ];
        let codes: Vec<u8> = kinds.into_iter().map(Kind::code).collect();
        assert_eq!(
            codes,
            [1, 2, 3, 4, 5, 6],
            "these numbers are documented; scripts rely on them"
        );
    }

    #[test]
    fn an_outage_after_a_mutation_does_not_claim_that_nothing_changed() {
        let outage = Failure::unavailable("no leader; nothing was changed, try again", "wait");
        assert_eq!(outage.clone().after_mutations(0).kind(), Kind::Unavailable);
        let late = outage.after_mutations(1);
        assert_eq!(late.kind(), Kind::Unknown);
        assert!(late.message.ends_with("failed: no leader"), "{late}");
        let refusal = Failure::refused("no such plan", "");
        assert_eq!(refusal.after_mutations(1).kind(), Kind::Refused);
    }

    #[test]
    fn a_failure_says_what_to_do_next() {
        let failure = Failure::refused("node n9 is not registered", "start its agent");
        assert_eq!(
            failure.to_string(),
            "refused: node n9 is not registered\n  next: start its agent"
        );
    }
}
