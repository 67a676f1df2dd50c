//! `annulus zone`: operations on all members of a zone.

use annulus_client::admin::Read;
use annulus_proto::v1;
use annulus_ring::{NodeId, RingName, Zone};
use clap::Subcommand;

use crate::{
    commands::follow::{ChangeArgs, RequestedChange, follow},
    exit::Result,
    input::Global,
};

/// `annulus zone ..`.
#[derive(Debug, Subcommand)]
pub enum ZoneCommand {
    /// Drain all nodes of a zone in one change
    #[command(after_help = "Example:\n  annulus zone drain users z1")]
    Drain {
        /// Ring name
        ring: RingName,
        /// Zone name
        zone: Zone,
        /// Allow replicas to span fewer zones
        #[arg(long)]
        accept: bool,
        /// Whether to wait, and the expected layout epoch.
        #[command(flatten)]
        change: ChangeArgs,
    },
}

/// Runs `annulus zone ..`.
pub async fn run(global: &Global, command: ZoneCommand) -> Result {
    let admin = global.admin()?;
    match command {
        ZoneCommand::Drain {
            ring,
            zone,
            accept,
            change,
        } => {
            let status = admin.ring(&ring, Read::Linearizable).await?;
            let inside = status
                .nodes
                .iter()
                .filter(|node| node.member && node.zone == zone.as_str());
            let leaves: Vec<NodeId> = inside
                .filter_map(|node| node.node_id.parse().ok())
                .collect();
            let request = v1::DrainZoneRequest {
                request_id: admin.request_id(),
                ring: ring.to_string(),
                zone: zone.to_string(),
                accept,
                expected_layout_epoch: change.expect_layout,
            };
            let accepted = admin.drain_zone(request).await?;
            let asked = RequestedChange {
                ring,
                what: format!("drain zone {zone}"),
                nodes: leaves.clone(),
                leaves,
            };
            follow(global, &admin, asked, accepted, &change).await
        }
    }
}
