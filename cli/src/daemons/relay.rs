//! `annulus relay`: serves the control plane's watch streams again.

use std::{net::SocketAddr, path::PathBuf};

use annulus_relay::{Config, Relay};
use annulus_ring::RingName;
use annulus_security::Limits;
use clap::Args;

use crate::{
    daemons::closing::Closing,
    exit::{Failure, Result},
    input::{
        Global,
        tls::ModeArgs,
        values::{self, parse_address},
    },
};

/// `annulus relay`.
#[derive(Clone, Debug, Args)]
pub struct RelayArgs {
    /// Servers or other relays to watch [default: the endpoints]
    #[arg(long, value_name = "HOST:PORT,..", value_delimiter = ',')]
    pub upstream: Vec<String>,
    /// Address to listen on
    #[arg(long, value_name = "IP:PORT", value_parser = parse_address)]
    pub listen: SocketAddr,
    /// Rings to watch from startup; others are added on demand
    #[arg(long = "ring", value_name = "RING,..", value_delimiter = ',', value_parser = values::trimmed::<RingName>)]
    pub rings: Vec<RingName>,
    /// Cache snapshots in this directory and load them at startup
    #[arg(long, value_name = "DIR")]
    pub cache_dir: Option<PathBuf>,
    /// Maximum number of concurrent watch streams
    #[arg(long, value_name = "N", default_value_t = annulus_relay::STREAMS)]
    pub watch_streams: u32,
    /// Maximum number of watch streams per client address [default: no separate limit]
    #[arg(long, value_name = "N", default_value_t = 0, hide_default_value = true)]
    pub watch_streams_per_address: u32,
    /// Serve `/metrics`, `/livez` and `/readyz` on this address [default: off]
    #[arg(long, value_name = "IP:PORT", value_parser = parse_address)]
    pub metrics: Option<SocketAddr>,
    /// The stage of a migration to TLS.
    #[command(flatten)]
    pub mode: ModeArgs,
    /// Allow unauthenticated plaintext on non-loopback addresses
    #[arg(long)]
    pub insecure: bool,
    /// Exit when standard input closes (for child processes)
    #[arg(long, hide = true)]
    pub until_stdin_closes: bool,
}

/// The default limits, raised where they would undercut `--watch-streams`.
fn limits(watch_streams: u32) -> Limits {
    let default = Limits::default();
    // Each watcher also reports its epoch, and may overlap with its own reconnection.
    let peak = watch_streams.saturating_mul(2);
    Limits {
        connections: default.connections.max(peak),
        connections_per_identity: default.connections_per_identity.max(watch_streams),
        streams_per_identity: default.streams_per_identity.max(peak),
        ..default
    }
}

/// Runs `annulus relay` until a signal comes.
pub async fn run(global: &Global, args: RelayArgs) -> Result {
    let tls = global.tls.load(args.mode.or(None)?)?;
    super::config::loopback_unless(args.insecure, tls.as_ref(), "--listen", args.listen)?;
    let upstream = if args.upstream.is_empty() {
        values::endpoints(&global.endpoints, "--endpoints")?
    } else {
        values::endpoints(&args.upstream, "--upstream")?
    };
    let mut config = Config::new(upstream, args.listen);
    config.rings = args.rings;
    config.cache_dir = args.cache_dir;
    config.metrics_listen = args.metrics;
    config.streams.streams = args.watch_streams;
    config.streams.streams_per_address = args.watch_streams_per_address;
    let started = match tls {
        Some(tls) => Relay::start_secure(config, tls, limits(args.watch_streams)).await,
        None => Relay::start(config).await,
    };
    let mut relay = started.map_err(super::cannot_start)?;
    let mut closing = Closing::listen()?;
    eprintln!("listening on {}", relay.local_addr());
    let why = tokio::select! {
        why = closing.wait(args.until_stdin_closes) => why,
        () = relay.ended() => {
            return Err(Failure::failed("the relay stopped unexpectedly", "restart the relay; no data is lost"));
        }
    };
    eprintln!("{why}: stopping");
    relay.shutdown().await;
    Ok(())
}
