//! `annulus agent`: a sidecar that makes any service a member of a cache ring.

mod membership;
mod outdated;
mod returning;

use std::{net::SocketAddr, path::PathBuf, time::Duration};

use annulus_cli_base::fill;
use annulus_ring::Endpoint;
use annulus_sidecar::{AgentConfig, Check, Remote, RemoteError, Sidecar, StopRequests};
use clap::Args;
use serde::{Deserialize, Deserializer};
use tokio::net::TcpListener;

use self::{
    membership::{Identity, Membership, MembershipArgs},
    outdated::{BeforeStart, OutdatedState},
    returning::Returning,
};
use super::{
    advertise, cannot_start,
    closing::Closing,
    config::{self, required},
    flags::{Daemon, DaemonArgs, Node, NodeArgs, SecretsArgs},
    join::Joiner,
    keys, rejoin,
};
use crate::{
    exit::{Failure, Result},
    input::{
        Global,
        values::{self, parse_duration},
    },
};

/// `annulus agent`.
#[derive(Clone, Debug, Args)]
#[command(
    mut_arg("ring", |arg| arg.help("Name of a ring created with `--kind cache` or `--exclusive`")),
    mut_arg("listen", |arg| arg.help("Address to listen on for other agents [default: a free port on the service's host]")),
    mut_arg("advertise", |arg| arg.help("Address that other agents connect to [default: the listen address]")),
    mut_arg("data_dir", |arg| arg.help("Directory for the node's identity [default: annulus-agent/RING/NODE]")),
    mut_arg("join", |arg| arg.help("Join the ring once the service is healthy, and again after an automatic removal or an exit drain")),
    mut_arg("operator_cert", |arg| arg.help("Operator certificate for joining and draining under TLS, unless the ring allows self-service (PEM)"))
)]
pub struct AgentArgs {
    #[command(flatten)]
    node: NodeArgs,
    #[command(flatten)]
    service: ServiceArgs,
    #[command(flatten)]
    membership: MembershipArgs,
    #[command(flatten)]
    secrets: SecretsArgs,
    #[command(flatten)]
    daemon: DaemonArgs,
}

#[derive(Clone, Debug, Default, Args, Deserialize)]
#[serde(default)]
struct ServiceArgs {
    /// Address at which callers reach the service
    #[arg(long, value_name = "HOST:PORT", value_parser = parse_service)]
    #[serde(deserialize_with = "service")]
    service: Option<Endpoint>,
    /// Health check: tcp, grpc, grpc:SERVICE, or an HTTP path or URL [default: tcp]
    #[arg(long, value_name = "CHECK")]
    #[serde(deserialize_with = "check")]
    health: Option<Check>,
    /// HTTP path or URL under which the service has its hooks; an exclusive ring needs them [default: no hooks]
    #[arg(long, value_name = "URL")]
    hooks: Option<String>,
    /// Time limit of one hook call [default: 1m]
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    #[serde(deserialize_with = "config::duration")]
    hook_timeout: Option<Duration>,
}

fn service<'de, D: Deserializer<'de>>(from: D) -> Result<Option<Endpoint>, D::Error> {
    config::as_flag(from, parse_service)
}

fn check<'de, D: Deserializer<'de>>(from: D) -> Result<Option<Check>, D::Error> {
    config::as_flag(from, str::parse::<Check>)
}

fn parse_service(text: &str) -> Result<Endpoint, String> {
    let endpoint = Endpoint::new(text).map_err(|error| error.to_string())?;
    match advertise::problem(text) {
        Some(problem) => Err(format!("callers cannot connect to it: {problem}")),
        None => Ok(endpoint),
    }
}

/// [`AgentArgs`], merged with the configuration file.
struct Settings {
    daemon: Daemon,
    node: Node,
    membership: MembershipArgs,
    service: Endpoint,
    health: Check,
    hooks: Option<String>,
    hook_timeout: Duration,
    insecure_secrets: bool,
}

impl Settings {
    fn load(global: &Global, args: &AgentArgs) -> Result<Self> {
        let daemon = Daemon::load(global, &args.daemon, keys::AGENT)?;
        let node = args.node.merge(&daemon.file)?;
        let (mut own, file) = (args.service.clone(), daemon.file.parse::<ServiceArgs>()?);
        fill!(own, file; service, health, hooks, hook_timeout);
        if own.hook_timeout.is_some() {
            required(own.hooks.as_ref(), "--hooks", "hooks")?;
        }
        if node.advertise.is_some() {
            required(daemon.listen, "--listen", "listen")?;
        }
        Ok(Self {
            membership: args.membership.merge(&daemon.file)?,
            insecure_secrets: args.secrets.merge(&daemon.file)?,
            daemon,
            node,
            service: required(own.service, "--service", "service")?,
            health: own.health.unwrap_or(Check::Tcp),
            hooks: own.hooks,
            hook_timeout: own.hook_timeout.unwrap_or(Duration::from_secs(60)),
        })
    }

    async fn remote(&self) -> Result<Remote> {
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
        let remote = remote
            .with_hooks(base, self.hook_timeout)
            .map_err(|error| match error {
                RemoteError::Secret => Failure::usage(error.to_string(), "use letters and digits"),
                RemoteError::NoSecret => Failure::usage(error.to_string(), ""),
                error => Failure::usage(format!("--hooks: {error}"), "correct --hooks"),
            })?;
        if self.insecure_secrets {
            return Ok(remote.with_insecure_secrets());
        }
        match remote.check_destination().await {
            Err(error) if error.is::<RemoteError>() => Err(Failure::usage(error, "")),
            // The service's name may not resolve yet.
            _ => Ok(remote),
        }
    }

    fn identity_dir(&self) -> PathBuf {
        let Node { ring, id, .. } = &self.node;
        let default = || PathBuf::from_iter(["annulus-agent", ring.as_str(), id.as_str()]);
        let dir = self.node.data_dir.clone().unwrap_or_else(default);
        dir.join("sidecar-identity")
    }

    /// Whether the node requests its own join.
    fn joins(&self) -> bool {
        self.membership.joining.join || Returning::beside(&self.identity_dir()).remains()
    }

    fn joiner(&self, joins: bool) -> Joiner {
        let mut flags = self.membership.joining.clone();
        flags.join = joins;
        Joiner::new(&flags, &self.daemon.global, &self.node.ring, &self.node.id)
    }

    async fn bind(&self, flag: &str, address: SocketAddr) -> Result<TcpListener> {
        self.daemon.allow(flag, address)?;
        TcpListener::bind(address).await.map_err(|error| {
            Failure::failed(
                format!("cannot listen on {address}: {error}"),
                format!("pass {flag} with a free address of this host"),
            )
        })
    }

    /// The listener for other agents, and the address to advertise for it.
    async fn bind_peers(&self) -> Result<(TcpListener, Endpoint)> {
        let address = match self.daemon.listen {
            Some(address) => address,
            None => {
                let service = super::resolve(&self.service).await.map_err(cannot_start)?;
                SocketAddr::new(service.ip(), 0)
            }
        };
        let listener = self.bind("--listen", address).await?;
        let bound = listener.local_addr()?;
        let advertised = match (&self.node.advertise, self.service.as_str().rsplit_once(':')) {
            (Some(address), _) => address.to_string(),
            // Certificates usually list the host's name rather than its IP address.
            (None, Some((host, _))) if self.daemon.listen.is_none() => {
                format!("{host}:{}", bound.port())
            }
            (None, _) => bound.to_string(),
        };
        Ok((listener, advertise::parse(&advertised)?))
    }

    async fn start(&self) -> Result<Sidecar> {
        let remote = self.remote().await?;
        let (listener, endpoint) = self.bind_peers().await?;
        let address = listener.local_addr()?;
        let metrics = match self.daemon.metrics {
            Some(address) => Some(self.bind("--metrics", address).await?),
            None => None,
        };
        let mut config = AgentConfig::new(
            self.identity_dir(),
            self.node.ring.clone(),
            self.node.id.clone(),
            endpoint,
            self.node.zone.clone(),
            self.node.weight,
            values::endpoints(&self.daemon.global.endpoints, "--endpoints")?,
        );
        config.dial = self.daemon.tls.clone().into();
        config.insecure = self.daemon.insecure;
        let start = match OutdatedState::beside(&self.identity_dir()).remains() {
            true => Sidecar::start_outdated,
            false => Sidecar::start,
        };
        let sidecar = start(config, listener, remote).map_err(cannot_start)?;
        if self.joins() {
            sidecar.require_membership();
        }
        if let Some(listener) = metrics {
            sidecar.serve_metrics(listener);
        }
        eprintln!("listening on {address}");
        Ok(sidecar)
    }
}

/// How long a sidecar whose parent has gone waits out an outage. No supervisor would end it.
const ORPHAN_PATIENCE: Duration = Duration::from_secs(20);

/// How long a signaled sidecar waits for its service's shutdown call. A supervisor may have signaled both, and the
/// sidecar asks the service twice a second.
const SHUTDOWN_CALL_WAIT: Duration = Duration::from_secs(2);

/// [`Settings::joins`] chooses between these, and changes while the sidecar runs.
struct Joiners {
    active: Joiner,
    /// Only says how a removed node can return.
    passive: Joiner,
}

/// Why one identity of the node has stopped running.
enum End {
    Exit(Identity),
    StartOver,
}

/// Runs `annulus agent` until a signal arrives.
pub async fn run(global: &Global, args: &AgentArgs) -> Result {
    let args = &Settings::load(global, args)?;
    let membership = Membership::new(args)?;
    let flags = &args.membership;
    let mut joiners = Joiners {
        active: args.joiner(true),
        passive: args.joiner(false),
    };
    let mut closing = Closing::listen()?;
    let outdated = OutdatedState::beside(&args.identity_dir());
    loop {
        let before = BeforeStart::read(&args.identity_dir());
        let sidecar = args.start().await?;
        let end = tokio::select! {
            end = serve(args, &sidecar, before, &membership, &mut joiners, &mut closing) => end,
            reason = sidecar.ended() => Err(Failure::failed(reason, "fix the cause and restart the process")),
            Err(failure) = outdated.delete(&sidecar) => Err(failure),
            never = membership.warn_unless_permitted(&sidecar), if flags.drains_for_service() => match never {},
            never = membership.warn_of_kept_state(&sidecar, args.hooks.is_some(), before) => match never {},
        };
        sidecar.shutdown().await;
        match end? {
            End::Exit(Identity::Keep) => return Ok(()),
            End::Exit(Identity::Delete) => return rejoin::delete(&args.identity_dir()),
            End::StartOver => {
                outdated.record()?;
                rejoin::delete(&args.identity_dir())?;
            }
        }
    }
}

/// Joins and drains as configured.
async fn serve(
    args: &Settings,
    sidecar: &Sidecar,
    before: BeforeStart,
    membership: &Membership<'_>,
    joiners: &mut Joiners,
    closing: &mut Closing,
) -> Result<End> {
    let flags = &args.membership;
    let requests = flags.drains_for_service().then(|| sidecar.stop_requests());
    if requests.is_none() {
        (sidecar.stop_requests()).refuse("the sidecar was started with --drain-on-exit=false");
    }
    let mut left = Identity::Keep;
    let why = tokio::select! {
        why = closing.wait(args.daemon.until_stdin_closes) => why,
        () = stay_in(args, sidecar, membership, joiners, requests.as_ref(), &mut left) => return Ok(End::StartOver),
        Err(failure) = membership.check_self_service(sidecar, before), if flags.asks_for_changes() => return Err(failure),
    };
    let requests = match requests {
        Some(requests) if flags.drains_on_signal() => requests,
        Some(requests) if awaits_drain(sidecar, &requests, closing).await => requests,
        _ => {
            eprintln!("{why}: stopping");
            return Ok(End::Exit(left));
        }
    };
    eprintln!("{why}: draining; send the signal again to stop at once");
    sidecar.announce_stop();
    let patience = args.daemon.until_stdin_closes.then_some(ORPHAN_PATIENCE);
    let identity = tokio::select! {
        drained = drain(args, sidecar, membership, &requests, patience) => drained?,
        _ = closing.wait(false) => return Err(Failure::unknown(
            "stopped before the drain finished",
            format!("start the agent again, and check `annulus status {}`", args.node.ring),
        )),
    };
    if identity == Identity::Delete || !sidecar.has_joined() {
        tokio::select! {
            () = sidecar.release() => {}
            () = tokio::time::sleep(args.hook_timeout) => eprintln!("gave up on the lost hook"),
            _ = closing.wait(false) => {}
        }
    }
    Ok(End::Exit(identity))
}

/// Whether the service of a signaled sidecar has made its shutdown call, or makes it at about the same time.
async fn awaits_drain(sidecar: &Sidecar, requests: &StopRequests, closing: &mut Closing) -> bool {
    let may_ask = requests.are_possible() && sidecar.has_joined() && sidecar.is_healthy();
    let wait = if may_ask {
        SHUTDOWN_CALL_WAIT
    } else {
        Duration::ZERO
    };
    tokio::select! {
        biased;
        () = requests.asked() => true,
        () = tokio::time::sleep(wait) => false,
        _ = closing.wait(false) => false,
    }
}

/// Drains the node, and tells a service that waits for that.
async fn drain(
    args: &Settings,
    sidecar: &Sidecar,
    membership: &Membership<'_>,
    requests: &StopRequests,
    patience: Option<Duration>,
) -> Result<Identity> {
    let was_member = sidecar.has_joined();
    let record_stop = || {
        if was_member && requests.is_stopping() {
            Returning::beside(&args.identity_dir()).record(sidecar);
        }
    };
    record_stop();
    let drained = membership.drain(sidecar, patience).await;
    // The shutdown call may have come after the sidecar's own signal.
    record_stop();
    let answer = drained.as_ref().map(drop).map_err(ToString::to_string);
    requests.answer(answer).await;
    drained
}

/// Keeps the node in the ring, except while its service stops. Returns when that takes a new identity. `left` says
/// what becomes of the identity if the sidecar exits meanwhile.
async fn stay_in(
    args: &Settings,
    sidecar: &Sidecar,
    membership: &Membership<'_>,
    joiners: &mut Joiners,
    requests: Option<&StopRequests>,
    left: &mut Identity,
) {
    let identity = args.identity_dir();
    let (outdated, returning) = (
        OutdatedState::beside(&identity),
        Returning::beside(&identity),
    );
    loop {
        let joiner = match args.joins() {
            true => &mut joiners.active,
            false => &mut joiners.passive,
        };
        let joining = joiner.reconcile(
            &identity,
            || sidecar.status(),
            || {
                let is_clean = sidecar.status().refused.is_some() || !outdated.remains();
                sidecar.is_healthy() && is_clean && args.joins()
            },
            |message| sidecar.report_loss(message),
        );
        let Some(requests) = requests else {
            return joining.await;
        };
        tokio::select! {
            biased;
            () = requests.asked() => eprintln!("the service is stopping: draining"),
            () = joining => return,
            never = returning.delete_when_back(sidecar) => match never {},
        }
        let drained = drain(args, sidecar, membership, requests, None).await;
        *left = drained.unwrap_or_else(|failure| {
            tracing::warn!(%failure, "the node was not drained");
            Identity::Keep
        });
        tokio::select! {
            () = requests.withdrawn() => {}
            // The next process is stopping too.
            () = requests.asked() => continue,
        }
        if std::mem::replace(left, Identity::Keep) == Identity::Delete && args.joins() {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::daemons::tests::parse;

    fn settings(flags: &str, text: &str) -> Result<Settings> {
        let text = format!("ring = 'r'\nnode = 'n'\nzone = 'z'\n{text}");
        let (global, args, _file) = parse::<AgentArgs>(flags, &text);
        Settings::load(&global, &args)
    }

    #[test]
    fn flags_override_and_supplement_the_configuration_file() {
        let text = "service = 'file:1'\nhealth = '/up'\nhook_timeout = '30s'\njoin = true";
        let found =
            settings("--service flag:1 --hooks /h --drain-on-exit", text).expect("complete");
        assert_eq!(found.service.as_str(), "flag:1");
        assert_eq!(found.health, Check::Http("/up".to_owned()));
        assert_eq!(found.hook_timeout, Duration::from_secs(30));
        assert!(found.membership.joining.join && found.membership.drains_on_signal());
    }

    #[test]
    fn only_the_shutdown_call_drains_by_default() {
        for (flags, text, expected) in [
            ("", "", (true, false)),
            ("", "drain_on_exit = true", (true, true)),
            ("", "drain_on_exit = false", (false, false)),
            (
                "--drain-on-exit=false",
                "drain_on_exit = true",
                (false, false),
            ),
        ] {
            let found = settings(&format!("--service a:1 {flags}"), text).expect("complete");
            let found = found.membership;
            let found = (found.drains_for_service(), found.drains_on_signal());
            assert_eq!(found, expected, "{flags} {text}");
        }
    }

    #[tokio::test]
    async fn a_sidecar_that_has_never_registered_stops_without_waiting_for_the_servers() {
        // Accepts connections but never responds.
        let server = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let address = server.local_addr().expect("an address");
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().display();
        let text = format!("control = '{address}'\nservice = '{address}'\ndata_dir = '{path}'");
        let found = settings("--timeout 500ms", &text).expect("complete");
        let sidecar = found.start().await.expect("started");
        let membership = Membership::new(&found).expect("no TLS");
        let drained = membership.drain(&sidecar, None).await;
        sidecar.shutdown().await;
        assert_eq!(drained.expect("nothing to drain"), Identity::Keep);
    }

    #[test]
    fn incomplete_or_invalid_settings_are_usage_errors() {
        for (flags, text, expected) in [
            ("", "", "--service is missing"),
            ("", "service = '0.0.0.0:1'", "line 4"),
            ("--service a:1", "health = 'ping'", "expected tcp"),
            ("--service a:1 --hook-timeout 1s", "", "--hooks is missing"),
            ("--service a:1", "advertise = 'a:2'", "--listen is missing"),
            (
                "--service a:1",
                "operator_key = 'k'",
                "--operator-cert is missing",
            ),
        ] {
            let failure = settings(flags, text).err().expect(expected);
            assert_eq!(failure.kind(), crate::exit::Kind::Usage);
            assert!(failure.to_string().contains(expected), "{failure}");
        }
    }
}
