//! `annulus haproxy`: routes HTTP requests by a ring, without a client library.

mod files;
mod routes;
mod runtime;
mod socket;
#[cfg(test)]
mod tests;

use std::{
    io::{self, Write},
    net::SocketAddr,
    path::PathBuf,
    time::Duration,
};

use annulus_cli_base::fill;
use annulus_client::Client;
use annulus_daemon::Health;
use annulus_ring::RingName;
use clap::{Args, Subcommand};
use serde::{Deserialize, Serialize};
use tracing::{info, warn};

use self::{files::Files, routes::Routes, runtime::Runtime};
use super::{
    closing::Closing,
    config::{File, required},
    keys, metrics,
};
use crate::{
    admin::first_snapshot,
    exit::{Failure, Kind, Result},
    input::{Global, values::parse_address},
    output::render::{self, Render},
};

/// How often names are resolved again and HAProxy is compared with the ring.
const INTERVAL: Duration = Duration::from_secs(1);
const WATCHER_NAME: &str = "annulus haproxy";

/// `annulus haproxy ..`.
#[derive(Debug, Subcommand)]
pub enum HaproxyCommand {
    /// Print a configuration, and write the ring's backend and map files
    #[command(after_help = "Example:\n  annulus haproxy config sessions --dir proxy")]
    Config(ConfigArgs),
    /// Keep a running HAProxy's map and servers up to date
    #[command(after_help = "Example:\n  annulus haproxy sync sessions --dir proxy")]
    Sync(SyncArgs),
}

#[derive(Debug, Args)]
struct Target {
    /// Ring name
    ring: RingName,
    /// Directory for the ring's backend and map files, as HAProxy sees it
    #[arg(long, value_name = "DIR")]
    dir: PathBuf,
    /// HAProxy's admin socket [default: DIR/admin.sock]
    #[arg(long, value_name = "PATH")]
    socket: Option<PathBuf>,
}

/// `annulus haproxy config`.
#[derive(Debug, Args)]
pub struct ConfigArgs {
    #[command(flatten)]
    target: Target,
    /// Address on which HAProxy accepts requests
    #[arg(long, value_name = "IP:PORT", default_value = "127.0.0.1:8080", value_parser = parse_address)]
    bind: SocketAddr,
    /// HAProxy sample expression for a request's key, such as url_param(user) or path
    #[arg(long, value_name = "EXPRESSION", default_value = "req.fhdr(x-key)", value_parser = parse_key)]
    key: String,
}

/// `annulus haproxy sync`.
#[derive(Clone, Debug, Args, Deserialize)]
pub struct SyncArgs {
    /// Ring name
    ring: Option<RingName>,
    /// Directory for the ring's backend and map files, as HAProxy sees it
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
    /// HAProxy's admin socket [default: DIR/admin.sock]
    #[arg(long, value_name = "PATH")]
    socket: Option<PathBuf>,
    /// Configuration file (TOML); flags override it
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Serve `/metrics`, `/livez` and `/readyz` on this address [default: off]
    #[arg(long, value_name = "IP:PORT", value_parser = parse_address)]
    probes: Option<SocketAddr>,
    /// Exit when standard input closes (for child processes)
    #[arg(long, hide = true)]
    #[serde(skip)]
    until_stdin_closes: bool,
}

fn parse_key(text: &str) -> Result<String, &'static str> {
    if text.is_empty() || text.contains(|c: char| c.is_control() || c == '\'') {
        return Err("expected one line without single quotes, such as url_param(user)");
    }
    Ok(text.to_owned())
}

#[derive(Serialize)]
struct ConfigView {
    config: String,
}

impl Render for ConfigView {
    fn table(&self, out: &mut dyn Write) -> io::Result<()> {
        out.write_all(self.config.as_bytes())
    }
}

/// Runs `annulus haproxy ..`.
pub async fn run(global: &Global, command: &HaproxyCommand) -> Result {
    match command {
        HaproxyCommand::Config(args) => config(global, args).await,
        HaproxyCommand::Sync(args) => {
            let mut closing = Closing::listen()?;
            let why = tokio::select! {
                why = closing.wait(args.until_stdin_closes) => why,
                result = sync(global, args) => return result,
            };
            eprintln!("{why}: stopping");
            Ok(())
        }
    }
}

async fn config(global: &Global, args: &ConfigArgs) -> Result {
    let files = Files::new(&args.target)?;
    let client = global.watcher(&args.target.ring, WATCHER_NAME)?;
    first_snapshot(global, &client).await?;
    let routes = Routes::build(&client, None).await?;
    for problem in &routes.problems {
        eprintln!("warning: {problem}");
    }
    files
        .write(&routes.table)
        .map_err(|error| Failure::failed(error, "check --dir"))?;
    let config = files.main_config(args.bind, &args.key);
    render::print(global.output, &ConfigView { config })
}

async fn sync(global: &Global, args: &SyncArgs) -> Result {
    let file = File::load(args.config.as_deref(), keys::HAPROXY)?;
    let global = &file.global(global)?;
    let (mut args, file) = (args.clone(), file.parse::<SyncArgs>()?);
    fill!(args, file; ring, dir, socket, probes);
    let target = Target {
        ring: required(args.ring, "the ring's name", "ring")?,
        dir: required(args.dir, "--dir", "dir")?,
        socket: args.socket,
    };
    let files = Files::new(&target)?;
    let client = global.watcher(&target.ring, WATCHER_NAME)?;
    let health = Health::new(Default::default());
    if let Some(address) = args.probes {
        metrics::serve(address, &health, metrics::registry(Some(client.clone()))).await?;
    }
    while let Err(failure) = first_snapshot(global, &client).await {
        if failure.kind() != Kind::Unavailable {
            return Err(failure);
        }
        warn!(%failure, "waiting for the first snapshot");
        tokio::time::sleep(INTERVAL).await;
    }
    tokio::select! {
        result = follow(&client, &files, &health) => result,
        reason = health.failed() => Err(Failure::failed(reason, "restart the process")),
    }
}

async fn follow(client: &Client, files: &Files, health: &Health) -> Result {
    let mut epochs = client.epochs();
    let mut runtime = Runtime::new(files);
    let mut previous: Option<Routes> = None;
    let mut reported = None;
    loop {
        epochs.mark_unchanged();
        let routes = match Routes::build(client, previous.as_ref()).await {
            // HAProxy cannot compute the ring's hash, so its old routes lead to the wrong nodes.
            Err(failure) if failure.kind() == Kind::Refused => {
                if let Err(error) = runtime.withdraw_routes().await {
                    warn!(%error, "cannot withdraw HAProxy's routes");
                }
                return Err(failure);
            }
            result => result?,
        };
        let mut problems = routes.problems.clone();
        // Write the files before updating the running HAProxy, so that a reload never restores older routes.
        problems.extend(files.write(&routes.table).err());
        problems.extend(runtime.apply(&routes.table).await.err());
        health.set_ready(match problems.is_empty() {
            true => Ok(()),
            false => Err("HAProxy is not up to date; see the log"),
        });
        let epoch = routes.lookup.epoch();
        let outcome = Some((epoch, problems.join("; ")));
        if outcome != reported {
            if problems.is_empty() {
                info!(%epoch, "HAProxy is up to date");
            } else {
                warn!(%epoch, "{}", problems.join("; "));
            }
        }
        // This comes after the update, which withdraws the routes of an HAProxy with the old seed.
        routes.check_seed(previous.as_ref())?;
        (previous, reported) = (Some(routes), outcome);
        if let Ok(Err(_)) = tokio::time::timeout(INTERVAL, epochs.changed()).await {
            return Err(Failure::failed(
                "the watch has ended",
                "restart the process",
            ));
        }
    }
}
