//! Health checks, the web dashboard, and the shipped alert rules, Grafana dashboard and metrics reference,
//! against real daemons.

mod check;
mod dashboard;
mod live;
mod prometheus;
mod reference;
mod rules;
mod severity;

use std::collections::BTreeSet;

use annulus_client::Client;
use annulus_kv::pb::ReadMode;
use annulus_proto::v1::{ClusterStatusRequest, admin_client::AdminClient};
use annulus_security::Tls;
use annulus_tests::{dial, pki::Pki, probe::Probe};
use regex::Regex;

use crate::security::{
    deployment::{Daemon, Deployment},
    traffic::Writer,
};

const RULES: &str = "deploy/prometheus/alerts.yml";
const DASHBOARD: &str = "deploy/grafana/annulus.json";

fn read(path: &str) -> String {
    std::fs::read_to_string(crate::guides::documentation::root().join(path)).expect(path)
}

/// Returns the first capture group of every match.
fn captures(pattern: &str, text: &str) -> BTreeSet<String> {
    let pattern = Regex::new(pattern).expect("a valid pattern");
    let matches = pattern.captures_iter(text);
    matches.map(|found| found[1].to_owned()).collect()
}

fn get(address: &str, path: &str) -> Result<String, String> {
    let response = crate::cli::daemons::get_as(address, path, "text/plain, application/json")
        .map_err(|error| error.to_string())?;
    match response.split_once("\r\n\r\n") {
        Some((head, body)) if head.split(' ').nth(1) == Some("200") => Ok(body.to_owned()),
        _ => Err(response),
    }
}

/// Starts writes and causes each kind of rejection, because a labelled metric is not exported
/// before its first event.
async fn exercise(deployment: &Deployment) -> Writer {
    let client = deployment.client().await;
    let writer = Writer::start(client.clone());
    writer.progresses().await;
    read_from_non_owners(&client).await;
    let foreign = Pki::create(deployment.cluster.dir().join("foreign")).tls("client/foreign");
    for daemon in &deployment.daemons {
        call_without_identity(None, daemon).await;
        call_without_identity(Some(&foreign), daemon).await;
    }
    writer
}

async fn read_from_non_owners(client: &Client) {
    let lookup = client.current().expect("a snapshot");
    let snapshot = lookup.snapshot();
    let probe = Probe::of(snapshot);
    for member in &snapshot.members {
        let answer = probe.read(&member.node_id, snapshot, b"key", ReadMode::Exact);
        answer.await.expect("an answer");
    }
}

async fn call_without_identity(tls: Option<&Tls>, daemon: &Daemon) {
    AdminClient::new(dial::channel_as(tls, &daemon.endpoint))
        .get_cluster_status(ClusterStatusRequest::default())
        .await
        .expect_err("the daemon requires a certificate from its CA");
}
