//! Cluster initialization and status.

use std::{collections::BTreeMap, time::Duration};

use annulus_membership::audit::Verdict;
use annulus_proto::{convert, v1};
use annulus_ring::FeatureLevel;

use super::{Admin, audit, ring::show_rings, servers::server_id};
use crate::{
    api::{
        forwarding::{Call, Place, Probes, forward, probe, probe_others, troubles},
        security, show,
        status::ApiError,
    },
    raft::{InitError, Standing},
};

pub(super) async fn init(
    admin: &Admin,
    call: &Call,
    request: v1::InitClusterRequest,
) -> Result<v1::InitClusterResponse, ApiError> {
    let mut servers = BTreeMap::new();
    for server in &request.servers {
        let endpoint = convert::endpoint("servers.endpoint", &server.endpoint)?;
        let id = server_id("servers.id", server.id)?;
        if servers.insert(id, endpoint.to_string()).is_some() {
            let reason = format!("{id} is listed twice");
            return Err(ApiError::field("servers.id", reason));
        }
    }
    let own = admin.context.config.server_id.get();
    match servers.get(&own) {
        Some(endpoint) if *endpoint == admin.context.endpoint.as_str() => {}
        Some(endpoint) => {
            let reason = format!(
                "server {own} is listed at {endpoint}, but it advertises {}",
                admin.context.endpoint
            );
            return Err(ApiError::Init(InitError::BadServers { reason }));
        }
        None => {
            let reason = format!("the list must include server {own}, which received the request");
            return Err(ApiError::Init(InitError::BadServers { reason }));
        }
    }
    if !admin.context.node.standing().initialised()
        && let Some(member) = check_peers(admin, &servers).await?
    {
        wait_until_initialized(admin, call, member).await?;
    }
    let level = (request.feature_level > 0).then_some(FeatureLevel(request.feature_level));
    let others: Vec<String> = servers
        .iter()
        .filter(|(id, _)| **id != own)
        .map(|(_, endpoint)| endpoint.clone())
        .collect();
    let cluster_id = admin
        .context
        .node
        .init_at(servers, level, call.time_left())
        .await
        .map_err(ApiError::Init)?;
    tracing::info!(%cluster_id, "cluster initialized");
    audit::record(&admin.context, call, Verdict::DONE).await;
    let peers_ready = wait_for_peers(admin, &others);
    // Ignore a timeout: a server that has failed meanwhile must not block the response.
    let _ = tokio::time::timeout(call.leader_timeout(), peers_ready).await;
    Ok(v1::InitClusterResponse {
        feature_level: admin.context.node.shared().level().0,
        cluster_id: convert::id128_bytes(cluster_id.0),
    })
}

/// Checks that every listed server responds with the expected ID and belongs to no other cluster. Returns
/// a server that is already a member of this same cluster, if there is one.
async fn check_peers(
    admin: &Admin,
    servers: &BTreeMap<u64, String>,
) -> Result<Option<u64>, ApiError> {
    let own = admin.context.config.server_id.get();
    let mut member = None;
    for (&id, endpoint) in servers.iter().filter(|(id, _)| **id != own) {
        let refuse = |reason: String, silent| ApiError::BadPeer {
            id,
            endpoint: endpoint.clone(),
            reason,
            silent,
        };
        let status = probe(&admin.context, endpoint).await;
        let status = status.map_err(|error| refuse(format!("is unreachable ({error})"), true))?;
        let found = status.freshness.map_or(0, |freshness| freshness.server_id);
        if found != id {
            let reason = format!("identifies itself as server {found}");
            return Err(refuse(reason, false));
        }
        // A repeated call finds that the peer is already a member of this same cluster.
        let group: BTreeMap<u64, String> = status
            .servers
            .into_iter()
            .map(|server| (server.id, server.endpoint))
            .collect();
        if !group.is_empty() && group != *servers {
            let reason = "already belongs to another cluster".to_owned();
            return Err(refuse(reason, false));
        }
        if !group.is_empty() {
            member = Some(id);
        }
    }
    Ok(member)
}

/// Waits until every server has learned of the new cluster, so that the client's next request succeeds at
/// any of them.
async fn wait_for_peers(admin: &Admin, others: &[String]) {
    const POLL_INTERVAL: Duration = Duration::from_millis(20);
    for endpoint in others {
        let knows = || async {
            let status = probe(&admin.context, endpoint).await;
            status.is_ok_and(|status| !status.servers.is_empty())
        };
        while !knows().await {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

/// Waits until this server learns that it belongs to the same cluster as `member`.
///
/// That takes a moment if the cluster was just created, and never happens if this server lost its data
/// directory. Initializing it again would give a vote to a server that has forgotten its votes.
async fn wait_until_initialized(admin: &Admin, call: &Call, member: u64) -> Result<(), ApiError> {
    let mut standings = admin.context.node.standings();
    let initialized = standings.wait_for(Standing::initialised);
    match tokio::time::timeout(call.leader_timeout(), initialized).await {
        Ok(Ok(_)) => Ok(()),
        Ok(Err(_)) | Err(_) => Err(ApiError::Forgotten {
            own: admin.context.config.server_id.get(),
            member,
        }),
    }
}

pub(super) async fn status(
    admin: &Admin,
    call: &Call,
    request: v1::ClusterStatusRequest,
) -> Result<v1::ClusterStatus, ApiError> {
    let mut status = match admin.place(call, request.mode).await? {
        (Place::Here, freshness) => status_here(admin, call, request.rings(), freshness).await?,
        (Place::Leader(leader), _) => {
            forward!(admin, call, leader.get_cluster_status(request), Read)?
        }
    };
    // Hide the rings that the caller may not see. A follower does this too, because a call forwarded
    // without TLS loses the caller's identity.
    status
        .rings
        .retain(|status| call.caller.covers(&status.ring));
    status.unknown_rings.retain(|ring| call.caller.covers(ring));
    Ok(status)
}

/// The TLS status of this server and of the servers that responded to a probe, by server ID.
pub(super) fn tls_by_server(admin: &Admin, probes: &Probes) -> BTreeMap<u64, v1::TlsStatus> {
    let context = &admin.context;
    let mut tls: BTreeMap<_, _> = probes
        .iter()
        .filter_map(|(id, status)| {
            let mut servers = status.as_ref().ok()?.servers.iter();
            Some((*id, servers.find(|server| server.id == *id)?.tls.clone()?))
        })
        .collect();
    tls.extend(security::status(&context.gate).map(|own| (context.node.server_id(), own)));
    tls
}

async fn status_here(
    admin: &Admin,
    call: &Call,
    detail: v1::RingDetail,
    freshness: v1::Freshness,
) -> Result<v1::ClusterStatus, ApiError> {
    let context = &admin.context;
    // Servers probe each other with a local status read, so only a linearizable one may probe. Otherwise
    // probes would recurse.
    let probes = if freshness.linearizable {
        probe_others(context).await
    } else {
        Probes::new()
    };
    let mut tls = tls_by_server(admin, &probes);
    let rings = show_rings(admin, call, detail, freshness).await?;
    let mut status = show::cluster(context, rings, freshness, troubles(context, probes));
    for server in &mut status.servers {
        server.tls = tls.remove(&server.id);
    }
    Ok(status)
}
