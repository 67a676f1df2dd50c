//! The top-level commands. Each module owns its arguments, its API call and its view.

pub mod generate;
pub mod kv;
pub mod lookup;
mod mixed_endpoints;
pub mod postgres;
pub mod simulate;

use annulus_cli_admin::commands::{self as operator, repeat};
use clap::{Parser, Subcommand};

use crate::{
    daemons::{agent, haproxy, mover, redis, relay, serve},
    dev,
    exit::Result,
    input::Global,
    ui,
};

const AFTER_HELP: &str = "\
Examples:
  annulus dev --serve
  annulus status

Exit codes:
  0  success
  1  failed, possibly in part; the message says what was done
  2  invalid command line or configuration
  3  refused by the cluster; the message says why
  4  unavailable; nothing was changed
  5  unknown outcome; check the state before you retry
  6  key not found (`kv get`)";

/// Annulus decides which node owns each key of a sharded cache or store
#[derive(Debug, Parser)]
#[command(name = "annulus", version, after_help = AFTER_HELP, propagate_version = true)]
pub struct Cli {
    /// The global options.
    #[command(flatten)]
    pub global: Global,
    /// The command to run.
    #[command(subcommand)]
    pub command: Command,
}

/// All commands.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Run a local demo cluster with a join, a failover and a drain, or an empty cluster
    #[command(after_help = "Examples:\n  annulus dev --short --serve\n  annulus dev --empty")]
    Dev(dev::DevArgs),
    /// Run a control-plane server
    #[command(
        after_help = "Example:\n  annulus serve --id 1 --listen 127.0.0.1:7001 --data-dir data/s1"
    )]
    Serve(serve::ServeArgs),
    /// Run a relay that fans out ring updates to many watchers
    #[command(after_help = "Example:\n  annulus relay --listen 127.0.0.1:7010 --ring users")]
    Relay(relay::RelayArgs),
    #[command(flatten)]
    Operator(operator::Command),
    /// Serve a read-only web dashboard on loopback
    #[command(after_help = "Example:\n  annulus ui --listen 127.0.0.1:7080")]
    Ui(ui::UiArgs),
    /// Show a key's slot, owner and replicas
    #[command(after_help = "Example:\n  annulus lookup users user:42")]
    Lookup(lookup::LookupArgs),
    /// Run a node of the reference key-value store, or read and write keys
    #[command(subcommand)]
    Kv(kv::KvCommand),
    /// Run a Redis server's agent or a gateway for Redis clients, or import a cache
    #[command(subcommand)]
    Redis(redis::RedisCommand),
    /// Run a sidecar that adds any service to a cache or exclusive ring
    #[command(
        after_help = "Example:\n  annulus agent --ring sessions --node n1 --zone z1 --service 127.0.0.1:9001"
    )]
    Agent(Box<agent::AgentArgs>),
    /// Perform the moves of an external ring, on annulus-shard nodes or with your program
    #[command(
        after_help = "Examples:\n  annulus mover --ring counters\n  annulus mover --ring shards --exec python3 -- mover.py"
    )]
    Mover(Box<mover::MoverArgs>),
    /// Prepare PostgreSQL servers for an external ring, and move their tenants
    #[command(subcommand)]
    Postgres(postgres::PostgresCommand),
    /// Configure HAProxy to route requests by a ring
    #[command(subcommand)]
    Haproxy(haproxy::HaproxyCommand),
    /// Simulate balance and data movement as nodes join, leave or fail
    #[command(after_help = "Example:\n  annulus simulate --nodes 12 --zones 3")]
    Simulate(Box<simulate::SimulateArgs>),
    /// Compare placement algorithms or hash functions on the same keys
    #[command(after_help = "Example:\n  annulus compare --nodes 12")]
    Compare(Box<simulate::CompareArgs>),
    /// Generate shell completions and man pages
    #[command(subcommand)]
    Generate(generate::GenerateCommand),
}

/// The headings of `annulus --help`, with their commands.
const GROUPS: &[(&str, &[&str])] = &[
    ("Get started", &["dev", "generate"]),
    (
        "Run servers and data nodes",
        &[
            "serve", "relay", "kv", "redis", "agent", "mover", "postgres", "haproxy",
        ],
    ),
    (
        "Manage a cluster",
        &[
            "cluster", "ring", "apply", "node", "zone", "change", "move", "plan", "backup",
        ],
    ),
    (
        "Inspect a cluster",
        &[
            "status", "check", "ui", "lookup", "watch", "watchers", "explain", "why-kept",
        ],
    ),
    ("Secure a cluster", &["cert", "access", "audit"]),
    ("Analyze placement offline", &["simulate", "compare"]),
];

/// Builds the complete `annulus` command, with grouped help and `--if-needed` flags.
#[must_use]
pub fn command() -> clap::Command {
    let command = <Cli as clap::CommandFactory>::command().mut_subcommands(repeat::add_flag);
    let styles = command.get_styles();
    let (header, literal) = (styles.get_header(), styles.get_literal());
    // clap has no headings for subcommands, so the template lists them.
    let mut template = "{about-with-newline}\n{usage-heading} {usage}\n".to_owned();
    for (heading, names) in GROUPS {
        template += &format!("\n{header}{heading}:{header:#}\n");
        for name in *names {
            let about = command
                .find_subcommand(name)
                .and_then(clap::Command::get_about)
                .cloned()
                .unwrap_or_default();
            template += &format!("  {literal}{name:<8}{literal:#}  {about}\n");
        }
    }
    template += &format!("\n{header}Global options:{header:#}\n{{options}}{{after-help}}");
    command.help_template(template)
}

/// Runs the parsed command.
pub async fn run(global: &Global, command: Command) -> Result {
    let mut global = global.clone();
    let warning = mixed_endpoints::guard(&mut global, &command);
    let result = dispatch(&global, command).await;
    warning.finish().await;
    result
}

async fn dispatch(global: &Global, command: Command) -> Result {
    match command {
        Command::Dev(args) => dev::run(global, &args).await,
        Command::Serve(args) => serve::run(global, &args).await,
        Command::Operator(command) => operator::run(global, command).await,
        Command::Ui(args) => ui::run(global, &args).await,
        Command::Relay(args) => relay::run(global, args).await,
        Command::Lookup(args) => lookup::run(global, &args).await,
        Command::Kv(command) => kv::run(global, command).await,
        Command::Redis(command) => redis::run(global, command).await,
        Command::Agent(args) => agent::run(global, &args).await,
        Command::Mover(args) => Box::pin(mover::run(global, *args)).await,
        Command::Postgres(command) => Box::pin(postgres::run(global, command)).await,
        Command::Haproxy(command) => haproxy::run(global, &command).await,
        Command::Simulate(args) => simulate::run(global, &args),
        Command::Compare(args) => simulate::compare(global, &args),
        Command::Generate(command) => generate::run(&command),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn command_definitions_pass_claps_validation() {
        command().debug_assert();
    }

    #[test]
    fn a_key_is_taken_exactly_as_given() {
        let cli = Cli::try_parse_from(["annulus", "lookup", "users", " a key\n"]).expect("parses");
        let Command::Lookup(args) = cli.command else {
            panic!("lookup")
        };
        assert_eq!(
            args.key.key.as_deref(),
            Some(std::ffi::OsStr::new(" a key\n"))
        );
    }

    #[test]
    fn flags_reject_zero_where_it_would_silently_mean_the_default() {
        for (line, flag) in [
            ("ring create users --slot-bits 0", "--slot-bits"),
            ("ring create users --rf 0", "--rf"),
            ("ring create users --w 0", "--w"),
            ("ring create users --r 0", "--r"),
            ("ring dump users --epoch 0", "--epoch"),
            ("watch users --count 0", "--count"),
            ("kv load users --run 1s --rate 0", "--rate"),
            ("serve --id 0", "--id"),
        ] {
            let words = ["annulus"].into_iter().chain(line.split(' '));
            let error = Cli::try_parse_from(words).expect_err(line).to_string();
            let limits = error.contains("1..=") || error.contains("1 or more");
            assert!(error.contains(flag) && limits, "{error}");
        }
    }

    #[test]
    fn a_number_that_is_too_large_is_refused_with_the_upper_limit() {
        for (line, limit) in [
            (
                "kv load users --run 1s --rate 5000000000",
                "at most 4294967295",
            ),
            ("compare --hashes --rings 99999999999", "1..=100000"),
        ] {
            let words = ["annulus"].into_iter().chain(line.split(' '));
            let error = Cli::try_parse_from(words).expect_err(line).to_string();
            assert!(error.contains(limit), "{error}");
        }
    }

    #[test]
    fn every_command_is_in_exactly_one_help_group() {
        let command = command();
        let mut all: Vec<_> = command
            .get_subcommands()
            .map(clap::Command::get_name)
            .collect();
        let mut grouped: Vec<_> = GROUPS.iter().flat_map(|group| group.1).copied().collect();
        all.sort_unstable();
        grouped.sort_unstable();
        assert_eq!(all, grouped);
    }

    fn assert_parses(line: &str) {
        if let Err(error) = command().try_get_matches_from(line.split_whitespace()) {
            panic!("{line}: {error}");
        }
    }

    #[test]
    fn every_example_in_the_help_parses() {
        let mut pending = vec![command()];
        while let Some(next) = pending.pop() {
            let help = next
                .get_after_help()
                .map(ToString::to_string)
                .unwrap_or_default();
            help.lines()
                .filter(|line| line.starts_with("  annulus "))
                .for_each(assert_parses);
            pending.extend(next.get_subcommands().cloned());
        }
    }

    #[test]
    fn the_reason_flag_of_ring_pause_is_also_sent_to_the_audit_trail() {
        let cli = Cli::parse_from(["annulus", "ring", "pause", "users", "--reason", "x"]);
        assert_eq!(cli.global.reason.as_deref(), Some("x"));
    }
}
