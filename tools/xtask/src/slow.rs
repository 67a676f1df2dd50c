//! The tests that `cargo test` leaves out, run by cargo-nextest with the settings in `.config/nextest.toml`.

use std::{fs, path::Path};

use anyhow::{Context, Result};
use clap::{Args, ValueEnum};

use crate::run::Cargo;

/// The number of slowest tests that are listed after a run.
const SLOWEST: usize = 20;

#[derive(Debug, Args)]
pub struct Slow {
    suite: Suite,
    /// Arguments for `cargo nextest run`, such as part of a test's name
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    nextest: Vec<String>,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Suite {
    /// The ignored tests of single crates, in the ordinary build
    Crates,
    /// The ignored tests of real processes, in the optimized build
    Processes,
    /// The simulations and the state machine's models, in the optimized build
    Sim,
}

/// A Cargo command for the optimized test build. All its users select the same packages, because another
/// selection would enable other features and compile the dependencies again.
fn select_heavy(cargo: Cargo) -> Cargo {
    cargo
        .args([
            "-p",
            "annulus-tests",
            "-p",
            "annulus-sim",
            "-p",
            "annulus-membership",
        ])
        .with_seeded_tokio()
}

/// `cargo test` in the optimized test build.
pub fn heavy_test() -> Cargo {
    select_heavy(Cargo::new(["test", "--profile", "heavy"]))
}

pub fn run(slow: &Slow) -> Result<()> {
    let nextest = Cargo::new(["nextest", "run"]);
    let heavy = ["--cargo-profile", "heavy", "--test", "*"];
    let (profile, ignored, nextest) = match slow.suite {
        Suite::Crates => ("crates", "only", nextest.arg("--workspace")),
        Suite::Processes => ("processes", "only", select_heavy(nextest.args(heavy))),
        Suite::Sim => ("sim", "all", select_heavy(nextest.args(heavy))),
    };
    let nextest = nextest.args(["--profile", profile, "--run-ignored", ignored]);
    let report = Path::new(env!("CARGO_MANIFEST_DIR"))
        .join(format!("../../target/nextest/{profile}/junit.xml"));
    if report.exists() {
        fs::remove_file(&report).context("cannot remove the last report")?;
    }
    let result = slow
        .nextest
        .iter()
        .map(String::as_str)
        .fold(nextest, Cargo::arg)
        .run();
    // There is no report if no test ran.
    if let Ok(report) = fs::read_to_string(report) {
        println!("slowest tests:");
        for (seconds, name) in slowest_first(&report).into_iter().take(SLOWEST) {
            println!("{seconds:>7.1} s  {name}");
        }
    }
    result
}

/// The seconds and name of each test in a JUnit report.
fn slowest_first(report: &str) -> Vec<(f64, &str)> {
    let cases = report.split("<testcase").skip(1).filter_map(|case| {
        let attribute = |name| case.split_once(&format!(" {name}=\""))?.1.split('"').next();
        Some((attribute("time")?.parse::<f64>().ok()?, attribute("name")?))
    });
    let mut cases = Vec::from_iter(cases);
    cases.sort_by(|one, other| other.0.total_cmp(&one.0));
    cases
}

#[cfg(test)]
mod tests {
    #[test]
    fn tests_are_listed_by_falling_duration() {
        let report = r#"<testsuite name="all" time="99">
            <testcase name="a" classname="x" timestamp="1" time="9.5"/>
            <testcase classname="x" name="b" time="10.25"></testcase>"#;
        assert_eq!(super::slowest_first(report), [(10.25, "b"), (9.5, "a")]);
    }
}
