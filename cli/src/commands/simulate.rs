//! `annulus simulate` and `annulus compare`: analyze placement offline, without a cluster.
//!
//! `annulus-simulate` does the computation. This module handles arguments, output and exit codes.

use std::{
    cell::RefCell,
    io::{self, IsTerminal},
    path::{Path, PathBuf},
    time::Duration,
};

use annulus_simulate::{
    InputError, claims, compare, hashes,
    keys::Source,
    progress::Progress,
    replay::{self, BalanceOptions},
    report::{self, Extras},
    scenario::Options,
    table::{self, Report},
    text, trace,
};
use bytesize::ByteSize;
use clap::{Args, Subcommand};
use indicatif::ProgressBar;

use crate::{
    exit::Result,
    input::{
        Global,
        values::{parse_duration, parse_size_range, trimmed},
    },
    key_list::{Notes, usage_error},
    output::render::{self, Output},
};

/// `annulus simulate`.
#[derive(Clone, Debug, Args)]
#[command(args_conflicts_with_subcommands = true)]
pub struct SimulateArgs {
    /// A subcommand to run instead of a simulation.
    #[command(subcommand)]
    pub command: Option<SimulateCommand>,
    /// The simulation to run.
    #[command(flatten)]
    pub run: SimulateRun,
}

/// `annulus simulate ..`.
#[derive(Clone, Debug, Subcommand)]
pub enum SimulateCommand {
    /// Write a trace of synthetic keys: key, bytes, requests
    GenerateTrace(TraceArgs),
    /// Replay a workload or a trace through the load balancer, round by round
    #[command(after_help = "Example:\n  annulus simulate balance --nodes 120 --tenants 5000")]
    Balance(Box<BalanceArgs>),
}

/// `annulus simulate balance`.
#[derive(Clone, Debug, Args)]
pub struct BalanceArgs {
    /// The simulated nodes.
    #[command(flatten)]
    pub nodes: NodeArgs,
    /// Divide the hash space into 2^K slots [default: 14]
    #[arg(long, value_name = "K")]
    pub slot_bits: Option<u8>,
    /// Hash function for keys [default: xxh3-64]
    #[arg(long)]
    pub hash: Option<String>,
    /// Replication factor [default: 3, or 1 with --exclusive]
    #[arg(long)]
    pub rf: Option<u8>,
    /// Model an exclusive ring, where any node may take any slot
    #[arg(long)]
    pub exclusive: bool,
    /// CSV or TSV trace of key, bytes and requests, or one key per request; may be gzipped; replayed in order if keys repeat
    #[arg(long, value_name = "FILE", conflicts_with_all = ["keys", "key_count", "zipf"])]
    pub trace: Option<PathBuf>,
    /// File with one key per line, most popular first, optionally gzipped
    #[arg(long, value_name = "FILE", conflicts_with = "key_count")]
    pub keys: Option<PathBuf>,
    /// Take keys byte for byte: no trimming, decoding or skipping of totals rows
    #[arg(long)]
    pub raw_keys: bool,
    /// Number of synthetic keys [default: 1000000]
    #[arg(long, value_name = "N")]
    pub key_count: Option<u64>,
    /// Zipf exponent of key popularity; 0 is uniform [default: 0.99]
    #[arg(long, value_name = "S")]
    pub zipf: Option<f64>,
    /// Use this many tenants with log-normal loads instead of keys
    #[arg(long, value_name = "N", conflicts_with_all = ["trace", "keys", "key_count", "zipf"])]
    pub tenants: Option<u64>,
    /// With --tenants: standard deviation of the logarithm of a tenant's load [default: 1]
    #[arg(long, value_name = "S")]
    pub sigma: Option<f64>,
    /// Leave out the requests for the N hottest keys, as if clients cached them
    #[arg(long, value_name = "N", default_value_t = 0)]
    pub cached_keys: u64,
    /// Make other slots hot from this round on
    #[arg(long, value_name = "ROUND")]
    pub shift_at: Option<u64>,
    /// Number of plans, after two rounds of measuring [default: 12]
    #[arg(long, value_name = "N")]
    pub rounds: Option<u64>,
    /// Length of a round, from 2s to 1h [default: 1m]
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pub every: Option<Duration>,
    /// Requests per second [default: 1000 per node; a trace replayed in order fills the rounds]
    #[arg(long, value_name = "N")]
    pub rate: Option<u64>,
    /// Seed for the hash and the requests; the same seed gives the same report [default: 0]
    #[arg(long, value_name = "N")]
    pub seed: Option<u64>,
}

/// `annulus simulate generate-trace`.
#[derive(Clone, Debug, Args)]
pub struct TraceArgs {
    /// Number of keys, one per line
    #[arg(long, value_name = "N", default_value_t = 1_000_000)]
    #[arg(value_parser = clap::value_parser!(u64).range(1..=annulus_simulate::keys::MAX_SYNTHETIC))]
    pub lines: u64,
    /// Output file; .tsv is tab-separated and .gz is compressed
    #[arg(long, value_name = "FILE")]
    pub out: PathBuf,
    /// Settings for the generated keys.
    #[command(flatten)]
    pub keys: KeyArgs,
}

/// The arguments of one simulation.
#[derive(Clone, Debug, Args)]
pub struct SimulateRun {
    /// Read nodes, layout, keys and events from this file (TOML); flags override it
    #[arg(long, value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// The simulated nodes.
    #[command(flatten)]
    pub nodes: NodeArgs,
    /// Placement algorithm: slots, tokens, rendezvous, jump, ketama, modulo or redis-slots
    /// [default: slots]
    #[arg(long)]
    pub layout: Option<String>,
    /// Place keys exactly as a running ring of this layout does, with the same limits
    #[arg(long)]
    pub live: bool,
    /// Divide the hash space into 2^K slots [default: 14]
    #[arg(long, value_name = "K")]
    pub slot_bits: Option<u8>,
    /// Tokens per unit of weight; with --live, for a node of weight 100 [default: 256]
    #[arg(long, value_name = "N")]
    pub tokens: Option<u32>,
    /// Hash function for keys [default: xxh3-64]
    #[arg(long)]
    pub hash: Option<String>,
    /// Replication factor [default: 3, or 1 for layouts without replicas]
    #[arg(long)]
    pub rf: Option<u8>,
    /// Event to simulate; may be repeated: "join n9 zone=z1 weight=2", "join +4", "drain n1", "fail
    /// n2", "weight n3 2", "flap n4 3". Commas combine events into one change [default: one of
    /// each]
    #[arg(long = "event", value_name = "EVENT")]
    pub events: Vec<String>,
    /// The source of the keys.
    #[command(flatten)]
    pub source: SourceArgs,
    /// Cache read rate, used to estimate the load on the backing store
    #[arg(long, value_name = "N")]
    pub reads_per_second: Option<f64>,
    /// Cache hit ratio, from 0 to 1 [default: 0.94]
    #[arg(long, value_name = "RATIO")]
    pub hit_ratio: Option<f64>,
    /// Skip the comparison of slot and token counts
    #[arg(long)]
    pub no_sweep: bool,
    /// Options for the report.
    #[command(flatten)]
    pub out: ReportArgs,
}

/// `annulus compare`.
#[derive(Clone, Debug, Args)]
pub struct CompareArgs {
    /// Compare hash functions instead
    #[arg(long, conflicts_with = "claims")]
    pub hashes: bool,
    /// Check published claims about consistent hashing by measurement
    #[arg(long, conflicts_with_all = ["keys", "trace", "nodes", "weights"])]
    pub claims: bool,
    /// Compare the four layouts exactly as running rings apply them
    #[arg(long, conflicts_with_all = ["hashes", "claims"])]
    pub live: bool,
    /// With --live: tokens for a node of weight 100 [default: 256]
    #[arg(long, value_name = "N", requires = "live", conflicts_with_all = ["hashes", "claims"])]
    pub tokens: Option<u32>,
    /// The simulated nodes.
    #[command(flatten)]
    pub nodes: NodeArgs,
    /// Divide the hash space into 2^K slots [default: 14]
    #[arg(long, value_name = "K")]
    pub slot_bits: Option<u8>,
    /// Hash function for layouts that do not define one [default: xxh3-64]
    #[arg(long)]
    pub hash: Option<String>,
    /// Number of random rings to sample [default: 100 for --hashes, 1000 for --claims]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=100_000))]
    pub rings: Option<u32>,
    /// The source of the keys.
    #[command(flatten)]
    pub source: SourceArgs,
    /// Options for the report.
    #[command(flatten)]
    pub out: ReportArgs,
}

/// The simulated nodes.
#[derive(Clone, Debug, Args)]
pub struct NodeArgs {
    /// Number of nodes, named n1, n2 and so on [default: 12]
    #[arg(long, value_name = "N")]
    pub nodes: Option<usize>,
    /// Number of zones, assigned round-robin [default: 3]
    #[arg(long, value_name = "N")]
    pub zones: Option<usize>,
    /// Node weights, repeated as needed [default: 1, or 100 with --live]
    #[arg(long, value_name = "W,..", value_delimiter = ',', value_parser = trimmed::<u32>)]
    pub weights: Option<Vec<u32>>,
}

/// The source of the keys: a file, a trace or a generator.
#[derive(Clone, Debug, Args)]
pub struct SourceArgs {
    /// File with one key per line, optionally gzipped
    #[arg(long, value_name = "FILE", conflicts_with_all = ["trace", "key_count"])]
    pub keys: Option<PathBuf>,
    /// CSV or TSV trace of key, bytes and requests, or one key per request; may be gzipped
    #[arg(long, value_name = "FILE", conflicts_with = "key_count")]
    pub trace: Option<PathBuf>,
    /// Take keys byte for byte: no trimming, decoding or skipping of totals rows
    #[arg(long)]
    pub raw_keys: bool,
    /// Number of synthetic keys [default: 1000000]
    #[arg(long, value_name = "N")]
    pub key_count: Option<u64>,
    /// Settings for synthetic keys.
    #[command(flatten)]
    pub synthetic: KeyArgs,
}

/// Settings for synthetic keys.
#[derive(Clone, Debug, Args)]
pub struct KeyArgs {
    /// Generate sequential keys (user:1, user:2, ..) instead of random ones
    #[arg(long)]
    pub sequential: bool,
    /// Zipf exponent of key popularity; 0 is uniform [default: 0.99]
    #[arg(long, value_name = "S")]
    pub zipf: Option<f64>,
    /// Total number of requests [default: 10 per key]
    #[arg(long, value_name = "N")]
    pub requests: Option<u64>,
    /// Value size or range of sizes, such as 4KiB or 100..1MB [default: 1024]
    #[arg(long, value_name = "SIZE", value_parser = parse_size_range)]
    pub value_bytes: Option<String>,
    /// Random seed; the same seed gives the same report [default: 0]
    #[arg(long, value_name = "N")]
    pub seed: Option<u64>,
}

/// Options for the report.
#[derive(Clone, Debug, Args)]
pub struct ReportArgs {
    /// Write SVG charts to this directory
    #[arg(long, value_name = "DIR")]
    pub charts: Option<PathBuf>,
    /// Omit timings, so that the output is reproducible
    #[arg(long)]
    pub no_timing: bool,
}

impl KeyArgs {
    /// Converts the flags to simulation options.
    #[must_use]
    pub fn options(&self) -> Options {
        Options {
            sequential: self.sequential.then_some(true),
            zipf: self.zipf,
            requests: self.requests,
            value_bytes: self.value_bytes.clone(),
            seed: self.seed,
            ..Options::default()
        }
    }
}

impl SourceArgs {
    fn options(&self, nodes: &NodeArgs) -> Options {
        Options {
            nodes: nodes.nodes,
            zones: nodes.zones,
            weights: nodes.weights.clone(),
            keys: self.keys.clone(),
            trace: self.trace.clone(),
            raw_keys: self.raw_keys.then_some(true),
            key_count: self.key_count,
            ..self.synthetic.options()
        }
    }
}

impl SimulateRun {
    /// Converts the flags to simulation options.
    #[must_use]
    pub fn options(&self) -> Options {
        Options {
            layout: self.layout.clone(),
            live: self.live.then_some(true),
            slot_bits: self.slot_bits,
            tokens: self.tokens,
            hash: self.hash.clone(),
            rf: self.rf,
            events: (!self.events.is_empty()).then(|| self.events.clone()),
            reads_per_second: self.reads_per_second,
            hit_ratio: self.hit_ratio,
            ..self.source.options(&self.nodes)
        }
    }
}

impl BalanceArgs {
    /// Converts the flags to replay options.
    #[must_use]
    pub fn options(&self) -> BalanceOptions {
        BalanceOptions {
            base: Options {
                nodes: self.nodes.nodes,
                zones: self.nodes.zones,
                weights: self.nodes.weights.clone(),
                slot_bits: self.slot_bits,
                hash: self.hash.clone(),
                rf: self.rf,
                trace: self.trace.clone(),
                keys: self.keys.clone(),
                raw_keys: self.raw_keys.then_some(true),
                key_count: self.key_count,
                zipf: self.zipf,
                seed: self.seed,
                ..Options::default()
            },
            exclusive: self.exclusive,
            tenants: self.tenants,
            sigma: self.sigma,
            cached_keys: self.cached_keys,
            rounds: self.rounds,
            every: self.every,
            rate: self.rate,
            shift_at: self.shift_at,
        }
    }
}

impl CompareArgs {
    /// Converts the flags to simulation options.
    #[must_use]
    pub fn options(&self) -> Options {
        Options {
            live: self.live.then_some(true),
            slot_bits: self.slot_bits,
            hash: self.hash.clone(),
            ..self.source.options(&self.nodes)
        }
    }
}

/// Runs `annulus simulate`.
pub fn run(global: &Global, args: &SimulateArgs) -> Result {
    match &args.command {
        Some(SimulateCommand::GenerateTrace(args)) => generate(args),
        Some(SimulateCommand::Balance(args)) => {
            let report = replay::replay(&args.options(), &Bar::default()).map_err(usage_error)?;
            finish(global, &report, None)
        }
        None => simulate(global, &args.run),
    }
}

fn simulate(global: &Global, args: &SimulateRun) -> Result {
    let mut file = match &args.config {
        Some(path) => Options::read(path).map_err(usage_error)?,
        None => Options::default(),
    };
    // Leave an invalid size unchanged, so that `Options::plan` reports it.
    file.value_bytes = file
        .value_bytes
        .map(|text| parse_size_range(&text).unwrap_or(text));
    let plan = args.options().or(file).plan().map_err(usage_error)?;
    let extras = Extras {
        sweep: !args.no_sweep,
        timing: !args.out.no_timing,
    };
    let report = report::simulate(&plan, extras, &Bar::default()).map_err(usage_error)?;
    finish(global, &report, args.out.charts.as_deref())
}

/// Runs `annulus compare`.
pub fn compare(global: &Global, args: &CompareArgs) -> Result {
    let charts = args.out.charts.as_deref();
    let timing = !args.out.no_timing;
    let rings = |usual: u32| args.rings.unwrap_or(usual);
    if args.claims {
        let keys = args.source.key_count.unwrap_or(500_000);
        let report = claims::check(keys, rings(1_000), &Bar::default()).map_err(usage_error)?;
        return finish(global, &report, charts);
    }
    let plan = args.options().plan().map_err(usage_error)?;
    if args.hashes {
        let (nodes, source) = (&plan.nodes, &plan.source);
        let report = hashes::compare(nodes, source, rings(100), timing, &Bar::default())
            .map_err(usage_error)?;
        return finish(global, &report, charts);
    }
    let config = compare::ComparisonConfig {
        nodes: plan.nodes,
        hash: plan.settings.hash,
        seed: plan.settings.seed,
        slot_bits: args.slot_bits.unwrap_or(14),
        source: plan.source,
        timing,
    };
    let report = if args.live {
        compare::compare_live(&config, args.tokens, &Bar::default()).map_err(usage_error)?
    } else {
        compare::compare(&config, &Bar::default()).map_err(usage_error)?
    };
    finish(global, &report, charts)
}

fn generate(args: &TraceArgs) -> Result {
    let options = Options {
        key_count: Some(args.lines),
        ..args.keys.options()
    };
    let Source::Synthetic(synthetic) = options.source().map_err(usage_error)? else {
        unreachable!("options without a file name synthetic keys")
    };
    let totals = match trace::generate(&synthetic, &args.out, &Bar::default()) {
        Err(InputError::File { source, .. }) if source.kind() == io::ErrorKind::BrokenPipe => {
            return Ok(());
        }
        written => written.map_err(usage_error)?,
    };
    eprintln!(
        "wrote {}: {} keys, {}, {} requests",
        args.out.display(),
        text::grouped(totals.keys),
        ByteSize(totals.bytes),
        text::grouped(totals.requests)
    );
    Ok(())
}

fn finish(global: &Global, report: &impl Report, charts: Option<&Path>) -> Result {
    let mut bytes = Vec::new();
    match global.output {
        Output::Table => table::write_text(&mut bytes, &report.tables())?,
        Output::Csv => table::write_csv(&mut bytes, report)?,
        Output::Json => {
            serde_json::to_writer_pretty(&mut bytes, report).map_err(io::Error::from)?;
            bytes.push(b'\n');
        }
    }
    render::write_all(&bytes)?;
    if let Some(directory) = charts {
        let names = report.charts(directory).map_err(usage_error)?;
        if names.is_empty() {
            eprintln!("this report has no charts");
        }
        for name in names {
            eprintln!("wrote {name}");
        }
    }
    Ok(())
}

/// Shows a progress bar, but only on a terminal.
#[derive(Default)]
struct Bar(RefCell<Option<ProgressBar>>);

impl Progress for Bar {
    fn start(&self, what: &str, total: Option<u64>) {
        if !io::stderr().is_terminal() {
            return;
        }
        let template = "{spinner} {msg} [{bar:30}] {percent} % {eta}";
        let bar = match total {
            Some(total) => ProgressBar::new(total),
            None => ProgressBar::new_spinner(),
        };
        bar.set_style(render::bar_style(template));
        bar.set_message(what.to_owned());
        bar.enable_steady_tick(Duration::from_millis(120));
        if let Some(before) = self.0.replace(Some(bar)) {
            before.finish_and_clear();
        }
    }

    fn note(&self, path: &str, line: u64, message: &str) {
        let print = || Notes.note(path, line, message);
        match &*self.0.borrow() {
            Some(bar) => bar.suspend(print),
            None => print(),
        }
    }

    fn at(&self, done: u64) {
        if let Some(bar) = &*self.0.borrow() {
            bar.set_position(done);
        }
    }
}

impl Drop for Bar {
    fn drop(&mut self) {
        if let Some(bar) = self.0.take() {
            bar.finish_and_clear();
        }
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::{
        commands::{Cli, Command},
        exit::Kind,
    };

    fn run_line(line: &[&str]) -> Result {
        let cli = Cli::try_parse_from(line).expect("it parses");
        match cli.command {
            Command::Simulate(args) => run(&cli.global, &args),
            Command::Compare(args) => compare(&cli.global, &args),
            other => panic!("{other:?}"),
        }
    }

    #[test]
    #[ignore = "long(cluster)"]
    fn bad_input_is_a_usage_error_that_names_the_line() {
        let directory = tempfile::tempdir().expect("a directory");
        let trace = directory.path().join("trace.csv");
        std::fs::write(&trace, "a,1,1\nb,one,1\n").expect("a file");
        let trace = trace.to_str().expect("text");
        for command in ["simulate", "compare"] {
            let failure = run_line(&["annulus", command, "--trace", trace]).expect_err("no number");
            assert_eq!(failure.kind(), Kind::Usage);
            let text = failure.to_string();
            assert!(
                text.contains("line 2: bytes is \"one\""),
                "{command}: {text}"
            );
            assert!(text.contains("next: write a number"), "{command}: {text}");
        }
    }

    #[test]
    fn a_replay_that_no_ring_could_run_is_a_usage_error() {
        let line = ["annulus", "simulate", "balance", "--tenants", "9"];
        for (flag, value) in [("--rf", "1"), ("--every", "1s"), ("--shift-at", "13")] {
            let failure = run_line(&[&line[..], &[flag, value]].concat()).expect_err("invalid");
            assert_eq!(failure.kind(), Kind::Usage);
            assert!(failure.to_string().contains(flag), "{failure}");
        }
    }

    #[test]
    fn a_generated_trace_is_read_back() {
        let directory = tempfile::tempdir().expect("a directory");
        let path = directory.path().join("trace.tsv.gz");
        let out = path.to_str().expect("text");
        let generate = ["annulus", "simulate", "generate-trace", "--lines", "500"];
        run_line(&[&generate[..], &["--out", out, "--zipf", "1.1"]].concat()).expect("written");
        let options = Options {
            trace: Some(path),
            ..Options::default()
        };
        let source = options.source().expect("a trace");
        let totals = source
            .visit(&annulus_simulate::progress::Silent, |_| {})
            .expect("read");
        assert_eq!((totals.keys, totals.requests), (500, 5_000));
    }
}
