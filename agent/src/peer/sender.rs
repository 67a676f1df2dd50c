//! Ties the node name in a request's stamp to the caller's certificate.

use annulus_proto::v1;
use annulus_ring::NodeId;
use annulus_security::{Caller, Mode, Tls};
use http::HeaderValue;
use tonic::{Request, Status};

use crate::context::Shared;

/// The caller of a forwarded read, as authenticated by the forwarding node: a node ID, or empty
/// for a plaintext caller.
const FORWARDED_FROM: &str = "annulus-forwarded-from";

/// Names the caller in a request that this node forwards, replacing any name that it gave itself.
pub(super) fn record<B>(request: &mut http::Request<B>) {
    let caller = Caller::from_extensions(request.extensions());
    let name = caller.identity().map_or("", |identity| identity.name());
    let name = HeaderValue::from_str(name).expect("identities are ASCII");
    request.headers_mut().insert(FORWARDED_FROM, name);
}

/// Checks that the stamped node sent `request`, directly or through a member of the ring.
/// Admission rejects a missing stamp later.
pub(super) fn check<T>(
    shared: &Shared,
    request: &Request<T>,
    stamp: Option<&v1::PeerStamp>,
) -> Result<(), Status> {
    let caller = Caller::of(request);
    let (Some(identity), Some(stamp)) = (caller.identity(), stamp) else {
        return Ok(());
    };
    let ring = shared.config.ring.as_str();
    let Some(origin) = request.metadata().get(FORWARDED_FROM) else {
        return caller.require_node(ring, &stamp.node_id);
    };
    let view = shared.guard.view();
    if !NodeId::new(identity.name()).is_ok_and(|node| view.endpoint(&node).is_some()) {
        return Err(caller.deny(&format!(
            "{caller} may not forward a read: it is not a member of ring {ring}"
        )));
    }
    let accepts_plaintext = shared.config.dial.credentials().map(Tls::mode) != Some(Mode::Require);
    if origin == stamp.node_id.as_str() || (origin.is_empty() && accepts_plaintext) {
        return Ok(());
    }
    Err(caller.deny(&format!(
        "{caller} forwarded a read whose sender has no certificate for the stamped node"
    )))
}
