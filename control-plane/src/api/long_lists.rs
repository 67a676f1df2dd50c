//! Refuses a request with a list that is too long, before it is decoded. An element of two bytes can take a hundred
//! once it is decoded.

use std::collections::BTreeMap;

use annulus_membership::{MAX_MEMBERS, MAX_PLAN_CHANGES, SLOT_BITS};
use annulus_proto::MAX_MESSAGE_BYTES;
use annulus_publish::MAX_LOOKUP_KEYS;
use annulus_ring::slots::MAX_RF;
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
        "replicas" => MAX_RF.into(),
        "nodes" if field.parent_message().name() == "Row" => MAX_RF.into(),
        "changes" => MAX_PLAN_CHANGES,
        "keys" | "binary_keys" => MAX_LOOKUP_KEYS,
        "slots" | "bytes" | "lost" | "empty" | "rows" | "entries" => 1 << SLOT_BITS.end(),
        _ => MAX_MEMBERS,
    }
}

/// The most elements that all lists of one field can have together.
fn total_limit(field: &FieldDescriptor) -> usize {
    match field.kind() {
        // A plan's changes each have their own spans, which take little memory.
        Kind::Message(message) if message.name() != "SlotSpan" => limit(field),
        _ => usize::from(MAX_RF) << SLOT_BITS.end(),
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
    if framed.len() >= MIN_CHECKED_BYTES {
        check(&descriptor, &framed[PREFIX_BYTES..], &mut Totals::new())
            .map_err(|refusal| ApiError::field("request", refusal))?;
    }
    Ok(framed)
}

/// The elements so far, by the full name of their field.
type Totals = BTreeMap<String, usize>;

/// Malformed bytes are left to the decoder. A run of packed numbers counts as one element, because it takes at most
/// eight times its encoding.
fn check(
    message: &MessageDescriptor,
    mut unread: &[u8],
    totals: &mut Totals,
) -> Result<(), String> {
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
        let mut bytes = &value[..value.len() - unread.len()];
        if let (Kind::Message(nested), WireType::LengthDelimited) = (field.kind(), wire_type)
            && prost::decode_length_delimiter(&mut bytes).is_ok()
        {
            check(&nested, bytes, totals)?;
        }
    }
    for (number, count) in counts {
        let field = message.get_field(number).expect("it was found above");
        let total = totals.entry(field.full_name().to_owned()).or_default();
        *total += count;
        for (found, limit) in [(count, limit(&field)), (*total, total_limit(&field))] {
            if found > limit {
                return Err(format!("{}: {}", field.name(), refusal(found, limit)));
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use annulus_proto::v1;
    use prost::Message as _;

    use super::*;

    #[test]
    fn many_short_lists_count_together() {
        let input = unary::find("/annulus.v1.Admin/AdoptRing").unwrap().input();
        let survey = v1::MemberSurvey {
            entries: vec![Default::default(); 1 << 13],
            ..Default::default()
        };
        let check = |members| {
            let request = v1::AdoptRingRequest {
                surveys: vec![survey.clone(); members],
                ..Default::default()
            };
            check(&input, &request.encode_to_vec(), &mut Totals::new())
        };
        assert_eq!(check(2), Ok(()));
        let refusal = "entries: found 270336, expected at most 262144";
        assert_eq!(check(33).unwrap_err(), refusal);
    }
}
