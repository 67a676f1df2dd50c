//! Translates whole requests and responses between JSON and gRPC.

use std::{collections::HashMap, fmt::Display, io::Read as _};

use annulus_proto::grpc;
use bytes::Bytes;
use flate2::read::MultiGzDecoder;
use prost_reflect::MessageDescriptor;
use tokio::sync::Semaphore;
use tonic::{Code, Status};

use super::{error::bad_field, reply::Encoded, request};
use crate::{
    api::{status::ApiError, unary::PREFIX_BYTES},
    raft,
};

/// Smaller messages are translated in place, so that a mover's calls never wait behind a large status.
const LARGE_MESSAGE_BYTES: usize = 16 << 10;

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
        let mut framed: Vec<u8> = vec![0; PREFIX_BYTES];
        request::encode(&descriptor, &json, &mut framed).map_err(|problem| bad_field(&problem))?;
        let length = u32::try_from(framed.len() - PREFIX_BYTES);
        let length = length.map_err(|error| bad_field(&error.to_string()))?;
        framed[1..PREFIX_BYTES].copy_from_slice(&length.to_be_bytes());
        Ok(framed.into())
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

/// Runs large translations one at a time, to bound their memory and their share of the processors.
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
