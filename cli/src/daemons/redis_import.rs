//! `annulus redis import`: copies a live cache into a ring.

use std::{
    convert::Infallible,
    io::{self, Write},
    num::NonZeroU32,
    path::PathBuf,
    time::{Duration, Instant},
};

use annulus_redis_cache::gateway::import::{Import, ImportConfig, ImportError, Phase, Progress};
use clap::Args;
use serde::Serialize;

use super::{closing::Closing, flags::SecretsArgs};
use crate::{
    exit::{Failure, Result},
    input::{Global, values},
    output::render::{self, Output, Render, Wide, grouped},
};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);
const MIN_BACKLOG_BYTES: usize = 1 << 20;
/// Finishing takes about a second without any progress.
const MIN_TIMEOUT: Duration = Duration::from_secs(2);

/// `annulus redis import`.
#[derive(Clone, Debug, Args)]
pub struct ImportArgs {
    /// Old proxy or gateway, as HOST:PORT or a redis:// or rediss:// URL. Pass passwords through the
    /// environment, because other users can see the command line
    #[arg(
        long,
        value_name = "ADDRESS",
        env = "ANNULUS_IMPORT_VIA",
        hide_env_values = true
    )]
    via: String,
    /// Every Redis server behind --via
    #[arg(long, value_name = "ADDRESS", required = true, num_args = 1..)]
    #[arg(env = "ANNULUS_IMPORT_SERVERS", hide_env_values = true)]
    server: Vec<String>,
    /// Gateway of the new ring
    #[arg(
        long,
        value_name = "ADDRESS",
        env = "ANNULUS_IMPORT_TO",
        hide_env_values = true
    )]
    to: String,
    /// Replace or delete the keys that the target already has. After the switch, this destroys new writes
    #[arg(long)]
    overwrite: bool,
    /// Import although the old servers run no scripts. The keys of a server that --server omits are then skipped
    /// unnoticed
    #[arg(long)]
    accept: bool,
    /// Scan at most this many keys per second, until Ctrl-C [default: no limit]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    scan_rate: Option<u32>,
    /// Memory for the names of keys that wait for a copy [default: 32MiB]
    #[arg(long, value_name = "SIZE", value_parser = values::parse_size::<usize>)]
    max_backlog: Option<usize>,
    /// CA certificates for rediss:// in --via and --server [default: the system's]
    #[arg(long, value_name = "FILE")]
    server_ca: Option<PathBuf>,
    /// Client certificate for --via and --server
    #[arg(long, value_name = "FILE", requires = "server_key")]
    server_cert: Option<PathBuf>,
    /// Private key of --server-cert
    #[arg(long, value_name = "FILE", requires = "server_cert")]
    server_key: Option<PathBuf>,
    /// CA certificates for rediss:// in --to [default: the system's]
    #[arg(long, value_name = "FILE")]
    to_ca: Option<PathBuf>,
    /// Client certificate for --to
    #[arg(long, value_name = "FILE", requires = "to_key")]
    to_cert: Option<PathBuf>,
    /// Private key of --to-cert
    #[arg(long, value_name = "FILE", requires = "to_cert")]
    to_key: Option<PathBuf>,
    #[command(flatten)]
    secrets: SecretsArgs,
}

/// Runs `annulus redis import`. The first signal finishes it, and the second abandons it.
pub async fn run(global: &Global, args: ImportArgs) -> Result {
    if global.output == Output::Csv {
        return Err(render::no_csv());
    }
    let mut closing = Closing::listen()?;
    let import = Import::new(settings(global, args)?).map_err(failure)?;
    let signals = async {
        let why = closing.wait(false).await;
        eprintln!("{why}: finishing; a second signal abandons the import");
        import.finish();
        closing.wait(false).await;
    };
    let result = tokio::select! {
        result = import.run() => result,
        () = signals => Err(ImportError::Incomplete("the import was abandoned".into())),
        never = show_progress(&import) => match never {},
    };
    let progress = import.progress();
    if progress.passes > 0 {
        render::print(global.output, &Report::new(result.is_ok(), progress))?;
    }
    result.map_err(failure)
}

fn settings(global: &Global, args: ImportArgs) -> Result<ImportConfig> {
    let servers = values::items(&args.server).map(str::to_owned).collect();
    let mut config = ImportConfig::new(args.via, servers, args.to);
    config.source_tls.ca = args.server_ca;
    config.source_tls.identity = args.server_cert.zip(args.server_key);
    config.target_tls.ca = args.to_ca;
    config.target_tls.identity = args.to_cert.zip(args.to_key);
    config.source_tls.insecure_secrets = args.secrets.insecure_secrets;
    config.target_tls.insecure_secrets = args.secrets.insecure_secrets;
    config.overwrite = args.overwrite;
    config.accept_unchecked = args.accept;
    config.scan_rate = args.scan_rate.and_then(NonZeroU32::new);
    config.max_backlog = args.max_backlog.unwrap_or(config.max_backlog);
    config.timeout = global.timeout.max(MIN_TIMEOUT);
    if config.max_backlog < MIN_BACKLOG_BYTES {
        return Err(Failure::usage(
            "--max-backlog is too small",
            "choose at least 1MiB",
        ));
    }
    let uses_tls = |address: &String| address.starts_with("rediss://");
    let source_uses_tls = uses_tls(&config.via) || config.servers.iter().any(uses_tls);
    for (flag, files, is_used) in [
        ("--server", &config.source_tls, source_uses_tls),
        ("--to", &config.target_tls, uses_tls(&config.target)),
    ] {
        if !is_used && files.has_files() {
            return Err(Failure::usage(
                format!("{flag}-ca and {flag}-cert need an address with TLS"),
                "start the address with rediss://",
            ));
        }
    }
    Ok(config)
}

fn failure(error: ImportError) -> Failure {
    match error {
        ImportError::Invalid(_) => Failure::usage(error, "see `annulus redis import --help`"),
        ImportError::Unavailable(_) => Failure::unavailable(
            error,
            "check that address. Give a password as redis://:PASSWORD@HOST:PORT, and a twemproxy only as \
             --via, with no user or database",
        ),
        ImportError::NotGateway => {
            Failure::refused(error, "pass the address of `annulus redis proxy` to --to")
        }
        ImportError::NotProxy => {
            Failure::refused(error, "pass the address that applications use to --via")
        }
        ImportError::TargetHasKeys => Failure::refused(
            error,
            "if no application writes to it yet, pass --overwrite to replace or delete them",
        ),
        ImportError::TargetInUse => Failure::refused(
            error,
            "if the applications have switched, do not import again; otherwise stop any such client, and pass --overwrite",
        ),
        ImportError::TargetIsSource => Failure::refused(
            error,
            "pass --to a gateway of a ring that has servers of its own",
        ),
        ImportError::UnlistedServer { .. } => {
            Failure::refused(error, "pass every server of the proxy's pool to --server")
        }
        ImportError::Unchecked(_) => Failure::refused(
            error,
            "allow EVAL and INFO on the old servers, or compare --server with the proxy's pool and pass --accept",
        ),
        ImportError::DumpFormat => Failure::refused(
            error,
            "run the old servers' version of Redis in the new ring, then import with --overwrite",
        ),
        ImportError::Evicted(_) => Failure::failed(
            error,
            "switch and accept those misses, or add memory and import again with --overwrite",
        ),
        _ => Failure::failed(
            error,
            "do not switch; fix the cause, and import again with --overwrite",
        ),
    }
}

/// Prints a line at each new phase, and at intervals while the figures change.
async fn show_progress(import: &Import) -> Infallible {
    let (mut shown, mut shown_at) = (Progress::default(), Instant::now());
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let now = import.progress();
        if now.phase != shown.phase || (now != shown && shown_at.elapsed() >= PROGRESS_INTERVAL) {
            let rate = (now.copied - shown.copied) as f64 / shown_at.elapsed().as_secs_f64();
            eprintln!("{}", progress_line(&now, rate as u64));
            (shown, shown_at) = (now, Instant::now());
        }
    }
}

fn progress_line(now: &Progress, rate: u64) -> String {
    let [scanned, names, copied, rate, backlog] =
        [now.scanned, now.source_names, now.copied, rate, now.backlog].map(grouped);
    let scan = match now.phase {
        Phase::ScanningTarget => format!("{scanned} names, "),
        Phase::ScanningSource => format!("{scanned} of about {names} names, "),
        _ => String::new(),
    };
    let mut line = format!(
        "{}: {scan}{copied} copies ({rate}/s), backlog {backlog}",
        now.phase
    );
    for (count, what) in [
        (now.absent, "not found through the proxy"),
        (now.failing, "failing"),
        (now.evicted, "evicted by the target"),
    ] {
        if count > 0 {
            line += &format!(", {} {what}", grouped(count));
        }
    }
    if let Some((key, error)) = now.failures.first() {
        line += &format!("; cannot copy \"{key}\": {}", render::printable(error));
    }
    line
}

#[derive(Serialize)]
struct Report {
    complete: bool,
    copied: Wide,
    deleted: Wide,
    absent: Wide,
    evicted: Wide,
    backlog: Wide,
    passes: Wide,
    deadline_error_ms: Wide,
    failures: Vec<FailedKey>,
}

#[derive(Serialize)]
struct FailedKey {
    key: String,
    error: String,
}

impl Report {
    fn new(complete: bool, progress: Progress) -> Self {
        let failures = progress.failures.into_iter();
        Self {
            complete,
            copied: Wide(progress.copied),
            deleted: Wide(progress.deleted),
            absent: Wide(progress.absent),
            evicted: Wide(progress.evicted),
            backlog: Wide(progress.backlog),
            passes: Wide(progress.passes),
            deadline_error_ms: Wide(progress.deadline_error.as_micros().div_ceil(1_000) as u64),
            failures: failures
                .map(|(key, error)| FailedKey { key, error })
                .collect(),
        }
    }
}

impl Render for Report {
    fn table(&self, out: &mut dyn Write) -> io::Result<()> {
        let [copied, deleted, backlog, late] = [
            self.copied,
            self.deleted,
            self.backlog,
            self.deadline_error_ms,
        ]
        .map(|number| grouped(number.0));
        writeln!(
            out,
            "{copied} copies, {deleted} deleted, backlog {backlog}; keys expire at most {late} ms late"
        )?;
        if self.absent.0 > 0 {
            writeln!(
                out,
                "names not found through the proxy: {}; only outdated copies, removed keys and other databases should cause these",
                grouped(self.absent.0)
            )?;
        }
        for FailedKey { key, error } in &self.failures {
            writeln!(out, "cannot copy \"{key}\": {}", render::printable(error))?;
        }
        if self.complete {
            writeln!(
                out,
                "the import is complete; switch all applications to the gateway at once"
            )?;
            writeln!(
                out,
                "do not import again after the switch, because that destroys new writes"
            )?;
        }
        Ok(())
    }
}
