//! The `annulus` command-line tool.
//!
//! The CLI makes no decisions of its own. It calls a server or a node, prints the response, and returns
//! an exit code that scripts can rely on ([`exit`]). Data goes to standard output and diagnostics to
//! standard error. Every error suggests a next step.
//!
//! | Folder | Contents |
//! |---|---|
//! | `commands` | the top-level parser, and the commands that process keys or data |
//! | `daemons` | long-running commands and their configuration |
//! | `dev` | the demo cluster, which runs the daemons as child processes |
//! | `ui` | the web dashboard and its embedded assets |
//!
//! [`annulus_cli_admin`] has the commands that administer and inspect a cluster.

/// Shadows the standard macro, which panics if standard error is a closed pipe.
macro_rules! eprintln {
    ($($arg:tt)+) => {
        $crate::logging::message(tracing::Level::INFO, &format!($($arg)+))
    };
}

mod commands;
mod daemons;
mod dev;
mod key_list;
mod ui;

pub use annulus_cli_admin::{exit, output::views};
pub use commands::command;

use std::{process::ExitCode, sync::atomic::Ordering};

use annulus_cli_admin::{
    admin,
    commands::{external, repeat},
    input, logging, output,
};
use annulus_node::process::{self, end};
use annulus_ring::RingName;
use clap::{ArgMatches, FromArgMatches};

use crate::{
    admin::survey,
    commands::{Cli, Command, kv::KvCommand, postgres::PostgresCommand},
};

/// Parses the command line, runs the command and returns the exit code.
pub fn run() -> ExitCode {
    let code = run_command();
    logging::stderr::flush();
    code
}

fn run_command() -> ExitCode {
    let matches = command().try_get_matches();
    let matches = matches.unwrap_or_else(|error| process::usage_error(&error));
    let mut cli = Cli::from_arg_matches(&matches).unwrap_or_else(|error| error.exit());
    cli.global.normalize(&matches);
    let daemon = is_daemon(&cli.command);
    let runtime = match process::start(&cli.global, daemon) {
        Ok(runtime) => runtime,
        Err(failure) => return end(Err(failure), None, cli.global.output),
    };
    let result = runtime
        .block_on(commands::run(&cli.global, cli.command))
        .or_else(|failure| runtime.block_on(repeat::resolve(&cli.global, &matches, failure)))
        .map_err(|failure| {
            runtime.block_on(external::advise(&cli.global, ring_of(&matches), failure))
        })
        .map_err(|failure| runtime.block_on(survey::diagnose(&cli.global, failure)))
        .map_err(|failure| failure.after_mutations(cli.global.mutations.load(Ordering::Relaxed)));
    // Do not wait for a blocking read of standard input that may still be pending.
    runtime.shutdown_background();
    end(result, ring_of(&matches), cli.global.output)
}

/// The `ring` argument of the innermost subcommand.
fn ring_of(matches: &ArgMatches) -> Option<&RingName> {
    match matches.subcommand() {
        Some((_, inner)) => ring_of(inner),
        None => matches.try_get_one("ring").ok().flatten(),
    }
}

fn is_daemon(command: &Command) -> bool {
    matches!(
        command,
        Command::Serve(_)
            | Command::Relay(_)
            | Command::Kv(KvCommand::Serve(_))
            | Command::Redis(_)
            | Command::Agent(_)
            | Command::Ui(_)
            | Command::Haproxy(daemons::haproxy::HaproxyCommand::Sync(_))
    ) || matches!(command, Command::Mover(args) if args.is_daemon())
        || matches!(command, Command::Postgres(PostgresCommand::Mover(args)) if args.is_daemon())
}
