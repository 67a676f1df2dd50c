//! A mover's settings, probes and signals, for any implementation of its tasks.

use std::{net::SocketAddr, path::PathBuf, time::Duration};

use annulus_cli_base::fill;
use annulus_client::{Client, Dial};
use annulus_daemon::Health;
use annulus_mover::{Config, Metrics, Mover, Perform, RunError};
use annulus_ring::RingName;
use clap::Args;
use futures::FutureExt as _;
use serde::{Deserialize, Deserializer};
use tokio::sync::oneshot;

use super::{
    stores,
    survey::{self, SurveyArgs},
};
use crate::{
    daemons::{
        cannot_start,
        closing::Closing,
        config::{File, as_flag, required},
        keys::Keys,
        metrics,
    },
    exit::{Failure, Result},
    input::{
        Global,
        values::{parse_address, parse_timeout},
    },
};

/// The flags of every kind of mover.
#[derive(Debug, Default, Args, Deserialize)]
#[serde(default)]
pub struct CommonArgs {
    /// Ring name
    #[arg(long)]
    ring: Option<RingName>,
    /// Name that `annulus move list` shows [default: the host name and process ID]
    #[arg(long)]
    name: Option<String>,
    /// Fail a fence, unfence, activate or cancel task after this long [default: 30s]
    #[arg(long, value_name = "DURATION", value_parser = parse_timeout)]
    #[serde(deserialize_with = "timeout")]
    fence_timeout: Option<Duration>,
    /// Fail a copy, catch_up or delete task after this long [default: no limit]
    #[arg(long, value_name = "DURATION", value_parser = parse_timeout)]
    #[serde(deserialize_with = "timeout")]
    copy_timeout: Option<Duration>,
    /// How long a stop may wait for fenced slots to serve again [default: 25s]
    #[arg(long, value_name = "DURATION", value_parser = parse_timeout)]
    #[serde(deserialize_with = "timeout")]
    stop_timeout: Option<Duration>,
    /// How long tasks stay claimed if this mover dies; at least the default [default: 10s]
    #[arg(long, value_name = "DURATION", value_parser = parse_timeout)]
    #[serde(deserialize_with = "timeout")]
    lease: Option<Duration>,
    /// Configuration file (TOML); flags override it
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Serve `/metrics`, `/livez` and `/readyz` on this address [default: off]
    #[arg(long, value_name = "IP:PORT", value_parser = parse_address)]
    #[serde(rename = "metrics_listen")]
    metrics: Option<SocketAddr>,
    /// Test the stores every 15 s, for the ring's health and --metrics [default: true]
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    probe_stores: Option<bool>,
    /// Exit when standard input closes (for child processes)
    #[arg(long, hide = true)]
    until_stdin_closes: bool,
    #[command(flatten)]
    #[serde(skip)]
    survey: SurveyArgs,
}

pub(super) fn timeout<'de, D: Deserializer<'de>>(from: D) -> Result<Option<Duration>, D::Error> {
    as_flag(from, parse_timeout)
}

impl CommonArgs {
    pub fn is_daemon(&self) -> bool {
        !self.survey.is_requested()
    }

    /// Merges the flags with the configuration file, which may have the caller's `keys`.
    pub fn load(mut self, global: &Global, keys: Keys) -> Result<Daemon> {
        let file = File::load(self.config.as_deref(), keys)?;
        let stored: Self = file.parse()?;
        fill!(self, stored; ring, name, fence_timeout, copy_timeout, stop_timeout, lease, metrics, probe_stores);
        let ring = required(self.ring.take(), "--ring", "ring")?;
        let mut config = Config::new(ring, self.name.take().unwrap_or_else(default_name));
        config.fence_timeout = self.fence_timeout.unwrap_or(config.fence_timeout);
        config.copy_timeout = self.copy_timeout;
        config.stop_timeout = self.stop_timeout.unwrap_or(config.stop_timeout);
        config.lease = self.lease.unwrap_or(config.lease);
        let global = file.global(global)?;
        Ok(Daemon {
            dial: global.dial()?,
            global,
            file,
            config,
            args: self,
        })
    }
}

fn default_name() -> String {
    let host = std::fs::read_to_string("/proc/sys/kernel/hostname");
    format!(
        "{}-{}",
        host.as_deref().map_or("mover", str::trim),
        std::process::id()
    )
}

/// A configured mover.
pub struct Daemon {
    pub file: File,
    global: Global,
    dial: Dial,
    config: Config,
    args: CommonArgs,
}

impl Daemon {
    /// Reaches the ring's nodes, and refuses those that the daemon knows to be revoked.
    pub fn node_dial(&self) -> Dial {
        self.dial.for_nodes(&self.config.ring)
    }

    /// Performs tasks until a signal arrives, or runs the survey that the flags ask for.
    pub async fn run<P: Perform>(self, mut closing: Closing, performer: P) -> Result {
        let (global, ring) = (&self.global, &self.config.ring);
        if self.args.survey.is_requested() {
            let survey = survey::run(global, ring, &self.args.survey, &performer);
            return super::until_signal(closing, survey).await;
        }
        let dial = self.dial.clone();
        let admin = global.admin_over(dial.clone(), None)?;
        let mover = Mover::new(admin.clone(), self.config.clone(), performer);
        let watcher = self.watch(&dial)?;
        let health = Health::new(Default::default());
        let mut registry = metrics::registry(watcher.clone());
        mover.metrics().register(&mut registry);
        if let Some(watcher) = watcher.clone().filter(|_| self.probes_stores()) {
            health.spawn(
                "store probes",
                stores::monitor(watcher, admin, P::PROBES, &mut registry),
            );
        }
        if let Some(address) = self.args.metrics {
            metrics::serve(address, &health, registry).await?;
            report_readiness(&health, mover.metrics());
        }
        let (stop, stopped) = oneshot::channel::<()>();
        let second_signal = async {
            let why = closing.wait(self.args.until_stdin_closes).await;
            eprintln!("{why}: stopping");
            health.begin_stop();
            drop(stop);
            closing.wait(false).await
        };
        let ended = tokio::select! {
            ended = mover.run(stopped.map(drop)) => ended,
            _ = second_signal => Err(RunError::LeftFenced),
            reason = health.failed() => return Err(Failure::failed(reason, "restart the process")),
        };
        ended.map_err(|error| match error {
            RunError::Refused(error) => error.into(),
            RunError::LeftFenced => Failure::failed(
                error,
                format!("start a mover, and check `annulus move list {ring}`"),
            ),
        })
    }

    pub fn probes_stores(&self) -> bool {
        self.args.probe_stores.unwrap_or(true)
    }

    /// Only a watch stream tells `dial` which servers are revoked, and so must not hand out tasks.
    /// The probes of the stores need one for their addresses.
    fn watch(&self, dial: &Dial) -> Result<Option<Client>> {
        if dial.credentials().is_none() && !self.probes_stores() {
            return Ok(None);
        }
        let mut builder = Client::builder(&self.config.ring)
            .endpoints(&self.global.endpoints)
            .dial(dial.clone())
            .name("annulus mover");
        if let Some(cluster_id) = self.global.cluster_id {
            builder = builder.cluster_id(cluster_id);
        }
        builder.connect_lazy().map(Some).map_err(cannot_start)
    }
}

fn report_readiness(health: &Health, metrics: Metrics) {
    health.poll_ready(move || {
        std::future::ready(match metrics.is_connected() {
            true => Ok(()),
            false => Err("cannot claim tasks; see the log"),
        })
    });
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::daemons::{keys, tests::parse};

    fn load(flags: &str, text: &str) -> Result<Daemon> {
        let (global, args, _file) = parse::<CommonArgs>(flags, text);
        args.load(&global, keys::MOVER)
    }

    #[test]
    fn flags_override_and_supplement_the_configuration_file() {
        let text = "ring = 'shards'\nfence_timeout = '1s'\ncopy_timeout = '3s'\ncontrol = 'a:1'";
        let daemon = load("--fence-timeout 2s", text).expect("complete");
        assert_eq!(daemon.config.ring.as_str(), "shards");
        assert_eq!(daemon.config.fence_timeout, Duration::from_secs(2));
        assert_eq!(daemon.config.copy_timeout, Some(Duration::from_secs(3)));
        assert_eq!(daemon.global.endpoints, ["a:1"]);
    }

    #[test]
    fn stores_are_probed_unless_the_flag_or_else_the_file_opts_out() {
        for (flags, text, expected) in [
            ("", "", true),
            ("--probe-stores=false", "probe_stores = true", false),
            ("", "probe_stores = false", false),
            ("--probe-stores", "probe_stores = false", true),
        ] {
            let daemon = load(&format!("--ring shards {flags}"), text).expect("complete");
            assert_eq!(daemon.probes_stores(), expected, "{flags} {text}");
        }
    }

    #[test]
    fn a_timeout_of_zero_in_the_file_is_refused() {
        let failure = load("--ring shards", "fence_timeout = '0s'")
            .err()
            .expect("refused");
        assert!(
            failure.to_string().contains("must not be zero"),
            "{failure}"
        );
    }
}
