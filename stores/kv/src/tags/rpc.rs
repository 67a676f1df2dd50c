//! Runs a `Txn` request as a transaction's closure.

use std::sync::Arc;

use bytes::Bytes;
use tonic::Status;

use super::{Caller, Txn};
use crate::{
    limits::{self, LimitError, MAX_READ_BYTES},
    pb,
    refused::{Cause, Refused},
    server::{node::Node, service::RequestMeta},
    wire,
};

impl RequestMeta {
    /// The request as the caller of a transaction, which may wait for its turn for half of its time.
    pub(super) fn caller(&self) -> Caller<'static> {
        let left = self
            .deadline
            .saturating_duration_since(tokio::time::Instant::now());
        Caller {
            stamp: Some(wire::stamp(&self.stamp)),
            deadline: Some(self.deadline),
            wait_limit: Some(left / 2),
            ..Caller::default()
        }
    }
}

impl Node {
    pub(crate) async fn txn(
        self: &Arc<Self>,
        meta: &RequestMeta,
        request: Arc<pb::TxnRequest>,
    ) -> Result<pb::TxnResult, Refused> {
        limits::check_txn(&request).map_err(|error| Cause::from(error).at(self.epoch()))?;
        let tag = request.tag.clone();
        let tag = (self.place_of_tag(&tag)?, &tag);
        let result = if request.writes.is_empty() {
            let work = move |txn: &Txn| read(txn, &request);
            self.read_tag(tag, meta.caller(), work).await?.1
        } else {
            self.write_tag(tag, meta.caller(), move |txn| write(txn, &request))
                .await?
        };
        result.map_err(|status| self.internal(&status))
    }

    /// The refusal after one of this crate's own closures has panicked. Their other errors fail the transaction.
    pub(super) fn internal(&self, status: &Status) -> Refused {
        Cause::invalid("Internal", status.message()).at(self.epoch())
    }
}

fn write(txn: &mut Txn, request: &pb::TxnRequest) -> Result<pb::TxnResult, Status> {
    let result = read(txn, request)?;
    for item in request.writes.iter().filter(|_| result.succeeded) {
        txn.change(item.key.clone(), item.value.clone());
    }
    Ok(result)
}

fn read(txn: &Txn, request: &pb::TxnRequest) -> Result<pb::TxnResult, Status> {
    let mut result = pb::TxnResult {
        succeeded: true,
        ..pb::TxnResult::default()
    };
    for condition in &request.conditions {
        result.succeeded = result.succeeded && txn.get(&condition.key)? == condition.value;
    }
    let mut bytes = 0;
    let mut count = |key: &Bytes, value: Option<&Bytes>| {
        bytes += limits::counted_bytes(key, value.map(|value| &value[..]));
        match bytes <= MAX_READ_BYTES {
            true => Ok(()),
            false => Err(txn.fail(LimitError::ReadTooLarge)),
        }
    };
    for key in request.reads.iter().cloned() {
        let value = txn.get(&key)?;
        count(&key, value.as_ref())?;
        result.reads.push(pb::BatchItem { key, value });
    }
    for range in &request.lists {
        let mut entries = Vec::new();
        for (key, value) in txn.list(&range.prefix, &range.from, range.limit as usize)? {
            count(&key, Some(&value))?;
            entries.push(pb::Entry { key, value });
        }
        result.lists.push(pb::Listing { entries });
    }
    Ok(result)
}
