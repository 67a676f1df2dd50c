//! The `annulus` command: everything that a person does with Annulus from a terminal.
//!
//! Never decides anything: it asks a server or a node, prints what it is told, and ends with an
//! exit code that scripts can rely on ([`exit`]). Data goes to standard output, talk to standard
//! error; every error says what to do next.
//!
//! | Folder | Contents |
//! |---|---|
//! | `commands` | one module per command: its arguments, API call and view |
//! | `daemons` | long-running commands and their configuration |
//! | `dev` | the demo cluster, which runs the daemons as child processes |
//! | `admin` | builds the `AdminClient` and turns its errors into failures |
//! | `input`, `output` | shared flags and parsers; shared views and progress |
//!
//! A new subcommand is one enum variant and one match arm in its command's module.

mod admin;
pub mod args;
mod commands;
mod daemons;
mod dev;
pub mod exit;
mod input;
mod output;

pub use commands::command;
pub use daemons::relay;
pub use output::views;

use std::process::ExitCode;

use annulus_ring::RingName;
use clap::{ArgMatches, FromArgMatches};

use crate::{
    admin::survey,
    commands::{Cli, Command},
    exit::{Failure, Result},
    output::hints,
};

/// Reads the command line, does what it says, and gives the exit code.
///
/// # Panics
/// Never by input; only if the process can get no threads.
#[must_use]
pub fn run() -> ExitCode {
    let matches = command().get_matches();
    let cli = Cli::from_arg_matches(&matches).unwrap_or_else(|error| error.exit());
    start_logging(&cli.command);
    let runtime = match tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .build()
    {
        Ok(runtime) => runtime,
        Err(error) => {
            let next = "raise the limit on threads (`ulimit -u`)";
            let failure = Failure::failed(format!("cannot start threads: {error}"), next);
            return end(Err(failure), None);
        }
    };
    let result = runtime
        .block_on(commands::run(&cli.global, cli.command))
        .map_err(|failure| runtime.block_on(survey::diagnose(&cli.global.endpoints, failure)));
    // A blocking read of standard input may still be waiting: it must not hold up the end.
    runtime.shutdown_background();
    end(result, ring_of(&matches))
}

/// The `ring` argument of the innermost subcommand.
fn ring_of(matches: &ArgMatches) -> Option<&RingName> {
    match matches.subcommand() {
        Some((_, inner)) => ring_of(inner),
        None => matches.try_get_one("ring").ok().flatten(),
    }
}

fn end(result: Result, ring: Option<&RingName>) -> ExitCode {
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => {
            let ring = ring.map_or("RING", RingName::as_str);
            eprintln!("annulus: {}", hints::fill(&failure.to_string(), ring));
            failure.exit_code()
        }
    }
}

/// Logs go to standard error: of long-running commands from `info` on, of others only what is
/// wrong. `ANNULUS_LOG` says otherwise, in the syntax of tracing's `EnvFilter`.
fn start_logging(command: &Command) {
    let long_running = matches!(
        command,
        Command::Serve(_) | Command::Kv(commands::kv::KvCommand::Serve(_)) | Command::Redis(_)
    );
    // Raft tells of every vote and heartbeat that went astray, several times a second while a server
    // is alone; what it means for operators the servers say themselves.
    let level = if long_running {
        "info,openraft=error"
    } else {
        "error"
    };
    let filter = tracing_subscriber::EnvFilter::try_from_env("ANNULUS_LOG")
        .unwrap_or_else(|_| tracing_subscriber::EnvFilter::new(level));
    // Fails only if a test has installed a subscriber already; then that one is meant.
    let _ = tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(std::io::stderr)
        .with_ansi(std::io::IsTerminal::is_terminal(&std::io::stderr()))
        .try_init();
}
