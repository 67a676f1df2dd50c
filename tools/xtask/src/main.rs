//! `cargo x`: what a contributor runs, with no tool to install. CI runs the same.

mod bait;
mod night;
mod page;
mod run;

use anyhow::{Context, Result, ensure};
use clap::{Parser, Subcommand};

use crate::run::{Cargo, step};

/// Checks, fixes, golden files, baits and long runs.
#[derive(Debug, Parser)]
#[command(name = "cargo x")]
struct Args {
    #[command(subcommand)]
    task: Task,
}

#[derive(Debug, Subcommand)]
enum Task {
    /// Look, do not touch: format, clippy with warnings denied, who may depend on sled
    Check,
    /// Format and take clippy's suggestions
    Fix,
    /// Run one simulated cluster and print all that happened in it
    Sim {
        /// A failure prints its seed
        seed: u64,
    },
    /// Run many simulated clusters, two at once, and say what they saw
    Seeds {
        /// How many must count: enough has to come together in each
        #[arg(default_value_t = 300)]
        count: u64,
        /// Write the figures into docs/reliability.md
        #[arg(long)]
        write: bool,
    },
    /// Run shuffled commands on the state machine alone, with one seed, and print its trace
    Shuffle {
        /// A failure prints its seed
        seed: u64,
    },
    /// Run the seeded model of the state machine and print what it has seen
    Model {
        /// Moves in all; from a million on, every row of the table must be full
        #[arg(long, default_value_t = MODEL_STEPS)]
        steps: u64,
        /// Another seed, other runs; a failure prints its seed
        #[arg(long, default_value_t = 1)]
        seed: u64,
        /// Write the figures into docs/reliability.md
        #[arg(long)]
        write: bool,
    },
    /// Judge kept histories again: what clients, watchers, operators and data nodes saw
    Judge {
        /// As a failed run has named them
        #[arg(required = true)]
        files: Vec<String>,
        /// Write the figures into docs/reliability.md
        #[arg(long)]
        write: bool,
    },
    /// Write the scenario tables anew, to be reviewed like code
    Golden,
    /// Write the language-neutral vectors anew, to be reviewed like a protocol
    Vectors,
    /// Show that each bait, a known bug built in on purpose, turns the suite red
    Bait {
        /// Only this one
        name: Option<String>,
        /// Write the table into docs/reliability.md
        #[arg(long, conflicts_with = "name")]
        write: bool,
    },
    /// The long forms of all tests, one part after the other whatever becomes of each; writes their figures
    /// into docs/reliability.md
    Nightly(night::Night),
}

fn main() -> Result<()> {
    match Args::parse().task {
        Task::Check => check(),
        Task::Fix => fix(),
        Task::Sim { seed } => sim(seed),
        Task::Seeds { count, write } => seeds(count, write),
        Task::Shuffle { seed } => shuffle(seed),
        Task::Model { steps, seed, write } => model(steps, seed, write),
        Task::Judge { files, write } => judge(&files, write),
        Task::Golden => golden(),
        Task::Vectors => vectors(),
        Task::Bait { name, write } => bait::run(name.as_deref(), write),
        Task::Nightly(night) => night::run(&night),
    }
}

fn check() -> Result<()> {
    step("format", || Cargo::new(["fmt", "--all", "--check"]).run())?;
    step("clippy, warnings denied", || {
        Cargo::new([
            "clippy",
            "--workspace",
            "--all-targets",
            "--",
            "-D",
            "warnings",
        ])
        .run()
    })?;
    step("only control-plane uses sled", only_control_plane_uses_sled)
}

/// The ban of deny.toml once more, for machines without cargo-deny: whoever calls sled without
/// going through `control-plane/src/raft` loses its real sync, and so acknowledged entries.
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
        "sled may be used by annulus-control-plane alone, found {users:?}"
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
            "--allow-dirty",
        ];
        Cargo::new(args).arg("--allow-staged").run()
    })?;
    step("format", || Cargo::new(["fmt", "--all"]).run())
}

fn sim(seed: u64) -> Result<()> {
    step(&format!("simulated cluster, seed {seed}"), || {
        simulation()
            .env("ANNULUS_SIM_SEED", &seed.to_string())
            .run()
    })
}

/// Of the whole workspace, whose tests are built already.
fn simulation() -> Cargo {
    let test = [
        "test",
        "--workspace",
        "--test",
        "sim",
        "every_promise_holds",
    ];
    Cargo::new(test).args(["--", "--nocapture"])
}

fn seeds(count: u64, writes: bool) -> Result<()> {
    step(&format!("{count} simulated clusters"), || {
        let output = simulation()
            .env("ANNULUS_SIM_SEEDS", &count.to_string())
            .output()?;
        println!("{}", output.stdout);
        ensure!(output.success, "a seed is red:\n{}", output.stderr);
        let sum = output
            .stdout
            .find("-- all\n")
            .context("no sum was printed")?;
        let sum = output.stdout[sum..].lines().skip(1);
        let sum: Vec<&str> = sum.take_while(|line| !line.starts_with("test ")).collect();
        if writes {
            page::write("simulation", &page::block(&sum.join("\n")))?;
        }
        Ok(())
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
        .args(["--", "--nocapture"])
        .env("ANNULUS_TRACE", "1")
        .env("ANNULUS_SEED", &seed)
        .run()
    })
}

/// A depth that takes two cores less than two minutes.
const MODEL_STEPS: u64 = 5_000_000;

fn model(steps: u64, seed: u64, writes: bool) -> Result<()> {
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
        .args(["--", "--nocapture"])
        .env("ANNULUS_MODEL_STEPS", &steps.to_string())
        .env("ANNULUS_MODEL_SEED", &seed.to_string())
        .output()?;
        println!("{}", output.stdout);
        ensure!(output.success, "the model is red:\n{}", output.stderr);
        if writes {
            page::write("model", &figures_of_the_model(&output.stdout)?)?;
            page::write("found", &page::found()?)?;
        }
        Ok(())
    })
}

/// Its sum, and the table of failures by step.
fn figures_of_the_model(printed: &str) -> Result<String> {
    let sum = printed.lines().find(|line| line.contains("violations"));
    let (_, failures) = printed
        .split_once("-- failures by step\n")
        .context("no failures in what the model printed")?;
    let (failures, _) = failures.split_once("\n\n").unwrap_or((failures, ""));
    let sum = sum.context("no sum in what the model printed")?;
    Ok(page::block(&format!("{sum}\n\n{failures}")))
}

fn judge(files: &[String], writes: bool) -> Result<()> {
    let judge = files.iter().fold(
        Cargo::program(&run::built("judge-history")?),
        |judge, file| judge.arg(file),
    );
    let output = judge.output()?;
    print!("{}", output.stdout);
    ensure!(output.success, "a history is not good:\n{}", output.stderr);
    if writes {
        let (_, sum) = output
            .stdout
            .split_once("-- all\n")
            .context("no sum was printed")?;
        page::write("observations", &page::block(sum))?;
    }
    Ok(())
}

fn golden() -> Result<()> {
    step("scenario tables", || {
        Cargo::new([
            "test",
            "-p",
            "annulus-membership",
            "-p",
            "annulus-ring",
            "-p",
            "annulus-proto",
            "-p",
            "annulus-simulate",
        ])
        .env("UPDATE_GOLDEN", "1")
        .env("INSTA_UPDATE", "always")
        .run()
    })?;
    eprintln!("-- look at `git diff` before you commit: each changed line is a changed promise");
    Ok(())
}

fn vectors() -> Result<()> {
    step("vectors", || {
        Cargo::new(["test", "-p", "annulus-ring", "--test", "it", "vectors"])
            .env("UPDATE_VECTORS", "1")
            .run()
    })?;
    step("vectors of snapshots", || {
        Cargo::new(["test", "-p", "annulus-proto", "--test", "vectors"])
            .env("UPDATE_VECTORS", "1")
            .run()
    })?;
    eprintln!("-- a changed line is a changed protocol: keys move, or other languages disagree");
    Ok(())
}
