//! `annulus zone`: operations on all members of a zone.

use annulus_proto::v1;
use annulus_ring::{RingName, Zone};
use clap::Subcommand;

use crate::{
    admin::ring_view,
    commands::follow::{ChangeArgs, RequestedChange, follow},
    exit::Result,
    input::Global,
    input::accept::Accept,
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
        /// The accepted risks.
        #[command(flatten)]
        accept: Accept,
        /// Whether to wait, and the expected layout epoch.
        #[command(flatten)]
        change: ChangeArgs,
    },
}

/// Runs `annulus zone ..`.
pub async fn run(global: &Global, command: ZoneCommand) -> Result {
    let ZoneCommand::Drain {
        ring,
        zone,
        accept,
        change,
    } = command;
    let admin = global.admin()?;
    let view = ring_view(&admin, &ring).await?;
    let request = v1::DrainZoneRequest {
        request_id: admin.request_id(),
        ring: ring.to_string(),
        zone: zone.to_string(),
        accept: accept.consent().is_unnamed(),
        accept_risks: accept.consent().names(),
        expected_layout_epoch: change.expect_layout,
    };
    let accepted = admin.drain_zone(request).await?;
    let mut asked = RequestedChange::new(ring, format!("drain zone {zone}"));
    for node in view.nodes {
        if node.member
            && node.zone == zone.as_str()
            && let Ok(id) = node.node.parse()
        {
            asked = asked.drains(id);
        }
    }
    follow(global, &admin, asked, accepted, change.detach).await
}
