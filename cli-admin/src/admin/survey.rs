//! Finds out why no server answered: a lost quorum and a wrong port need different fixes.

use std::time::Duration;

use annulus_client::{AdminClient, AdminError, admin::Read};
use annulus_proto::v1::RingDetail;
use annulus_ring::{ClusterId, Endpoint, RingName};
use futures::future::join_all;

use crate::{
    admin::failure::{CHOOSE_CLUSTER, handshake_advice, is_handshake, server_errors},
    exit::Failure,
    input::Global,
    output::views::{ClusterView, ServerView},
};

/// The timeout for probing one server or node.
pub const PROBE_LIMIT: Duration = Duration::from_millis(1_500);

/// The advice to print if a silent endpoint may belong to another cluster.
const NAME_CLUSTER: &str = "name the cluster that you mean with --cluster-id, or list only its servers \
                            in --endpoints (or ANNULUS_ENDPOINTS)";

/// Adds each server's reachability to the failure of an unanswered call. Other failures pass through.
pub async fn diagnose(global: &Global, failure: Failure) -> Failure {
    let Some(error) = &failure.unanswered else {
        return failure;
    };
    if !error.details().unidentified.is_empty() {
        let message = format!("{}; nothing was changed", server_errors(error));
        return Failure::unavailable(message, NAME_CLUSTER);
    }
    if !global.may_read_status() {
        let next = if is_handshake(error) {
            handshake_advice(error)
        } else {
            "check --endpoints, or run `annulus status` as a viewer"
        };
        return Failure::new(failure.kind(), server_errors(error), next);
    }
    let survey = survey(global).await;
    match **error {
        AdminError::Unknown { .. } => Failure::unknown(
            survey.sentence(error),
            "check with `annulus status` whether the change was applied before you retry",
        ),
        _ => survey.failure(error),
    }
}

/// Lists each cluster's endpoints, if they do not all belong to one. Other calls report an outage.
pub async fn mixed_clusters(admin: &AdminClient) -> Option<String> {
    let admin = admin.clone().with_deadline(PROBE_LIMIT);
    match admin.check_endpoints().await {
        Err(AdminError::Refused { name, message, .. }) if name == "ClustersDiffer" => Some(message),
        Ok(()) | Err(_) => None,
    }
}

/// Prints a warning if the endpoints belong to different clusters, or a silent one may.
pub async fn warn_of_mixed_clusters(admin: &AdminClient) {
    let admin = admin.clone().with_deadline(PROBE_LIMIT);
    match admin.check_endpoints().await {
        Err(AdminError::Refused { name, message, .. }) if name == "ClustersDiffer" => {
            eprintln!("WARNING: {message}\n  next: {CHOOSE_CLUSTER}");
        }
        Err(error) if !error.details().unidentified.is_empty() => {
            eprintln!("WARNING: {}\n  next: {NAME_CLUSTER}", server_errors(&error));
        }
        Ok(()) | Err(_) => {}
    }
}

/// Probes each server separately to find out which are reachable.
pub async fn survey(global: &Global) -> Survey {
    with_rings(global, RingDetail::Omitted, None).await
}

/// A [`survey`] whose stale state has the rings in this `detail`. It has the ring `only` instead, if that is given.
pub async fn with_rings(global: &Global, detail: RingDetail, only: Option<&RingName>) -> Survey {
    let endpoints: Vec<Endpoint> = global
        .endpoints
        .iter()
        .filter_map(|text| text.trim().parse().ok())
        .collect();
    let first = probe(global, &endpoints, detail, only).await;
    // Use the best-informed response. A server that lost its data directory lists no servers.
    let known = first.iter().filter_map(|(_, view)| view.as_ref());
    let known = known.max_by_key(|view| (view.servers.len(), view.freshness.applied_index));
    let servers: Vec<ServerView> = known.map(|view| view.servers.clone()).unwrap_or_default();
    // Also probe the servers that are not in `--endpoints`, because they count toward the quorum.
    let others: Vec<Endpoint> = servers
        .iter()
        .filter_map(|server| server.endpoint.parse().ok())
        .filter(|endpoint| !endpoints.contains(endpoint))
        .collect();
    let second = probe(global, &others, detail, only).await;
    let answers: Vec<_> = first.into_iter().chain(second).collect();
    let newest = answers
        .iter()
        .filter_map(|(_, view)| view.as_ref())
        .max_by_key(|view| view.freshness.applied_index);
    Survey {
        stale: newest.cloned(),
        uninitialized: answers
            .iter()
            .filter(|(_, view)| view.as_ref().is_some_and(|view| view.servers.is_empty()))
            .map(|(endpoint, _)| endpoint.to_string())
            .filter(|endpoint| servers.iter().any(|server| server.endpoint == *endpoint))
            .collect(),
        servers,
        unreachable: answers
            .iter()
            .filter(|(_, view)| view.is_none())
            .map(|(endpoint, _)| endpoint.to_string())
            .collect(),
    }
}

async fn local_view(
    admin: &AdminClient,
    detail: RingDetail,
    only: Option<&RingName>,
) -> Option<ClusterView> {
    let mut status = admin.cluster_status_with(Read::Local, detail).await.ok()?;
    if let Some(ring) = only {
        status.rings = admin.ring(ring, Read::Local).await.into_iter().collect();
    }
    Some(status.into())
}

async fn probe(
    global: &Global,
    endpoints: &[Endpoint],
    detail: RingDetail,
    only: Option<&RingName>,
) -> Vec<(Endpoint, Option<ClusterView>)> {
    join_all(endpoints.iter().map(|endpoint| async move {
        // A client with a cluster ID would hide uninitialized servers too.
        let server = Global {
            cluster_id: None,
            ..global.at(vec![endpoint.to_string()], PROBE_LIMIT)
        };
        let view = match server.admin() {
            Ok(client) => local_view(&client, detail, only).await,
            Err(_) => None,
        };
        let view = view.filter(|view| {
            let is_expected = |id: ClusterId| id.to_string() == view.cluster_id;
            view.cluster_id.is_empty() || global.cluster_id.is_none_or(is_expected)
        });
        (endpoint.clone(), view)
    }))
    .await
}

/// Probes `endpoints`, and returns the error of each one with which the TLS handshake fails.
pub async fn failed_handshakes(global: &Global, endpoints: Vec<String>) -> Vec<String> {
    let probes = endpoints.into_iter().map(|endpoint| async move {
        let admin = global.at(vec![endpoint], PROBE_LIMIT).admin().ok()?;
        let error = admin
            .cluster_status_with(Read::Local, RingDetail::Omitted)
            .await
            .err()?;
        is_handshake(&error).then(|| server_errors(&error))
    });
    join_all(probes).await.into_iter().flatten().collect()
}

/// The result of probing every server.
#[derive(Debug, Default)]
pub struct Survey {
    /// The local state of the most up-to-date server that responded, if any did.
    pub stale: Option<ClusterView>,
    /// The cluster's servers, according to the best-informed response.
    servers: Vec<ServerView>,
    /// Endpoints that did not respond.
    pub unreachable: Vec<String>,
    /// Endpoints of cluster members that report belonging to no cluster.
    uninitialized: Vec<String>,
}

impl Survey {
    /// Explains why the call that failed with `error` got no response.
    pub fn sentence(&self, error: &AdminError) -> String {
        let error = server_errors(error);
        match &self.stale {
            None => format!("no server is reachable: {error}"),
            Some(_) if self.servers.is_empty() => {
                "the servers are running but do not belong to a cluster yet".to_owned()
            }
            Some(_) => {
                let unreachable = self.named(&self.unreachable);
                let uninitialized = self.named(&self.uninitialized);
                let voters = self.servers.iter().filter(|server| server.voter);
                let all = voters.clone().count();
                let reachable = voters
                    .map(|server| &server.endpoint)
                    .filter(|at| !self.unreachable.contains(at) && !self.uninitialized.contains(at))
                    .count();
                let needed = all / 2 + 1;
                let mut sentence = if reachable < needed {
                    format!("no quorum: {reachable} of {all} reachable, {needed} needed")
                } else {
                    format!(
                        "{reachable} of {all} voters reachable, but none can reach a leader: {error}"
                    )
                };
                if reachable < needed && !unreachable.is_empty() {
                    sentence.push_str(&format!("; no response from {}", unreachable.join(", ")));
                }
                if reachable < needed && all < self.servers.len() {
                    sentence.push_str("; learners do not count");
                }
                for name in uninitialized {
                    sentence.push_str(&format!("; {name} {NO_CLUSTER}"));
                }
                sentence
            }
        }
    }

    /// The endpoint of server `id`, if it did not respond.
    pub fn unreachable_at(&self, id: u64) -> Option<&String> {
        let server = self.servers.iter().find(|server| server.id.0 == id)?;
        self.unreachable.iter().find(|at| **at == server.endpoint)
    }

    /// Describes the cluster's servers that listen at `endpoints`.
    fn named(&self, endpoints: &[String]) -> Vec<String> {
        self.servers
            .iter()
            .filter(|server| endpoints.contains(&server.endpoint))
            .map(|server| format!("server {} at {}", server.id, server.endpoint))
            .collect()
    }

    fn failure(&self, error: &AdminError) -> Failure {
        Failure::unavailable(self.sentence(error), self.remedy(error))
    }

    /// The next step for the operator.
    pub fn remedy(&self, error: &AdminError) -> &'static str {
        match &self.stale {
            None if is_handshake(error) => handshake_advice(error),
            None => "check --endpoints (or ANNULUS_ENDPOINTS), and that the servers are running",
            Some(_) if self.servers.is_empty() => {
                "if the servers lost their data, do not initialize them: see `annulus backup restore \
                 --help`. For a new cluster, run `annulus cluster init` once, with all servers in \
                 --endpoints in ID order; with --initial-cluster, start every listed server instead"
            }
            Some(_) if !self.uninitialized.is_empty() => {
                "restart each server with its original data directory; do not run `annulus \
                 cluster init` again. If most directories are lost, see `annulus cluster recover --help`"
            }
            Some(_) => {
                "start the unreachable servers; `annulus status --local` shows the last known \
                 state. Only if most servers are gone for good, see `annulus cluster recover --help`"
            }
        }
    }
}

/// The message for a listed server that knows nothing of the cluster.
const NO_CLUSTER: &str = "reports that it belongs to no cluster: it was started without its \
 original data directory";

/// Explains a failed `cluster init`, naming the unreachable servers or else quoting their errors.
pub fn init_failure(
    error: &AdminError,
    servers: &[(u64, Endpoint)],
    unreachable: &[String],
) -> Failure {
    if is_handshake(error) {
        return Failure::unavailable(server_errors(error), handshake_advice(error));
    }
    let unreachable: Vec<String> = servers
        .iter()
        .filter(|(_, endpoint)| unreachable.contains(&endpoint.to_string()))
        .map(|(id, endpoint)| format!("server {id} at {endpoint} is unreachable"))
        .collect();
    let what = match (unreachable.is_empty(), error) {
        (false, _) => unreachable.join(", "),
        (true, AdminError::Unavailable { tried, .. }) => {
            let mut errors: Vec<&str> = tried.iter().map(|(_, why)| why.as_str()).collect();
            errors.dedup();
            errors.join("; ")
        }
        (true, error) => error.to_string(),
    };
    let what = what.trim_end_matches("; nothing was changed");
    Failure::unavailable(
        format!("{what}; nothing was changed"),
        "start every listed server or correct its address, then retry",
    )
}

#[cfg(test)]
mod tests {
    use annulus_proto::v1;

    use super::*;
    use crate::{exit::Kind, output::render::Wide};

    fn server(id: u64) -> ServerView {
        let endpoint = format!("127.0.0.1:700{id}");
        ServerView {
            id: Wide(id),
            endpoint,
            voter: true,
            ..ServerView::default()
        }
    }

    fn survey(servers: u64, unreachable: &[u64]) -> Survey {
        Survey {
            stale: Some(ClusterView::from(v1::ClusterStatus::default())),
            servers: (1..=servers).map(server).collect(),
            unreachable: unreachable.iter().map(|id| server(*id).endpoint).collect(),
            uninitialized: Vec::new(),
        }
    }

    #[test]
    fn wiped_server_is_named_and_the_advice_is_not_to_initialize_again() {
        let error = AdminError::Unavailable {
            tried: Vec::new(),
            details: Box::default(),
        };
        let survey = Survey {
            uninitialized: vec![server(3).endpoint],
            ..survey(3, &[2])
        };
        let text = survey.failure(&error).to_string();
        for part in [
            "no quorum: 1 of 3 reachable",
            "no response from server 2 at 127.0.0.1:7002",
            "server 3 at 127.0.0.1:7003 reports that it belongs to no cluster",
            "do not run `annulus cluster init`",
        ] {
            assert!(text.contains(part), "{part}: {text}");
        }
    }

    #[test]
    fn failed_cluster_init_names_the_unreachable_server() {
        let at = |id: u64| (id, server(id).endpoint.parse().expect("an endpoint"));
        let tried = vec![(at(1).1, "something".to_owned())];
        let error = AdminError::Unavailable {
            tried,
            details: Box::default(),
        };
        let failure = init_failure(&error, &[at(1), at(2), at(3)], &[server(3).endpoint]);
        assert_eq!(failure.kind(), Kind::Unavailable);
        let text = failure.to_string();
        let expected =
            "unavailable: server 3 at 127.0.0.1:7003 is unreachable; nothing was changed\n";
        assert!(text.starts_with(expected), "{text}");
        let text = init_failure(&error, &[at(1)], &[]).to_string();
        assert!(text.contains("something; nothing was changed"), "{text}");
    }

    #[test]
    fn lost_quorum_error_names_the_unreachable_servers() {
        let error = AdminError::Unavailable {
            tried: Vec::new(),
            details: Box::default(),
        };
        let failure = survey(3, &[2, 3]).failure(&error);
        assert_eq!(failure.kind(), Kind::Unavailable);
        let text = failure.to_string();
        assert!(
            text.contains("no quorum: 1 of 3 reachable, 2 needed"),
            "{text}"
        );
        assert!(
            text.contains("server 2 at 127.0.0.1:7002, server 3 at 127.0.0.1:7003"),
            "{text}"
        );
    }

    #[test]
    fn learners_do_not_count_toward_the_quorum() {
        let error = AdminError::Unavailable {
            tried: Vec::new(),
            details: Box::default(),
        };
        for (unreachable, expected) in [
            ([2, 3], "no quorum: 1 of 3 reachable, 2 needed"),
            ([3, 4], "2 of 3 voters reachable"),
        ] {
            let mut survey = survey(4, &unreachable);
            survey.servers[3].voter = false;
            let text = survey.sentence(&error);
            assert!(text.starts_with(expected), "{text}");
        }
    }

    #[test]
    fn uninitialized_servers_get_the_advice_to_run_cluster_init() {
        let error = AdminError::Unavailable {
            tried: Vec::new(),
            details: Box::default(),
        };
        let text = survey(0, &[]).failure(&error).to_string();
        assert!(text.contains("annulus cluster init"), "{text}");
        let text = Survey::default().failure(&error).to_string();
        assert!(
            text.contains("no server is reachable") && text.contains("--endpoints"),
            "{text}"
        );
    }

    #[test]
    fn unavailable_error_says_unavailable_only_once() {
        let endpoint: Endpoint = server(1).endpoint.parse().expect("an endpoint");
        for tried in [vec![], vec![(endpoint, "timed out".to_owned())]] {
            let text = Failure::from(AdminError::Unavailable {
                tried,
                details: Box::default(),
            })
            .to_string();
            assert_eq!(text.matches("unavailable").count(), 1, "{text}");
        }
    }
}
