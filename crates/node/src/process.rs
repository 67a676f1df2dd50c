//! Starts and ends a process: its allocator, log, runtime and exit code.

use std::{io, process::ExitCode, time::Duration};

use annulus_cli_base::{
    daemon::host,
    exit::{Failure, Kind, Result},
    input::Global,
    logging,
    output::{Output, hints, redact::redact, shorten::shorten_lines},
};
use annulus_ring::RingName;
use tokio::runtime::Runtime;

/// glibc's allocator keeps freed memory in an arena per thread, so a node would grow to a multiple of its
/// budget. With a single arena, it spends a sixth of a copy's time allocating.
#[cfg(feature = "allocator")]
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// How long an idle blocking thread lives. tokio wakes those threads in turn, so with its default of 10 s a few
/// periodic calls keep dozens of them alive, each with its own heap.
const THREAD_KEEP_ALIVE: Duration = Duration::from_secs(1);
/// Short enough that consecutive handovers do not add up in a node's peak memory.
const RELEASE_INTERVAL: Duration = Duration::from_secs(1);

/// Starts the log and the runtime.
pub fn start(global: &Global, is_daemon: bool) -> Result<Runtime> {
    let started = logging::start(is_daemon, global.log_format).and_then(|()| start_runtime());
    let runtime = started.map_err(|error| {
        let next = "raise the limit on threads (`ulimit -u`)";
        Failure::failed(format!("cannot start threads: {error}"), next)
    })?;
    if is_daemon {
        let _entered = runtime.enter();
        host::watch();
        tokio::spawn(release_periodically());
    }
    Ok(runtime)
}

fn start_runtime() -> io::Result<Runtime> {
    let build = || {
        tokio::runtime::Builder::new_multi_thread()
            .enable_all()
            .thread_keep_alive(THREAD_KEEP_ALIVE)
            .build()
    };
    // tokio panics if it cannot start a worker thread.
    std::panic::catch_unwind(build)
        .unwrap_or_else(|_| Err(io::Error::other("no worker thread started")))
}

/// Releases freed memory until the runtime ends. Without this, mimalloc keeps much of it, and a node grows with
/// each round of handovers.
async fn release_periodically() {
    loop {
        tokio::time::sleep(RELEASE_INTERVAL).await;
        mimalloc::collect(true);
    }
}

/// Prints clap's message, without any secret or huge argument that it quotes, and exits.
pub fn usage_error(error: &clap::Error) -> ! {
    let text = error.to_string();
    let shown = shorten_lines(&redact(&text));
    if !error.use_stderr() || shown == text {
        error.exit();
    }
    eprintln!("{}", shown.trim_end());
    std::process::exit(Kind::Usage.code().into())
}

/// Prints a failure, and returns the exit code.
pub fn end(result: Result, ring: Option<&RingName>, output: Output) -> ExitCode {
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
