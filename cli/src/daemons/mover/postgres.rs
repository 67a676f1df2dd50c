//! `annulus postgres mover`.

use annulus_cli_base::fill;
use std::{num::NonZeroU64, path::PathBuf};

use clap::Args;
use serde::Deserialize;

use super::{
    daemon::CommonArgs,
    reloading::{Reloading, Settings},
};
use crate::{
    commands::postgres::{Secrets, failure},
    daemons::{closing::Closing, config::required, copying::rate, keys},
    exit::Result,
    input::{Global, values::parse_rate},
};

/// `annulus postgres mover`.
#[derive(Debug, Default, Args, Deserialize)]
#[serde(default)]
pub struct MoverArgs {
    /// File that names the database, the mover's role and the tables (TOML)
    #[arg(long, value_name = "FILE")]
    tables: Option<PathBuf>,
    /// Limit this mover's copies and deletions, in bytes per second, such as 50MB [default: unlimited]
    #[arg(long, value_name = "RATE", value_parser = parse_rate)]
    #[serde(rename = "copy_bytes_per_second", deserialize_with = "rate")]
    throttle: Option<u64>,
    #[command(flatten)]
    #[serde(skip)]
    secrets: Secrets,
    #[command(flatten)]
    #[serde(skip)]
    common: CommonArgs,
}

impl MoverArgs {
    /// Whether the command runs until a signal arrives.
    pub fn is_daemon(&self) -> bool {
        self.common.is_daemon()
    }
}

/// Runs `annulus postgres mover`.
pub async fn run(global: &Global, mut args: MoverArgs) -> Result {
    let closing = Closing::listen()?;
    let daemon = args.common.load(global, keys::POSTGRES)?;
    let file: MoverArgs = daemon.file.parse()?;
    fill!(args, file; tables, throttle);
    let path = required(args.tables, "--tables", "tables")?;
    let stored: Secrets = daemon.file.parse()?;
    let settings = Settings {
        path,
        throttle: args.throttle.and_then(NonZeroU64::new),
        insecure_secrets: args.secrets.insecure_secrets || stored.insecure_secrets,
    };
    let mover = Reloading::open(settings).map_err(failure)?;
    daemon.run(closing, mover).await
}
