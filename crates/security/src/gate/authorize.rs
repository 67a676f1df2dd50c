//! Decides whether a call reaches its handler.

use std::sync::Arc;

use axum::{body::Body, extract::Request, middleware::Next, response::Response};
use http::HeaderValue;
use http_body_util::BodyExt as _;
use tokio::sync::OwnedSemaphorePermit;
use tonic::{Code, Status};

use super::{Shared, Upload, accept::ConnectInfo, connections::Authentication, request};
use crate::{
    CALLER_HEADER, Caller, Identity, Mode, Role,
    caller::{ANONYMOUS, printable},
    policy::{self, Policy, Scope},
};

/// What a node's own services change about the policy.
pub(super) struct Services {
    /// The ring's clients and nodes may call these.
    pub data: Vec<String>,
    /// Its clients may not call these, whatever the policy says.
    pub closed_to_clients: Vec<String>,
}

pub(super) async fn serve(
    gate: Arc<Shared>,
    services: Arc<Services>,
    mut request: Request,
    next: Next,
) -> Response {
    match admit(&gate, &services, &mut request).await {
        Err(status) => status.into_http(),
        Ok(None) => next.run(request).await,
        // The stream stays counted until its response body is dropped.
        Ok(Some(permit)) => next.run(request).await.map(|body| {
            Body::new(body.map_err(move |error| {
                let _held = &permit;
                error
            }))
        }),
    }
}

async fn admit(
    gate: &Arc<Shared>,
    services: &Services,
    request: &mut Request,
) -> Result<Option<OwnedSemaphorePermit>, Status> {
    let caller = authenticate(gate, request)?;
    request.extensions_mut().insert(caller.clone());
    let Some(identity) = caller.identity() else {
        return Ok(None);
    };
    let policy = authorize(gate, services, &caller, identity, request.uri().path())?;
    let quota = gate.quotas.of(Some(identity));
    if let Some(upload) = request.extensions().get::<Upload>() {
        upload.charge_to(caller.clone(), quota.clone());
    }
    let Some(quota) = quota else {
        // A server has neither quotas nor ring limits.
        return Ok(None);
    };
    let permit = quota
        .stream()
        .map_err(|message| caller.refuse(Code::ResourceExhausted, "TooManyStreams", &message))?;
    if policy.mutation && !quota.allows_mutation() {
        let rate = gate.limits.mutations_per_second;
        let message =
            format!("{caller} has reached its limit of {rate} changes per second; retry later");
        return Err(caller.refuse(Code::ResourceExhausted, "RateLimited", &message));
    }
    if policy.buffered {
        let body = request::receive(request.body_mut(), &caller, &quota, &gate.limits).await?;
        if !identity.rings().is_empty() {
            request::check_rings(&body, policy.scope, &caller)?;
        }
        *request.body_mut() = body.into();
    }
    Ok(Some(permit))
}

fn authenticate(gate: &Arc<Shared>, request: &mut Request) -> Result<Caller, Status> {
    let session = request
        .extensions_mut()
        .remove::<ConnectInfo>()
        .and_then(|info| info.session);
    let remote = session.as_ref().map(|session| session.remote);
    let (shared, path) = (gate.clone(), request.uri().path().to_owned());
    let mut caller = Caller {
        identity: session
            .as_ref()
            .and_then(|session| Some(session.peer()?.identity.clone())),
        reporter: Some(Arc::new(move |caller, reason, cause| {
            shared.report.denied(remote, &path, caller, reason, cause);
        })),
    };
    check_standing(
        gate,
        &caller,
        session
            .as_ref()
            .and_then(|session| session.authentication.get()),
    )?;
    if let Some(session) = &session {
        gate.connections
            .establish(session, gate)
            .map_err(|message| {
                caller.refuse(Code::ResourceExhausted, "TooManyConnections", &message)
            })?;
    }
    // A plaintext caller stays anonymous, so that it cannot put a name in the audit trail.
    if let Some(header) = request.headers_mut().remove(CALLER_HEADER)
        && caller.identity.is_some()
    {
        caller.identity = forwarded(&caller, &header)?.map(Arc::new);
        check_standing(gate, &caller, None)?;
    }
    Ok(caller)
}

/// Refuses callers that may make no call at all: revoked ones, those whose certificate has no identity, and
/// plaintext ones when TLS is required.
fn check_standing(
    gate: &Shared,
    caller: &Caller,
    authentication: Option<&Authentication>,
) -> Result<(), Status> {
    if let Some(Authentication::NoIdentity(problem)) = authentication {
        return Err(caller.refuse(Code::Unauthenticated, "NoIdentity", problem));
    }
    match caller.identity() {
        Some(identity) => gate
            .tls
            .check_revocation(identity)
            .map_err(|message| caller.refuse(Code::PermissionDenied, "IdentityRevoked", &message)),
        None if gate.tls.mode() == Mode::Require => Err(caller.refuse(
            Code::Unauthenticated,
            "TlsRequired",
            "plaintext request to a TLS port; connect with TLS and a client certificate",
        )),
        None => Ok(()),
    }
}

fn forwarded(sender: &Caller, header: &HeaderValue) -> Result<Option<Identity>, Status> {
    if sender.identity().map(Identity::role) != Some(Role::Server) {
        return Err(sender.deny(&format!(
            "{sender} may not send {CALLER_HEADER}: only a server may forward a call"
        )));
    }
    match header.to_str().unwrap_or_default() {
        ANONYMOUS => Ok(None),
        uri => uri
            .parse()
            .map(Some)
            .map_err(|error| sender.deny(&format!("{CALLER_HEADER}: {error}"))),
    }
}

/// Applies the parts of the policy that do not depend on the request message.
fn authorize(
    gate: &Shared,
    services: &Services,
    caller: &Caller,
    identity: &Identity,
    path: &str,
) -> Result<Policy, Status> {
    let (service, method) = policy::split(path).unwrap_or(("", path));
    let deny = |why: &str| {
        caller.deny(&format!(
            "{caller} may not call {}: {why}",
            printable(method)
        ))
    };
    let policy = policy::lookup(path)
        .or_else(|| {
            services
                .data
                .iter()
                .any(|name| name == service)
                .then_some(policy::DATA)
        })
        .ok_or_else(|| deny("this version has no access rule for it"))?;
    let is_closed = services
        .closed_to_clients
        .iter()
        .any(|name| name == service);
    if is_closed && identity.role() == Role::Client {
        return Err(deny(
            "a client may call only this node's own services. Exports need role backup, and imports need role operator",
        ));
    }
    if !policy.allows(identity.role()) {
        return Err(deny(&format!("it needs role {}", Role::list(policy.roles))));
    }
    match (policy.scope, &gate.ring) {
        (Scope::NodeRing, Some(ring)) => caller.require_ring(ring)?,
        (Scope::Cluster | Scope::NodeRing, _) if !identity.rings().is_empty() => {
            return Err(deny("it needs a certificate without a ring limit"));
        }
        _ => {}
    }
    Ok(policy)
}
