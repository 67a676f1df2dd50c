//! How the check reads and writes rows.

use serde::{Deserialize, Serialize};

use crate::{Exec, Member, TaskError};

/// A request of the application. Its key belongs to its slot both by the ring's hash of the key's decimal
/// digits, and modulo the slot count.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(tag = "op", rename_all = "snake_case")]
pub enum Request {
    /// Reads a row.
    Get {
        /// The row's slot.
        slot: u32,
        /// The row's key.
        key: u64,
    },
    /// Inserts, updates or deletes a row.
    Put {
        /// The row's slot.
        slot: u32,
        /// The row's key.
        key: u64,
        /// Decimal digits, or `None` to delete the row.
        value: Option<String>,
    },
}

/// Why a store did not serve a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Refusal {
    /// The slot is fenced or staged.
    Sealed,
    /// The slot is retained or absent.
    Moved,
}

/// A store's answer to one request.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Reply {
    /// Set if the store did not serve the request.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub refused: Option<Refusal>,
    /// What a read found.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub value: Option<String>,
}

/// The result of a probe.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
pub struct Replies {
    /// One for each request, in order.
    pub replies: Vec<Reply>,
    /// How many rows the member then stores, whatever their slots' states.
    pub rows: usize,
}

/// Uses a member as the application would.
pub trait Probe: Send + Sync {
    /// Sends the requests to `member` in order, each in its own transaction and without retries.
    ///
    /// # Errors
    /// [`TaskError`] if the member fails in any other way than by a [`Refusal`].
    fn send(
        &self,
        member: &Member,
        requests: &[Request],
    ) -> impl Future<Output = Result<Replies, TaskError>> + Send;
}

/// The type of an absent probe, as in `None::<&NoProbe>`.
#[derive(Clone, Copy, Debug)]
pub enum NoProbe {}

impl Probe for NoProbe {
    async fn send(&self, _: &Member, _: &[Request]) -> Result<Replies, TaskError> {
        match *self {}
    }
}

impl Probe for Exec {
    async fn send(&self, member: &Member, requests: &[Request]) -> Result<Replies, TaskError> {
        let input = serde_json::json!({ "member": member, "requests": requests });
        let output = self.output("probe", input.to_string()).await?;
        serde_json::from_slice(&output)
            .map_err(|error| TaskError::new(format!("its output is invalid: {error}")))
    }
}
