//! Reads each Rust test's tier from the reason of its `#[ignore]` attribute.
//!
//! A reason that starts with `long(AREA)` takes the test out of the merge gate. A reason that has
//! `long(AREA)` later on puts it in both tiers. `long(AREA, optimized)` asks for an optimized build of a
//! single crate's test.

use std::path::Path;

use anyhow::{Context, Result, anyhow, ensure};
use clap::ValueEnum;
use serde_json::Value;

use crate::run::Cargo;

/// A part of the product, with its own share of the long tier.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Area {
    /// Servers, the CLI, placement, security, monitoring and deployment
    Cluster,
    /// The agent, the key-value store and durable rings
    Kv,
    /// Redis rings, the gateway and third-party Redis clients
    Redis,
    /// The PostgreSQL guard and mover
    Postgres,
    /// Exclusive rings, sidecars and middleware
    Services,
    /// External rings, with the SQLite example
    External,
    /// Simulated clusters, the model and fuzzing
    Sim,
    /// Tests that repeat their faults for more rounds or for longer
    Soak,
    /// Upgrades from each release, and the libraries' APIs
    Compatibility,
    /// Packages, installation, other platforms, API documentation and licenses
    Packages,
    /// The patches in tests/mutants
    Mutants,
}

impl Area {
    pub fn name(self) -> String {
        format!("{self:?}").to_lowercase()
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Mark {
    pub area: Area,
    pub is_in_gate: bool,
    pub is_optimized: bool,
}

impl Mark {
    /// Returns `None` for a test that only the gate runs.
    fn parse(reason: &str) -> Result<Option<Self>> {
        let Some((before, rest)) = reason.split_once("long(") else {
            return Ok(None);
        };
        let (inside, _) = rest.split_once(')').context("`long(` is not closed")?;
        let name = inside.strip_suffix(", optimized").unwrap_or(inside);
        let area = Area::from_str(name, false)
            .map_err(|_| anyhow!("{name:?} is no area; `cargo x long --help` lists them"))?;
        Ok(Some(Self {
            area,
            is_in_gate: !before.is_empty(),
            is_optimized: name != inside,
        }))
    }
}

/// A test of the long tier.
#[derive(Clone, Debug)]
pub struct LongTest {
    /// nextest's ID of the test's binary: `PACKAGE` or `PACKAGE::TARGET`.
    pub binary: String,
    pub name: String,
    pub mark: Mark,
}

impl LongTest {
    pub fn package(&self) -> &str {
        self.binary.split("::").next().unwrap_or_default()
    }

    /// A nextest filterset that matches only this test.
    pub fn filterset(&self) -> String {
        format!("(binary_id(={}) & test(={}))", self.binary, self.name)
    }
}

/// Builds the binaries that the `cargo nextest list` command selects, and returns their long tests.
pub fn long_tests(list: Cargo) -> Result<Vec<LongTest>> {
    let listing = list
        .args(["--list-type", "binaries-only", "--message-format", "json"])
        .read_showing_errors()?;
    let listing: Value = serde_json::from_str(&listing)?;
    let binaries = listing["rust-binaries"].as_object();
    let mut tests = Vec::new();
    for (binary, fields) in binaries.context("nextest listed no binaries")? {
        let path = fields["binary-path"].as_str().context("no binary-path")?;
        for (name, reason) in ignore_reasons(Path::new(path))? {
            let mark = Mark::parse(&reason).with_context(|| format!("the mark of {name}"))?;
            tests.extend(mark.map(|mark| LongTest {
                binary: binary.clone(),
                name,
                mark,
            }));
        }
    }
    Ok(tests)
}

/// Stable libtest lists no reasons, but prints them when it is asked to run ignored tests and skips them.
fn ignore_reasons(binary: &Path) -> Result<Vec<(String, String)>> {
    let list = ["--list", "--ignored", "--format", "terse"];
    let list = Cargo::program(binary).args(list).read()?;
    let names = Vec::from_iter(list.lines().filter_map(|line| line.strip_suffix(": test")));
    if names.is_empty() {
        return Ok(Vec::new());
    }
    let skip = Cargo::program(binary).args(["--exact", "--color", "never"]);
    let output = names.iter().copied().fold(skip, Cargo::arg).read()?;
    let mut reasons = Vec::from_iter(output.lines().filter_map(|line| {
        let (name, reason) = line.strip_prefix("test ")?.split_once(" ... ignored")?;
        let name = name.trim_end_matches(" - should panic");
        Some((name.to_owned(), reason.trim_start_matches(", ").to_owned()))
    }));
    ensure!(
        reasons.len() == names.len(),
        "{} has {} ignored tests, but printed:\n{output}",
        binary.display(),
        names.len()
    );
    reasons.sort();
    Ok(reasons)
}

#[cfg(test)]
mod tests {
    use super::{Area, Mark};

    fn parse(reason: &str) -> Option<(Area, bool, bool)> {
        let mark = Mark::parse(reason).expect("a valid mark")?;
        Some((mark.area, mark.is_in_gate, mark.is_optimized))
    }

    #[test]
    fn only_a_leading_mark_takes_a_test_out_of_the_gate() {
        assert_eq!(parse("needs root"), None);
        assert_eq!(
            parse("long(kv): needs root"),
            Some((Area::Kv, false, false))
        );
        assert_eq!(parse("long(kv, optimized)"), Some((Area::Kv, false, true)));
        let both = parse("slow; also in long(soak)");
        assert_eq!(both, Some((Area::Soak, true, false)));
    }

    #[test]
    fn a_misspelled_area_is_an_error_because_no_tier_would_run_the_test() {
        for reason in ["long(reddis)", "long()", "long(kv", "long(kv, fast)"] {
            assert!(Mark::parse(reason).is_err(), "{reason}");
        }
    }
}
