//! Refuses a request with a list that is too long, before it is decoded. An element of two bytes can take a hundred
//! once it is decoded.

use std::collections::BTreeMap;

use annulus_membership::{MAX_MEMBERS, MAX_PLAN_CHANGES, SLOT_BITS};
use annulus_proto::MAX_MESSAGE_BYTES;
use annulus_publish::MAX_LOOKUP_KEYS;
use axum::{body::Body, extract::Request, middleware::map_request};
use bytes::Bytes;
use futures::stream;
use http_body_util::{BodyExt as _, Limited};
use prost::encoding::{DecodeContext, WireType, decode_key, skip_field};
use prost_reflect::{FieldDescriptor, Kind, MessageDescriptor};
use tonic::{Status, service::Routes};

use super::{
    status::ApiError,
    unary::{self, PREFIX_BYTES},
};

/// A smaller request costs little to decode, and its handler has the more specific refusals.
const MIN_CHECKED_BYTES: usize = 64 << 10;

/// The most elements that a request's list can have.
pub(super) fn limit(field: &FieldDescriptor) -> usize {
    match field.name() {
        "changes" => MAX_PLAN_CHANGES,
        "keys" | "binary_keys" => MAX_LOOKUP_KEYS,
        "slots" | "bytes" | "lost" | "empty" | "rows" | "entries" => 1 << SLOT_BITS.end(),
        _ => MAX_MEMBERS,
    }
}

pub(super) fn refusal(count: usize, limit: usize) -> String {
    format!("found {count}, expected at most {limit}")
}

/// Checks the unary requests to `routes`.
pub(crate) fn checked(routes: Routes) -> Routes {
    let check = map_request(async |request: Request| {
        let Some(method) = unary::find(request.uri().path()) else {
            return request;
        };
        request.map(|body| Body::from_stream(stream::once(read(method.input(), body))))
    });
    routes.into_axum_router().layer(check).into()
}

async fn read(descriptor: MessageDescriptor, body: Body) -> Result<Bytes, Status> {
    let body = Limited::new(body, PREFIX_BYTES + MAX_MESSAGE_BYTES);
    let framed = body.collect().await.map_err(Status::from_error)?.to_bytes();
    if framed.len() >= MIN_CHECKED_BYTES
        && let Some((field, count)) = find_long(&descriptor, &framed[PREFIX_BYTES..])
    {
        let refusal = format!("{}: {}", field.name(), refusal(count, limit(&field)));
        return Err(ApiError::field("request", refusal).into());
    }
    Ok(framed)
}

/// Returns a list that is too long, with its length. Malformed bytes are left to the decoder. Packed numbers take at
/// most eight times their encoding, and are not counted.
fn find_long(message: &MessageDescriptor, mut unread: &[u8]) -> Option<(FieldDescriptor, usize)> {
    let mut counts: BTreeMap<u32, usize> = BTreeMap::new();
    while let Ok((number, wire_type)) = decode_key(&mut unread) {
        let value = unread;
        if skip_field(wire_type, number, &mut unread, DecodeContext::default()).is_err() {
            break;
        }
        let Some(field) = message.get_field(number) else {
            continue;
        };
        if field.is_list() {
            *counts.entry(number).or_default() += 1;
        }
        if let (Kind::Message(nested), WireType::LengthDelimited) = (field.kind(), wire_type) {
            let mut bytes = &value[..value.len() - unread.len()];
            prost::decode_length_delimiter(&mut bytes).ok()?;
            if let Some(long) = find_long(&nested, bytes) {
                return Some(long);
            }
        }
    }
    let mut lists = counts
        .into_iter()
        .filter_map(|(number, count)| Some((message.get_field(number)?, count)));
    lists.find(|(field, count)| *count > limit(field))
}
