//! A node's side of the routing headers, which the layer, the agent and `annulus-shard` share. It has no
//! stable API.

use std::collections::HashMap;

use annulus_proto::{convert::grpc_timeout, grpc};
use annulus_ring::{ClusterId, Endpoint, Epoch, Generation, NodeId, RingName, admission::Reason};
use annulus_security::MISDIRECTED_HEADER;
use base64::{
    Engine as _, alphabet,
    engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig},
};
use http::{HeaderMap, HeaderValue, Request, Response};
use tokio::time::Instant;
use tonic::{Code, Status, body::Body, metadata::MetadataMap};

use super::{MAX_HOPS, TIMEOUT, caller, headers, set_timeout};
pub use super::{
    caller::authenticate,
    calls::{AtMostOnce, Call, Calls, Origin},
    pool::Pool,
    slots::{Numbering, covering},
};
use crate::{Addressee, CallError, Deadline};

/// The error reason of a request that reached the wrong party and did not run.
pub const MISDIRECTED: &str = "Misdirected";

/// gRPC lets a sender pad binary metadata or not.
const BINARY_METADATA: GeneralPurpose = GeneralPurpose::new(
    &alphabet::STANDARD,
    GeneralPurposeConfig::new().with_decode_padding_mode(DecodePaddingMode::Indifferent),
);

/// The request's routing key, if it has one.
///
/// # Errors
/// `INVALID_ARGUMENT` if the header is malformed.
pub fn key(request: &HeaderMap) -> Result<Option<Vec<u8>>, Status> {
    let decode = |value| BINARY_METADATA.decode(value);
    let key = request.get(headers::KEY).map(decode).transpose();
    key.map_err(|_| malformed(headers::KEY))
}

/// The number in the header `name`, if the request has it.
///
/// # Errors
/// `INVALID_ARGUMENT` if the header is malformed.
pub fn number(request: &HeaderMap, name: &'static str) -> Result<Option<u64>, Status> {
    let parse = |value: &HeaderValue| {
        let number = value.to_str().ok().and_then(|text| text.parse().ok());
        number.ok_or_else(|| malformed(name))
    };
    request.get(name).map(parse).transpose()
}

/// The error for a routing header that is missing or malformed.
#[must_use]
pub fn malformed(name: &str) -> Status {
    Status::invalid_argument(format!(
        "the header {name} is missing or malformed: call this service through \
         annulus_client::grpc::RingChannel"
    ))
}

/// The deadline of a request that arrives now, if its caller has set one.
#[must_use]
pub fn deadline(request: &HeaderMap) -> Option<Deadline> {
    timeout(request, TIMEOUT)
}

/// When the caller of a request that arrives now stops waiting for its response to begin, if it has said so.
#[must_use]
pub(crate) fn answer_by(request: &HeaderMap) -> Option<Deadline> {
    deadline(request).or_else(|| timeout(request, headers::WAIT))
}

/// When the timeout in the header `name` expires, counted from now.
pub(super) fn timeout(request: &HeaderMap, name: &'static str) -> Option<Deadline> {
    let timeout = request.get(name)?.to_str().ok()?;
    grpc_timeout(timeout).map(Deadline::from)
}

/// A rejection that the routers follow. It tells the caller that the request was not applied.
#[must_use]
pub fn refusal(reason: Reason, epoch: Epoch, owner: Option<&NodeId>, message: &str) -> Status {
    let mut refusal = HeaderMap::new();
    refusal.insert(headers::REFUSED, HeaderValue::from_static(reason.as_str()));
    refusal.insert(headers::EPOCH, HeaderValue::from(epoch.0));
    if let Some(owner) = owner.and_then(|owner| owner.as_str().parse().ok()) {
        refusal.insert(headers::OWNER, owner);
    }
    let info = HashMap::from([("epoch".to_owned(), epoch.0.to_string())]);
    let mut status = grpc::error(Code::Unavailable, reason.as_str(), message, info);
    *status.metadata_mut() = MetadataMap::from_headers(refusal);
    status
}

/// The rejection of a request that names another cluster or ring.
#[must_use]
pub fn other_ring(
    request: &HeaderMap,
    cluster: Option<ClusterId>,
    ring: &RingName,
) -> Option<Status> {
    if let (Some(asked), Some(own)) = (request.get(headers::CLUSTER), cluster) {
        let id = asked.to_str().ok();
        if id.and_then(|id| u128::from_str_radix(id, 16).ok()) != Some(own.0) {
            return Some(misdirected(&format!(
                "this node belongs to cluster {own}, but the request is for {asked:?}"
            )));
        }
    }
    let asked = request.get(headers::RING)?;
    (asked != ring.as_str()).then(|| {
        misdirected(&format!(
            "this node serves ring {ring}, but the request is for {asked:?}"
        ))
    })
}

/// The rejection of a request that names another node.
#[must_use]
pub fn other_node(request: &HeaderMap, node: &NodeId) -> Option<Status> {
    let asked = request.get(headers::NODE)?;
    (asked != node.as_str()).then(|| {
        misdirected(&format!(
            "this node is {node}, but the request is for {asked:?}"
        ))
    })
}

fn misdirected(message: &str) -> Status {
    let message = format!("{message}; check DNS and the advertised addresses");
    let mut status = grpc::error(Code::Unavailable, MISDIRECTED, &message, HashMap::new());
    let reason = tonic::metadata::MetadataValue::from_static(Reason::Unavailable.as_str());
    status.metadata_mut().insert(headers::REFUSED, reason);
    status
}

/// Tells the caller whether its connection has reached the wrong party.
pub fn mark_misdirected(response: &mut Response<Body>, is_misdirected: bool) {
    let value = HeaderValue::from_static(if is_misdirected { "true" } else { "false" });
    response.headers_mut().insert(MISDIRECTED_HEADER, value);
}

/// Whether a node may still forward this request. Without a limit, two nodes that each consider the other
/// the owner would loop forever.
#[must_use]
pub fn may_forward(request: &HeaderMap) -> bool {
    number(request, headers::HOPS).is_ok_and(|hops| hops.unwrap_or(1) < u64::from(MAX_HOPS))
}

/// Where a node forwards a request.
#[derive(Debug)]
pub struct Hop<'a> {
    /// The owner.
    pub addressee: Addressee<'a>,
    /// Its address.
    pub endpoint: &'a Endpoint,
    /// The generation and epoch at which it is the owner.
    pub as_of: (Generation, Epoch),
    /// The caller's deadline.
    pub deadline: Option<Deadline>,
}

impl Hop<'_> {
    /// Sends `request` to the owner, and returns its response. Neither body is buffered.
    ///
    /// # Errors
    /// [`CallError::Unavailable`] if the request was certainly not sent, else [`CallError::Unknown`].
    pub async fn send(
        self,
        pool: &Pool,
        mut request: Request<Body>,
    ) -> Result<Response<Body>, CallError> {
        caller::vouch(&mut request);
        let (generation, epoch) = self.as_of;
        let stamp = request.headers_mut();
        stamp.insert(headers::GENERATION, generation.0.into());
        stamp.insert(headers::EPOCH, epoch.0.into());
        stamp.insert(headers::HOPS, u16::from(MAX_HOPS).into());
        if let Some(deadline) = self.deadline {
            if deadline.at() <= Instant::now() {
                return Err(CallError::Unavailable("the deadline has passed".into()));
            }
            // The channel enforces this header too.
            set_timeout(stamp, TIMEOUT, deadline.left());
        }
        let mut response = pool.send(self.endpoint, self.addressee, request).await?;
        // Show the caller that its epoch is outdated. A rejection keeps the owner's epoch.
        let shown = response.headers_mut().entry(headers::EPOCH);
        shown.or_insert(epoch.0.into());
        Ok(response)
    }
}
