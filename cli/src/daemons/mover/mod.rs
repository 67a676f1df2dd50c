//! `annulus mover`: performs the moves of an external ring by running a program.

mod check;
mod daemon;
pub mod postgres;
mod reloading;
mod stores;
mod survey;

use std::{ffi::OsString, path::PathBuf, time::Duration};

use annulus_mover::Exec;
use clap::{Args, Subcommand};
use serde::Deserialize;

use self::daemon::CommonArgs;
use super::{closing::Closing, config::required, keys};
use crate::{
    exit::{Failure, Result},
    input::{Global, values::parse_timeout},
};

/// `annulus mover`.
#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true)]
pub struct MoverArgs {
    #[command(subcommand)]
    command: Option<MoverCommand>,
    /// Program that performs each task; it runs as PROGRAM ARGS.. TASK, with JSON on standard input
    #[arg(long, value_name = "PROGRAM")]
    exec: Option<PathBuf>,
    /// Also run PROGRAM ARGS.. sizes, at most this often, to report each slot's bytes
    #[arg(long, value_name = "DURATION", value_parser = parse_timeout)]
    sizes: Option<Duration>,
    /// Arguments for the program
    #[arg(last = true)]
    args: Vec<OsString>,
    #[command(flatten)]
    common: CommonArgs,
}

#[derive(Debug, Subcommand)]
enum MoverCommand {
    /// Test a program on scratch members, with repeated, late and interrupted tasks
    Check(check::CheckArgs),
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct ProgramKeys {
    exec: Option<PathBuf>,
    args: Vec<String>,
    #[serde(deserialize_with = "daemon::timeout")]
    sizes: Option<Duration>,
}

impl MoverArgs {
    /// Whether the command runs until a signal arrives.
    pub fn is_daemon(&self) -> bool {
        self.command.is_none() && self.common.is_daemon()
    }
}

/// Runs `annulus mover ..`.
pub async fn run(global: &Global, mut args: MoverArgs) -> Result {
    let closing = Closing::listen()?;
    if let Some(MoverCommand::Check(args)) = &args.command {
        return until_signal(closing, check::run(global, args)).await;
    }
    let daemon = args.common.load(global, keys::MOVER)?;
    let file: ProgramKeys = daemon.file.parse()?;
    // The file's arguments are meant for the file's program.
    if args.args.is_empty() && (args.exec.is_none() || file.exec.is_none()) {
        args.args.extend(file.args.into_iter().map(OsString::from));
    }
    let path = required(args.exec.or(file.exec), "--exec", "exec")?;
    let mut program = program(path, &args.args)?;
    if let Some(interval) = args.sizes.or(file.sizes) {
        program = program.with_sizes(interval);
    }
    daemon.run(closing, program).await
}

fn program(path: impl Into<PathBuf>, args: &[OsString]) -> Result<Exec> {
    Exec::new(path, args.to_vec()).map_err(|error| {
        Failure::usage(
            error,
            "pass one executable file, and its arguments last: --exec python3 -- mover.py",
        )
    })
}

/// Programs have their own process groups, so Ctrl-C ends them only by dropping `work`.
async fn until_signal(mut closing: Closing, work: impl Future<Output = Result>) -> Result {
    let ended = closing.unless_signaled(work).await;
    ended.unwrap_or_else(|| Err(Failure::failed("interrupted", "run the command again")))
}
