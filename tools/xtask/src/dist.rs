//! `cargo x dist`: the installable packages.

mod system;

use std::{
    env, fs,
    path::{self, Path, PathBuf},
};

use anyhow::{Context, Result, ensure};
use clap::{Args, ValueEnum};

use crate::run::{Cargo, step};

const VERSION: &str = env!("CARGO_PKG_VERSION");
const LICENSES: [&str; 2] = ["LICENSE-APACHE", "LICENSE-MIT"];

#[derive(Debug, Args)]
pub struct Dist {
    /// Packages to build
    #[arg(value_enum, default_values_t = Format::value_variants().to_vec())]
    formats: Vec<Format>,
    /// Package this binary instead of making a release build
    #[arg(long, value_name = "FILE")]
    binary: Option<PathBuf>,
    /// Output directory [default: target/dist]
    #[arg(long, value_name = "DIR")]
    out: Option<PathBuf>,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Format {
    /// The binary, systemd units, man pages and completions, for /usr/local
    Tarball,
    /// The same files as a Debian package
    Deb,
    /// The Python client
    Wheel,
    /// The Node.js client
    Npm,
}

pub fn run(dist: &Dist) -> Result<()> {
    let this = env::current_exe()?;
    let target = this.ancestors().nth(2).context("no target directory")?;
    let out = path::absolute(dist.out.clone().unwrap_or_else(|| target.join("dist")))?;
    fs::create_dir_all(&out).with_context(|| format!("cannot create {}", out.display()))?;
    for format in &dist.formats {
        let stage = tempfile::tempdir()?;
        let stage = stage.path();
        step(&format!("{format:?}"), || match format {
            Format::Tarball => system::tarball(&dist.binary(target)?, stage, &out),
            Format::Deb => system::deb(&dist.binary(target)?, stage, &out),
            Format::Wheel => wheel(stage, &out),
            Format::Npm => npm(stage, &out),
        })?;
    }
    checksums(&out)?;
    eprintln!("-- the packages are in {}", out.display());
    Ok(())
}

impl Dist {
    fn binary(&self, target: &Path) -> Result<PathBuf> {
        let Some(binary) = &self.binary else {
            Cargo::new(["build", "--release", "--locked", "-p", "annulus-cli"]).run()?;
            return Ok(target.join("release/annulus"));
        };
        let binary = path::absolute(binary)?;
        let found = Cargo::program(&binary).arg("--version").read()?;
        let found = found.lines().next().unwrap_or_default();
        ensure!(
            found == format!("annulus {VERSION}"),
            "{} is {found:?}, expected annulus {VERSION}",
            binary.display()
        );
        Ok(binary)
    }
}

fn wheel(stage: &Path, out: &Path) -> Result<()> {
    let files = ["annulus", "pyproject.toml", "README.md"];
    copy("clients/python", &files, stage)?;
    copy(".", &LICENSES, stage)?;
    tool("python3")
        .args(["-m", "pip", "wheel", "--quiet", "--no-deps", "--wheel-dir"])
        .path(out)
        .path(stage)
        .run()
}

fn npm(stage: &Path, out: &Path) -> Result<()> {
    copy("clients/node", &["."], stage)?;
    copy(".", &LICENSES, stage)?;
    tool("npm")
        .args(["pack", "--loglevel=error", "--pack-destination"])
        .path(out)
        .dir(stage)
        .run()
}

/// Writes `SHA256SUMS` for all of this version's packages, including those from earlier runs.
fn checksums(out: &Path) -> Result<()> {
    let script = format!("sha256sum annulus[-_]{VERSION}[-_.]* > SHA256SUMS");
    tool("sh").args(["-c", &script]).dir(out).run()
}

fn tool(name: &str) -> Cargo {
    Cargo::program(Path::new(name))
}

/// A path in the repository.
fn source(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("../..")
        .join(path)
}

/// Copies files and directories of the repository's directory `from` into `to`, with their paths.
fn copy(from: &str, names: &[&str], to: &Path) -> Result<()> {
    fs::create_dir_all(to)?;
    let cp = tool("cp").args(["-R", "--parents"]).dir(&source(from));
    names
        .iter()
        .fold(cp, |cp, name| cp.arg(name))
        .path(to)
        .run()
}
