//! Refuses admin calls that are meant for another cluster.

use annulus_proto::grpc;
use tonic::{Code, Request, Status};

use super::status::ApiError;
use crate::context::Context;

/// Passes `request` on, unless its metadata names a cluster that this server does not belong to.
pub(crate) fn check(context: &Context, request: Request<()>) -> Result<Request<()>, Status> {
    let Some(value) = request.metadata().get(grpc::CLUSTER_ID_METADATA) else {
        return Ok(request);
    };
    let Some(required) = value.to_str().ok().and_then(grpc::parse_cluster_id) else {
        let reason = "expected 32 hexadecimal digits";
        return Err(ApiError::field(grpc::CLUSTER_ID_METADATA, reason).into());
    };
    let Some(own) = context.node.cluster_id() else {
        return Err(ApiError::NotInitialised.into());
    };
    if own == required {
        return Ok(request);
    }
    let message = format!("this server belongs to cluster {own}, not {required}");
    let code = Code::FailedPrecondition;
    Err(grpc::error(code, grpc::WRONG_CLUSTER, &message, [].into()))
}
