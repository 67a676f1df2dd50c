//! The members that have yet to compare their replicas after an upgrade.

use std::fmt;

use annulus_proto::v1;
use serde::Serialize;

/// The most members that one line names.
const MAX_NAMED: usize = 5;

/// One such member.
#[derive(Serialize)]
pub struct PendingComparison {
    ring: String,
    node: String,
    /// Null if the member has not counted them under the current owners.
    slots_left: Option<u32>,
    connected: bool,
}

impl PendingComparison {
    /// Converts a response's list.
    pub fn all(messages: Vec<v1::PendingComparison>) -> Vec<Self> {
        let convert = |message: v1::PendingComparison| Self {
            ring: message.ring,
            node: message.node,
            slots_left: message.slots_left,
            connected: message.connected,
        };
        messages.into_iter().map(convert).collect()
    }

    /// Names the first members in one line, and counts the rest.
    pub fn summary(members: &[Self]) -> String {
        let named: Vec<_> = members
            .iter()
            .take(MAX_NAMED)
            .map(Self::to_string)
            .collect();
        match members.len() - named.len() {
            0 => named.join(", "),
            more => format!("{}, and {more} more", named.join(", ")),
        }
    }
}

impl fmt::Display for PendingComparison {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} of ring {}", self.node, self.ring)?;
        match (self.connected, self.slots_left) {
            (false, _) => write!(f, " (not connected)"),
            (true, Some(slots)) => write!(f, " ({slots} slot(s) left)"),
            (true, None) => write!(f, " (starting)"),
        }
    }
}
