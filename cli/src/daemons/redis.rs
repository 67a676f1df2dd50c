//! `annulus redis serve`: the agent beside one Redis-protocol server.

use std::{net::SocketAddr, path::PathBuf};

use annulus_redis_cache::{CopyLimits, RedisNode, RedisNodeConfig, RedisNodeOptions};
use annulus_ring::{NodeId, RingName, Zone};
use clap::{Args, Subcommand};
use tokio::net::TcpListener;

use crate::{
    daemons::{
        closing::Closing,
        config::{self, DEFAULT_WEIGHT},
        copying::CopyingArgs,
    },
    exit::{Failure, Result},
    input::{
        Global,
        tls::ModeArgs,
        values::{self, parse_address},
    },
};

/// `annulus redis ..`.
#[derive(Debug, Subcommand)]
pub enum RedisCommand {
    /// Run the agent for one Redis-protocol server, as a node of a cache ring
    #[command(
        after_help = "Example:\n  annulus redis serve --ring cache --node r1 --zone z1 --listen 127.0.0.1:7201 --data-dir data/r1"
    )]
    Serve(Box<RedisServeArgs>),
}

/// `annulus redis serve`.
#[derive(Clone, Debug, Args)]
pub struct RedisServeArgs {
    /// Name of a ring created with `--kind cache`
    #[arg(long)]
    pub ring: RingName,
    /// Node name
    #[arg(long)]
    pub node: NodeId,
    /// Failure domain; a slot's replicas are spread across zones
    #[arg(long)]
    pub zone: Zone,
    /// Weight relative to other nodes
    #[arg(long, default_value_t = DEFAULT_WEIGHT)]
    pub weight: u32,
    /// Redis server as HOST:PORT or a redis:// or rediss:// URL. Pass a password through the
    /// environment, because other users can see the command line
    #[arg(
        long,
        env = "ANNULUS_REDIS_SERVER",
        hide_env_values = true,
        value_name = "ADDRESS",
        default_value = "127.0.0.1:6379"
    )]
    pub server: String,
    /// CA certificates for a rediss:// server [default: the system's]
    #[arg(long, value_name = "FILE")]
    pub server_ca: Option<PathBuf>,
    /// Client certificate for a rediss:// server
    #[arg(long, value_name = "FILE", requires = "server_key")]
    pub server_cert: Option<PathBuf>,
    /// Private key of --server-cert
    #[arg(long, value_name = "FILE", requires = "server_cert")]
    pub server_key: Option<PathBuf>,
    /// Redis address published to clients [default: that of --server, with the advertised host in
    /// place of a loopback host]
    #[arg(long, value_name = "HOST:PORT")]
    pub service: Option<String>,
    /// Address to listen on for transfers between agents; clients connect to Redis directly
    #[arg(long, value_name = "IP:PORT", value_parser = parse_address)]
    pub listen: SocketAddr,
    /// Address that other agents connect to [default: the listen address]
    #[arg(long, value_name = "HOST:PORT")]
    pub advertise: Option<String>,
    /// Dedicated directory for the agent's state
    #[arg(long, value_name = "DIR")]
    pub data_dir: PathBuf,
    /// Serve `/metrics`, `/livez` and `/readyz` on this address [default: off]
    #[arg(long, value_name = "IP:PORT", value_parser = parse_address)]
    pub metrics: Option<SocketAddr>,
    /// How fast entries move through it.
    #[command(flatten)]
    pub copying: CopyingArgs,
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

/// Runs `annulus redis ..`.
pub async fn run(global: &Global, command: RedisCommand) -> Result {
    match command {
        RedisCommand::Serve(args) => serve(global, *args).await,
    }
}

/// Runs until a signal comes.
async fn serve(global: &Global, args: RedisServeArgs) -> Result {
    let tls = global.tls.load(args.mode.or(None)?)?;
    config::loopback_unless(args.insecure, tls.as_ref(), "--listen", args.listen)?;
    let metrics = match args.metrics {
        Some(address) => {
            config::loopback_unless(args.insecure, tls.as_ref(), "--metrics", address)?;
            let failure =
                |error| super::cannot_start(format!("cannot listen on {address}: {error}"));
            Some(TcpListener::bind(address).await.map_err(failure)?)
        }
        None => None,
    };
    let advertise = args.advertise.as_deref();
    let config = RedisNodeConfig {
        dir: args.data_dir,
        ring: args.ring,
        node_id: args.node,
        zone: args.zone,
        weight: config::weight(args.weight)?,
        listen: args.listen,
        advertise: advertise.map(super::advertise::parse).transpose()?,
        server: args.server,
        control: values::endpoints(&global.endpoints, "--endpoints")?,
        copy_limits: args.copying.or(CopyLimits::default()),
    };
    let mut options = RedisNodeOptions::default();
    options.tls = tls;
    options.server_tls.ca = args.server_ca;
    options.server_tls.identity = args.server_cert.zip(args.server_key);
    options.service = args
        .service
        .map(|text| values::endpoint(&text, "--service"))
        .transpose()?;
    let node = RedisNode::start_with(config, options)
        .await
        .map_err(super::cannot_start)?;
    if let Some(listener) = metrics {
        node.serve_metrics(listener);
    }
    let mut closing = Closing::listen()?;
    eprintln!("listening on {}", node.local_addr());
    let why = tokio::select! {
        why = closing.wait(args.until_stdin_closes) => why,
        reason = node.ended() => return Err(Failure::failed(reason, "restart the process")),
    };
    eprintln!("{why}: stopping");
    node.shutdown().await;
    Ok(())
}
