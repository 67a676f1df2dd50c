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
//! | `logging` | log filter and rate limit |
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
mod logging;
mod ui;

pub use annulus_cli_admin::{exit, output::views};
pub use commands::command;

use std::{process::ExitCode, sync::atomic::Ordering};

use annulus_cli_admin::{
    admin,
    commands::{external, repeat},
    input, output,
};
use annulus_ring::RingName;
use clap::{ArgMatches, FromArgMatches};

use crate::{
    admin::survey,
    commands::{Cli, Command, kv::KvCommand, postgres::PostgresCommand},
    exit::{Failure, Kind, Result},
    output::{hints, redact::redact, render::Output, shorten::shorten_lines},
};

/// glibc's allocator keeps freed memory in an arena per thread, so a node would grow to a multiple of its
/// budget. With a single arena, it spends a sixth of a copy's time allocating.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Parses the command line, runs the command and returns the exit code.
pub fn run() -> ExitCode {
    let code = run_command();
    logging::stderr::flush();
    code
}

fn run_command() -> ExitCode {
    let matches = match command().try_get_matches() {
        Ok(matches) => matches,
        Err(error) => return usage_error(&error),
    };
    let mut cli = Cli::from_arg_matches(&matches).unwrap_or_else(|error| error.exit());
    cli.global.normalize(&matches);
    let daemon = is_daemon(&cli.command);
    // The store reports the progress of a conversion through the log.
    let converts = matches!(cli.command, Command::Kv(KvCommand::Downgrade { .. }));
    let started = logging::start(daemon || converts, cli.global.log_format);
    let runtime = match started.and_then(|()| start_runtime()) {
        Ok(runtime) => runtime,
        Err(error) => {
            let next = "raise the limit on threads (`ulimit -u`)";
            let failure = Failure::failed(format!("cannot start threads: {error}"), next);
            return end(Err(failure), None, cli.global.output);
        }
    };
    if daemon {
        let _entered = runtime.enter();
        daemons::host::watch();
        tokio::spawn(daemons::memory::release_periodically());
    }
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

/// Prints clap's message, without any secret or huge argument that it quotes.
fn usage_error(error: &clap::Error) -> ExitCode {
    let text = error.to_string();
    let shown = shorten_lines(&redact(&text));
    if !error.use_stderr() || shown == text {
        error.exit();
    }
    eprintln!("{}", shown.trim_end());
    ExitCode::from(Kind::Usage.code())
}

/// The `ring` argument of the innermost subcommand.
fn ring_of(matches: &ArgMatches) -> Option<&RingName> {
    match matches.subcommand() {
        Some((_, inner)) => ring_of(inner),
        None => matches.try_get_one("ring").ok().flatten(),
    }
}

fn end(result: Result, ring: Option<&RingName>, output: Output) -> ExitCode {
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => {
            let ring = ring.map_or("RING", RingName::as_str);
            let text = hints::fill(&failure.to_string(), ring);
            logging::message(tracing::Level::ERROR, &format!("annulus: {text}"));
            if output == Output::Json {
                logging::stderr::write(format!("{}\n", failure.json(ring)).into_bytes());
            }
            ExitCode::from(failure.kind().code())
        }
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

fn start_runtime() -> std::io::Result<tokio::runtime::Runtime> {
    let build = || {
        tokio::runtime::Builder::new_multi_thread()
            .enable_all()
            .thread_keep_alive(daemons::memory::THREAD_KEEP_ALIVE)
            .build()
    };
    // tokio panics if it cannot start a worker thread.
    std::panic::catch_unwind(build)
        .unwrap_or_else(|_| Err(std::io::Error::other("no worker thread started")))
}
