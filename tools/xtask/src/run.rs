//! Cargo as a child process, and steps with their time.

use std::{
    ffi::OsString,
    path::{Path, PathBuf},
    process::Command,
    time::Instant,
};

use anyhow::{Context, Result, ensure};

/// One call of the cargo that runs this.
pub struct Cargo {
    command: Command,
    shown: Vec<String>,
}

/// What a captured call gave.
pub struct Output {
    /// It ended with exit code 0.
    pub success: bool,
    /// Standard output.
    pub stdout: String,
    /// Standard error.
    pub stderr: String,
}

impl Cargo {
    /// `cargo ARGS..`.
    pub fn new<const N: usize>(args: [&str; N]) -> Self {
        let cargo = std::env::var_os("CARGO").unwrap_or_else(|| OsString::from("cargo"));
        Self {
            command: Command::new(cargo),
            shown: vec!["cargo".to_owned()],
        }
        .args(args)
    }

    /// Another program, by its path.
    pub fn program(path: &Path) -> Self {
        Self {
            command: Command::new(path),
            shown: vec![path.display().to_string()],
        }
    }

    /// One more argument.
    pub fn arg(mut self, arg: &str) -> Self {
        self.command.arg(arg);
        self.shown.push(arg.to_owned());
        self
    }

    /// One more argument that is a path.
    pub fn path(mut self, path: &Path) -> Self {
        self.command.arg(path);
        self.shown.push(path.display().to_string());
        self
    }

    /// More arguments.
    pub fn args<const N: usize>(self, args: [&str; N]) -> Self {
        args.into_iter().fold(self, Self::arg)
    }

    /// The working directory.
    pub fn dir(mut self, dir: &Path) -> Self {
        self.command.current_dir(dir);
        self
    }

    /// One environment variable.
    pub fn env(mut self, name: &str, value: &str) -> Self {
        self.command.env(name, value);
        self.shown.insert(0, format!("{name}={value}"));
        self
    }

    /// Runs it in the open; an exit code other than 0 is an error.
    pub fn run(mut self) -> Result<()> {
        let shown = self.shown.join(" ");
        eprintln!("   {shown}");
        let status = self
            .command
            .status()
            .with_context(|| format!("{shown}: cannot start"))?;
        ensure!(status.success(), "{shown}: ended with {status}");
        Ok(())
    }

    /// Runs it and returns its standard output; an exit code other than 0 is an error.
    pub fn read(self) -> Result<String> {
        let shown = self.shown.join(" ");
        let output = self.output()?;
        ensure!(output.success, "{shown} failed:\n{}", output.stderr);
        Ok(output.stdout)
    }

    /// Runs it and keeps what it printed.
    pub fn output(mut self) -> Result<Output> {
        let shown = self.shown.join(" ");
        let output = self
            .command
            .output()
            .with_context(|| format!("{shown}: cannot start"))?;
        Ok(Output {
            success: output.status.success(),
            stdout: String::from_utf8_lossy(&output.stdout).into_owned(),
            stderr: String::from_utf8_lossy(&output.stderr).into_owned(),
        })
    }
}

/// A program of the tests' own. It is built with them, as `cargo run` alone would build all that it is
/// made of once more, with other features.
pub fn built(name: &str) -> Result<PathBuf> {
    Cargo::new(["test", "--workspace", "--test", "it", "--no-run"]).run()?;
    let this = std::env::current_exe().context("where is this program?")?;
    Ok(this.with_file_name(name))
}

/// Runs a step and says how long it took.
pub fn step(name: &str, run: impl FnOnce() -> Result<()>) -> Result<()> {
    let start = Instant::now();
    eprintln!("== {name}");
    let result = run();
    let word = if result.is_ok() { "ok" } else { "FAILED" };
    eprintln!(
        "== {name}: {word} in {:.1} s",
        start.elapsed().as_secs_f64()
    );
    result
}
