//! The options of every command, and the parsers that several share.

pub mod config;
pub mod tls;
pub mod values;

use std::{
    sync::{Arc, atomic::AtomicU64},
    time::Duration,
};

use annulus_ring::ClusterId;
use clap::{ArgMatches, Args, parser::ValueSource};

use crate::{input::values::parse_timeout, logging::LogFormat, output::Output};

/// The servers to use if neither `--endpoints` nor `ANNULUS_ENDPOINTS` is set.
pub const DEFAULT_ENDPOINTS: &str = "127.0.0.1:7001,127.0.0.1:7002,127.0.0.1:7003";

/// Options that every command understands.
#[derive(Clone, Debug, Args)]
pub struct Global {
    /// Comma-separated control-plane servers; any one is enough
    #[arg(long, global = true, help_heading = "Global options")]
    #[arg(env = "ANNULUS_ENDPOINTS", default_value = DEFAULT_ENDPOINTS)]
    #[arg(value_delimiter = ',', value_name = "HOST:PORT,..")]
    pub endpoints: Vec<String>,
    /// Use only servers of the cluster with this ID; `annulus cluster status` shows it
    #[arg(long, global = true, help_heading = "Global options")]
    #[arg(env = "ANNULUS_CLUSTER_ID", value_name = "ID", value_parser = values::parse_cluster_id)]
    pub cluster_id: Option<ClusterId>,
    /// Whether the flag or the environment set `endpoints`, which then override a file.
    #[arg(skip)]
    pub endpoints_given: bool,
    /// Whether reads are refused, like mutations, if the endpoints belong to different clusters.
    #[arg(skip)]
    pub checks_reads: bool,
    /// Counts the successful mutations of every admin client made from these options.
    #[arg(skip)]
    pub mutations: Arc<AtomicU64>,
    /// Output format
    #[arg(short, long, global = true, help_heading = "Global options")]
    #[arg(value_enum, default_value_t = Output::Table)]
    pub output: Output,
    /// Request timeout, including retries; does not limit waiting for a change
    #[arg(long, global = true, help_heading = "Global options")]
    #[arg(default_value = "10s", value_parser = parse_timeout)]
    pub timeout: Duration,
    /// Why you are making this change; recorded in the audit trail
    #[arg(long, global = true, help_heading = "Global options")]
    #[arg(value_name = "TEXT")]
    pub reason: Option<String>,
    /// Format of the log on standard error
    #[arg(long, global = true, help_heading = "Global options")]
    #[arg(env = "ANNULUS_LOG_FORMAT", value_name = "FORMAT", value_enum, default_value_t = LogFormat::Text)]
    pub log_format: LogFormat,
    /// The credentials to connect and listen with.
    #[command(flatten)]
    pub tls: tls::TlsArgs,
}

impl Global {
    /// Cleans up `endpoints` and records where they came from.
    pub fn normalize(&mut self, matches: &ArgMatches) {
        let listed: Vec<String> = values::items(&self.endpoints).map(str::to_owned).collect();
        self.endpoints_given = match matches.value_source("endpoints") {
            Some(ValueSource::CommandLine) => true,
            Some(ValueSource::EnvVariable) => !listed.is_empty(),
            _ => false,
        };
        // Leave an empty value to fail later. Falling back to the default could reach the wrong cluster.
        if !listed.is_empty() {
            self.endpoints = listed;
        }
    }
}
