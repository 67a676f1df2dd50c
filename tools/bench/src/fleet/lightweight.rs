//! Counts the epochs that a join, drain or failure takes with 1,000 agents that have no store. The goal
//! is to need no more epochs than with 120.

use std::{
    path::Path,
    time::{Duration, Instant},
};

use annulus_tests::{cluster::json_u64, wait::until};

use super::{Cost, Fleet, RING, TIMEOUT, ZONES, agents::Agents, node, owned_by};
use crate::report::{Goal, Report};

/// How long the Raft log must not grow for the ring to count as idle. Exceeds the ring's grace period.
const IDLE: Duration = Duration::from_secs(2);

pub async fn measure(report: &mut Report, binary: &Path) {
    let reference = costs(binary, 120).await;
    for ((event, cost), (_, goal)) in costs(binary, 1_000).await.into_iter().zip(reference) {
        report.row(
            format!("fleet: 1000 lightweight agents, {event} epochs"),
            cost.epochs,
            "epochs",
            Goal::AtMost(goal.epochs),
            format!(
                "{:.1} s; 120 agents take {} epochs and {:.1} s",
                cost.seconds, goal.epochs, goal.seconds
            ),
        );
    }
}

async fn costs(binary: &Path, size: usize) -> Vec<(&'static str, Cost)> {
    let (cluster, dir) = Fleet::control_plane(binary).await;
    let members: Vec<_> = (0..size).map(node).collect();
    let names: Vec<_> = members.iter().map(String::as_str).collect();
    let mut nodes: Vec<_> = names
        .iter()
        .copied()
        .zip(ZONES.into_iter().cycle())
        .collect();
    nodes.push(("spare", "z2"));
    let mut agents = Agents::start(&cluster.endpoints, &nodes);
    cluster
        .registered(RING, &[&names[..], &["spare"]].concat())
        .await;
    let _ = cluster
        .annulus(&[&["ring", "bootstrap", RING], &names[..]].concat())
        .await
        .done();
    cluster.adopted(RING).await;
    let fleet = Fleet::connect(cluster, dir).await;

    let mut costs = Vec::new();
    for kind in ["join", "drain"] {
        let (before, start) = (fleet.snapshot(), Instant::now());
        fleet.cluster.run_change(kind, RING, "spare").await;
        idle(&fleet).await;
        costs.push((kind, Cost::since(start + IDLE, &before, &fleet.snapshot())));
    }
    let zone: Vec<_> = members.iter().step_by(ZONES.len()).cloned().collect();
    for (event, victims) in [("node death", &zone[..1]), ("zone death", &zone[1..])] {
        let (before, start) = (fleet.snapshot(), Instant::now());
        agents.kill(victims);
        let after = fleet
            .wait_for(event, |now| owned_by(now, victims).is_empty())
            .await;
        costs.push((event, Cost::since(start, &before, &after)));
        if victims.len() == 1 {
            idle(&fleet).await;
        }
    }
    costs
}

/// Waits until the Raft log stops growing. Watching epochs would stop too early, because the deletions
/// that precede primary rebalancing create no epoch.
async fn idle(fleet: &Fleet) {
    let index = async || {
        let status = fleet
            .cluster
            .annulus(&["cluster", "status", "-o", "json"])
            .await;
        json_u64(&status.json()["last_log_index"])
    };
    until(TIMEOUT, "an idle log", || async {
        let before = index().await;
        tokio::time::sleep(IDLE).await;
        (index().await == before)
            .then_some(())
            .ok_or_else(|| format!("entries after {before}"))
    })
    .await;
}
