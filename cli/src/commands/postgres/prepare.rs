//! `annulus postgres prepare`.

use std::path::PathBuf;

use annulus_postgres::NewShard;
use annulus_proto::v1;
use annulus_ring::{Endpoint, NodeId, RingName, Zone};
use clap::Args;

use super::{
    Tables,
    migrate::PAUSE_REASON,
    report::{Report, refusal},
};
use crate::{
    exit::{Failure, Result},
    input::{Global, values::trimmed},
};

/// The arguments of `prepare`.
#[derive(Debug, Args)]
pub struct PrepareArgs {
    #[command(flatten)]
    tables: Tables,
    /// Ring name
    #[arg(long)]
    ring: RingName,
    /// The new shard's node name
    #[arg(long)]
    node: NodeId,
    /// The new shard's zone
    #[arg(long)]
    zone: Zone,
    /// The new shard's weight, which determines its share of the slots [default: 100]
    #[arg(long)]
    weight: Option<u32>,
    /// The shard whose schema and shared rows are copied [default: the first member that is up]
    #[arg(long, value_name = "HOST:PORT", value_parser = trimmed::<Endpoint>)]
    from: Option<Endpoint>,
    /// The administrator's role on the new server [default: the mover's role]
    #[arg(long, value_name = "ROLE")]
    admin: Option<String>,
    /// File with the administrator's password [default: the variable PGPASSWORD]
    #[arg(long, value_name = "FILE")]
    admin_password_file: Option<PathBuf>,
    /// Check the database and print the steps, and change nothing
    #[arg(long)]
    dry_run: bool,
    /// The new shard's server
    #[arg(value_name = "HOST:PORT", value_parser = trimmed::<Endpoint>)]
    server: Endpoint,
}

pub(super) async fn run(global: &Global, args: PrepareArgs) -> Result {
    let mut report = Report::new(global.output)?;
    let (config, admin) = (args.tables.load()?, global.admin()?);
    let (ring, node, address) = (&args.ring, args.node.to_string(), args.server.to_string());
    let status = super::external_ring(&admin, ring).await?;
    if status.paused.as_deref() == Some(PAUSE_REASON) {
        return Err(Failure::refused(
            format!("ring {ring} has a migration that has not finished, so its shards may differ"),
            "finish the migration, and run the command again",
        ));
    }
    let mut shard = NewShard::new(address.clone(), node.clone(), others(&status, &args)?);
    (shard.admin, shard.admin_password_file) = (args.admin, args.admin_password_file);
    let prepared = shard
        .prepare(&config, args.dry_run, &mut |it| report.say(it))
        .await;
    let fixes = (!args.dry_run).then(|| args.tables.fixes());
    prepared.map_err(|error| refusal(error, &config, fixes.as_deref()))?;
    if args.dry_run {
        report.say(format!("{address}: would declare it as {node}"));
        return report.end(vec![address]);
    }
    if status.nodes.iter().all(|known| known.node_id != node) {
        let request = v1::DeclareNodeRequest {
            ring: ring.to_string(),
            node: node.clone(),
            address: address.clone(),
            zone: args.zone.to_string(),
            weight: args.weight,
            ..Default::default()
        };
        admin.declare_node(request).await?;
    }
    report.say(format!(
        "{address}: prepared; `annulus node join {ring} {node}` moves tenants to it"
    ));
    report.end(vec![address])
}

/// The addresses of the ring's other nodes, with the schema's source first.
fn others(status: &v1::RingStatus, args: &PrepareArgs) -> Result<Vec<String>> {
    let (ring, node, address) = (&args.ring, args.node.as_str(), args.server.to_string());
    let mut nodes = Vec::from_iter(&status.nodes);
    nodes.retain(|known| (&*known.node_id, &known.endpoint) != (node, &address));
    if let Some(other) = nodes
        .iter()
        .find(|known| known.node_id == node || known.endpoint == address)
    {
        return Err(Failure::refused(
            format!(
                "ring {ring} already has the node {} at {}",
                other.node_id, other.endpoint
            ),
            "choose another --node and address",
        ));
    }
    let from = args.from.as_ref().map(ToString::to_string);
    let is_source = |known: &&v1::NodeStatus| match &from {
        Some(from) => known.endpoint == *from,
        None => known.member && known.availability() == v1::Availability::Up,
    };
    let Some(source) = nodes.iter().position(is_source) else {
        return Err(Failure::refused(
            format!(
                "ring {ring} has no {} to take the schema from",
                from.map_or("member".to_owned(), |endpoint| format!(
                    "node at {endpoint}"
                ))
            ),
            "`annulus node list RING` shows its nodes; the first shard needs `install` and `ring bootstrap` instead",
        ));
    };
    nodes.swap(0, source);
    Ok(nodes.iter().map(|known| known.endpoint.clone()).collect())
}
