//! `annulus generate`: shell completions and man pages, derived from the command definitions.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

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
        GenerateCommand::Man { dir } => write_man_pages(dir).map_err(|error| {
            Failure::failed(
                format!("cannot write man pages to {}: {error}", dir.display()),
                "name a writable directory",
            )
        }),
    }
}

fn write_man_pages(dir: &Path) -> io::Result<()> {
    fs::create_dir_all(dir)?;
    let mut root = super::command().disable_help_subcommand(true);
    root.build();
    let mut pending = vec![&root];
    while let Some(command) = pending.pop() {
        // The default footer names the subcommand instead of the program.
        clap_mangen::Man::new(command.clone())
            .source(concat!("annulus ", env!("CARGO_PKG_VERSION")))
            .generate_to(dir)?;
        pending.extend(command.get_subcommands().filter(|sub| !sub.is_hide_set()));
    }
    Ok(())
}
