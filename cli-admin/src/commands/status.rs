//! `annulus status`: a one-screen summary of cluster health and running changes.

use annulus_proto::v1::RingDetail;
use annulus_ring::RingName;
use clap::Args;

use crate::{
    admin::{read_mode, survey},
    exit::{Failure, Kind, Result},
    input::Global,
    output::{expiry::certificate_warning, render, views::ClusterView},
};

/// `annulus status`.
#[derive(Clone, Debug, Args)]
pub struct StatusArgs {
    /// Show only this ring [default: all rings]
    pub ring: Option<RingName>,
    /// Read the contacted server's local state, which may be stale
    #[arg(long)]
    pub local: bool,
}

/// Runs `annulus status`.
///
/// Without a leader, it prints one server's local state marked as stale. The command still fails, so that
/// a script does not mistake that state for current.
pub async fn run(global: &Global, args: &StatusArgs) -> Result {
    let admin = global.admin()?;
    if let Some(tls) = global.tls.load(None)?
        && let Some(warning) = certificate_warning("your certificate", &tls.expiry())
    {
        eprintln!("WARNING: {warning}");
    }
    survey::warn_of_mixed_clusters(&admin).await;
    let read = read_mode(args.local);
    let print = |mut cluster: ClusterView| {
        if let Some(ring) = &args.ring {
            cluster.rings.retain(|view| view.ring == ring.as_str());
        }
        render::print(global.output, &cluster)
    };
    let detail = match &args.ring {
        Some(_) => RingDetail::Omitted,
        None if global.output == render::Output::Table => RingDetail::Summary,
        None => RingDetail::Unspecified,
    };
    let failure = match admin.cluster_status_with(read, detail).await {
        Ok(mut cluster) => {
            if let Some(ring) = &args.ring {
                // The server rejects an unknown ring, as in every other command.
                cluster.rings = vec![admin.ring(ring, read).await?];
            }
            return print(cluster.into());
        }
        Err(error) => Failure::from(error),
    };
    if !args.local
        && failure.kind() == Kind::Unavailable
        && let Some(stale) = survey::with_rings(global, detail, args.ring.as_ref())
            .await
            .stale
    {
        print(stale)?;
    }
    Err(failure)
}
