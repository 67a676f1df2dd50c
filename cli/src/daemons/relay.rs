//! `annulus relay`: republishes the control plane's watch streams to more watchers.

use std::path::PathBuf;

use annulus_cli_base::fill;
use annulus_relay::{Config, Relay};
use annulus_ring::RingName;
use annulus_security::Limits;
use clap::Args;
use serde::Deserialize;

use super::{
    closing::Closing,
    config,
    flags::{Daemon, DaemonArgs},
    keys,
};
use crate::{
    exit::{Failure, Result},
    input::{Global, values},
};

/// `annulus relay`.
#[derive(Clone, Debug, Default, Args, Deserialize)]
#[serde(default)]
pub struct RelayArgs {
    /// Servers or other relays to watch [default: the endpoints]
    #[arg(long, value_name = "HOST:PORT,..", value_delimiter = ',')]
    #[serde(deserialize_with = "config::list")]
    pub upstream: Option<Vec<String>>,
    /// Rings to watch from startup; others are added on demand
    #[arg(long = "ring", value_name = "RING,..", value_delimiter = ',', value_parser = values::trimmed::<RingName>)]
    pub rings: Option<Vec<RingName>>,
    /// Cache snapshots in this directory and load them at startup
    #[arg(long, value_name = "DIR")]
    pub cache_dir: Option<PathBuf>,
    /// Maximum number of concurrent watch streams [default: 100000]
    #[arg(long, value_name = "N")]
    pub watch_streams: Option<u32>,
    /// Maximum number of watch streams per client address [default: no separate limit]
    #[arg(long, value_name = "N")]
    pub watch_streams_per_address: Option<u32>,
    #[command(flatten)]
    #[serde(skip)]
    daemon: DaemonArgs,
}

/// The default connection and stream limits, raised as needed to admit `watch_streams` watchers.
fn limits(watch_streams: u32) -> Limits {
    let default = Limits::default();
    // Allow two per watcher: it also makes calls to report its epoch, and may reconnect before its old
    // connection has closed.
    let peak = watch_streams.saturating_mul(2);
    Limits {
        connections: default.connections.max(peak),
        connections_per_identity: default.connections_per_identity.max(watch_streams),
        streams_per_identity: default.streams_per_identity.max(peak),
        ..default
    }
}

/// Runs `annulus relay` until a signal arrives.
pub async fn run(global: &Global, args: RelayArgs) -> Result {
    let mut closing = Closing::listen()?;
    let daemon = Daemon::load(global, &args.daemon, keys::RELAY)?;
    let config = settings(&daemon, args)?;
    let limits = limits(config.streams.streams);
    let start = async {
        match daemon.tls.clone() {
            Some(tls) => Relay::start_secure(config, tls, limits).await,
            None => Relay::start(config).await,
        }
    };
    let Some(started) = closing.unless_signaled(start).await else {
        return Ok(());
    };
    let mut relay = started.map_err(super::cannot_start)?;
    let address = relay.local_addr();
    let failure = async {
        relay.ended().await;
        Failure::failed(
            "the relay stopped unexpectedly",
            "restart the relay; no data is lost",
        )
    };
    daemon.wait(closing, address, failure).await?;
    relay.shutdown().await;
    Ok(())
}

fn settings(daemon: &Daemon, mut args: RelayArgs) -> Result<Config> {
    let file: RelayArgs = daemon.file.parse()?;
    fill!(args, file; upstream, rings, cache_dir, watch_streams, watch_streams_per_address);
    let upstream = match &args.upstream {
        Some(upstream) => values::endpoints(upstream, "--upstream")?,
        None => values::endpoints(&daemon.global.endpoints, "--endpoints")?,
    };
    let mut config = Config::new(upstream, daemon.listen()?);
    config.rings = args.rings.unwrap_or_default();
    config.cache_dir = args.cache_dir;
    config.metrics_listen = daemon.metrics;
    config.streams.streams = args.watch_streams.unwrap_or(annulus_relay::STREAMS);
    config.streams.streams_per_address = args.watch_streams_per_address.unwrap_or(0);
    Ok(config)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::daemons::tests::parse;

    #[test]
    fn flags_override_and_supplement_the_configuration_file() {
        let text =
            "listen = '127.0.0.1:1'\nupstream = 'a:1, b:1'\nrings = ['file']\nwatch_streams = 5";
        let (global, args, _file) = parse::<RelayArgs>("--ring flag", text);
        let daemon = Daemon::load(&global, &args.daemon, keys::RELAY).expect("known keys");
        let config = settings(&daemon, args).expect("complete");
        assert_eq!(config.upstream.len(), 2);
        assert_eq!(config.rings, [RingName::new("flag").expect("a name")]);
        assert_eq!(config.streams.streams, 5);
    }

    #[test]
    fn the_help_states_the_default_stream_limit() {
        let help = RelayArgs::augment_args(clap::Command::new("relay"))
            .term_width(0)
            .render_help();
        let default = format!("[default: {}]", annulus_relay::STREAMS);
        assert!(help.to_string().contains(&default), "{help}");
    }
}
