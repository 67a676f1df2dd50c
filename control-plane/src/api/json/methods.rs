//! The methods that take JSON, and the translation of their messages, both from the protobuf descriptors.

use std::{collections::HashMap, fmt::Display, io::Read as _, sync::LazyLock};

use annulus_proto::{grpc, v1};
use bytes::Bytes;
use flate2::read::MultiGzDecoder;
use prost::Message as _;
use prost_reflect::{DescriptorPool, MessageDescriptor, MethodDescriptor};
use tokio::sync::Semaphore;
use tonic::{Code, Status};

use super::{error::bad_field, parse::parse, reply::Encoded};
use crate::{api::status::ApiError, raft};

const SERVICES: [&str; 3] = [
    v1::admin_server::SERVICE_NAME,
    v1::lookup_server::SERVICE_NAME,
    v1::mover_server::SERVICE_NAME,
];
/// A gRPC message starts with a compression flag and a 32-bit length.
const PREFIX_BYTES: usize = 5;
/// Smaller messages are translated in place, so that a mover's calls never wait behind a large status.
const LARGE_MESSAGE_BYTES: usize = 16 << 10;

static BY_PATH: LazyLock<HashMap<String, MethodDescriptor>> = LazyLock::new(|| {
    let pool = DescriptorPool::decode(grpc::DESCRIPTORS).expect("valid descriptors");
    let mut by_path = HashMap::new();
    for service in pool
        .services()
        .filter(|service| SERVICES.contains(&service.full_name()))
    {
        let unary = service
            .methods()
            .filter(|method| !method.is_client_streaming() && !method.is_server_streaming());
        by_path.extend(unary.map(|method| {
            (
                format!("/{}/{}", service.full_name(), method.name()),
                method,
            )
        }));
    }
    by_path
});

/// The method at a path such as `/annulus.v1.Admin/JoinNode`.
pub(super) fn find(path: &str) -> Option<MethodDescriptor> {
    BY_PATH.get(path).cloned()
}

/// Translates a request to a gRPC message with its prefix. A body with a `gzip_limit` is compressed, and may expand to
/// that many bytes.
pub(super) async fn from_json(
    descriptor: MessageDescriptor,
    body: Vec<u8>,
    gzip_limit: Option<u32>,
) -> Result<Bytes, Status> {
    let bytes = gzip_limit.map_or(body.len(), |limit| limit as usize);
    translate(bytes, move || {
        let json = match gzip_limit {
            Some(limit) => decompress(&body, limit)?,
            None => body,
        };
        let message = parse(&descriptor, &json)
            .map_err(|problem| bad_field(&problem))?
            .encode_to_vec();
        let length = u32::try_from(message.len()).map_err(|error| bad_field(&error.to_string()))?;
        Ok([&[0][..], &length.to_be_bytes(), &message].concat().into())
    })
    .await
}

fn decompress(body: &[u8], limit: u32) -> Result<Vec<u8>, Status> {
    let mut json: Vec<u8> = Vec::new();
    MultiGzDecoder::new(body)
        .take(u64::from(limit) + 1)
        .read_to_end(&mut json)
        .map_err(|error| bad_field(&format!("the request is not valid gzip: {error}")))?;
    if json.len() > limit as usize {
        let message = format!("the decompressed request exceeds the limit of {limit} bytes");
        return Err(grpc::error(
            Code::ResourceExhausted,
            "RequestTooLarge",
            &message,
            HashMap::new(),
        ));
    }
    Ok(json)
}

/// Translates a gRPC response with its prefix.
pub(super) async fn to_json(
    descriptor: MessageDescriptor,
    framed: Bytes,
) -> Result<Vec<u8>, Status> {
    translate(framed.len(), move || {
        let bytes = framed.get(PREFIX_BYTES..).unwrap_or_default();
        serde_json::to_vec(&Encoded { descriptor, bytes }).map_err(untranslatable)
    })
    .await
}

fn untranslatable(error: impl Display) -> Status {
    Status::internal(format!(
        "cannot write the response as JSON: {error}; report this as a bug"
    ))
}

/// Runs large translations one at a time, because a dynamic message takes many times the memory of its encoding.
async fn translate<T: Send + 'static>(
    bytes: usize,
    work: impl FnOnce() -> Result<T, Status> + Send + 'static,
) -> Result<T, Status> {
    static LIMIT: Semaphore = Semaphore::const_new(1);
    if bytes < LARGE_MESSAGE_BYTES {
        return work();
    }
    let done = raft::run_limited(&LIMIT, work).await;
    done.map_err(|error| ApiError::Stopping(error.to_string()))?
}
