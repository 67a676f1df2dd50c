//! `annulus kv`: read and write keys of the reference store through the client library.

mod backup;

use std::{
    ffi::OsString,
    io::{self, IsTerminal, Write},
    path::{Path, PathBuf},
    sync::atomic::{AtomicUsize, Ordering::Relaxed},
    time::Duration,
};

use annulus_cli_admin::commands::external::is_external;
use annulus_client::LookupError;
use annulus_kv::{
    Error, KvClient, KvClientConfig,
    limits::MAX_VALUE_BYTES,
    load::{FillError, Filled, Limits, Load, LoadConfig, MAX_ZIPF_EXPONENT, Report},
};
use annulus_node::serve::{self, KvServeArgs};
use annulus_ring::RingName;
use bytes::Bytes;
use clap::{Args, Subcommand};
use serde::Serialize;
use tokio::time::Instant;

use crate::{
    admin::first_snapshot,
    daemons::keys,
    exit::{Failure, Kind, Result},
    input::{
        Global,
        key::{self, KeyArgs},
        values::{from_one, parse_duration, parse_size},
    },
    key_list,
    output::render::{self, Output, Render, Wide, grouped, span},
};

/// `annulus kv ..`.
#[derive(Debug, Subcommand)]
pub enum KvCommand {
    /// Run a data node
    #[command(
        after_help = "Example:\n  annulus kv serve --ring users --node n1 --zone z1 --listen 127.0.0.1:7101 --data-dir data/n1"
    )]
    Serve(Box<KvServeArgs>),
    /// Print a key's value exactly as stored
    #[command(after_help = "Example:\n  annulus kv get users greeting")]
    Get {
        /// Ring name
        ring: RingName,
        /// The key.
        #[command(flatten)]
        key: KeyArgs,
        /// Read from any replica; the value may be stale
        #[arg(long)]
        any: bool,
    },
    /// Store a value
    #[command(after_help = "Example:\n  annulus kv put users greeting hello")]
    Put {
        /// Ring name
        ring: RingName,
        /// Key, used byte for byte
        key: OsString,
        /// The value [default: all of standard input]
        value: Option<OsString>,
        /// Decode the key from hexadecimal
        #[arg(long)]
        hex: bool,
    },
    /// Delete a key
    Delete {
        /// Ring name
        ring: RingName,
        /// The key.
        #[command(flatten)]
        key: KeyArgs,
    },
    /// Bulk-load keys and report the throughput
    #[command(after_help = "Example:\n  annulus kv load users --count 10000 --run 30s")]
    Load(KvLoadArgs),
    /// Write all keys and values to a checksummed file
    ///
    /// The ring keeps serving. An export has every write that was acknowledged before it began,
    /// unless the key changes meanwhile. Each tag is whole, but the file is not a snapshot of one instant.
    #[command(after_help = "Example:\n  annulus kv export users users.kv")]
    Export(backup::ExportArgs),
    /// Write the keys of an export file to a ring
    ///
    /// The ring may have any hash, slot count and replication. It must be empty, unless you pass
    /// --overwrite. A regular file is verified before anything is written.
    #[command(after_help = "Example:\n  annulus kv import users users.kv")]
    Import(backup::ImportArgs),
    /// Check an export file and show what it holds (offline)
    Verify {
        /// File written by `annulus kv export`, or - for standard input
        file: PathBuf,
    },
}

/// `annulus kv load`.
#[derive(Clone, Debug, Args)]
pub struct KvLoadArgs {
    /// Ring name
    pub ring: RingName,
    /// File with one key per line
    #[arg(long, value_name = "FILE")]
    pub keys: Option<PathBuf>,
    /// Keep every byte of a line except its final LF
    #[arg(long, requires = "keys")]
    pub raw_keys: bool,
    /// Number of synthetic keys
    #[arg(
        long,
        value_name = "N",
        default_value_t = 100_000,
        value_parser = key_list::parse_count,
        conflicts_with = "keys"
    )]
    pub count: usize,
    /// Size of each value, such as 100 or 4KiB
    #[arg(long, value_name = "SIZE", value_parser = parse_value_size, default_value_t = 100)]
    pub value_bytes: usize,
    /// After loading, run reads, writes and deletes for this long and check every response
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    pub run: Option<Duration>,
    /// Target operations per second for --run [default: unlimited]
    #[arg(long, value_name = "N", requires = "run", value_parser = from_one::<u32>)]
    pub rate: Option<u32>,
    /// Percentage of the operations of --run that are reads
    #[arg(
        long,
        value_name = "PERCENT",
        requires = "run",
        default_value_t = 50,
        value_parser = clap::value_parser!(u8).range(0..=100)
    )]
    pub read_percent: u8,
    /// Zipf exponent of key popularity for --run, such as 0.99 [default: uniform]
    #[arg(long, value_name = "EXPONENT", requires = "run", value_parser = parse_exponent)]
    pub zipf: Option<f64>,
    /// Make other keys the popular ones; 0 ranks the keys in list order
    #[arg(long, value_name = "N", requires = "zipf", default_value_t = 0)]
    pub hot_set: u64,
    /// Load only the N most popular keys before --run [default: all]
    #[arg(long, value_name = "N", requires = "run")]
    pub preload: Option<usize>,
    /// Replace or delete real values too, without reading the keys first
    #[arg(long)]
    pub overwrite: bool,
}

fn parse_exponent(text: &str) -> Result<f64, String> {
    let exponent = text.parse::<f64>().ok();
    exponent
        .filter(|exponent| (0.0..=MAX_ZIPF_EXPONENT).contains(exponent))
        .ok_or_else(|| format!("expected a number from 0 to {MAX_ZIPF_EXPONENT}, such as 0.99"))
}

fn parse_value_size(text: &str) -> Result<usize, String> {
    match parse_size::<usize>(text)? {
        bytes if bytes <= MAX_VALUE_BYTES => Ok(bytes),
        _ => Err(format!("expected at most {MAX_VALUE_BYTES} bytes")),
    }
}

/// The limit on a whole bulk load or read-back. `--timeout` ends one that stops making progress.
const BULK_TIMEOUT: Duration = Duration::from_secs(24 * 3_600);
/// How often a bulk load or read-back prints its progress.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);

/// Creates a client for one ring's `kv` nodes, and waits for its first snapshot.
///
/// # Errors
/// Usage for a bad name or endpoint; refused if the ring does not exist; unavailable if no snapshot
/// arrives in time.
pub async fn connect(global: &Global, ring: &str, name: &str) -> Result<KvClient> {
    let client = global.watcher(ring, name)?;
    first_snapshot(global, &client).await?;
    // Only this endpoint is known to answer.
    let source = client
        .status()
        .endpoint
        .map(|endpoint| global.at(vec![endpoint.to_string()], global.timeout));
    if let Some(source) = source
        && is_external(&source, client.ring()).await
    {
        return Err(Failure::rejected(
            "NotForExternal",
            &format!("ring {ring} is external, so its members are not `kv` nodes"),
            "use your store's own client; `annulus lookup RING KEY` shows a key's owner",
        ));
    }
    let config = KvClientConfig {
        deadline: global.timeout,
        ..KvClientConfig::default()
    };
    Ok(KvClient::with_config(client, config))
}

async fn client_for(global: &Global, ring: &RingName) -> Result<KvClient> {
    connect(global, ring.as_str(), "annulus kv").await
}

/// Maps a `kv` client error to an exit code and a next step.
pub fn failure(error: Error) -> Failure {
    let next = "`annulus status` shows node health and running changes";
    match &error {
        Error::Limit(_) => Failure::usage(error, "use a key and value within the size limits"),
        Error::Unknown(_) => Failure::unknown(
            error,
            "retry if the write is safe to apply twice; it may still take effect, even if a read does not show it",
        ),
        Error::Refused(annulus_client::Error::Failed { .. }) => Failure::refused(error, ""),
        Error::RefusedWrite { .. } if !error.is_retryable() => Failure::refused(error, ""),
        Error::Refused(annulus_client::Error::Lookup(LookupError::NoOwner(_))) => {
            Failure::refused(error, next)
        }
        _ => Failure::unavailable(error, next),
    }
}

/// Runs `annulus kv`.
pub async fn run(global: &Global, command: KvCommand) -> Result {
    match command {
        KvCommand::Serve(args) => serve::run(global, &args, keys::KV, None).await,
        KvCommand::Get { ring, key, any } => get(global, &ring, &key::read(&key)?, any).await,
        KvCommand::Put {
            ring,
            key,
            value,
            hex,
        } => put(global, ring, key, value, hex).await,
        KvCommand::Delete { ring, key } => delete(global, ring, key).await,
        KvCommand::Load(args) => load(global, &args).await,
        KvCommand::Export(args) => backup::export(global, &args).await,
        KvCommand::Import(args) => backup::import(global, &args).await,
        KvCommand::Verify { file } => backup::verify(global, &file).await,
    }
}

async fn put(
    global: &Global,
    ring: RingName,
    key: OsString,
    value: Option<OsString>,
    hex: bool,
) -> Result {
    let key = key::from_argument(&key, hex)?;
    let value = match value {
        Some(value) => value.into_encoded_bytes(),
        None => key::read_stdin("value", MAX_VALUE_BYTES)?,
    };
    let kv = client_for(global, &ring).await?;
    let written = kv.put(&key, value).await.map_err(failure)?;
    print_written(global, &key, written)
}

async fn delete(global: &Global, ring: RingName, key: KeyArgs) -> Result {
    let key = key::read(&key)?;
    let kv = client_for(global, &ring).await?;
    let written = kv.delete(&key).await.map_err(failure)?;
    print_written(global, &key, written)
}

#[derive(Serialize)]
struct Got {
    key_hex: String,
    /// Whether the key exists.
    found: bool,
    value_hex: Option<String>,
    /// The node's epoch when it served the read.
    epoch: Wide,
    /// The write's position, as ownership term and sequence number.
    version: Option<String>,
    #[serde(skip)]
    value: Bytes,
}

impl Render for Got {
    /// Writes the raw value, followed by a newline only on a terminal.
    fn table(&self, out: &mut dyn Write) -> io::Result<()> {
        out.write_all(&self.value)?;
        if io::stdout().is_terminal() {
            writeln!(out)?;
        }
        Ok(())
    }
}

async fn get(global: &Global, ring: &RingName, key: &[u8], any: bool) -> Result {
    let kv = client_for(global, ring).await?;
    let found = if any {
        kv.get_any(key).await
    } else {
        kv.get(key).await
    }
    .map_err(failure)?;
    let got = Got {
        key_hex: hex::encode(key),
        found: found.value.is_some(),
        value_hex: found.value.as_ref().map(hex::encode),
        epoch: Wide(found.epoch.0),
        version: found.version.map(|version| version.to_string()),
        value: found.value.clone().unwrap_or_default(),
    };
    if got.found {
        return render::print(global.output, &got);
    }
    if global.output != Output::Table {
        render::print(global.output, &got)?;
    }
    Err(Failure::new(
        Kind::Absent,
        format!("key {} does not exist", key::show(key)),
        "keys match byte for byte; check for a missing or extra newline",
    ))
}

#[derive(Serialize)]
struct Written {
    key_hex: String,
    /// The node's epoch when it accepted the write.
    epoch: Wide,
    /// The write's position, as ownership term and sequence number.
    version: String,
    #[serde(skip)]
    shown_key: String,
}

impl Render for Written {
    fn table(&self, out: &mut dyn Write) -> io::Result<()> {
        writeln!(
            out,
            "{} is acknowledged as version {} at epoch {}",
            self.shown_key, self.version, self.epoch
        )
    }
}

fn print_written(global: &Global, key: &[u8], written: annulus_kv::Written) -> Result {
    let written = Written {
        key_hex: hex::encode(key),
        epoch: Wide(written.epoch.0),
        version: written.version.to_string(),
        shown_key: key::show(key),
    };
    render::print(global.output, &written)
}

#[derive(Serialize)]
struct Loaded {
    /// Keys written and acknowledged.
    keys: Wide,
    /// Keys in the input, or as many of them as `--preload` selects.
    keys_given: Wide,
    /// Keys whose write has an unknown outcome.
    unknown: Wide,
    took_ms: Wide,
    per_second: Wide,
    /// The results of the mixed workload, if `--run` was given.
    run: Option<Ran>,
}

#[derive(Serialize)]
struct Ran {
    reads: Wide,
    puts: Wide,
    deletes: Wide,
    unknown: Wide,
    refused: Wide,
    lost: Wide,
    wrong_reads: Wide,
    unread: Wide,
    per_second: Wide,
    read_p99_us: Wide,
    write_p99_us: Wide,
    write_max_us: Wide,
}

impl From<&Report> for Ran {
    fn from(report: &Report) -> Self {
        let counts = &report.counts;
        Self {
            reads: Wide(counts.reads),
            puts: Wide(counts.puts),
            deletes: Wide(counts.deletes),
            unknown: Wide(counts.unknown),
            refused: Wide(counts.refused),
            lost: Wide(counts.lost),
            wrong_reads: Wide(counts.wrong_reads),
            unread: Wide(report.unread),
            per_second: Wide(counts.ops_per_second() as u64),
            read_p99_us: Wide(counts.read_latency.p99_us),
            write_p99_us: Wide(counts.write_latency.p99_us),
            write_max_us: Wide(counts.write_latency.max_us),
        }
    }
}

impl Render for Loaded {
    fn table(&self, out: &mut dyn Write) -> io::Result<()> {
        let (keys, rate) = (grouped(self.keys.0), grouped(self.per_second.0));
        let of = match self.keys_given.0 {
            given if given == self.keys.0 => String::new(),
            given => format!(" of {}", grouped(given)),
        };
        let took = span(self.took_ms.0);
        writeln!(out, "{keys}{of} keys written in {took}, {rate} per second")?;
        let Some(run) = &self.run else { return Ok(()) };
        writeln!(
            out,
            "{} reads, {} puts, {} deletes, {} per second; p99 latency: reads {} ms, writes {} ms",
            grouped(run.reads.0),
            grouped(run.puts.0),
            grouped(run.deletes.0),
            grouped(run.per_second.0),
            in_ms(run.read_p99_us.0),
            in_ms(run.write_p99_us.0)
        )?;
        writeln!(
            out,
            "{} refused, {} with unknown outcome, {} keys not read back",
            run.refused, run.unknown, run.unread
        )?;
        writeln!(
            out,
            "acknowledged writes lost {}, wrong reads {}",
            run.lost, run.wrong_reads
        )
    }
}

impl Loaded {
    fn new(given: usize, filled: &Result<Filled, FillError>) -> Self {
        let (written, unknown, elapsed) = match filled {
            Ok(filled) => (filled.keys, 0, filled.elapsed),
            Err(error) => (error.written, error.unknown, error.elapsed),
        };
        Self {
            keys: Wide(written as u64),
            keys_given: Wide(given as u64),
            unknown: Wide(unknown as u64),
            took_ms: Wide(elapsed.as_millis() as u64),
            per_second: Wide((written as f64 / elapsed.as_secs_f64().max(0.001)) as u64),
            run: None,
        }
    }
}

/// Runs `work`, periodically printing its progress to standard error.
async fn with_progress<T>(
    work: impl Future<Output = T>,
    done: &AtomicUsize,
    all: usize,
    what: &str,
) -> T {
    let mut every = tokio::time::interval_at(Instant::now() + PROGRESS_INTERVAL, PROGRESS_INTERVAL);
    let mut work = std::pin::pin!(work);
    loop {
        tokio::select! {
            biased;
            ended = &mut work => return ended,
            _ = every.tick() => {
                let done = grouped(done.load(Relaxed) as u64);
                eprintln!("{done} of {} keys {what}", grouped(all as u64));
            }
        }
    }
}

/// Converts a failed bulk load. The failure claims that nothing changed only if no key can have been
/// written.
pub fn load_failure(error: FillError) -> Failure {
    let next = "written keys remain, and loading again overwrites them; \
                `annulus status` shows node health and running changes";
    match (error.written, error.unknown) {
        (0, 0) => failure(error.first),
        (_, 0) => Failure::failed(error, next),
        (_, _) => Failure::unknown(error, next),
    }
}

fn in_ms(us: u64) -> String {
    format!("{}.{}", us / 1_000, us % 1_000 / 100)
}

async fn load(global: &Global, args: &KvLoadArgs) -> Result {
    let keys = match &args.keys {
        Some(path) => read_keys(path, args.raw_keys)?,
        None => LoadConfig::synthetic_keys(args.count),
    };
    let config = LoadConfig {
        value_bytes: args.value_bytes,
        read_percent: args.read_percent,
        ops_per_second: args.rate.and_then(std::num::NonZeroU32::new),
        ..LoadConfig::new(keys)
    };
    let client = client_for(global, &args.ring).await?;
    let mut load = Load::new(client, config)
        .map_err(|error| Failure::usage(error, "correct the keys or --value-bytes"))?
        .preload(args.preload.unwrap_or(usize::MAX));
    if let Some(exponent) = args.zipf {
        load = load
            .zipf(exponent, args.hot_set)
            .map_err(|error| Failure::usage(error, "correct --zipf"))?;
    }
    if !args.overwrite {
        require_no_real_value(global, args, &load).await?;
    }
    let count = load.keys_to_fill();
    let limits = Limits {
        deadline: BULK_TIMEOUT,
        patience: global.timeout,
    };
    let written = AtomicUsize::new(0);
    let filling = load.fill_counting(limits, &written);
    let filled = with_progress(filling, &written, count, "written").await;
    let mut loaded = Loaded::new(count, &filled);
    if let Err(error) = filled {
        render::print(global.output, &loaded)?;
        return Err(load_failure(error));
    }
    let Some(how_long) = args.run else {
        return render::print(global.output, &loaded);
    };
    let running = load.start();
    tokio::select! {
        () = tokio::time::sleep(how_long) => {}
        interrupted = tokio::signal::ctrl_c() => interrupted?,
    }
    let read = AtomicUsize::new(0);
    let mut load = running.stop().await;
    let count = load.keys_to_check();
    let checking = load.check_counting(limits, &read);
    let report = with_progress(checking, &read, count, "read back").await;
    loaded.run = Some(Ran::from(&report));
    render::print(global.output, &loaded)?;
    if report.is_clean() {
        return Ok(());
    }
    if report.counts.lost == 0 && report.counts.wrong_reads == 0 {
        return Err(Failure::failed(
            format!("{} keys could not be read back", report.unread),
            "`annulus status` shows node health and running changes",
        ));
    }
    Err(Failure::failed(
        format!(
            "some reads did not match the acknowledged writes:\n    {}",
            report.violations.join("\n    ")
        ),
        "if no other program writes these keys, report this as a bug",
    ))
}

/// Refuses to replace a value that an earlier load did not write.
async fn require_no_real_value(global: &Global, args: &KvLoadArgs, load: &Load) -> Result {
    let (will_run, read) = (args.run.is_some(), AtomicUsize::new(0));
    let finding = load.find_real_value(will_run, global.timeout, &read);
    let found = with_progress(finding, &read, load.keys_to_write(will_run), "checked").await;
    let Some(key) = found.map_err(failure)? else {
        return Ok(());
    };
    Err(Failure::refused(
        format!(
            "key {} of ring {} has a value that `kv load` did not write",
            key::show(&key),
            args.ring
        ),
        "use other keys or another ring, or add --overwrite to replace and delete real values",
    ))
}

fn read_keys(path: &Path, raw: bool) -> Result<Vec<Bytes>> {
    let file = key_list::read_file(path, raw)?;
    if file.empty_lines + file.repeated_lines > 0 {
        let (empty, repeated) = (file.empty_lines, file.repeated_lines);
        eprintln!("note: skipped {empty} empty line(s) and {repeated} duplicate key(s)");
    }
    Ok(file.keys.into_iter().map(Bytes::from).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn left(written: usize, unknown: usize) -> FillError {
        FillError {
            keys: 8,
            written,
            unknown,
            first: Error::NotReached {
                node: "n5".parse().expect("a name"),
                endpoint: "127.0.0.1:7105".parse().expect("an endpoint"),
                why: "connection refused".to_owned(),
            },
            elapsed: Duration::from_secs(1),
        }
    }

    #[test]
    fn partial_bulk_load_does_not_claim_that_nothing_was_written() {
        let failure = load_failure(left(7, 0));
        assert_eq!(failure.kind(), Kind::Failed);
        let text = failure.to_string();
        let expected = "7 of 8 keys written; n5 at 127.0.0.1:7105 is not reachable";
        assert!(text.contains(expected), "{text}");
        assert_eq!(load_failure(left(0, 0)).kind(), Kind::Unavailable);
        assert_eq!(load_failure(left(0, 1)).kind(), Kind::Unknown);
    }

    #[test]
    fn a_zipf_exponent_must_be_a_number_in_range() {
        assert_eq!(parse_exponent("0.99"), Ok(0.99));
        for text in ["-1", "5.1", "NaN", "inf", "steep"] {
            assert!(parse_exponent(text).is_err(), "{text}");
        }
    }

    #[test]
    fn latencies_are_printed_in_milliseconds() {
        assert_eq!((in_ms(0), in_ms(1_260)), ("0.0".into(), "1.2".into()));
    }
}
