//! `annulus check`: health checks with a remedy for each finding. Each check has its own module.

mod certificates;
mod changes;
mod external;
mod judged;
mod load;
mod outage;
mod overlap;
mod quorum;
mod reachability;
mod removals;
mod replicas;
mod replication;
mod report;
mod services;
mod stopped_node;
#[cfg(test)]
mod tests;
mod versions;
mod watchers;

use std::time::{Duration, UNIX_EPOCH};

use annulus_client::{AdminClient, AdminError, admin::Read};
use annulus_membership::condition::Code;
use annulus_proto::v1::RingDetail;
use annulus_ring::{Epoch, RingName};
use clap::Args;
use futures::future::BoxFuture;
use serde::Deserialize;

pub use self::report::Report;
use self::report::{Check, Status};
use crate::{
    admin::{ring_view, survey},
    exit::{Failure, Result},
    input::config,
    input::{Global, values::parse_duration},
    output::{
        render,
        views::{ClusterView, ConditionView, NodeView, RingView},
    },
};

/// How far an epoch's timestamp may be ahead of this host's clock and still count as new.
const CLOCK_TOLERANCE: Duration = Duration::from_secs(60);
const LAG_AFTER: Duration = Duration::from_secs(30);

/// `annulus check`.
#[derive(Clone, Debug, Args)]
pub struct CheckArgs {
    /// Check only this ring and the servers [default: all rings]
    pub ring: Option<RingName>,
    /// Thresholds and probe settings.
    #[command(flatten)]
    pub options: Options,
    /// Exit with code 1 on any warning, as well as on a critical finding or an incomplete check
    #[arg(long)]
    pub strict: bool,
}

/// The settings that `check` and `ui` share.
#[derive(Clone, Debug, Default, Args, Deserialize)]
#[serde(default)]
pub struct Options {
    /// Report a change that has not advanced for this long [default: 5m, or 1h while a mover copies]
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    #[serde(deserialize_with = "config::duration")]
    pub stuck_after: Option<Duration>,
    /// Report watchers and nodes that have missed an epoch for this long [default: 30s]
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    #[serde(deserialize_with = "config::duration")]
    pub lag_after: Option<Duration>,
    /// Do not connect to data nodes from this host
    #[arg(long)]
    pub no_probe: bool,
}

/// Runs `annulus check`.
pub async fn run(global: &Global, args: &CheckArgs) -> Result {
    let report = examine(global, &global.admin()?, args.ring.as_ref(), &args.options).await?;
    render::print(global.output, &report)?;
    exit_status(&report, args.strict)
}

fn exit_status(report: &Report, is_strict: bool) -> Result {
    let problem = match report.status {
        Status::Critical => "the cluster has critical findings",
        _ if report.is_incomplete() => {
            "a check is incomplete, so it may have missed a critical problem"
        }
        Status::Warning if is_strict => "the cluster has warnings",
        _ => return Ok(()),
    };
    Err(Failure::failed(problem, "apply the remedies in the report"))
}

/// Runs every check, using only calls that a viewer may make.
///
/// # Errors
/// The credentials are unusable or denied, or the ring is unknown. An outage is a finding.
pub fn examine<'a>(
    global: &'a Global,
    admin: &'a AdminClient,
    only: Option<&'a RingName>,
    options: &'a Options,
) -> BoxFuture<'a, Result<Report>> {
    Box::pin(examine_unboxed(global, admin, only, options))
}

async fn examine_unboxed(
    global: &Global,
    admin: &AdminClient,
    only: Option<&RingName>,
    options: &Options,
) -> Result<Report> {
    let own = global.tls.load(None)?;
    let mixed = survey::mixed_clusters(admin).await;
    // The cluster that answers is then a matter of chance.
    let ambiguous = mixed.is_some() && global.cluster_id.is_none();
    let detail = only.map_or(RingDetail::Summary, |_| RingDetail::Omitted);
    let (mut cluster, outage) = match admin.cluster_status_with(Read::Linearizable, detail).await {
        Ok(status) => (ClusterView::from(status), None),
        Err(error) if quorum::is_outage(&error) => {
            let survey = survey::with_rings(global, detail, only).await;
            let outage = quorum::outage(&survey, &error);
            (survey.stale.unwrap_or_default(), Some(outage))
        }
        Err(error) => return Err(error.into()),
    };
    if let Some(ring) = only {
        cluster.rings.retain(|view| view.ring == ring.as_str());
        cluster.unknown_rings.retain(|name| name == ring.as_str());
        if outage.is_none() && cluster.rings.is_empty() {
            let may_be_absent = ambiguous || !cluster.unknown_rings.is_empty();
            match ring_view(admin, ring).await {
                Ok(view) => cluster.rings.push(view),
                Err(AdminError::Refused { .. }) if may_be_absent => {}
                // The server explains whether the ring is unknown or the caller may not see it.
                Err(error) => return Err(error.into()),
            }
        }
    }
    // A server whose certificate has expired cannot report that, so only a handshake shows it.
    let suspects = match (&own, &outage) {
        (None, _) => Vec::new(),
        (Some(_), Some(_)) => global.endpoints.clone(),
        (Some(_), None) => (cluster.servers.iter())
            .filter(|server| server.trouble.is_some())
            .map(|server| server.endpoint.clone())
            .collect(),
    };
    let certificates = certificates::with_failed_handshakes(
        certificates::check(&cluster, own.as_ref()),
        &survey::failed_handshakes(global, suspects).await,
    );
    let reachability = reachability::check(&cluster, !options.no_probe);
    let skipped = |name| Check::skipped(name, "needs a leader");
    if let Some(quorum) = outage {
        return Ok(Report::new([
            quorum::with_mixed_clusters(outage::describe(quorum, &cluster), mixed, ambiguous),
            skipped(versions::NAME),
            certificates,
            reachability.await.0,
            skipped(replication::NAME),
            skipped(changes::NAME),
            skipped(watchers::NAME),
            skipped(load::NAME),
        ]));
    }
    let lag_after = options.lag_after.unwrap_or(LAG_AFTER);
    let (upgrade, (mut reachability, owners), changes, watchers, snapshots) = tokio::join!(
        admin.upgrade_status(),
        reachability,
        changes::check(admin, &cluster, options.stuck_after),
        watchers::check(global, admin, &cluster, only, lag_after),
        replicas::snapshots(admin, &cluster),
    );
    let mut replication = replication::check(&cluster, &snapshots, &reachability.members);
    let unreachable = external::unreachable_owners(admin, &mut reachability, &owners).await;
    if unreachable > 0 {
        // The leader's counts treat these owners as up.
        replication.raise_to(&reachability);
        // Its other outages may overlap with these slots, but those of another owner cannot.
        let known: u64 = current_rings(&cluster)
            .into_iter()
            .flat_map(conditions)
            .filter(|(code, _)| *code == Code::OwnerUnreachable)
            .map(|(_, outage)| u64::from(outage.slot_count))
            .sum();
        replication.summary = format!(
            "{} ring(s); slots unavailable: at least {}",
            cluster.rings.len(),
            unreachable + known
        );
    }
    Ok(Report::new([
        quorum::with_mixed_clusters(quorum::check(&cluster), mixed, ambiguous),
        versions::check(upgrade, only),
        certificates,
        reachability,
        replication,
        changes,
        watchers,
        load::check(&cluster),
    ]))
}

/// Returns the rings that are not in recovery. The status of a ring in recovery is outdated.
fn current_rings(cluster: &ClusterView) -> Vec<&RingView> {
    cluster
        .rings
        .iter()
        .filter(|ring| ring.recovery.is_none())
        .collect()
}

/// Whether a member's forced removal is queued or running. Such a node is refused if it restarts.
fn is_declared_dead(ring: &RingView, node: &NodeView) -> bool {
    ring.condition(Code::NodeDeclaredDead, &node.node).is_some()
}

/// The ring's conditions whose code this CLI knows.
fn conditions(ring: &RingView) -> impl Iterator<Item = (Code, &ConditionView)> {
    ring.conditions
        .iter()
        .filter_map(|condition| Some((condition.code()?, condition)))
}

fn ring_name(ring: &RingView) -> Result<RingName, AdminError> {
    let name = ring.ring.parse::<RingName>();
    name.map_err(|error| AdminError::Invalid {
        message: error.to_string(),
    })
}

/// The time since `epoch` was published, by this host's clock. Downloads its snapshot.
async fn epoch_age(
    admin: &AdminClient,
    ring: &RingView,
    epoch: u64,
) -> Result<Duration, AdminError> {
    let snapshot = admin
        .snapshot(&ring_name(ring)?, Some(Epoch(epoch)), Read::Linearizable)
        .await?;
    let now = UNIX_EPOCH.elapsed().unwrap_or_default();
    let published = Duration::from_millis(snapshot.created_at_ms);
    // An age of zero would hide lag and stuck changes until that time arrives.
    if published > now + CLOCK_TOLERANCE {
        let message = format!(
            "epoch {epoch} is dated in the future, so its age is unknown; check the clocks of \
             this host and the servers"
        );
        return Err(AdminError::Invalid { message });
    }
    Ok(now.saturating_sub(published))
}
