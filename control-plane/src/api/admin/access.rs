//! Revoking and restoring client and server identities (the names in TLS certificates).

use annulus_membership::{Command, Outcome};
use annulus_proto::v1;
use annulus_ring::RingName;
use annulus_security::{Identity, Role};

use super::{Admin, audit, cluster::tls_by_server, earlier, request_id_of, upgrade::commit};
use crate::{
    api::{
        forwarding::{Call, Place, forward, probe_others},
        security::apply_revocations,
        status::ApiError,
    },
    context::Context,
};

type Reply = Result<v1::MutationResponse, ApiError>;

pub(super) async fn revoke(admin: &Admin, call: &Call, request: v1::IdentityRequest) -> Reply {
    let context = &admin.context;
    let identity = identity(&request.identity)?;
    if identity.role() == Role::Server {
        // The check below probes the other servers, and only the leader is certain to reach a majority.
        if let Place::Leader(leader) = call.place(context).await? {
            return forward!(admin, call, leader.revoke_identity(request), Write);
        }
        check_unused(admin, identity.to_string()).await?;
    }
    let action = call.action.clone().unwrap_or_default();
    let command = Command::RevokeIdentity {
        identity: identity.to_string(),
        actor: action.actor,
        reason: action.reason,
    };
    let previous = revocation(context, call, &request, &identity.to_string()).await?;
    let mut response = submit(context, call, "revoke", &request, command).await?;
    response
        .notes
        .extend(previous.map(|previous| format!("keeps {previous}")));
    if call.caller.identity().is_none() {
        let note = "this server accepts plaintext calls, which a revocation does not restrict";
        response.notes.push(note.to_owned());
    }
    Ok(response)
}

pub(super) async fn restore(admin: &Admin, call: &Call, request: v1::IdentityRequest) -> Reply {
    let identity = identity(&request.identity)?.to_string();
    let previous = revocation(&admin.context, call, &request, &identity).await?;
    let command = Command::RestoreIdentity { identity };
    let mut response = submit(&admin.context, call, "restore", &request, command).await?;
    response
        .notes
        .extend(previous.map(|previous| format!("lifts {previous}")));
    Ok(response)
}

/// Whether the caller may list and change revocations.
fn is_admin(call: &Call) -> bool {
    call.caller
        .identity()
        .is_none_or(|identity| identity.role() == Role::Admin && identity.rings().is_empty())
}

/// The line of a recovery's review for revocations that only the nodes know.
pub(super) fn describe_lost(call: &Call, lost: &[String]) -> Option<String> {
    let which = if is_admin(call) {
        lost.join(", ")
    } else {
        format!("{}, which only an admin can list", lost.len())
    };
    (!lost.is_empty()).then(|| format!("revocations that only the nodes have saved: {which}"))
}

/// Commits revocations that only the nodes of `ring` know, and returns a note for each. A node could
/// have forged them, so this takes an admin, and the checks of [`revoke`] apply.
pub(super) async fn revoke_again(
    admin: &Admin,
    call: &Call,
    ring: &RingName,
    lost: Vec<String>,
) -> Result<Vec<String>, ApiError> {
    if !lost.is_empty() && !is_admin(call) {
        return Err(ApiError::RevocationsLost { ring: ring.clone() });
    }
    let mut notes = Vec::new();
    for name in lost {
        if identity(&name)?.role() == Role::Server {
            check_unused(admin, name.clone()).await?;
        }
        notes.push(format!("{name} stays revoked"));
        let command = Command::RevokeIdentity {
            identity: name,
            actor: call.action.clone().unwrap_or_default().actor,
            reason: format!("recovered from the nodes of ring {ring}"),
        };
        commit(&admin.context, call, "revoke", command).await?;
    }
    Ok(notes)
}

/// Describes the revocation of `identity` that is in force before this request.
async fn revocation(
    context: &Context,
    call: &Call,
    request: &v1::IdentityRequest,
    identity: &str,
) -> Result<Option<String>, ApiError> {
    let request_id = request_id_of(&request.request_id)?;
    let found = earlier::read(context, call, |history| {
        history
            .revocation(identity)
            .filter(|_| !history.has_answered(request_id))
    });
    Ok(found.await)
}

pub(super) async fn list(
    admin: &Admin,
    call: &Call,
    request: v1::ListRevokedRequest,
) -> Result<v1::ListRevokedResponse, ApiError> {
    let freshness = Some(admin.freshness(call, request.mode).await?);
    let shared = admin.context.node.shared();
    let revoked = shared
        .read(|state, _| state.revocations.identities.clone())
        .into_iter()
        .map(|(identity, revocation)| v1::RevokedIdentity {
            identity,
            time_ms: revocation.wall_ms,
            actor: revocation.actor,
            reason: revocation.reason,
        })
        .collect();
    Ok(v1::ListRevokedResponse { freshness, revoked })
}

fn identity(text: &str) -> Result<Identity, ApiError> {
    let identity = text
        .parse::<Identity>()
        .map_err(|error| ApiError::field("identity", error.to_string()))?;
    if !identity.rings().is_empty() {
        let reason = format!("a revocation applies to all rings; use {identity}");
        return Err(ApiError::field("identity", reason));
    }
    Ok(identity)
}

/// Fails if a server may be using `identity`. Revoking a running server could cost the quorum that is
/// needed to undo the revocation.
async fn check_unused(admin: &Admin, identity: String) -> Result<(), ApiError> {
    let probes = probe_others(&admin.context).await;
    let servers = tls_by_server(admin, &probes);
    if let Some((&server, _)) = servers.iter().find(|(_, tls)| tls.identity == identity) {
        return Err(ApiError::IdentityInUse { identity, server });
    }
    let standing = admin.context.node.standing();
    for (&id, member) in &standing.servers {
        let responder = probes
            .get(&id)
            .and_then(|probe| probe.as_ref().ok())
            .filter(|status| !status.servers.is_empty())
            .and_then(|status| Some(status.freshness?.server_id));
        if id != standing.server_id && responder != Some(id) {
            return Err(ApiError::BadPeer {
                id,
                endpoint: member.endpoint.clone(),
                reason: format!(
                    "did not report its identity and may be using {identity}; retry when it \
                     responds, or first run `annulus cluster remove {id}`"
                ),
                silent: true,
            });
        }
    }
    Ok(())
}

async fn submit(
    context: &Context,
    call: &Call,
    kind: &'static str,
    request: &v1::IdentityRequest,
    command: Command,
) -> Reply {
    let request_id = request_id_of(&request.request_id)?;
    let notes = match audit::submit(context, call, kind, request_id, command).await? {
        Outcome::Applied(applied) => applied.notes,
        Outcome::Rejected(rejection) => return Err(rejection.into()),
    };
    // Enforce the change on this server before responding. The change is already committed, so a failed
    // read only delays enforcement.
    let _ = context.node.linearize(call.leader_timeout()).await;
    apply_revocations(context);
    Ok(v1::MutationResponse {
        notes,
        ..v1::MutationResponse::default()
    })
}
