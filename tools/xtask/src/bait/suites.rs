//! Test binaries with the baits in them: built once, then run with each.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context, Result, bail, ensure};

use crate::run::Cargo;

/// A test binary that must notice some baits.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Suite {
    /// As the table names it.
    pub layer: &'static str,
    /// The package's folder.
    folder: &'static str,
    /// Name of its integration test, or of its library for the tests inside.
    target: &'static str,
}

const fn suite(layer: &'static str, folder: &'static str, target: &'static str) -> Suite {
    Suite {
        layer,
        folder,
        target,
    }
}

/// The leader's decisions, without I/O.
pub const LIFECYCLE: Suite = suite("one story", "membership", "lifecycle");
/// Real agents, a store in memory, a leader in the test's hand.
pub const MOVING: Suite = suite("one story", "agent", "moving");
/// The guard by itself.
pub const GUARD: Suite = suite("one story", "agent", "annulus_agent");
/// The reference store.
pub const KV: Suite = suite("one story", "kv", "annulus_kv");
/// Placement.
pub const RING: Suite = suite("one story", "ring", "it");
/// What a receiver of snapshots checks.
pub const SNAPSHOTS: Suite = suite("one story", "proto", "snapshot");
/// What a receiver of deltas checks.
pub const DELTAS: Suite = suite("one story", "proto", "delta");
/// Three servers in one process.
pub const SERVERS: Suite = suite("servers", "control-plane", "it");
/// Three servers in simulated time.
pub const SIMULATED: Suite = suite("simulated time", "control-plane", "determinism");
/// The log store under simulated power cuts.
pub const CUT_POWER: Suite = suite("power cuts", "control-plane", "power_cut");
/// The seeded model of the state machine.
pub const MODEL: Suite = suite("the model", "membership", "model");
/// Real processes: the part of the main job with a switch whose gainer is slow, which shows these
/// bugs every time and in seconds.
pub const PROCESSES: Suite = suite("processes", "tests", "it");

/// Steps of the model: some rules are tried about once in so many of an ordinary run.
const MODEL_STEPS: &str = "200000";

/// Where the binaries are, by folder and target.
pub struct Built(BTreeMap<(String, String), PathBuf>);

/// What a test came to.
pub struct Outcome {
    pub is_red: bool,
    /// Standard output, and what the binary said of its end.
    pub said: String,
}

/// Builds what `suites` need. All packages at once, so that what they depend on is built as `cargo
/// test --workspace` builds it, and is there already.
pub fn build(suites: &[&Suite]) -> Result<Built> {
    let mut built = Built(BTreeMap::new());
    let (model, others): (Vec<&Suite>, Vec<&Suite>) =
        suites.iter().partition(|suite| **suite == &MODEL);
    if !model.is_empty() {
        let args = ["test", "--profile", "model", "--package"];
        let args = Cargo::new(args).args(["annulus-membership", "--features", "bait"]);
        built.take(args.args(["--test", "model"]))?;
    }
    if !others.is_empty() {
        let mut args = Cargo::new(["test", "--workspace", "--features", "annulus-tests/bait"]);
        let is_lib = |suite: &&&Suite| suite.target.starts_with("annulus_");
        if others.iter().any(|suite| is_lib(&suite)) {
            args = args.arg("--lib");
        }
        let tests: BTreeSet<&str> = others
            .iter()
            .filter(|suite| !is_lib(suite))
            .map(|suite| suite.target)
            .collect();
        for test in tests {
            args = args.args(["--test", test]);
        }
        built.take(args)?;
    }
    Ok(built)
}

impl Built {
    fn take(&mut self, cargo: Cargo) -> Result<()> {
        let output = cargo
            .args(["--no-run", "--message-format", "json"])
            .output()?;
        ensure!(output.success, "it does not build:\n{}", output.stderr);
        for line in output.stdout.lines() {
            let message: serde_json::Value = serde_json::from_str(line)?;
            let text = |at: &str| message.pointer(at).and_then(serde_json::Value::as_str);
            let (Some(binary), Some(name), Some(manifest)) = (
                text("/executable"),
                text("/target/name"),
                text("/manifest_path"),
            ) else {
                continue;
            };
            let folder = Path::new(manifest).parent().and_then(Path::file_name);
            let folder = folder.context("a package has a folder")?;
            let key = (folder.to_string_lossy().into_owned(), name.to_owned());
            // The program that a package's tests start comes beside them.
            if message.pointer("/profile/test") == Some(&serde_json::Value::Bool(true)) {
                self.0.insert(key, binary.into());
            }
        }
        Ok(())
    }

    /// Runs these tests and no others, as cargo would.
    pub fn run(&self, suite: &Suite, tests: &[&str], bait: Option<&str>) -> Result<Outcome> {
        let Suite { folder, target, .. } = suite;
        let key = ((*folder).to_owned(), (*target).to_owned());
        let binary = self.0.get(&key);
        let binary = binary.with_context(|| format!("{folder} has no tests {target}"))?;
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
        let mut command = Command::new(binary);
        command
            .current_dir(root.join(folder))
            .env("ANNULUS_MODEL_STEPS", MODEL_STEPS)
            .args(["--exact", "--include-ignored"])
            .args(tests);
        match bait {
            Some(name) => command.env("ANNULUS_BAIT", name),
            None => command.env_remove("ANNULUS_BAIT"),
        };
        let output = command
            .output()
            .with_context(|| format!("start {folder}"))?;
        let said = String::from_utf8_lossy(&output.stdout).into_owned()
            + &String::from_utf8_lossy(&output.stderr);
        let ran = |word: &str| said.lines().filter(|line| ended(line, word)).count();
        let (green, red) = (ran("ok"), ran("FAILED"));
        if green + red != tests.len() {
            bail!("{folder}: {green} green and {red} red of {tests:?}:\n{said}");
        }
        Ok(Outcome {
            is_red: red > 0,
            said,
        })
    }
}

/// Whether libtest says so of a test: `test NAME ... WORD`.
fn ended(line: &str, word: &str) -> bool {
    let test = line.strip_prefix("test ");
    let test = test.and_then(|rest| rest.split_once(" ... "));
    test.is_some_and(|(_, ended)| ended.trim() == word)
}
