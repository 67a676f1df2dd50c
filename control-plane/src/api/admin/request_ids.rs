//! Refuses a request whose ID already belongs to another request.

use annulus_membership::RequestDigest;
use prost::Message;
use sha2::{Digest as _, Sha256};

use crate::{
    api::{forwarding::Call, status::ApiError},
    context::Context,
};

/// The digest of a call. It is stored, so `method` must keep its spelling in later releases.
pub(super) fn digest(method: &str, request: &impl Message) -> RequestDigest {
    let hash = Sha256::new()
        .chain_update(method)
        .chain_update([0])
        .chain_update(request.encode_to_vec())
        .finalize();
    RequestDigest(u128::from_be_bytes(std::array::from_fn(|at| hash[at])))
}

/// Runs `handler`, unless the call's request ID belongs to another request.
///
/// Handlers return a cached answer wherever they find one, so the ID is checked again afterward: this server may
/// have applied the other request only in the meantime.
pub(super) async fn unless_reused<T>(
    context: &Context,
    call: &Call,
    handler: impl Future<Output = Result<T, ApiError>>,
) -> Result<T, ApiError> {
    check(context, call)?;
    let result: Result<T, ApiError> = handler.await;
    check(context, call)?;
    result
}

fn check(context: &Context, call: &Call) -> Result<(), ApiError> {
    let action = call.action.as_ref();
    let Some((id, digest)) = action.and_then(|action| action.request_id.zip(action.request_digest))
    else {
        return Ok(());
    };
    Ok(context.read_state(|state| state.check_request_id(id, digest))?)
}
