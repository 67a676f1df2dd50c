//! Carries a request's original caller across a forwarding node.

use annulus_ring::RingName;
use annulus_security::{Caller, Identity, Role};
use http::{Extensions, HeaderValue, Request};

use super::headers;

/// The caller that the forwarding node has named.
#[derive(Clone)]
struct Vouched(Caller);

/// The program that made `request`. For a forwarded request, [`Caller::of`] is the forwarding node, and this
/// is the caller that the node has named.
///
/// The name counts only if its sender has a `node` certificate for the ring. Without TLS, every caller is
/// anonymous.
#[must_use]
pub fn original_caller<T>(request: &tonic::Request<T>) -> Caller {
    original(request.extensions())
}

fn original(extensions: &Extensions) -> Caller {
    match extensions.get::<Vouched>() {
        Some(Vouched(caller)) => caller.clone(),
        None => Caller::from_extensions(extensions),
    }
}

/// Removes the header that names the original caller, and accepts it if a node of `ring` has sent it.
pub fn authenticate<B>(request: &mut Request<B>, ring: &RingName) {
    let Some(name) = request.headers_mut().remove(headers::ORIGINAL_CALLER) else {
        return;
    };
    let sender = Caller::from_extensions(request.extensions());
    let is_node = |sender: &Identity| sender.role() == Role::Node && sender.covers(ring.as_str());
    if sender.identity().is_some_and(is_node) {
        // The request must not gain the forwarding node's identity if the name is unreadable.
        let named = name.to_str().ok().and_then(|uri| uri.parse().ok());
        let caller = named.map_or_else(Caller::default, <Caller as From<Identity>>::from);
        request.extensions_mut().insert(Vouched(caller));
    }
}

/// Names the original caller of a request that this node is about to forward.
pub(super) fn vouch<B>(request: &mut Request<B>) {
    let caller = original(request.extensions());
    let uri = caller
        .identity()
        .and_then(|identity| identity.uri().parse().ok());
    let name = uri.unwrap_or(HeaderValue::from_static("anonymous"));
    request.headers_mut().insert(headers::ORIGINAL_CALLER, name);
}
