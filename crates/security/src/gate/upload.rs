//! Applies a caller's limits to a request that arrives in another encoding than gRPC.

use std::sync::{Arc, OnceLock};

use axum::body::{Body, HttpBody as _};
use tokio::sync::OwnedSemaphorePermit;
use tonic::{Code, Status};

use super::{
    quota::Quota,
    request::{in_time, read_up_to},
};
use crate::{Caller, Limits};

/// An extension of a request whose body is translated to gRPC when it is first polled. A [`super::Gate`] records the
/// caller here before it polls the body.
#[doc(hidden)]
#[derive(Clone, Default)]
pub struct Upload(Arc<OnceLock<Sender>>);

#[derive(Clone, Default)]
struct Sender {
    caller: Caller,
    quota: Option<Arc<Quota>>,
}

impl Upload {
    pub(super) fn charge_to(&self, caller: Caller, quota: Option<Arc<Quota>>) {
        self.0.get_or_init(|| Sender { caller, quota });
    }

    /// Reads `body` within the limits on size and time, which also bind an anonymous caller. The bytes count against
    /// the caller's quota until `translate` has finished with them.
    ///
    /// # Errors
    /// `RequestTooLarge`, `RequestTimeout`, `BadField` for a broken body, or the error of `translate`.
    pub async fn receive<T, F: Future<Output = Result<T, Status>>>(
        &self,
        body: &mut Body,
        limits: &Limits,
        translate: impl FnOnce(Vec<u8>) -> F,
    ) -> Result<T, Status> {
        let Sender { caller, quota } = self.0.get().cloned().unwrap_or_default();
        let too_large =
            |message: String| caller.refuse(Code::ResourceExhausted, "RequestTooLarge", &message);
        let unreadable =
            |error: Status| caller.refuse(Code::InvalidArgument, "BadField", error.message());
        let limit = limits.request_bytes;
        let within_limit = |length: u64| {
            let length = u32::try_from(length).ok().filter(|&length| length <= limit);
            length
                .ok_or_else(|| too_large(format!("the request exceeds the limit of {limit} bytes")))
        };
        let read = async {
            within_limit(body.size_hint().lower())?;
            let (mut bytes, mut charged) = (Vec::new(), 0);
            let mut permit: Option<OwnedSemaphorePermit> = None;
            loop {
                read_up_to(body, &mut bytes, charged as usize + 1)
                    .await
                    .map_err(unreadable)?;
                let length = within_limit(bytes.len() as u64)?;
                if length == charged {
                    return Ok((bytes, permit));
                }
                if let Some(quota) = &quota {
                    let more = quota.upload(length - charged).map_err(too_large)?;
                    match &mut permit {
                        Some(permit) => permit.merge(more),
                        None => permit = Some(more),
                    }
                }
                charged = length;
            }
        };
        let (bytes, _permit) = in_time(&caller, limits, read).await?;
        translate(bytes).await
    }
}
