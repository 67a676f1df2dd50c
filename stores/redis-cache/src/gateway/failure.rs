//! The errors that the gateway itself sends to clients.

use bytes::Bytes;

use super::{
    budget::Limit,
    resp::{self, quoted},
};

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Failure {
    /// The gateway does not run this request. The text starts with an error code.
    Refused(String),
    /// The command did not run, for this reason.
    Unavailable(String),
    /// A write may have been applied.
    Unknown(String),
    /// The named message was too large.
    Limit(Limit, &'static str),
}

impl Failure {
    pub(super) fn refused(text: impl Into<String>) -> Self {
        Self::Refused(text.into())
    }

    pub(super) fn unsupported(command: &str, reason: &str) -> Self {
        Self::Refused(format!(
            "ERR the gateway does not support '{command}': {reason}"
        ))
    }

    pub(super) fn arity(command: &str) -> Self {
        Self::Refused(format!(
            "ERR wrong number of arguments for '{command}' command"
        ))
    }

    pub(super) fn syntax() -> Self {
        Self::refused("ERR syntax error")
    }

    pub(super) fn not_an_integer() -> Self {
        Self::refused("ERR value is not an integer or out of range")
    }

    pub(super) fn cross_slot(command: &str) -> Self {
        Self::Refused(format!(
            "CROSSSLOT the keys of '{command}' are in different slots; give them one {{tag}}, on a \
             ring with hash tags"
        ))
    }

    /// As [`Self::cross_slot`], for a command that the gateway would split under `opt_out`.
    pub(super) fn not_atomic(command: &str, opt_out: &str) -> Self {
        Self::Refused(format!(
            "CROSSSLOT the keys of '{command}' are in different slots; give them one {{tag}}, or \
             start the gateway with {opt_out}=false to run it without atomicity"
        ))
    }

    /// Clients recognize Redis's wording of this error.
    pub(super) fn unknown_command(args: &[Bytes]) -> Self {
        let rest = args.iter().skip(1).take(4);
        Self::Refused(format!(
            "ERR unknown command '{}', with args beginning with: {}",
            quoted(&args[0]),
            String::from_iter(rest.map(|arg| format!("'{}' ", quoted(arg))))
        ))
    }

    /// The label in metrics.
    pub(super) fn kind(&self) -> &'static str {
        match self {
            Self::Refused(_) => "refused",
            Self::Unavailable(_) => "unavailable",
            Self::Unknown(_) => "unknown",
            Self::Limit(..) => "limit",
        }
    }

    pub(super) fn encode(&self) -> Bytes {
        match self {
            Self::Refused(text) => resp::error(text),
            Self::Unavailable(why) => resp::error(format_args!("UNAVAILABLE {why}")),
            Self::Unknown(why) => resp::error(format_args!(
                "UNKNOWN the write may have been applied: {why}"
            )),
            Self::Limit(limit, what) => resp::error(limit.explain(what)),
        }
    }
}
