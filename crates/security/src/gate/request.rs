//! Buffers a request to the control plane within the size and time limits, and checks that the caller may use
//! the rings that it names.

use axum::body::Body;
use http_body_util::BodyExt as _;
use prost::Message;
use tokio::time::timeout;
use tonic::{Code, Status};

use super::quota::Quota;
use crate::{Caller, Limits, policy::Scope};

/// A gRPC message starts with a compression flag and a 32-bit length.
const PREFIX_BYTES: usize = 5;

/// Returns exactly one uncompressed message with its prefix, so that the handler decodes the same
/// bytes as [`check_rings`].
pub(super) async fn receive(
    body: &mut Body,
    caller: &Caller,
    quota: &Quota,
    limits: &Limits,
) -> Result<Vec<u8>, Status> {
    let too_large =
        |message: String| caller.refuse(Code::ResourceExhausted, "RequestTooLarge", &message);
    let malformed = || Status::invalid_argument("expected exactly one request message");
    let read = async {
        let mut bytes = Vec::new();
        read_up_to(body, &mut bytes, PREFIX_BYTES).await?;
        let [compressed, length @ ..] =
            *bytes.first_chunk::<PREFIX_BYTES>().ok_or_else(malformed)?;
        if compressed != 0 {
            return Err(Status::unimplemented("compression is not supported"));
        }
        let (length, limit) = (u32::from_be_bytes(length), limits.request_bytes);
        if length > limit {
            return Err(too_large(format!(
                "the request has {length} bytes; the limit is {limit}"
            )));
        }
        let _upload = quota.upload(length).map_err(too_large)?;
        let total = PREFIX_BYTES + length as usize;
        read_up_to(body, &mut bytes, total + 1).await?;
        (bytes.len() == total)
            .then_some(bytes)
            .ok_or_else(malformed)
    };
    in_time(caller, limits, read).await
}

/// Fails a request whose `read` takes too long.
pub(super) async fn in_time<T>(
    caller: &Caller,
    limits: &Limits,
    read: impl Future<Output = Result<T, Status>>,
) -> Result<T, Status> {
    let limit = limits.handshake_timeout;
    timeout(limit, read).await.map_err(|_| {
        let message = format!("the request did not arrive within {limit:?}");
        caller.refuse(Code::DeadlineExceeded, "RequestTimeout", &message)
    })?
}

/// Appends whole frames until `bytes` has `length` bytes or the body ends.
pub(super) async fn read_up_to(
    body: &mut Body,
    bytes: &mut Vec<u8>,
    length: usize,
) -> Result<(), Status> {
    while bytes.len() < length
        && let Some(frame) = body.frame().await
    {
        let frame = frame.map_err(|error| Status::from_error(error.into_inner()))?;
        if let Some(data) = frame.data_ref() {
            bytes.extend_from_slice(data);
        }
    }
    Ok(())
}

#[derive(Message)]
struct RingInField1 {
    #[prost(string, tag = "1")]
    ring: String,
}

#[derive(Message)]
struct RingInField2 {
    #[prost(string, tag = "2")]
    ring: String,
}

#[derive(Message)]
struct WatchedRings {
    #[prost(string, tag = "1")]
    ring: String,
    #[prost(message, repeated, tag = "4")]
    also: Vec<RingInField1>,
}

pub(super) fn check_rings(body: &[u8], scope: Scope, caller: &Caller) -> Result<(), Status> {
    match scope {
        Scope::RingInField1 => caller.require_ring(&decode::<RingInField1>(body)?.ring),
        Scope::RingInField2 => caller.require_ring(&decode::<RingInField2>(body)?.ring),
        Scope::WatchedRings => {
            let WatchedRings { ring, also } = decode(body)?;
            caller.require_ring(&ring)?;
            also.iter()
                .try_for_each(|other| caller.require_ring(&other.ring))
        }
        Scope::Any | Scope::Cluster | Scope::Handler | Scope::NodeRing => Ok(()),
    }
}

fn decode<T: Message + Default>(body: &[u8]) -> Result<T, Status> {
    T::decode(&body[PREFIX_BYTES..])
        .map_err(|_| Status::invalid_argument("malformed request message"))
}
