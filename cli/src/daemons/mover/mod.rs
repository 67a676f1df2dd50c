//! `annulus mover`: performs the moves of an external ring on nodes of `annulus-shard`, or by running a program.

mod check;
mod daemon;
pub mod postgres;
mod reloading;
mod stores;
mod survey;

use std::{ffi::OsString, path::PathBuf, time::Duration};

use annulus_mover::Exec;
use annulus_shard::ShardMover;
use clap::{Args, Subcommand};
use serde::Deserialize;

use self::daemon::CommonArgs;
use super::{closing::Closing, keys};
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
    ///
    /// Without it, the ring's nodes must use the Rust library annulus-shard.
    #[arg(long, value_name = "PROGRAM")]
    exec: Option<PathBuf>,
    /// Report each slot's bytes at most this often; with --exec, by running PROGRAM ARGS.. sizes
    #[arg(long, value_name = "DURATION", value_parser = parse_timeout)]
    sizes: Option<Duration>,
    /// Put the end of a failed program's standard error into the task's error, which every viewer can read
    #[arg(long)]
    report_output: bool,
    /// Arguments for the program
    #[arg(last = true)]
    args: Vec<OsString>,
    #[command(flatten)]
    common: CommonArgs,
}

#[derive(Debug, Subcommand)]
enum MoverCommand {
    /// Test a program or a Rust service on scratch members, with repeated, late and interrupted tasks
    Check(check::CheckArgs),
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct ProgramKeys {
    exec: Option<PathBuf>,
    args: Vec<String>,
    report_output: bool,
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
    // A survey's errors go only to this terminal.
    let is_survey = !args.common.is_daemon();
    let daemon = args.common.load(global, keys::MOVER)?;
    let file: ProgramKeys = daemon.file.parse()?;
    // The file's arguments are meant for the file's program.
    if args.args.is_empty() && (args.exec.is_none() || file.exec.is_none()) {
        args.args.extend(file.args.into_iter().map(OsString::from));
    }
    let sizes = args.sizes.or(file.sizes);
    let Some(mut program) = program(args.exec.or(file.exec), &args.args)? else {
        tracing::info!(
            "no program is given with --exec, so the ring's nodes must use annulus-shard"
        );
        let mut nodes = ShardMover::new(daemon.node_dial());
        if let Some(interval) = sizes {
            nodes = nodes.with_sizes(interval);
        }
        return daemon.run(closing, nodes).await;
    };
    if let Some(interval) = sizes {
        program = program.with_sizes(interval);
    }
    program = program.with_reported_output(is_survey || args.report_output || file.report_output);
    program = program.with_audits(daemon.probes_stores());
    daemon.run(closing, program).await
}

fn program(path: Option<PathBuf>, args: &[OsString]) -> Result<Option<Exec>> {
    const USAGE: &str =
        "pass one executable file, and its arguments last: --exec python3 -- mover.py";
    match path {
        Some(path) => match Exec::new(path, args.to_vec()) {
            Ok(program) => Ok(Some(program)),
            Err(error) => Err(Failure::usage(error, USAGE)),
        },
        None if args.is_empty() => Ok(None),
        None => Err(Failure::usage(
            "--exec is missing, but there are arguments for its program",
            USAGE,
        )),
    }
}

/// Programs have their own process groups, so Ctrl-C ends them only by dropping `work`.
async fn until_signal(mut closing: Closing, work: impl Future<Output = Result>) -> Result {
    let ended = closing.unless_signaled(work).await;
    ended.unwrap_or_else(|| Err(Failure::failed("interrupted", "run the command again")))
}
