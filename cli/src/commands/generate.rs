//! `annulus generate`: shell completions and man pages, derived from the command definitions.

use std::{fs, path::PathBuf};

use clap::Subcommand;
use clap_complete::Shell;

use crate::{
    exit::{Failure, Result},
    output::render::write_all,
};

/// Subcommands of `generate`.
#[derive(Debug, Subcommand)]
pub enum GenerateCommand {
    /// Print a shell's completion script
    #[command(after_help = "Example:\n  annulus generate completions bash")]
    Completions {
        /// Shell to generate the script for
        shell: Shell,
    },
    /// Write one man page per command
    #[command(after_help = "Example:\n  annulus generate man man1")]
    Man {
        /// Output directory; created if it is missing
        dir: PathBuf,
    },
}

/// Runs the subcommand.
pub fn run(command: &GenerateCommand) -> Result {
    match command {
        GenerateCommand::Completions { shell } => {
            // clap_complete panics on a write error, such as a closed pipe.
            let mut script = Vec::new();
            clap_complete::generate(*shell, &mut super::command(), "annulus", &mut script);
            write_all(&script)
        }
        GenerateCommand::Man { dir } => fs::create_dir_all(dir)
            .and_then(|()| clap_mangen::generate_to(super::command(), dir))
            .map_err(|error| {
                Failure::failed(
                    format!("cannot write man pages to {}: {error}", dir.display()),
                    "name a writable directory",
                )
            }),
    }
}
