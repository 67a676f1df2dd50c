//! The steps of each area: its marked Rust and Python tests, and the checks that only the long tier runs.

use std::{
    fs,
    path::Path,
    time::{SystemTime, UNIX_EPOCH},
};

use anyhow::{Context, Result, ensure};

use super::Step;
use crate::{
    mutants,
    run::{Cargo, built, check},
    slow::{self, Suite},
    tier::{Area, LongTest},
};

/// The most Python tests in a step. A whole column of the maintenance table must fit.
const PYTHON_BATCH: usize = 16;
const MUTANT_BATCH: usize = 10;
const SEEDS: u64 = 300;
const SEED_BATCH: u64 = 60;

/// Variables that lengthen tests which do not use `annulus_tests::wait`, with their normal and full values.
const SOAK_VARIABLES: &[(&str, u64, u64)] = &[
    ("ANNULUS_SOAK_PERCENT", 0, 100),
    ("ANNULUS_SEEDS", 60, 2_000),
    ("ANNULUS_POWER_CUT_ROUNDS", 1, 10),
    ("ANNULUS_STORM_SECONDS", 10, 120),
    ("ANNULUS_RESTART_ROUNDS", 5, 200),
    ("ANNULUS_OLD_VOTER_ROUNDS", 3, 50),
    ("ANNULUS_NO_QUORUM_SECONDS", 20, 600),
];

/// Builds and installs what it needs to list the steps. Tests keep their histories in `directory`.
pub fn of(area: Area, percent: u64, directory: &Path) -> Result<Vec<Step>> {
    let histories = directory.join("histories");
    let rust = |percent| rust_tests(area, percent, &histories);
    let tests = || anyhow::Ok([python_tests(area)?, rust(0)?].into_iter().flatten());
    Ok(match area {
        Area::Postgres | Area::Services | Area::External => tests()?.collect(),
        Area::Cluster => tests()?
            .chain([
                demo(),
                script("browser long", 5),
                script("deploy", 20),
                script("image", 20),
            ])
            .collect(),
        Area::Kv => tests()?.chain([judge(&histories)]).collect(),
        Area::Redis => {
            let checks = [
                "gateway_clients",
                "gateway_java",
                "gateway_info",
                "gateway_suites",
                "gateway_settings",
                "redis_import",
            ];
            (tests()?.chain(checks.map(|name| script(name, 12)))).collect()
        }
        Area::Sim => (rust(0)?.into_iter())
            .chain(seeds())
            .chain([model(), script("fuzz", 15)])
            .collect(),
        Area::Soak => rust(percent)?,
        Area::Compatibility => [
            "upgrade",
            "old_clients",
            "redis_upgrade",
            "postgres_upgrade",
            "go_api",
            "rust_api",
        ]
        .map(|line| script(line, 15))
        .into(),
        Area::Packages => vec![
            script("dependencies", 3),
            script("rustdoc", 10),
            script("macos", 10),
            script("arm64_vectors", 12),
            script("packages", 10),
            script("install tarball deb late_certificate demo python node", 28),
            script("install python_git rust", 15),
            script("install crates_build", 15),
            script("install cargo_install", 28),
        ],
        Area::Mutants => (mutants::names()?.chunks(MUTANT_BATCH))
            .map(<[String]>::to_vec)
            .map(|names| Step::new(names.join(" "), 12, move || mutants::run(&names, false)))
            .collect(),
    })
}

/// One step per test, because a cluster with 2^14 slots keeps two cores busy.
fn rust_tests(area: Area, percent: u64, histories: &Path) -> Result<Vec<Step>> {
    check("system").run()?;
    // Some tests run the examples, which nextest does not build.
    Cargo::new(["test", "--workspace", "--no-run"]).run()?;
    let heavy = Suite::Processes.long_tests()?;
    let mut ordinary = Suite::Crates.long_tests()?;
    ordinary.retain(|test| heavy.iter().all(|other| other.binary != test.binary));
    let heavy = heavy.into_iter().map(|test| (Suite::Processes, test));
    let ordinary = ordinary.into_iter().map(|test| (Suite::Crates, test));
    let tests = (heavy.chain(ordinary)).filter(|(_, test)| test.mark.area == area);
    let steps = tests.map(|(suite, test)| {
        let is_slowest = percent > 0 || test.mark.is_optimized;
        let histories = histories.to_owned();
        let name = format!("{} {}", test.binary, test.name);
        Step::new(name, if is_slowest { 20 } else { 12 }, move || {
            run_rust_test(suite, &test, percent, &histories)
        })
    });
    Ok(steps.collect())
}

fn run_rust_test(suite: Suite, test: &LongTest, percent: u64, histories: &Path) -> Result<()> {
    let nextest = if test.mark.is_optimized {
        Cargo::new(["nextest", "run", "--cargo-profile", "heavy"])
            .args(["--package", test.package()])
            .with_seeded_tokio()
    } else {
        suite.nextest("run")
    };
    let nextest = slow::timed(nextest)
        .args(["--profile", "long", "--run-ignored", "only"])
        .args(["--filterset", &test.filterset()])
        .env("ANNULUS_HISTORIES", &histories.to_string_lossy());
    let variables = SOAK_VARIABLES.iter().filter(|_| percent > 0);
    let scaled = variables.fold(nextest, |nextest, (name, normal, full)| {
        let value = normal + (full - normal) * percent / 100;
        nextest.env(name, &value.to_string())
    });
    scaled.run()
}

/// One step per file, or per part of a large one. A step's tests run side by side.
fn python_tests(area: Area) -> Result<Vec<Step>> {
    check("python_tools").run()?;
    let marks = format!("long and {}", area.name());
    let collect = ["--collect-only", "--quiet", "-m", &marks];
    let listing = check("pytest").args(collect).output()?;
    let tests = Vec::from_iter(listing.stdout.lines().filter(|line| line.contains(".py::")));
    ensure!(
        listing.success,
        "cannot list the Python tests that are marked {marks}:\n{}{}",
        listing.stdout,
        listing.stderr
    );
    let groups = tests.chunk_by(|one, other| group_of(one) == group_of(other));
    let batches = groups.flat_map(|group| group.chunks(PYTHON_BATCH));
    let steps = batches.map(|batch| {
        let name = match batch.len() {
            1 => batch[0].to_owned(),
            count => format!("{} and {} more", batch[0], count - 1),
        };
        let batch = Vec::from_iter(batch.iter().map(|test| (*test).to_owned()));
        let tests = batch.clone();
        let step = Step::new(name, 12, move || {
            let tests = batch.iter().map(String::as_str);
            tests.fold(check("pytest"), Cargo::unshown_arg).run()
        });
        Step { tests, ..step }
    });
    Ok(steps.collect())
}

/// A Python test's file and its first parameter, which is the column of the maintenance table.
fn group_of(test: &str) -> (Option<&str>, Option<&str>) {
    (test.split("::").next(), test.split(['[', '-']).nth(1))
}

/// A check of `.ci/check`, with its arguments.
fn script(line: &str, minutes: u64) -> Step {
    let line = line.to_owned();
    Step::new(format!(".ci/check {line}"), minutes, move || {
        let mut words = line.split(' ');
        let check = check(words.next().unwrap_or_default());
        words.fold(check, Cargo::arg).run()
    })
}

fn demo() -> Step {
    Step::new("annulus dev", 5, || {
        Cargo::program(&built("annulus_under_test")?)
            .args(["dev", "--key-count", "100000"])
            .run()
    })
}

fn judge(histories: &Path) -> Step {
    let histories = histories.to_owned();
    Step::new("saved histories", 5, move || {
        let files: std::io::Result<Vec<String>> = fs::read_dir(&histories)
            .context("no test has saved a history")?
            .map(|file| Ok(file?.path().to_string_lossy().into_owned()))
            .collect();
        crate::judge(&files?)
    })
}

fn seeds() -> impl Iterator<Item = Step> {
    (0..SEEDS / SEED_BATCH).map(|batch| {
        let first = batch * SEED_BATCH + 1;
        // The first step also builds the sweep.
        let minutes = if batch == 0 { 28 } else { 12 };
        let name = format!("{SEED_BATCH} seeds from {first}");
        Step::new(name, minutes, move || crate::seeds(first, SEED_BATCH))
    })
}

/// Each day has its own seed, which a failure prints.
fn model() -> Step {
    Step::new("model", 12, || {
        let days = SystemTime::now().duration_since(UNIX_EPOCH)?.as_secs() / 86_400;
        crate::model(crate::MODEL_STEPS, days)
    })
}
