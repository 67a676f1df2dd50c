//! Serializable, replicated transactions on the keys of one hash tag.
//!
//! A tag has *rows* and one *head*, which are ordinary records, so replication knows nothing of transactions.
//! `docs/internals/protocol.md` has the rules.

mod backup;
mod commit;
mod head;
mod job_clock;
mod listing;
mod locks;
mod notices;
mod rpc;
mod run;
mod services;
mod txn;

pub(crate) mod records;

use std::{fmt, sync::Arc};

use annulus_client::grpc::node::{self, Call, Origin};
use annulus_proto::grpc::working_time;
use annulus_ring::{Slot, admission::Reason};
use bytes::Bytes;
use tokio::time::Instant;
use tonic::Status;

pub use self::{
    listing::OwnedTags,
    services::Services,
    txn::{Entry, Txn},
};
pub(crate) use self::{
    notices::Notices,
    run::{Caller, PARTLY_IMPORTED, Transactions, WRONG_KIND, check_supported},
};
use crate::{
    refused::{Cause, Refused},
    server::{node::Node, service::result_label},
};

/// The tags of one node, from [`Services::tags`]. Cheap to clone.
///
/// Return its errors from your handler as they are, so that the caller's router can act on them:
///
/// | Code | Meaning |
/// |---|---|
/// | `UNAVAILABLE` | Nothing was written, and the router repeats the whole handler. After an earlier commit of the same call, the caller gets `UNKNOWN` instead |
/// | `UNKNOWN` | The transaction may have committed, or may still. Repeat it only with a request ID that it stores |
/// | `INVALID_ARGUMENT` | It exceeds a [limit](crate::limits), and nothing was written |
/// | `FAILED_PRECONDITION` | The ring or the tag takes no transactions, or the call was routed by another tag |
/// | `INTERNAL` | The closure panicked, and nothing was written |
#[derive(Clone)]
pub struct Tags {
    node: Arc<Node>,
    origin: Origin,
}

impl Tags {
    pub(crate) fn new(node: Arc<Node>) -> Self {
        let origin = Origin::default();
        Self { node, origin }
    }

    /// Runs `work` on a blocking thread, after the tag's earlier writes, and commits its changes unless it fails.
    /// Returns once a write quorum has them. `work` must have no other effects, because its result can be discarded.
    ///
    /// # Errors
    /// The error of `work`, or [one of the node's](Self).
    pub async fn write<T: Send + 'static>(
        &self,
        tag: impl AsRef<[u8]>,
        work: impl FnOnce(&mut Txn) -> Result<T, Status> + Send + 'static,
    ) -> Result<T, Status> {
        let tag = Bytes::copy_from_slice(tag.as_ref());
        let outcome = async {
            let place = self.node.place_of_tag(&tag)?;
            self.node
                .write_tag((place, &tag), self.caller(), work)
                .await
        };
        self.finish("tag_write", &tag, outcome.await)
    }

    /// Runs `work` on a blocking thread, with a snapshot that has every transaction that ended before this call. It
    /// neither waits for the tag's writes nor delays them.
    ///
    /// # Errors
    /// As for [`Self::write`], but never `UNKNOWN`.
    pub async fn read<T: Send + 'static>(
        &self,
        tag: impl AsRef<[u8]>,
        work: impl FnOnce(&Txn) -> Result<T, Status> + Send + 'static,
    ) -> Result<T, Status> {
        let tag = Bytes::copy_from_slice(tag.as_ref());
        let outcome = async {
            let place = self.node.place_of_tag(&tag)?;
            Ok(self
                .node
                .read_tag((place, &tag), self.caller(), work)
                .await?
                .1)
        };
        self.finish("tag_read", &tag, outcome.await)
    }

    /// A handle for a background job, whose writes belong to no call. Do not use it for a handler's work.
    ///
    /// Through another handle, a write outside a handler's task may be that of a running call, which then ends as
    /// `UNKNOWN` instead of being repeated.
    #[must_use]
    pub fn background(&self) -> Self {
        let (node, origin) = (self.node.clone(), Origin::Background);
        Self { node, origin }
    }

    fn caller(&self) -> Caller<'_> {
        let deadline = Call::current().and_then(|call| call.deadline);
        Caller {
            stamp: Some(self.node.guard.view().stamp()),
            // A refusal must arrive before the caller's deadline, or the caller could not know that nothing was written.
            deadline: deadline.map(|deadline| Instant::now() + working_time(deadline.left())),
            wait_limit: Call::wait_limit(),
            origin: Some(&self.origin),
            imports: false,
        }
    }

    fn finish<T>(
        &self,
        op: &'static str,
        tag: &[u8],
        outcome: run::Outcome<T>,
    ) -> Result<T, Status> {
        self.node.metrics.count(op, result_label(&outcome));
        outcome.map_err(|refused| {
            let slot = self.node.guard.view().slot(tag).filter(|_| refused.cause.owner().is_some());
            match slot.and_then(Call::routed_elsewhere) {
                Some(Slot(routed)) => Status::failed_precondition(format!(
                    "the call was routed to slot {routed}, but another node owns the tag \"{}\"; route each call by its tag",
                    tag.escape_ascii()
                )),
                None => status(refused),
            }
        })?
    }
}

/// The form of a refusal that routers follow.
fn status(refused: Refused) -> Status {
    let (cause, message) = (&refused.cause, refused.cause.to_string());
    let reason = match cause {
        Cause::Stale { .. } | Cause::NotOwner { .. } if cause.owner().is_some() => Reason::NotOwner,
        Cause::Stale { .. } | Cause::NotOwner { .. } | Cause::NotMember => Reason::Stale,
        Cause::Behind => Reason::Behind,
        Cause::Sealed => Reason::Sealed,
        Cause::Unavailable(_) => Reason::Unavailable,
        Cause::Unknown(_) => return Status::unknown(message),
        Cause::Invalid { name, .. } if crate::limits::TXN_ERRORS.contains(&name.as_str()) => {
            return Status::invalid_argument(message);
        }
        Cause::Invalid { .. } => return Status::failed_precondition(message),
    };
    node::refusal(reason, refused.epoch, cause.owner(), &message)
}

impl fmt::Debug for Tags {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Tags")
            .field(&self.node.guard.view().node)
            .finish()
    }
}
