//! Changes to the set of servers. Followers forward them to the leader.

use annulus_membership::{Command, audit::Verdict};
use annulus_proto::{convert, v1};

use super::{Admin, audit, earlier};
use crate::{
    api::{
        forwarding::{Call, Place, forward},
        status::ApiError,
    },
    hints,
    raft::{ServerChange, ServerChangeError, Unfinished},
};

type Reply = Result<v1::ServerChangeResponse, ApiError>;

macro_rules! on_leader {
    ($admin:ident, $call:ident, $rpc:ident($request:ident), $change:ident) => {
        match $call.place(&$admin.context).await? {
            Place::Here => advance($admin, $call, $change).await,
            Place::Leader(leader) => forward!($admin, $call, leader.$rpc($request), ServerChange),
        }
    };
}

pub(super) async fn add(admin: &Admin, call: &Call, request: v1::AddServerRequest) -> Reply {
    let change = ServerChange::Add {
        id: server_id("id", request.id)?,
        endpoint: endpoint(&request.endpoint)?,
        replaces: None,
    };
    on_leader!(admin, call, add_server(request), change)
}

pub(super) async fn remove(admin: &Admin, call: &Call, request: v1::RemoveServerRequest) -> Reply {
    let change = ServerChange::Remove {
        id: server_id("id", request.id)?,
    };
    on_leader!(admin, call, remove_server(request), change)
}

pub(super) async fn replace(
    admin: &Admin,
    call: &Call,
    request: v1::ReplaceServerRequest,
) -> Reply {
    let change = ServerChange::Add {
        id: server_id("id", request.id)?,
        endpoint: endpoint(&request.endpoint)?,
        replaces: Some(server_id("old_id", request.old_id)?),
    };
    if request.id == request.old_id {
        let reason = "the replacement needs a new ID, because IDs are never reused";
        return Err(ApiError::field("id", reason));
    }
    on_leader!(admin, call, replace_server(request), change)
}

pub(super) async fn set_address(
    admin: &Admin,
    call: &Call,
    request: v1::SetServerAddressRequest,
) -> Reply {
    let change = ServerChange::SetAddress {
        id: server_id("id", request.id)?,
        endpoint: endpoint(&request.endpoint)?,
    };
    on_leader!(admin, call, set_server_address(request), change)
}

pub(super) async fn transfer_leadership(
    admin: &Admin,
    call: &Call,
    request: v1::TransferLeadershipRequest,
) -> Reply {
    let change = ServerChange::TransferLeadership {
        id: server_id("id", request.id)?,
    };
    on_leader!(admin, call, transfer_leadership(request), change)
}

async fn advance(admin: &Admin, call: &Call, change: ServerChange) -> Reply {
    let node = &admin.context.node;
    // Adding a server needs the same feature level as removing one, so that it can be undone.
    if let ServerChange::Add { id, .. } | ServerChange::Remove { id } = change {
        node.shared()
            .read(|state, _| state.check_level(&Command::RetireServer { id }))?;
    }
    if let ServerChange::Add {
        id,
        endpoint,
        replaces: Some(old),
    } = &change
        && let Some(problem) = other_replacement(admin, call, *old, *id).await
    {
        let (id, endpoint) = (*id, endpoint.clone());
        return Err(ServerChangeError::NotReady {
            id,
            endpoint,
            problem,
        }
        .into());
    }
    let previous = earlier::read(&admin.context, call, |history| {
        history.recent_server_change()
    })
    .await;
    tracing::info!(?change, "received server change");
    audit::start(&admin.context, call).await?;
    let changed = tokio::time::timeout(call.work_timeout(), node.change_servers(change)).await;
    let waiting_for = match changed {
        Ok(Ok(())) => {
            audit::record(&admin.context, call, Verdict::DONE).await;
            None
        }
        Ok(Err(Unfinished::Waiting(what))) => Some(what),
        Ok(Err(Unfinished::Refused(error))) => return Err(error.into()),
        Ok(Err(Unfinished::Interrupted(reason))) => return Err(ApiError::Unknown(reason)),
        Err(_) => {
            return Err(ApiError::Unknown(
                "the server change did not finish in time".to_owned(),
            ));
        }
    };
    let standing = node.standing();
    let (voters, learners) = standing
        .servers
        .keys()
        .copied()
        .partition(|id| standing.servers[id].voter);
    Ok(v1::ServerChangeResponse {
        done: waiting_for.is_none(),
        waiting_for: waiting_for.unwrap_or_default(),
        voters,
        learners,
        leader_id: standing.leader.map_or(0, |leader| leader.id),
        notes: previous
            .map(|previous| format!("follows {previous}"))
            .into_iter()
            .collect(),
    })
}

/// Says why `new` cannot replace `old`, if another server has replaced it or is catching up to do so. A
/// second replacement would only add a voter.
async fn other_replacement(admin: &Admin, call: &Call, old: u64, new: u64) -> Option<String> {
    let servers = admin.context.node.standing().servers;
    if servers.get(&new).is_some_and(|server| server.voter) {
        return None;
    }
    let is_gone = !servers.contains_key(&old);
    earlier::read(&admin.context, call, |history| {
        let (other, request) = servers
            .iter()
            .filter(|(id, server)| **id != new && server.voter == is_gone)
            .find_map(|(id, _)| Some((id, history.server_replacement(old, *id)?)))?;
        let state = if is_gone {
            "has already replaced it".to_owned()
        } else {
            format!("is replacing it; if that server is lost, run `annulus cluster remove {other}` first")
        };
        Some(format!(
            "cannot replace server {old}: server {other} {state}{}{request}",
            hints::EARLIER
        ))
    })
    .await
}

pub(super) fn server_id(field: &'static str, id: u64) -> Result<u64, ApiError> {
    if id == 0 {
        return Err(ApiError::field(field, "found 0, but server IDs start at 1"));
    }
    Ok(id)
}

fn endpoint(text: &str) -> Result<String, ApiError> {
    let endpoint = convert::endpoint("endpoint", text)?;
    let address = text.parse::<std::net::SocketAddr>();
    if address.is_ok_and(|address| address.ip().is_unspecified()) {
        return Err(ApiError::field(
            "endpoint",
            format!("other hosts cannot connect to {text}; use the server's advertised address"),
        ));
    }
    Ok(endpoint.to_string())
}
