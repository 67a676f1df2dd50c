//! `annulus ring balance`.

use std::time::Duration;

use annulus_client::AdminClient;
use annulus_ring::RingName;
use clap::Args;
use humantime::format_duration;

use super::print_done;
use crate::{
    exit::{Failure, Result},
    input::{
        Global,
        balance::{Measure, Mode, parse_round},
    },
    output::{render, views::BalanceView},
};

/// The rounds that the leader measures before it plans.
const MEASURED_ROUNDS: u32 = 2;

/// `annulus ring balance`.
#[derive(Debug, Args)]
pub struct BalanceArgs {
    /// Ring name
    pub ring: RingName,
    /// New mode [default: unchanged]
    pub mode: Option<Mode>,
    /// Length of a round, from 2s to 1h (1m on a new ring)
    #[arg(long, value_name = "TIME", value_parser = parse_round)]
    pub every: Option<Duration>,
    /// What to even out; sizes need Redis with rf 1, or bytes an external ring with rf 1
    #[arg(long, value_name = "WHAT")]
    pub by: Option<Measure>,
}

impl BalanceArgs {
    /// Whether the command changes nothing.
    pub fn only_reads(&self) -> bool {
        self.mode.is_none() && self.every.is_none() && self.by.is_none()
    }
}

pub(super) async fn run(global: &Global, admin: &AdminClient, args: BalanceArgs) -> Result {
    let ring = &args.ring;
    let status = admin.balance(ring).await?;
    if args.only_reads() {
        return render::print(global.output, &BalanceView::new(ring.as_str(), status));
    }
    let before = Mode::from_wire(status.mode);
    let Some(mode) = args.mode.or(before) else {
        return Err(Failure::usage(
            format!("the balancer of ring {ring} has a mode that this CLI does not know"),
            "name a mode, or upgrade the CLI",
        ));
    };
    let by = args.by.unwrap_or(Measure::from_wire(status.by()));
    let set = admin
        .set_balance_by(ring, mode.wire(), args.every, Measure::wire(args.by))
        .await;
    let mut accepted = set?;
    let every = args.every.unwrap_or(Duration::from_millis(status.every_ms));
    accepted.notes.extend(advice(before, mode, every));
    let every = format_duration(every);
    let what = match mode {
        Mode::Off if args.every.is_some() => {
            format!(
                "set to balance by slot count, with rounds of {every} once balancing by load is on"
            )
        }
        Mode::Off if args.by.is_some() => {
            format!("set to balance by slot count, and by {by} once the balancer is on")
        }
        Mode::Off => "set to balance by slot count".to_owned(),
        Mode::Suggest => format!("set to suggest moves every {every}"),
        Mode::On if args.by.is_some() || by != Measure::Requests => {
            format!("set to balance by {by} every {every}")
        }
        Mode::On => format!("set to balance by load every {every}"),
    };
    print_done(global, ring, &what, &accepted)
}

/// What to expect after a change of mode.
fn advice(before: Option<Mode>, mode: Mode, every: Duration) -> Option<String> {
    let wait = format_duration(every.saturating_mul(MEASURED_ROUNDS));
    let show = "`annulus ring balance RING` shows";
    match (before, mode) {
        (_, Mode::Off) => None,
        (Some(Mode::Off), Mode::Suggest | Mode::On) => Some(format!(
            "the first plan is ready in about {wait}; {show} it"
        )),
        (_, Mode::Suggest | Mode::On) => Some(format!("{show} the latest plan")),
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::commands::Cli;

    #[test]
    fn a_round_outside_the_limits_or_an_unknown_mode_is_a_usage_error() {
        let parse = |rest: &str| {
            let line = format!("annulus ring balance users {rest}");
            Cli::try_parse_from(line.split_whitespace()).map_err(|error| error.to_string())
        };
        for rest in ["", "on", "--every 2s", "suggest --every 1h"] {
            assert!(parse(rest).is_ok(), "{rest}");
        }
        for (rest, expected) in [
            ("on --every 1s", "from 2s to 1h"),
            ("--every 61m", "from 2s to 1h"),
            ("auto", "off, suggest, on"),
            ("on --by cpu", "requests, bytes, keys"),
        ] {
            let error = parse(rest).expect_err(rest);
            assert!(error.contains(expected), "{error}");
        }
    }

    #[test]
    fn a_new_mode_says_when_the_first_plan_is_ready() {
        let note = |before, mode| advice(Some(before), mode, Duration::from_secs(60));
        let first = note(Mode::Off, Mode::Suggest).expect("a note");
        assert!(first.contains("in about 2m; `annulus ring balance RING`"));
        assert_eq!(note(Mode::Suggest, Mode::Off), None);
    }
}
