//! `annulus kv serve`: one data node of the reference data plane.

use std::{
    net::SocketAddr,
    num::{NonZeroU64, NonZeroUsize},
    path::PathBuf,
};

use annulus_kv::{CopyLimits, KvConfig, Server};
use annulus_ring::{NodeId, RingName, Zone};
use clap::Args;
use serde::Deserialize;

use crate::{
    daemons::{
        closing::Closing,
        config::{self, DEFAULT_WEIGHT, required},
        copying::CopyingArgs,
    },
    exit::{Failure, Result},
    input::{
        Global,
        tls::ModeArgs,
        values::{self, parse_address, parse_rate},
    },
};

/// `annulus kv serve`.
#[derive(Clone, Debug, Default, Args)]
pub struct KvServeArgs {
    /// Configuration file (TOML); flags override it
    #[arg(long, value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// Ring name
    #[arg(long)]
    pub ring: Option<RingName>,
    /// Node name
    #[arg(long)]
    pub node: Option<NodeId>,
    /// Failure domain; a slot's replicas are spread across zones
    #[arg(long)]
    pub zone: Option<Zone>,
    /// Weight relative to other nodes [default: 100]
    #[arg(long)]
    pub weight: Option<u32>,
    /// Address to listen on
    #[arg(long, value_name = "IP:PORT", value_parser = parse_address)]
    pub listen: Option<SocketAddr>,
    /// Address that peers and clients connect to [default: the listen address]
    #[arg(long, value_name = "HOST:PORT")]
    pub advertise: Option<String>,
    /// Data directory
    #[arg(long, value_name = "DIR")]
    pub data_dir: Option<PathBuf>,
    /// Serve `/metrics`, `/livez` and `/readyz` on this address [default: off]
    #[arg(long, value_name = "IP:PORT", value_parser = parse_address)]
    pub metrics: Option<SocketAddr>,
    /// How fast ranges move through it.
    #[command(flatten)]
    pub copying: CopyingArgs,
    /// Do not slow down transfers when they delay client requests
    #[arg(long)]
    pub no_ease: bool,
    /// Before a switch, repeat one in N reads on the incoming replica, and recopy the slot on a
    /// mismatch [default: off]
    #[arg(long, value_name = "N")]
    pub shadow_reads: Option<u32>,
    /// Delay replication responses (for tests)
    #[arg(long, hide = true, value_name = "MS")]
    pub replicate_delay_ms: Option<u64>,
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

/// Keys of the configuration file; see docs/reference/configuration.md.
pub const KEYS: &[&str] = &[
    "ring",
    "node",
    "zone",
    "weight",
    "listen",
    "advertise",
    "data_dir",
    "control",
    "metrics_listen",
    "copy_bytes_per_second",
    "serve_bytes_per_second",
    "zone_bytes_per_second",
    "copy_streams",
    "serve_streams",
    "ease_copies",
    "shadow_reads",
    "replicate_delay_ms",
    "insecure",
    "tls_ca",
    "tls_cert",
    "tls_key",
    "tls_mode",
];

#[derive(Debug, Default, Deserialize)]
struct File {
    ring: Option<RingName>,
    node: Option<NodeId>,
    zone: Option<Zone>,
    weight: Option<u32>,
    listen: Option<SocketAddr>,
    advertise: Option<String>,
    data_dir: Option<PathBuf>,
    #[serde(default, deserialize_with = "list")]
    control: Option<Vec<String>>,
    metrics_listen: Option<SocketAddr>,
    #[serde(default, deserialize_with = "rate")]
    copy_bytes_per_second: Option<u64>,
    #[serde(default, deserialize_with = "rate")]
    serve_bytes_per_second: Option<u64>,
    #[serde(default, deserialize_with = "rate")]
    zone_bytes_per_second: Option<u64>,
    copy_streams: Option<usize>,
    serve_streams: Option<usize>,
    ease_copies: Option<bool>,
    shadow_reads: Option<u32>,
    replicate_delay_ms: Option<u64>,
    insecure: Option<bool>,
    tls_ca: Option<PathBuf>,
    tls_cert: Option<PathBuf>,
    tls_key: Option<PathBuf>,
    tls_mode: Option<String>,
}

/// Runs `annulus kv serve` until a signal comes.
pub async fn run(global: &Global, args: &KvServeArgs) -> Result {
    let file = match &args.config {
        Some(path) => {
            let keys = config::Keys {
                command: "annulus kv serve",
                known: KEYS,
                other: ("annulus serve", annulus_control_plane::config::KEYS),
            };
            config::load(path, keys)?
        }
        None => File::default(),
    };
    let config = settings(global, args, file)?;
    // The store does not know these names, so its hint has placeholders.
    let names = format!("{} {}", config.ring, config.node_id);
    let started = Server::start(config).await;
    let server = started
        .map_err(|error| super::cannot_start(error.to_string().replace("RING NODE", &names)))?;
    let mut closing = Closing::listen()?;
    eprintln!("listening on {}", server.local_addr());
    let why = tokio::select! {
        why = closing.wait(args.until_stdin_closes) => why,
        // What was not synced cannot be acknowledged: a supervisor starts it again.
        fault = server.ended() => {
            return Err(Failure::failed(fault, "restart the process; it recovers from its data directory"));
        }
    };
    eprintln!("{why}: stopping");
    server.shutdown().await;
    Ok(())
}

impl File {
    fn copy_limits(&self) -> CopyLimits {
        let usual = CopyLimits::default();
        CopyLimits {
            bytes_in: self.copy_bytes_per_second.and_then(NonZeroU64::new),
            bytes_out: self.serve_bytes_per_second.and_then(NonZeroU64::new),
            bytes_between_zones: self.zone_bytes_per_second.and_then(NonZeroU64::new),
            streams_in: self.copy_streams.and_then(NonZeroUsize::new),
            streams_out: self.serve_streams.and_then(NonZeroUsize::new),
            eases: self.ease_copies.unwrap_or(usual.eases),
            ..usual
        }
    }
}

fn settings(global: &Global, args: &KvServeArgs, file: File) -> Result<KvConfig> {
    let mut copy_limits = args.copying.or(file.copy_limits());
    copy_limits.eases &= !args.no_ease;
    let listen = required(args.listen.or(file.listen), "--listen", "listen")?;
    let tls = global
        .tls
        .or(file.tls_ca, file.tls_cert, file.tls_key)
        .load(args.mode.or(file.tls_mode)?)?;
    let insecure = args.insecure || file.insecure.unwrap_or(false);
    config::loopback_unless(insecure, tls.as_ref(), "--listen", listen)?;
    let metrics_listen = args.metrics.or(file.metrics_listen);
    if let Some(address) = metrics_listen {
        config::loopback_unless(insecure, tls.as_ref(), "--metrics", address)?;
    }
    let control = match file.control {
        Some(control) if !global.endpoints_given => values::endpoints(&control, "control")?,
        _ => values::endpoints(&global.endpoints, "--endpoints")?,
    };
    let weight = config::weight(args.weight.or(file.weight).unwrap_or(DEFAULT_WEIGHT))?;
    let advertise = args.advertise.clone().or(file.advertise);
    let base = KvConfig::new(
        required(
            args.data_dir.clone().or(file.data_dir),
            "--data-dir",
            "data_dir",
        )?,
        listen,
        required(args.ring.clone().or(file.ring), "--ring", "ring")?,
        required(args.node.clone().or(file.node), "--node", "node")?,
        required(args.zone.clone().or(file.zone), "--zone", "zone")?,
        control,
    );
    Ok(KvConfig {
        advertise: advertise
            .map(|text| super::advertise::parse(&text))
            .transpose()?,
        weight,
        metrics_listen,
        copy_limits,
        shadow_reads: args
            .shadow_reads
            .or(file.shadow_reads)
            .and_then(std::num::NonZeroU32::new),
        replicate_delay_ms: args
            .replicate_delay_ms
            .or(file.replicate_delay_ms)
            .unwrap_or(0),
        dial: tls.into(),
        ..base
    })
}

/// Reads an array of strings, or one string in the form that the flag takes.
fn list<'de, D: serde::Deserializer<'de>>(from: D) -> Result<Option<Vec<String>>, D::Error> {
    match toml::Value::deserialize(from)? {
        toml::Value::String(text) => Ok(Some(vec![text])),
        other => other.try_into().map_err(serde::de::Error::custom),
    }
}

/// Reads bytes per second from an integer or from a string such as `"50MB"`.
fn rate<'de, D: serde::Deserializer<'de>>(from: D) -> Result<Option<u64>, D::Error> {
    let text = match toml::Value::deserialize(from)? {
        toml::Value::String(text) => text,
        other => other.to_string(),
    };
    parse_rate(&text)
        .map(Some)
        .map_err(serde::de::Error::custom)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rates_in_the_file_are_integers_or_sizes() {
        let text = "copy_bytes_per_second = 1_000\nserve_bytes_per_second = '50MB'";
        let file: File = toml::from_str(text).expect("valid");
        assert_eq!(file.copy_bytes_per_second, Some(1_000));
        assert_eq!(file.serve_bytes_per_second, Some(50_000_000));
        assert_eq!(file.zone_bytes_per_second, None);
        assert!(toml::from_str::<File>("copy_bytes_per_second = -1").is_err());
    }
}
