//! A ring's typed conditions, in the form that is printed.

use annulus_membership::condition::Code;
use annulus_proto::v1;
use serde::Serialize;

use crate::{
    input::slots,
    output::{labels::labels, render::Wide},
};

labels! {
    /// How much attention a condition needs.
    pub enum Severity {
        Notice = "notice",
        Warning = "warning",
        Critical = "critical",
    }
}

labels! {
    /// The worst severity among a ring's conditions, where notices count as healthy.
    pub enum Health {
        Ok = "ok",
        Warning = "warning",
        Critical = "critical",
    }
}

impl Severity {
    /// Reads a protobuf field. A value that is newer than this CLI counts as a warning.
    #[must_use]
    pub fn from_wire(value: i32) -> Option<Self> {
        match v1::Severity::try_from(value) {
            Ok(v1::Severity::Unspecified) => None,
            Ok(v1::Severity::Notice) => Some(Self::Notice),
            Ok(v1::Severity::Warning) | Err(_) => Some(Self::Warning),
            Ok(v1::Severity::Critical) => Some(Self::Critical),
        }
    }
}

impl Health {
    /// Reads a protobuf field, as [`Severity::from_wire`] does.
    #[must_use]
    pub fn from_wire(value: i32) -> Option<Self> {
        match v1::Health::try_from(value) {
            Ok(v1::Health::Unspecified) => None,
            Ok(v1::Health::Ok) => Some(Self::Ok),
            Ok(v1::Health::Warning) | Err(_) => Some(Self::Warning),
            Ok(v1::Health::Critical) => Some(Self::Critical),
        }
    }
}

/// A problem with a ring, or something that the ring is waiting for.
#[derive(Clone, Debug, Default, Serialize)]
pub struct ConditionView {
    /// A stable identifier for scripts.
    pub code: String,
    /// Absent if it needs no attention.
    pub severity: Option<Severity>,
    /// The node that it concerns.
    pub node: Option<String>,
    /// The slots that it concerns, such as `3,5-7`. It may list fewer than `slot_count`.
    pub slots: String,
    /// How many slots it concerns.
    pub slot_count: u32,
    /// When it began, in ms since the Unix epoch, if the leader knows.
    pub since_ms: Option<Wide>,
    /// Whether this is an outage that a failover or a rollback will end.
    pub recoverable: bool,
    /// A description for operators.
    pub message: String,
}

impl ConditionView {
    /// `None` for a code that is newer than this CLI.
    #[must_use]
    pub fn code(&self) -> Option<Code> {
        Code::from_name(&self.code)
    }
}

impl From<v1::Condition> for ConditionView {
    fn from(condition: v1::Condition) -> Self {
        Self {
            code: condition.code,
            severity: Severity::from_wire(condition.severity),
            node: Some(condition.node).filter(|node| !node.is_empty()),
            slots: slots::to_text(&condition.slots),
            slot_count: condition.slot_count,
            since_ms: condition.since_ms.map(Into::into),
            recoverable: condition.recoverable,
            message: condition.message,
        }
    }
}
