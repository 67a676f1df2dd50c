//! `annulus agent`: a sidecar that makes any service a member of a cache ring.

mod membership;

use std::{net::SocketAddr, path::PathBuf, time::Duration};

use annulus_ring::{Endpoint, NodeId, RingName, Zone};
use annulus_security::Tls;
use annulus_sidecar::{AgentConfig, Check, Remote, Sidecar};
use clap::Args;
use tokio::net::TcpListener;

use self::membership::{Membership, MembershipArgs};
use super::{advertise, cannot_start, closing::Closing, config};
use crate::{
    exit::{Failure, Result},
    input::{
        Global,
        tls::ModeArgs,
        values::{self, parse_address, parse_duration},
    },
};

/// `annulus agent`.
#[derive(Clone, Debug, Args)]
pub struct AgentArgs {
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
    #[arg(long, default_value_t = config::DEFAULT_WEIGHT)]
    pub weight: u32,
    /// Address at which callers reach the service
    #[arg(long, value_name = "HOST:PORT", value_parser = parse_service)]
    pub service: Endpoint,
    /// Health check: tcp, grpc, grpc:SERVICE, or an HTTP path or URL
    #[arg(long, value_name = "CHECK", default_value = "tcp")]
    pub health: Check,
    /// POST to prepare, gained and lost under this HTTP path or URL [default: no hooks]
    #[arg(long, value_name = "URL")]
    pub hooks: Option<String>,
    /// Time limit of one hook call
    #[arg(long, value_name = "TIME", default_value = "1m", value_parser = parse_duration, requires = "hooks")]
    pub hook_timeout: Duration,
    #[command(flatten)]
    membership: MembershipArgs,
    /// Address to listen on for other agents [default: a free port on the service's host]
    #[arg(long, value_name = "IP:PORT", value_parser = parse_address)]
    pub listen: Option<SocketAddr>,
    /// Address that other agents connect to [default: the listen address]
    #[arg(long, value_name = "HOST:PORT", requires = "listen")]
    pub advertise: Option<String>,
    /// Directory for the node's identity [default: annulus-agent/RING/NODE]
    #[arg(long, value_name = "DIR")]
    pub data_dir: Option<PathBuf>,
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

fn parse_service(text: &str) -> Result<Endpoint, String> {
    let endpoint = Endpoint::new(text).map_err(|error| error.to_string())?;
    match advertise::problem(text) {
        Some(problem) => Err(format!("callers cannot connect to it: {problem}")),
        None => Ok(endpoint),
    }
}

impl AgentArgs {
    fn remote(&self) -> Result<Remote> {
        let remote = Remote::new(self.service.clone(), self.health.clone())
            .map_err(|error| Failure::usage(format!("--health: {error}"), "correct --health"))?;
        let Some(base) = &self.hooks else {
            return Ok(remote);
        };
        if self.hook_timeout.is_zero() {
            return Err(Failure::usage(
                "--hook-timeout is 0",
                "pass a time such as 30s",
            ));
        }
        remote
            .with_hooks(base, self.hook_timeout)
            .map_err(|error| Failure::usage(format!("--hooks: {error}"), "correct --hooks"))
    }

    fn identity_dir(&self) -> PathBuf {
        let default =
            || PathBuf::from_iter(["annulus-agent", self.ring.as_str(), self.node.as_str()]);
        self.data_dir
            .clone()
            .unwrap_or_else(default)
            .join("sidecar-identity")
    }

    async fn bind(
        &self,
        tls: Option<&Tls>,
        flag: &str,
        address: SocketAddr,
    ) -> Result<TcpListener> {
        config::loopback_unless(self.insecure, tls, flag, address)?;
        TcpListener::bind(address).await.map_err(|error| {
            Failure::failed(
                format!("cannot listen on {address}: {error}"),
                format!("pass {flag} with a free address of this host"),
            )
        })
    }

    /// The listener for other agents, and the address to advertise for it.
    async fn bind_peers(&self, tls: Option<&Tls>) -> Result<(TcpListener, Endpoint)> {
        let address = match self.listen {
            Some(address) => address,
            None => {
                let service = super::resolve(&self.service).await.map_err(cannot_start)?;
                SocketAddr::new(service.ip(), 0)
            }
        };
        let listener = self.bind(tls, "--listen", address).await?;
        let bound = listener.local_addr()?;
        let advertised = match (&self.advertise, self.service.as_str().rsplit_once(':')) {
            (Some(address), _) => address.clone(),
            // Certificates usually list the host's name rather than its IP address.
            (None, Some((host, _))) if self.listen.is_none() => format!("{host}:{}", bound.port()),
            (None, _) => bound.to_string(),
        };
        Ok((listener, advertise::parse(&advertised)?))
    }

    async fn start(&self, global: &Global) -> Result<Sidecar> {
        let remote = self.remote()?;
        let tls = global.tls.load(self.mode.or(None)?)?;
        let (listener, endpoint) = self.bind_peers(tls.as_ref()).await?;
        let address = listener.local_addr()?;
        let metrics = match self.metrics {
            Some(address) => Some(self.bind(tls.as_ref(), "--metrics", address).await?),
            None => None,
        };
        let mut config = AgentConfig::new(
            self.identity_dir(),
            self.ring.clone(),
            self.node.clone(),
            endpoint,
            self.zone.clone(),
            config::weight(self.weight)?,
            values::endpoints(&global.endpoints, "--endpoints")?,
        );
        config.dial = tls.into();
        let sidecar = Sidecar::start(config, listener, remote).map_err(cannot_start)?;
        if let Some(listener) = metrics {
            sidecar.serve_metrics(listener);
        }
        eprintln!("listening on {address}");
        Ok(sidecar)
    }
}

/// Runs `annulus agent` until a signal comes.
pub async fn run(global: &Global, args: &AgentArgs) -> Result {
    let membership = Membership::new(global, args)?;
    let closing = Closing::listen()?;
    let sidecar = args.start(global).await?;
    let left = tokio::select! {
        left = serve(args, &sidecar, &membership, closing) => left,
        reason = sidecar.ended() => Err(Failure::failed(reason, "fix the cause and restart the process")),
    };
    sidecar.shutdown().await;
    if left? {
        // The ring never readmits a drained identity. Without it, the same command can join again.
        let dir = args.identity_dir();
        std::fs::remove_dir_all(&dir).map_err(|error| {
            Failure::failed(
                format!(
                    "the node is drained, but {} remains: {error}",
                    dir.display()
                ),
                "delete the directory before you start this node again",
            )
        })?;
    }
    Ok(())
}

/// Returns whether the node has left the ring.
async fn serve(
    args: &AgentArgs,
    sidecar: &Sidecar,
    membership: &Membership<'_>,
    mut closing: Closing,
) -> Result<bool> {
    let join = async {
        sidecar.ready().await;
        membership.join().await
    };
    let why = tokio::select! {
        why = closing.wait(args.until_stdin_closes) => why,
        Err(failure) = join, if args.membership.join => return Err(failure),
    };
    if !args.membership.drain_on_exit {
        eprintln!("{why}: stopping");
        return Ok(false);
    }
    eprintln!("{why}: draining; send the signal again to stop at once");
    let left = tokio::select! {
        drained = membership.drain(sidecar) => drained?,
        _ = closing.wait(false) => return Err(Failure::unknown(
            "stopped before the drain finished",
            "start the agent again, and check `annulus status RING`",
        )),
    };
    if !left {
        return Ok(false);
    }
    tokio::select! {
        () = sidecar.release() => {}
        () = tokio::time::sleep(args.hook_timeout) => eprintln!("gave up on the lost hook"),
        _ = closing.wait(false) => {}
    }
    Ok(true)
}
