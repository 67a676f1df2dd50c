//! Checks that watchers and nodes adopt new epochs. Each server knows only its own watchers.

use crate::output::views::Liveness;
use crate::output::views::NodeState;
use std::time::Duration;

use annulus_client::{AdminClient, AdminError, admin::Read};
use annulus_proto::v1::{RingDetail, RingStatus};
use annulus_ring::RingName;
use futures::future::join_all;

use super::{
    current_rings, epoch_age,
    report::{Check, Status::Critical},
    ring_name,
};
use crate::{
    exit::Result,
    input::{Global, values::millis},
    output::{
        render::span,
        views::{ClusterView, RingView},
    },
};

pub const NAME: &str = "watchers";
const SERVER_TIMEOUT: Duration = Duration::from_secs(3);
/// How long to report a watcher whose snapshot differed from the server's. The server remembers this
/// until it restarts, so the finding would otherwise never clear.
const FORK_SHOWN_MS: u64 = 3_600_000;
const NAMED: usize = 5;

pub async fn check(
    global: &Global,
    admin: &AdminClient,
    cluster: &ClusterView,
    only: Option<&RingName>,
    limit: Duration,
) -> Check {
    let mut check = Check::new(NAME, "");
    let mut calls = Vec::new();
    for server in cluster
        .servers
        .iter()
        .filter(|server| server.trouble.is_none())
    {
        calls.push(async move { (server, local_rings(global, &server.endpoint, only).await) });
    }
    let mut statuses = Vec::new();
    for (server, rings) in join_all(calls).await {
        match rings {
            Ok(rings) => statuses.extend(rings),
            Err(error) => check.incomplete(None, format!("server {}: {error}", server.id)),
        }
    }
    let (mut total, mut current) = (0, 0);
    let mut ages = Vec::new();
    for ring in current_rings(cluster) {
        let local: Vec<_> = statuses
            .iter()
            .filter(|status| status.ring == ring.ring)
            .collect();
        for at in local.iter().flat_map(|status| &status.watchers_at) {
            total += u64::from(at.count);
            if at.epoch >= ring.epoch.0 {
                current += u64::from(at.count);
            }
        }
        forks(&mut check, &local);
        let adoptions = local.iter().flat_map(|status| &status.adoption);
        for problem in adoptions.flat_map(|adoption| &adoption.problems) {
            let remedy = "follow the message, or read that program's log";
            check.warn("watcher_problem", Some(&ring.ring), problem, remedy);
        }
        for lag in [slowest_watchers(ring, &local), slowest_nodes(ring)]
            .into_iter()
            .flatten()
        {
            ages.push(async move { (ring, time_behind(admin, ring, lag.epoch).await, lag) });
        }
    }
    for (ring, age, lag) in join_all(ages).await {
        match age {
            Ok(age) if age < limit => {}
            Ok(age) => lag.report(&mut check, ring, &span(millis(age))),
            Err(AdminError::Refused { .. }) => {
                lag.report(&mut check, ring, "longer than epochs are kept")
            }
            Err(error) => check.incomplete(Some(&ring.ring), error),
        }
    }
    check.summary = format!("{current} of {total} at the newest epoch");
    check
}

/// The age of the first epoch after `held`. A busy ring's latest epoch is always recent.
async fn time_behind(
    admin: &AdminClient,
    ring: &RingView,
    held: u64,
) -> Result<Duration, AdminError> {
    let kept = admin.epochs(&ring_name(ring)?, Read::Linearizable).await?;
    let kept = Vec::from_iter(kept.epochs.iter().map(|kept| kept.epoch));
    epoch_age(admin, ring, first_missed(&kept, held)).await
}

/// A recovery skips epoch numbers. The oldest epochs are dropped first, so a gap after a kept one is such a skip.
fn first_missed(kept: &[u64], held: u64) -> u64 {
    let newer = kept.iter().copied().filter(|epoch| *epoch > held).min();
    let reaches_back = kept.iter().any(|epoch| *epoch <= held);
    newer.filter(|_| reaches_back).unwrap_or(held + 1)
}

async fn local_rings(
    global: &Global,
    endpoint: &str,
    only: Option<&RingName>,
) -> Result<Vec<RingStatus>> {
    let timeout = global.timeout.min(SERVER_TIMEOUT);
    let admin = global.at(vec![endpoint.to_owned()], timeout).admin()?;
    let Some(ring) = only else {
        let cluster = admin.cluster_status_with(Read::Local, RingDetail::Summary);
        return Ok(cluster.await?.rings);
    };
    match admin.ring(ring, Read::Local).await {
        // A follower may not have applied the ring's creation yet.
        Err(AdminError::Refused { name, .. }) if name == "UnknownRing" => Ok(Vec::new()),
        status => Ok(vec![status?]),
    }
}

/// The watchers or nodes at the oldest epoch in use.
struct Lag {
    code: &'static str,
    epoch: u64,
    who: String,
    names: Vec<String>,
    remedy: &'static str,
}

impl Lag {
    fn report(mut self, check: &mut Check, ring: &RingView, age: &str) {
        let mut message = format!(
            "{} at epoch {} of {}, behind for {age}",
            self.who, self.epoch, ring.epoch
        );
        self.names.truncate(NAMED);
        if !self.names.is_empty() {
            message += &format!(": {}", self.names.join(", "));
        }
        check.warn(self.code, Some(&ring.ring), message, self.remedy);
    }
}

/// Returns the oldest outdated epoch in use. Ignores epoch 0, which means that none was reported.
fn oldest(ring: &RingView, epochs: impl Iterator<Item = u64>) -> Option<u64> {
    epochs
        .filter(|epoch| (1..ring.epoch.0).contains(epoch))
        .min()
}

fn slowest_watchers(ring: &RingView, local: &[&RingStatus]) -> Option<Lag> {
    let counts = || local.iter().flat_map(|status| &status.watchers_at);
    let epoch = oldest(ring, counts().map(|at| at.epoch))?;
    let count: u64 = counts()
        .filter(|at| at.epoch == epoch)
        .map(|at| u64::from(at.count))
        .sum();
    let names = local
        .iter()
        .flat_map(|status| &status.adoption)
        .flat_map(|adoption| &adoption.slowest)
        .filter(|watcher| watcher.applied == epoch)
        .map(|watcher| format!("{} ({})", watcher.name, watcher.address));
    Some(Lag {
        code: "watchers_lagging",
        epoch,
        who: format!("{count} watcher(s)"),
        names: names.collect(),
        remedy: "check or restart those programs and their relays; see `annulus watchers RING`",
    })
}

fn slowest_nodes(ring: &RingView) -> Option<Lag> {
    let up = ring
        .nodes
        .iter()
        .filter(|node| node.word == Some(Liveness::Up) && node.state != NodeState::Removed)
        .filter_map(|node| Some((node.adopted_epoch?.0, &node.node)));
    let epoch = oldest(ring, up.clone().map(|(epoch, _)| epoch))?;
    let names: Vec<_> = up
        .filter(|(at, _)| *at == epoch)
        .map(|(_, name)| name.clone())
        .collect();
    Some(Lag {
        code: "nodes_lagging",
        epoch,
        who: format!("{} node(s)", names.len()),
        names,
        remedy: "check their disks and logs; `annulus node list RING` shows each node's epoch",
    })
}

fn forks(check: &mut Check, local: &[&RingStatus]) {
    for status in local {
        let fork = status
            .adoption
            .as_ref()
            .and_then(|adoption| adoption.fork.as_ref());
        if let Some(fork) = fork.filter(|fork| fork.ago_ms < FORK_SHOWN_MS) {
            let message = format!(
                "{} ({}) held a snapshot that differs from the server's for its epoch, {} ago",
                fork.name,
                fork.address,
                span(fork.ago_ms)
            );
            let remedy = "restart it without its snapshot cache, and run `annulus cluster verify`";
            check.add(
                Critical,
                "watcher_forked",
                Some(&status.ring),
                message,
                remedy,
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::first_missed;

    #[test]
    fn lag_counts_from_the_next_published_epoch_even_after_a_recovery() {
        assert_eq!(first_missed(&[80, 81, 82, 83], 81), 82);
        assert_eq!(first_missed(&[70, 71, 1081, 1082], 81), 1081);
        assert_eq!(first_missed(&[500, 501], 81), 82, "no longer kept");
    }
}
