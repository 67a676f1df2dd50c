//! `annulus redis serve`: the agent beside one Redis-protocol server.

use std::{path::PathBuf, time::SystemTime};

use annulus_cli_base::fill;
use annulus_redis_cache::{RedisNode, RedisNodeConfig, RedisNodeOptions};
use clap::{Args, Subcommand};
use serde::Deserialize;
use tokio::sync::Notify;
use tracing::info;

pub use super::gateway::StrictArgs;
use super::{
    cannot_start,
    config::{self, required},
    copying::CopyingArgs,
    flags::{Daemon, DaemonArgs, NodeArgs, SecretsArgs},
    gateway::{self, GatewayArgs},
    hold_down::HoldDown,
    join::{JoinArgs, Joiner},
    keys,
    redis_import::{self, ImportArgs},
    rejoin,
    stopping::{StopArgs, Stopping},
};
use crate::{
    exit::{Failure, Result},
    input::{Global, values},
};

/// `annulus redis ..`.
#[derive(Debug, Subcommand)]
pub enum RedisCommand {
    /// Run the agent for one Redis-protocol server, as a node of a cache ring
    #[command(
        after_help = "Example:\n  annulus redis serve --ring cache --node r1 --zone z1 --listen 127.0.0.1:7201 --data-dir data/r1"
    )]
    Serve(Box<RedisServeArgs>),
    /// Serve a cache ring to any Redis client, as if it were one server
    #[command(after_help = "Example:\n  annulus redis proxy --ring cache --listen 127.0.0.1:6380")]
    Proxy(Box<GatewayArgs>),
    /// Copy a live twemproxy pool or another ring into a ring, and follow its changes until Ctrl-C
    #[command(
        after_help = "Stop the old cache's writers, press Ctrl-C, and switch all applications at once if the exit code is 0.\n\
                      An import after the switch destroys new writes.\n\n\
                      Example:\n  annulus redis import --via old-proxy:22121 --server old1:6379 old2:6379 --to 127.0.0.1:6380"
    )]
    Import(Box<ImportArgs>),
}

/// `annulus redis serve`.
#[derive(Clone, Debug, Args)]
#[command(
    mut_arg("ring", |arg| arg.help("Name of a ring created with `--kind cache`")),
    mut_arg("listen", |arg| arg.help("Address to listen on for transfers between agents; clients connect to Redis directly")),
    mut_arg("advertise", |arg| arg.help("Address that other agents connect to [default: the listen address]")),
    mut_arg("data_dir", |arg| arg.help("Dedicated directory for the agent's state"))
)]
pub struct RedisServeArgs {
    #[command(flatten)]
    node: NodeArgs,
    #[command(flatten)]
    daemon: DaemonArgs,
    #[command(flatten)]
    redis: ServerArgs,
    #[command(flatten)]
    secrets: SecretsArgs,
    #[command(flatten)]
    copying: CopyingArgs,
    #[command(flatten)]
    joining: JoinArgs,
    #[command(flatten)]
    stop: StopArgs,
}

#[derive(Clone, Debug, Args, Deserialize)]
struct ServerArgs {
    /// Redis server as HOST:PORT or a redis:// or rediss:// URL. Pass a password through the
    /// environment, because other users can see the command line [default: 127.0.0.1:6379]
    #[arg(long, value_name = "ADDRESS")]
    #[arg(env = "ANNULUS_REDIS_SERVER", hide_env_values = true)]
    server: Option<String>,
    /// CA certificates for a rediss:// server [default: the system's]
    #[arg(long, value_name = "FILE")]
    server_ca: Option<PathBuf>,
    /// Client certificate for a rediss:// server
    #[arg(long, value_name = "FILE")]
    server_cert: Option<PathBuf>,
    /// Private key of --server-cert
    #[arg(long, value_name = "FILE")]
    server_key: Option<PathBuf>,
    /// Redis address published to clients [default: that of --server, with the advertised host in
    /// place of a loopback host]
    #[arg(long, value_name = "HOST:PORT")]
    service: Option<String>,
    /// With rf 1, keep the entries that Redis loads after a restart. An older file, or anything but
    /// `appendfsync always`, can undo writes and deletions
    #[arg(long)]
    #[serde(default)]
    keep_on_restart: bool,
    /// Confirm that a restart empties the server. A new node with an append-only file needs this or --keep-on-restart
    #[arg(long, conflicts_with = "keep_on_restart")]
    #[serde(default)]
    empty_on_restart: bool,
}

/// Runs `annulus redis ..` until a signal arrives.
pub async fn run(global: &Global, command: RedisCommand) -> Result {
    match command {
        RedisCommand::Serve(args) => serve(global, args).await,
        RedisCommand::Proxy(args) => gateway::run(global, *args).await,
        RedisCommand::Import(args) => Box::pin(redis_import::run(global, *args)).await,
    }
}

async fn serve(global: &Global, args: Box<RedisServeArgs>) -> Result {
    let daemon = Daemon::load(global, &args.daemon, keys::REDIS)?;
    let joining = args.joining.merge(&daemon.file)?;
    let stopping = Stopping::listen(&daemon, &args.stop).await?;
    let (config, options) = settings(&daemon, *args)?;
    let (ring, id) = (&config.ring, &config.node_id);
    let mut joiner = Joiner::new(&joining, &daemon.global, ring, id);
    check_tls_files(&options)?;
    let identity = config.dir.join("agent");
    let mut hold_down = HoldDown::in_directory(&config.dir);
    loop {
        let metrics = match daemon.metrics {
            Some(address) => Some(super::bind(daemon.allow("--metrics", address)?).await?),
            None => None,
        };
        let started = RedisNode::start(config.clone(), options.clone()).await;
        let node = started.map_err(|error| match error {
            annulus_redis_cache::StartError::RestartUndecided => Failure::usage(
                error,
                "pass --keep-on-restart to keep them on a ring with rf 1, or --empty-on-restart to accept that",
            ),
            error => cannot_start(error),
        })?;
        if let Some(listener) = metrics {
            node.serve_metrics(listener);
        }
        eprintln!("listening on {}", node.local_addr());
        let has_left = Notify::new();
        // A removed node purges its server as soon as that works. Only the join waits for the hold-down.
        let is_ready = || {
            let (status, wait) = (node.status(), hold_down.current(SystemTime::now()));
            (node.available_for()).is_some_and(|time| status.refused.is_some() || time >= wait)
        };
        let join = async {
            let report_loss = |message: &str| node.report_loss(message);
            joiner
                .reconcile(&identity, || node.status(), is_ready, report_loss)
                .await;
            has_left.notify_one();
        };
        let starts_over = tokio::select! {
            () = stopping.wait(join, |away, timeout| node.hand_over(away, timeout)) => false,
            () = has_left.notified() => true,
            reason = node.ended() => return Err(Failure::failed(reason, "restart the process")),
        };
        if !starts_over {
            node.shutdown().await;
            return Ok(());
        }
        let purged = node.shutdown_and_purge().await;
        purged.map_err(|error| {
            Failure::failed(error.to_string(), "restart the process once Redis works")
        })?;
        hold_down.note_removal(SystemTime::now());
        let hold_down = hold_down.current(SystemTime::now());
        info!(
            ?hold_down,
            "joining once the Redis server has worked for this long"
        );
        // The identity goes last, so that an interrupted deletion is repeated.
        for name in ["copies.json", "fenced", "last-fence", "agent"] {
            rejoin::delete(&config.dir.join(name))?;
        }
    }
}

/// Names the flag of a missing file. The path is omitted, because it may be a key passed by mistake.
fn check_tls_files(options: &RedisNodeOptions) -> Result {
    let identity = options.server_tls.identity.as_ref();
    for (flag, path) in [
        ("--server-ca", options.server_tls.ca.as_ref()),
        ("--server-cert", identity.map(|(cert, _)| cert)),
        ("--server-key", identity.map(|(_, key)| key)),
    ] {
        if let Some(Err(error)) = path.map(std::fs::metadata) {
            return Err(cannot_start(format!("{flag}: {error}")));
        }
    }
    Ok(())
}

fn settings(daemon: &Daemon, args: RedisServeArgs) -> Result<(RedisNodeConfig, RedisNodeOptions)> {
    let (mut redis, file) = (args.redis, daemon.file.parse::<ServerArgs>()?);
    fill!(redis, file; server, server_ca, server_cert, server_key, service);
    let node = args.node.merge(&daemon.file)?;
    let config = RedisNodeConfig {
        dir: required(node.data_dir, "--data-dir", "data_dir")?,
        ring: node.ring,
        node_id: node.id,
        zone: node.zone,
        weight: node.weight,
        listen: daemon.listen()?,
        advertise: node.advertise,
        server: redis.server.unwrap_or_else(|| "127.0.0.1:6379".to_owned()),
        control: values::endpoints(&daemon.global.endpoints, "--endpoints")?,
        copy_limits: args.copying.merge(&daemon.file)?,
    };
    let mut options = RedisNodeOptions::default();
    options.tls = daemon.tls.clone();
    options.insecure = daemon.insecure;
    options.keep_on_restart = redis.keep_on_restart || file.keep_on_restart;
    options.empty_on_restart = redis.empty_on_restart || file.empty_on_restart;
    options.server_tls.ca = redis.server_ca;
    options.server_tls.identity = config::pair("server", redis.server_cert, redis.server_key)?;
    options.server_tls.insecure_secrets = args.secrets.merge(&daemon.file)?;
    let service = redis
        .service
        .map(|text| values::endpoint(&text, "--service"));
    options.service = service.transpose()?;
    Ok((config, options))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::daemons::tests::parse;

    const FILE: &str = "ring = 'r'\nnode = 'n'\nzone = 'z'\nlisten = '127.0.0.1:1'\ndata_dir = 'd'\n\
                        service = 'file:1'\nserver_cert = 'c'\ncopy_bytes_per_second = '1MB'";

    fn settings(flags: &str, text: &str) -> Result<(RedisNodeConfig, RedisNodeOptions)> {
        let (global, args, _file) = parse::<RedisServeArgs>(flags, text);
        super::settings(&Daemon::load(&global, &args.daemon, keys::REDIS)?, args)
    }

    #[test]
    fn flags_override_and_supplement_the_configuration_file() {
        let (config, options) =
            settings("--service flag:1 --server-key k", FILE).expect("complete");
        assert_eq!(config.copy_limits.bytes_in.map(u64::from), Some(1_000_000));
        assert_eq!(options.service.expect("set").as_str(), "flag:1");
        assert_eq!(options.server_tls.identity, Some(("c".into(), "k".into())));
    }

    #[test]
    fn the_flag_or_the_file_keeps_entries_on_a_restart() {
        for (flags, line, expected) in [
            ("--server-key k", "", false),
            ("--server-key k --keep-on-restart", "", true),
            ("--server-key k", "keep_on_restart = true", true),
        ] {
            let (_, options) = settings(flags, &format!("{FILE}\n{line}")).expect("complete");
            assert_eq!(options.keep_on_restart, expected);
        }
    }

    #[test]
    fn a_client_certificate_needs_its_key() {
        let failure = settings("", FILE).expect_err("no key").to_string();
        assert!(failure.contains("--server-key is missing"), "{failure}");
    }

    #[test]
    fn a_syntax_error_does_not_print_the_redis_password() {
        let failure = settings("", "server = redis://user:secret@host").expect_err("no quotes");
        assert!(!failure.to_string().contains("secret"), "{failure}");
    }

    #[test]
    fn a_missing_certificate_file_is_named_by_its_flag() {
        let mut options = RedisNodeOptions::default();
        options.server_tls.ca = Some("no-such-file".into());
        let failure = check_tls_files(&options).expect_err("missing");
        assert!(failure.to_string().contains("--server-ca: "), "{failure}");
    }
}
