//! Transactions on the keys of one tag.

use annulus_client::{CallError, CallKind, Deadline, Reach, Target};
use bytes::Bytes;

use super::{Error, KvClient, call_error, classify_status, stamp_and_timeout};
use crate::{limits, pb, tags::Entry};

/// A transaction for [`KvClient::txn`]. Its conditions, reads and lists see the tag as it is before its writes.
#[derive(Clone, Debug, PartialEq)]
#[must_use]
pub struct TxnRequest(pb::TxnRequest);

/// The result of a [`TxnRequest`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct TxnResult {
    /// Whether every condition held, so that the writes were applied.
    pub succeeded: bool,
    /// One value for each [`TxnRequest::get`], in order.
    pub values: Vec<Option<Bytes>>,
    /// The keys and values for each [`TxnRequest::list`], in order.
    pub lists: Vec<Vec<Entry>>,
}

fn owned(bytes: impl AsRef<[u8]>) -> Bytes {
    Bytes::copy_from_slice(bytes.as_ref())
}

impl TxnRequest {
    /// An empty transaction on the keys of `tag`.
    pub fn new(tag: impl AsRef<[u8]>) -> Self {
        Self(pb::TxnRequest {
            tag: owned(tag),
            ..pb::TxnRequest::default()
        })
    }

    /// Writes only if `key` has this value, or with `None` does not exist.
    pub fn when(mut self, key: impl AsRef<[u8]>, value: Option<Bytes>) -> Self {
        let key = owned(key);
        self.0.conditions.push(pb::Condition { key, value });
        self
    }

    /// Reads `key`, whether or not the conditions hold.
    pub fn get(mut self, key: impl AsRef<[u8]>) -> Self {
        self.0.reads.push(owned(key));
        self
    }

    /// Lists keys as [`Txn::list`](crate::Txn::list) does, whether or not the conditions hold.
    pub fn list(mut self, prefix: impl AsRef<[u8]>, from: impl AsRef<[u8]>, limit: u32) -> Self {
        let (prefix, from) = (owned(prefix), owned(from));
        self.0.lists.push(pb::KeyRange {
            prefix,
            from,
            limit,
        });
        self
    }

    /// Sets the value of `key`.
    pub fn put(mut self, key: impl AsRef<[u8]>, value: impl Into<Bytes>) -> Self {
        let (key, value) = (owned(key), Some(value.into()));
        self.0.writes.push(pb::BatchItem { key, value });
        self
    }

    /// Deletes `key`, if it exists.
    pub fn delete(mut self, key: impl AsRef<[u8]>) -> Self {
        let (key, value) = (owned(key), None);
        self.0.writes.push(pb::BatchItem { key, value });
        self
    }
}

impl KvClient {
    /// Runs a serializable transaction on the owner of its tag.
    ///
    /// # Errors
    /// As for [`KvClient::put`]. A later read cannot settle an unknown outcome. Repeat the transaction instead, with a
    /// condition that its own writes make false.
    pub async fn txn(&self, request: TxnRequest) -> Result<TxnResult, Error> {
        let request = &request.0;
        limits::check_txn(request)?;
        let is_read = request.writes.is_empty();
        let kind = CallKind {
            reach: Reach::Owner,
            repeatable: is_read,
        };
        let call = |target| async move { self.txn_at(&target, request.clone()).await };
        let result = self
            .router
            .call_as(kind, &request.tag, Deadline::from(self.deadline), call)
            .await;
        let result = result.map_err(|error| {
            if is_read {
                Error::Refused(error)
            } else {
                error.into()
            }
        })?;
        let entries = |list: pb::Listing| {
            list.entries
                .into_iter()
                .map(|entry| (entry.key, entry.value))
                .collect()
        };
        Ok(TxnResult {
            succeeded: result.succeeded,
            values: result.reads.into_iter().map(|item| item.value).collect(),
            lists: result.lists.into_iter().map(entries).collect(),
        })
    }

    async fn txn_at(
        &self,
        target: &Target,
        mut request: pb::TxnRequest,
    ) -> Result<pb::TxnResult, CallError> {
        (request.stamp, request.timeout_ms) = stamp_and_timeout(target);
        let response = self.stub(target)?.txn(request).await;
        let response = response
            .map_err(|status| classify_level_8(&status))?
            .into_inner();
        self.refresh_if_behind(target, response.epoch);
        match response.result {
            Some(pb::txn_response::Result::Done(result)) => Ok(result),
            Some(pb::txn_response::Result::Refused(refused)) => Err(call_error(refused.into())),
            None => Err(CallError::Unknown("the node's response is empty".into())),
        }
    }
}

/// Classifies the failure of a call that nodes have from feature level 8.
pub(super) fn classify_level_8(status: &tonic::Status) -> CallError {
    match status.code() {
        tonic::Code::Unimplemented => CallError::Unavailable(
            "the node has no transactions; upgrade every server and node, and run `annulus cluster upgrade finalize`".into(),
        ),
        _ => classify_status(status),
    }
}
