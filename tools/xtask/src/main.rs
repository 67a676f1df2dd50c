//! `cargo x`: development tasks for contributors and CI.

#[cfg(test)]
mod build_plans;
mod dist;
mod long;
mod mutants;
mod run;
mod slow;
mod tier;

use anyhow::{Result, ensure};
use clap::{Parser, Subcommand};

use crate::run::{Cargo, step};

/// Checks, fixes, golden files, mutants, long runs and packages.
#[derive(Debug, Parser)]
#[command(name = "cargo x")]
struct Args {
    #[command(subcommand)]
    task: Task,
}

#[derive(Debug, Subcommand)]
enum Task {
    /// Check formatting, clippy and which crates depend on sled
    Check,
    /// Format the code and apply clippy's suggestions
    Fix,
    /// Run a suite of the merge gate's tests that `cargo test` leaves out; needs cargo-nextest
    Slow(slow::Slow),
    /// Make the optimized test build, in target/heavy
    Heavy,
    /// Regenerate the Rust code of the .proto files
    Proto,
    /// Run one simulated cluster and print its event log
    Sim {
        /// The seed, as printed by a failed run
        seed: u64,
    },
    /// Run many simulated clusters, two at once, and print a line for each
    Seeds {
        /// How many runs with enough changes and faults to require
        #[arg(default_value_t = 300)]
        count: u64,
        /// The first seed
        #[arg(long, default_value_t = 1)]
        first: u64,
        /// Choose the merge gate's seeds again, so that every operation and fault occurs in them
        #[arg(long, conflicts_with_all = ["count", "first"])]
        choose: bool,
    },
    /// Apply commands to the membership state machine in random order, and print the trace
    Shuffle {
        /// The seed, as printed by a failed run
        seed: u64,
    },
    /// Run the randomized model test of the state machine and print its coverage table
    Model {
        /// Total steps; runs of a million or more must cover every row of the coverage table
        #[arg(long, default_value_t = MODEL_STEPS)]
        steps: u64,
        /// The random seed; a failed run prints its own
        #[arg(long, default_value_t = 1)]
        seed: u64,
    },
    /// Check recorded histories against the invariants
    Judge {
        /// History files, whose paths a failed test prints
        #[arg(required = true)]
        files: Vec<String>,
    },
    /// Regenerate the scenario tables and the error, CLI and metrics references
    Golden,
    /// Regenerate the language-neutral test vectors
    Vectors,
    /// Check that the tests catch each bug in tests/mutants
    Mutants {
        /// Run only the mutants with these names, or whose tests are in these packages
        names: Vec<String>,
        /// Only check that the patches apply
        #[arg(long)]
        check: bool,
    },
    /// Run the next part of an area's long tests, continuing past failures
    Long(long::Long),
    /// Build the installable packages
    Dist(dist::Dist),
}

fn main() -> Result<()> {
    match Args::parse().task {
        Task::Check => check(),
        Task::Fix => fix(),
        Task::Slow(slow) => slow::run(&slow),
        Task::Heavy => slow::heavy_test().args(["--test", "*", "--no-run"]).run(),
        Task::Proto => Cargo::new(["run", "--package", "annulus-protogen"]).run(),
        Task::Sim { seed } => sim(seed),
        Task::Seeds { choose: true, .. } => choose_seeds(),
        Task::Seeds { count, first, .. } => seeds(first, count),
        Task::Shuffle { seed } => shuffle(seed),
        Task::Model { steps, seed } => model(steps, seed),
        Task::Judge { files } => judge(&files),
        Task::Golden => golden(),
        Task::Vectors => vectors(),
        Task::Mutants { names, check } => mutants::run(&names, check),
        Task::Long(long) => long::run(&long),
        Task::Dist(dist) => dist::run(&dist),
    }
}

fn check() -> Result<()> {
    step("format", || Cargo::new(["fmt", "--all", "--check"]).run())?;
    step("clippy, warnings denied", || {
        Cargo::new([
            "clippy",
            "--workspace",
            "--all-targets",
            "--all-features",
            "--",
            "-D",
            "warnings",
        ])
        .with_seeded_tokio()
        .run()
    })?;
    step("only control-plane uses sled", only_control_plane_uses_sled)
}

/// Repeats the ban in `deny.toml` for machines without cargo-deny. Code that uses sled without going
/// through `control-plane/src/raft` gets no durable sync, and could lose acknowledged entries.
fn only_control_plane_uses_sled() -> Result<()> {
    let args = [
        "tree",
        "--workspace",
        "--invert",
        "sled",
        "--depth",
        "1",
        "--prefix",
        "none",
    ];
    let tree = Cargo::new(args).output()?;
    anyhow::ensure!(tree.success, "cargo tree failed: {}", tree.stderr);
    let users: Vec<&str> = tree
        .stdout
        .lines()
        .skip(1)
        .filter_map(|line| line.split_whitespace().next())
        .collect();
    anyhow::ensure!(
        users.iter().all(|user| *user == "annulus-control-plane"),
        "only annulus-control-plane may depend on sled, found {users:?}"
    );
    Ok(())
}

fn fix() -> Result<()> {
    step("clippy --fix", || {
        let args = [
            "clippy",
            "--fix",
            "--workspace",
            "--all-targets",
            "--all-features",
            "--allow-dirty",
        ];
        Cargo::new(args)
            .arg("--allow-staged")
            .with_seeded_tokio()
            .run()
    })?;
    step("format", || Cargo::new(["fmt", "--all"]).run())
}

fn sim(seed: u64) -> Result<()> {
    step(&format!("simulated cluster, seed {seed}"), || {
        slow::heavy_test()
            .args(["--test", "sim", "every_promise_holds"])
            .args(["--", "--ignored", "--exact", "--nocapture"])
            .env("ANNULUS_SIM_SEED", &seed.to_string())
            .run()
    })
}

fn seeds(first: u64, count: u64) -> Result<()> {
    step(&format!("{count} simulated clusters"), || {
        Cargo::new(["test", "--profile", "sweep", "--package", "annulus-sim"])
            .with_seeded_tokio()
            .args(["--test", "sim", "every_promise_holds"])
            .args(["--", "--ignored", "--exact", "--nocapture"])
            .env("ANNULUS_FIRST_SEED", &first.to_string())
            .env("ANNULUS_SIM_SEEDS", &count.to_string())
            .run()
    })
}

fn choose_seeds() -> Result<()> {
    step("the merge gate's seeds", || {
        slow::heavy_test()
            .args(["--test", "sim", "gate::"])
            .args(["--", "--nocapture", "--test-threads", "1"])
            .env("ANNULUS_CHOOSE_SEEDS", "1")
            .run()
    })
}

fn shuffle(seed: u64) -> Result<()> {
    let seed = seed.to_string();
    step(&format!("shuffled commands, seed {seed}"), || {
        Cargo::new([
            "test",
            "-p",
            "annulus-membership",
            "--test",
            "lifecycle",
            "promises_hold",
        ])
        .args(["--", "--include-ignored", "--nocapture"])
        .env("ANNULUS_TRACE", "1")
        .env("ANNULUS_SEED", &seed)
        .run()
    })
}

/// The default step count, which takes under two minutes on two cores.
const MODEL_STEPS: u64 = 5_000_000;

fn model(steps: u64, seed: u64) -> Result<()> {
    step(&format!("model, seed {seed}, {steps} steps"), || {
        let output = Cargo::new([
            "test",
            "--profile",
            "model",
            "-p",
            "annulus-membership",
            "--test",
            "model",
            "every_promise_holds",
        ])
        .args(["--", "--include-ignored", "--nocapture"])
        .env("ANNULUS_MODEL_STEPS", &steps.to_string())
        .env("ANNULUS_MODEL_SEED", &seed.to_string())
        .output()?;
        println!("{}", output.stdout);
        ensure!(output.success, "the model test failed:\n{}", output.stderr);
        Ok(())
    })
}

fn judge(files: &[String]) -> Result<()> {
    let judge = files.iter().fold(
        Cargo::program(&run::built("judge-history")?),
        |judge, file| judge.arg(file),
    );
    let output = judge.output()?;
    print!("{}", output.stdout);
    ensure!(
        output.success,
        "a history failed the check:\n{}",
        output.stderr
    );
    Ok(())
}

fn golden() -> Result<()> {
    step("scenario, failure and coverage tables", || {
        slow::heavy_test()
            .args(["--test", "lifecycle", "--test", "model"])
            .args(["--", "--include-ignored"])
            .env("UPDATE_GOLDEN", "1")
            .run()
    })?;
    step("simulator reports", || {
        Cargo::new(["test", "--workspace", "--test", "it"])
            .args(["--", "golden::", "the_report_shows_a_shift"])
            .env("INSTA_UPDATE", "always")
            .run()
    })?;
    step("error reference", || {
        Cargo::new(["test", "--workspace", "--test", "error_reasons"])
            .env("UPDATE_GOLDEN", "1")
            .run()
    })?;
    step("CLI, metrics and findings references", || {
        Cargo::new(["test", "--workspace", "--test", "it", "the_cli_reference"])
            .args(["--", "--include-ignored", "monitoring::reference"])
            .args(["the_table_of_codes"])
            .env("UPDATE_GOLDEN", "1")
            .run()
    })?;
    eprintln!("-- review `git diff` before you commit");
    Ok(())
}

fn vectors() -> Result<()> {
    step("vectors", || {
        Cargo::new(["test", "-p", "annulus-ring", "--test", "it", "vectors"])
            .env("UPDATE_VECTORS", "1")
            .run()
    })?;
    step("snapshot vectors", || {
        Cargo::new(["test", "-p", "annulus-proto", "--test", "it", "vectors"])
            .env("UPDATE_VECTORS", "1")
            .run()
    })?;
    eprintln!(
        "-- any changed vector is a protocol change: it moves keys or breaks clients in other languages"
    );
    Ok(())
}
