//! Flags that several daemons share. The same structs are read from the configuration file.

use std::{net::SocketAddr, path::PathBuf};

use annulus_membership::DEFAULT_WEIGHT;
use annulus_ring::{Endpoint, NodeId, RingName, Weight, Zone};
use annulus_security::{Mode, Tls};
use clap::Args;
use serde::Deserialize;

use super::{
    closing::Closing,
    config::{File, required},
    keys::Keys,
};
use crate::{
    exit::{Failure, Result},
    input::{Global, tls::ModeArgs, values::parse_address},
};

/// Flags of every daemon that serves gRPC.
#[derive(Clone, Debug, Default, Args, Deserialize)]
#[serde(default)]
pub struct DaemonArgs {
    /// Configuration file (TOML); flags override it
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Address to listen on
    #[arg(long, value_name = "IP:PORT", value_parser = parse_address)]
    listen: Option<SocketAddr>,
    /// Serve `/metrics`, `/livez` and `/readyz` on this address [default: off]
    #[arg(long, value_name = "IP:PORT", value_parser = parse_address)]
    #[serde(rename = "metrics_listen")]
    metrics: Option<SocketAddr>,
    #[command(flatten)]
    #[serde(skip)]
    mode: ModeArgs,
    #[arg(skip)]
    #[serde(rename = "tls_mode")]
    file_mode: Option<String>,
    /// Allow unauthenticated plaintext on non-loopback addresses
    #[arg(long)]
    insecure: bool,
    /// Exit when standard input closes (for child processes)
    #[arg(long, hide = true)]
    until_stdin_closes: bool,
}

/// [`DaemonArgs`] and the global options, merged with the configuration file.
pub struct Daemon {
    pub file: File,
    pub global: Global,
    pub listen: Option<SocketAddr>,
    pub metrics: Option<SocketAddr>,
    pub mode: Option<Mode>,
    pub tls: Option<Tls>,
    pub insecure: bool,
    pub until_stdin_closes: bool,
}

impl Daemon {
    pub fn load(global: &Global, args: &DaemonArgs, keys: Keys) -> Result<Self> {
        let file = File::load(args.config.as_deref(), keys)?;
        let stored: DaemonArgs = file.parse()?;
        let (global, mode) = (file.global(global)?, args.mode.or(stored.file_mode)?);
        Ok(Self {
            tls: global.tls.load(mode)?,
            file,
            global,
            listen: args.listen.or(stored.listen),
            metrics: args.metrics.or(stored.metrics),
            mode,
            insecure: args.insecure || stored.insecure,
            until_stdin_closes: args.until_stdin_closes,
        })
    }

    /// The listen address, for a daemon that requires one.
    pub fn listen(&self) -> Result<SocketAddr> {
        self.allow("--listen", required(self.listen, "--listen", "listen")?)
    }

    /// Returns `address` if it is loopback, TLS is required or `--insecure` is set.
    pub fn allow(&self, flag: &str, address: SocketAddr) -> Result<SocketAddr> {
        let mode = self.tls.as_ref().map(Tls::mode);
        if self.insecure || mode == Some(Mode::Require) || address.ip().is_loopback() {
            return Ok(address);
        }
        Err(Failure::usage(
            format!(
                "{flag} {address} is not loopback, and traffic is not encrypted or authenticated"
            ),
            match mode {
                Some(_) => "keep --insecure until --tls-mode is require",
                None => {
                    "pass --tls-ca, --tls-cert and --tls-key, or --insecure on a trusted network"
                }
            },
        ))
    }

    /// Prints the address, then waits for a signal. Fails if `failure` resolves first.
    pub async fn wait(
        &self,
        mut closing: Closing,
        address: SocketAddr,
        failure: impl Future<Output = Failure>,
    ) -> Result {
        eprintln!("listening on {address}");
        let why = tokio::select! {
            why = closing.wait(self.until_stdin_closes) => why,
            failure = failure => return Err(failure),
        };
        eprintln!("{why}: stopping");
        Ok(())
    }
}

/// The flag of every command that sends or receives a password or a hook secret.
#[derive(Clone, Debug, Default, Args, Deserialize)]
#[serde(default)]
pub struct SecretsArgs {
    /// Allow passwords and hook secrets to cross hosts in plaintext, or to go to an unverified server
    #[arg(long)]
    pub insecure_secrets: bool,
}

impl SecretsArgs {
    /// Whether the flag or the configuration file opts in.
    pub fn merge(&self, file: &File) -> Result<bool> {
        Ok(self.insecure_secrets || file.parse::<Self>()?.insecure_secrets)
    }
}

/// Flags of every data node.
#[derive(Clone, Debug, Default, Args, Deserialize)]
pub struct NodeArgs {
    /// Ring name
    #[arg(long)]
    ring: Option<RingName>,
    /// Node name
    #[arg(long)]
    node: Option<NodeId>,
    /// Failure domain; a slot's replicas are spread across zones
    #[arg(long)]
    zone: Option<Zone>,
    /// Weight relative to other nodes [default: 100]
    #[arg(long)]
    weight: Option<u32>,
    /// Address that peers and clients connect to [default: the listen address]
    #[arg(long, value_name = "HOST:PORT")]
    advertise: Option<String>,
    /// Data directory
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
}

/// [`NodeArgs`], merged with the configuration file.
pub struct Node {
    pub ring: RingName,
    pub id: NodeId,
    pub zone: Zone,
    pub weight: Weight,
    pub advertise: Option<Endpoint>,
    pub data_dir: Option<PathBuf>,
}

impl NodeArgs {
    pub fn merge(&self, file: &File) -> Result<Node> {
        let (mut args, file) = (self.clone(), file.parse::<Self>()?);
        fill!(args, file; ring, node, zone, weight, advertise, data_dir);
        let weight = args.weight.unwrap_or(DEFAULT_WEIGHT);
        let advertise = args.advertise.as_deref();
        Ok(Node {
            weight: Weight::new(weight).ok_or_else(|| {
                Failure::usage(
                    format!("weight {weight} is too large"),
                    "weights are relative: use smaller ones",
                )
            })?,
            ring: required(args.ring, "--ring", "ring")?,
            id: required(args.node, "--node", "node")?,
            zone: required(args.zone, "--zone", "zone")?,
            advertise: advertise.map(super::advertise::parse).transpose()?,
            data_dir: args.data_dir,
        })
    }
}
