//! How a data node stops: it hands its slots over, closes its store, and exits by a deadline.

use std::{fmt::Display, future::pending, time::Duration};

use clap::Args;
use serde::{Deserialize, Deserializer};
use tokio::{
    sync::{oneshot, watch},
    time::Instant,
};

use super::{
    cannot_start,
    closing::{Closing, stdin_closed},
    config,
    flags::Daemon,
};
use crate::{
    exit::{Failure, Result},
    input::values::parse_duration,
    logging,
};

const DEFAULT_TIMEOUT: Duration = Duration::from_secs(20);
const DEFAULT_RESTART_WINDOW: Duration = Duration::from_secs(2 * 60);
const MAX_TIME: Duration = Duration::from_secs(60 * 60);
/// The part of the stop timeout that is kept for ending open calls and closing the store.
const CLOSE_TIME: Duration = Duration::from_secs(5);
/// How long a forced exit waits for its last log line.
const FLUSH_TIMEOUT: Duration = Duration::from_millis(100);

/// Flags that control how a data node stops.
#[derive(Clone, Debug, Default, Args, Deserialize)]
#[serde(default)]
pub struct StopArgs {
    /// On SIGTERM or Ctrl-C, hand over the node's slots and exit within this time: 1s to 1h, or 0 to
    /// stop without a handover or a deadline [default: 20s]
    #[arg(long, value_name = "TIME", value_parser = parse_timeout)]
    #[serde(deserialize_with = "timeout")]
    stop_timeout: Option<Duration>,
    /// With several replicas, how long a stopping node stays in maintenance: 1s to 1h [default: 2m]
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    #[serde(deserialize_with = "time")]
    restart_window: Option<Duration>,
}

fn timeout<'de, D: Deserializer<'de>>(from: D) -> Result<Option<Duration>, D::Error> {
    config::as_flag(from, parse_timeout)
}

fn time<'de, D: Deserializer<'de>>(from: D) -> Result<Option<Duration>, D::Error> {
    config::as_flag(from, parse_time)
}

fn parse_timeout(text: &str) -> Result<Duration, String> {
    if text == "0" || parse_duration(text)?.is_zero() {
        return Ok(Duration::ZERO);
    }
    parse_time(text)
}

fn parse_time(text: &str) -> Result<Duration, String> {
    let time = parse_duration(text)?;
    if !(Duration::from_secs(1)..=MAX_TIME).contains(&time) {
        return Err(format!("{text:?} is not between 1s and 1h"));
    }
    Ok(time)
}

/// [`StopArgs`], merged with the configuration file.
#[derive(Clone, Copy, Debug)]
struct Settings {
    timeout: Duration,
    restart_window: Duration,
    until_stdin_closes: bool,
}

impl Settings {
    fn load(daemon: &Daemon, args: &StopArgs) -> Result<Self> {
        let (mut args, file) = (args.clone(), daemon.file.parse::<StopArgs>()?);
        fill!(args, file; stop_timeout, restart_window);
        Ok(Self {
            timeout: args.stop_timeout.unwrap_or(DEFAULT_TIMEOUT),
            restart_window: args.restart_window.unwrap_or(DEFAULT_RESTART_WINDOW),
            until_stdin_closes: daemon.until_stdin_closes,
        })
    }

    fn handover_time(self) -> Duration {
        self.timeout - CLOSE_TIME.min(self.timeout * 3 / 4)
    }
}

/// What the node should be doing. It only moves forward.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Serve,
    HandOver { until: Instant },
    Close,
}

/// Waits until the phase satisfies `wanted`, and returns it.
async fn reached(phases: &watch::Receiver<Phase>, wanted: impl Fn(Phase) -> bool) -> Phase {
    let mut phases = phases.clone();
    let phase = phases.wait_for(|phase| wanted(*phase)).await;
    phase.map_or(Phase::Close, |phase| *phase)
}

/// Tells a data node when to stop, and ends the process if it takes too long.
pub struct Stopping {
    phases: watch::Receiver<Phase>,
    restart_window: Duration,
}

impl Stopping {
    /// Starts to receive signals. Call it before the node starts, so that a signal during startup counts.
    pub async fn listen(daemon: &Daemon, args: &StopArgs) -> Result<Self> {
        let settings = Settings::load(daemon, args)?;
        let (phase, phases) = watch::channel(Phase::Serve);
        let (report, listening) = oneshot::channel();
        // Signals and the deadline get a thread and a runtime of their own, because a hung disk can block
        // every thread of the node's runtime.
        let thread = move || match start_runtime() {
            Ok((runtime, closing)) => {
                let _ = report.send(Ok(()));
                exit_now(&runtime.block_on(supervise(closing, settings, &phase)));
            }
            Err(failure) => {
                let _ = report.send(Err(failure));
            }
        };
        std::thread::Builder::new()
            .name("stop-deadline".to_owned())
            .spawn(thread)
            .map_err(cannot_start)?;
        listening.await.map_err(cannot_start)??;
        Ok(Self {
            phases,
            restart_window: settings.restart_window,
        })
    }

    /// Waits until the node is asked to stop.
    pub async fn requested(&self) {
        reached(&self.phases, |phase| phase != Phase::Serve).await;
    }

    /// Waits until the node is asked to stop, and then calls `hand_over` with the restart window and a
    /// timeout. The caller shuts the node down afterward. `work` runs only until the node is asked to stop.
    pub async fn wait<F: Future<Output: Display>>(
        &self,
        work: impl Future<Output = ()>,
        hand_over: impl FnOnce(Duration, Duration) -> F,
    ) {
        let work = async {
            work.await;
            pending::<Phase>().await
        };
        let phase = tokio::select! {
            biased;
            phase = reached(&self.phases, |phase| phase != Phase::Serve) => phase,
            never = work => never,
        };
        let Phase::HandOver { until } = phase else {
            return;
        };
        let left = until.saturating_duration_since(Instant::now());
        if left.is_zero() {
            return;
        }
        tokio::select! {
            outcome = hand_over(self.restart_window, left) => eprintln!("{outcome}"),
            _ = reached(&self.phases, |phase| phase == Phase::Close) => {}
        }
    }
}

fn start_runtime() -> Result<(tokio::runtime::Runtime, Closing)> {
    let built = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build();
    let runtime = built.map_err(cannot_start)?;
    let closing = runtime.block_on(async { Closing::listen() })?;
    Ok((runtime, closing))
}

/// Advances `phase`. Returns the reason when the process must exit without waiting for the node.
async fn supervise(
    mut closing: Closing,
    settings: Settings,
    phase: &watch::Sender<Phase>,
) -> String {
    let limit = humantime::format_duration(settings.timeout);
    let signals = async {
        let why = closing.wait(false).await;
        if *phase.borrow() == Phase::Serve {
            eprintln!("{why}: stopping; send the signal again to exit at once");
            let until = Instant::now() + settings.handover_time();
            phase.send_replace(Phase::HandOver { until });
        }
        closing.wait(false).await;
    };
    // The parent is stopping the whole cluster, so a handover would only delay it.
    let parent = async {
        stdin_closed().await;
        eprintln!("standard input closed: stopping");
        phase.send_replace(Phase::Close);
        pending::<String>().await
    };
    let phases = phase.subscribe();
    let deadline = async {
        reached(&phases, |phase| phase != Phase::Serve).await;
        tokio::time::sleep(settings.timeout.saturating_sub(FLUSH_TIMEOUT)).await;
    };
    tokio::select! {
        () = signals => "stopped at once by a second signal".to_owned(),
        never = parent, if settings.until_stdin_closes => never,
        () = deadline, if !settings.timeout.is_zero() => {
            format!("the node did not shut down within its --stop-timeout of {limit}")
        }
    }
}

fn exit_now(reason: &str) {
    let next = "start the process again; it recovers from its data directory";
    let failure = Failure::failed(reason, next);
    logging::message(tracing::Level::ERROR, &format!("annulus: {failure}"));
    logging::stderr::flush_within(FLUSH_TIMEOUT);
    std::process::exit(failure.kind().code().into());
}

#[cfg(test)]
mod tests {
    use std::{cell::Cell, future::ready};

    use super::*;
    use crate::daemon::{
        flags::DaemonArgs,
        keys::{self, Keys},
        testing::parse,
    };

    #[derive(Args)]
    struct Flags {
        #[command(flatten)]
        daemon: DaemonArgs,
        #[command(flatten)]
        stop: StopArgs,
    }

    fn settings(flags: &str, text: &str) -> Result<Settings> {
        let (global, args, _file) = parse::<Flags>(flags, text);
        Settings::load(
            &Daemon::load(&global, &args.daemon, Keys("test", &[keys::STOP], &[]))?,
            &args.stop,
        )
    }

    fn stopping(phase: Phase) -> (watch::Sender<Phase>, Stopping) {
        let (phase, phases) = watch::channel(phase);
        let stopping = Stopping {
            phases,
            restart_window: DEFAULT_RESTART_WINDOW,
        };
        (phase, stopping)
    }

    #[test]
    fn the_handover_leaves_part_of_the_stop_timeout_for_closing_the_store() {
        for (flags, text, seconds) in [
            ("", "", 15),
            ("", "stop_timeout = '1m'", 55),
            ("--stop-timeout 4s", "stop_timeout = '1m'", 1),
            ("--stop-timeout 0", "", 0),
            ("", "stop_timeout = 0", 0),
        ] {
            let found = settings(flags, text).expect("valid").handover_time();
            assert_eq!(found, Duration::from_secs(seconds), "{flags} {text}");
        }
    }

    #[test]
    fn stop_times_outside_one_second_to_one_hour_are_usage_errors() {
        for text in [
            "restart_window = '0s'",
            "restart_window = '61m'",
            "stop_timeout = '10ms'",
            "stop_timeout = '2h'",
        ] {
            let failure = settings("", text).expect_err(text);
            assert_eq!(failure.kind(), crate::exit::Kind::Usage);
            assert!(failure.to_string().contains("1s and 1h"), "{failure}");
        }
    }

    #[tokio::test]
    async fn a_node_hands_over_only_after_a_signal_and_while_time_is_left() {
        let now = Instant::now();
        let until = now + MAX_TIME;
        for (phase, expected) in [
            (Phase::HandOver { until }, Some(DEFAULT_RESTART_WINDOW)),
            (Phase::HandOver { until: now }, None),
            (Phase::Close, None),
        ] {
            let (_phase, stopping) = stopping(phase);
            let asked = Cell::new(None);
            let hand_over = |away: Duration, _: Duration| {
                asked.set(Some(away));
                ready("done")
            };
            stopping.wait(pending(), hand_over).await;
            assert_eq!(asked.get(), expected, "{phase:?}");
        }
    }

    #[tokio::test]
    async fn closing_standard_input_ends_a_running_handover() {
        let until = Instant::now() + MAX_TIME;
        let (phase, stopping) = stopping(Phase::HandOver { until });
        let hand_over = |_: Duration, _: Duration| {
            phase.send_replace(Phase::Close);
            pending::<String>()
        };
        stopping.wait(pending(), hand_over).await;
    }
}
