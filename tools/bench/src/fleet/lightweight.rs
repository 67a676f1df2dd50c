//! Epoch counts at 1,000 lightweight agents. The goal is the count at 120 of the same agents.

use std::{path::Path, time::Instant};

use super::{Cost, Fleet, RING, ZONES, agents::Agents, node, owned_by};
use crate::report::{Goal, Report};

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
    let agents = Agents::start(&cluster.endpoints, &nodes);
    cluster
        .registered(RING, &[&names[..], &["spare"]].concat())
        .await;
    let _ = cluster
        .annulus(&[&["ring", "found", RING], &names[..]].concat())
        .await
        .done();
    cluster.adopted(RING).await;
    let fleet = Fleet::connect(cluster, dir).await;

    let mut costs = Vec::new();
    for kind in ["join", "drain"] {
        costs.push((kind, fleet.change(kind, "spare").await));
    }
    let zone: Vec<_> = members.iter().step_by(ZONES.len()).cloned().collect();
    for (event, victims) in [("node death", &zone[..1]), ("zone death", &zone[1..])] {
        let (before, start) = (fleet.snapshot(), Instant::now());
        agents.kill(victims);
        let after = fleet
            .wait_for(event, |now| owned_by(now, victims).is_empty())
            .await;
        costs.push((event, Cost::since(start, &before, &after)));
    }
    costs
}
