//! The views of the cluster and its servers.

use std::io::{self, Write};

use serde::Serialize;

use super::{RingView, TlsView};
use crate::output::{
    render::{self, Render, Wide, span},
    tls,
};

/// Which server responded, and how stale the response may be.
#[derive(Clone, Debug, Default, Serialize)]
pub struct FreshnessView {
    /// The responding server's ID.
    pub server_id: Wide,
    /// The Raft log index that the response reflects.
    pub applied_index: Wide,
    /// Whether the response reflects every change committed before the call.
    pub linearizable: bool,
    /// Time since that server last heard from a leader. 0 if `linearizable`.
    pub age_ms: Wide,
}

impl FreshnessView {
    fn sentence(&self) -> String {
        if self.linearizable {
            format!("answered by server {}, through the leader", self.server_id)
        } else {
            let age = span(self.age_ms.0);
            format!(
                "STALE: local state of server {}, last contact with a leader {age} ago",
                self.server_id
            )
        }
    }
}

/// The control plane and all its rings.
#[derive(Clone, Debug, Default, Serialize)]
pub struct ClusterView {
    /// A random ID from cluster initialization, as 32 hexadecimal digits. Empty before that.
    pub cluster_id: String,
    /// The responding server and the age of its state.
    pub freshness: FreshnessView,
    /// The leader's ID, if known.
    pub leader_id: Option<Wide>,
    /// The leader's address.
    pub leader_endpoint: Option<String>,
    /// The committed feature level.
    pub feature_level: u32,
    /// The Raft term.
    pub term: Wide,
    /// Index of the last log entry.
    pub last_log_index: Wide,
    /// Watch streams open at the answering server.
    pub watchers: u32,
    /// The servers, sorted by ID.
    pub servers: Vec<ServerView>,
    /// The rings, sorted by name.
    pub rings: Vec<RingView>,
    /// Rings that nodes hold and the servers do not know.
    pub unknown_rings: Vec<String>,
}

/// A control-plane server.
#[derive(Clone, Debug, Default, Serialize)]
pub struct ServerView {
    /// The server's ID.
    pub id: Wide,
    /// The server's address.
    pub endpoint: String,
    /// Whether the server is a Raft voter, as opposed to a learner.
    pub voter: bool,
    /// The highest log index that the server is known to have stored. Leader only.
    pub matched_index: Option<Wide>,
    /// Time since the server last responded to the leader. Absent for the leader itself.
    pub heard_ms_ago: Option<Wide>,
    /// A description of the server's problem, if any. Leader only.
    pub trouble: Option<String>,
    /// Whether the server's state has diverged from the others'. `trouble` has the details.
    pub diverged: bool,
    /// Whether the problem in `trouble` is that the leader's status request to the server timed out.
    pub probe_timed_out: bool,
    /// Absent if the server has no certificate or was not reached.
    pub tls: Option<TlsView>,
}

impl Render for ClusterView {
    fn table(&self, out: &mut dyn Write) -> io::Result<()> {
        self.head(out)?;
        self.rings.iter().try_for_each(|ring| {
            writeln!(out)?;
            ring.screen(out)
        })
    }
}

impl ClusterView {
    fn head(&self, out: &mut dyn Write) -> io::Result<()> {
        if self.servers.is_empty() {
            let id = self.freshness.server_id;
            return writeln!(
                out,
                "server {id} belongs to no cluster: run `annulus cluster init` once, with \
                 all servers in --endpoints in ID order.\nIf it was in a cluster before, \
                 restart it with its original data directory.\nTo add it to a running cluster, see \
                 `annulus cluster add --help`."
            );
        }
        let leader = match (&self.leader_id, &self.leader_endpoint) {
            (Some(id), Some(endpoint)) => format!("leader {id} at {endpoint}"),
            (Some(id), None) => format!("leader {id}"),
            _ => "NO LEADER".to_owned(),
        };
        writeln!(
            out,
            "cluster {}  {leader}  term {}  servers {}  log {}  watchers here {}  feature level {}",
            render::short(&self.cluster_id),
            self.term,
            self.servers.len(),
            self.last_log_index,
            self.watchers,
            self.feature_level
        )?;
        writeln!(out, "{}", self.freshness.sentence())?;
        tls::write_servers(out, &self.servers)?;
        for ring in &self.unknown_rings {
            writeln!(
                out,
                "WARNING: nodes hold ring {ring}, which the servers do not know; run \
                 `annulus ring recover {ring}`"
            )?;
        }
        for server in &self.servers {
            if let Some(trouble) = &server.trouble {
                let (id, endpoint) = (server.id, &server.endpoint);
                writeln!(out, "WARNING: server {id} at {endpoint} {trouble}")?;
            }
        }
        Ok(())
    }

    /// Writes the servers without the rings, for `annulus cluster status`.
    ///
    /// # Errors
    /// Any error from `out`.
    pub fn servers_table(&self, out: &mut dyn Write) -> io::Result<()> {
        self.head(out)?;
        writeln!(out)?;
        let mut table = render::columns(&["SERVER", "ENDPOINT", "ROLE", "HEARTBEAT", "MATCHED"]);
        for server in &self.servers {
            let role = match (server.voter, Some(server.id) == self.leader_id) {
                (_, true) => "leader",
                (true, false) => "voter",
                (false, false) => "learner",
            };
            let heard = match (&server.trouble, server.heard_ms_ago) {
                _ if server.diverged => "DIVERGED".to_owned(),
                (Some(_), None) => "DOWN".to_owned(),
                (Some(_), Some(ms)) => format!("DOWN, last heartbeat {} ago", span(ms.0)),
                (None, Some(ms)) => format!("{} ago", span(ms.0)),
                (None, None) => "-".to_owned(),
            };
            table.add_row([
                server.id.to_string(),
                server.endpoint.clone(),
                role.into(),
                heard,
                render::or_dash(server.matched_index),
            ]);
        }
        render::write_table(out, &table)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_local_answer_is_marked_stale() {
        let fresh = FreshnessView {
            linearizable: true,
            ..FreshnessView::default()
        };
        assert!(!fresh.sentence().contains("STALE"));
        let old = FreshnessView {
            age_ms: Wide(12_300),
            ..FreshnessView::default()
        };
        assert!(old.sentence().contains("STALE") && old.sentence().contains("12.3 s"));
    }
}
