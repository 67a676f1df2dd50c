//! `annulus mover check`: tests a mover program, or a service that uses `annulus-shard`, on scratch members.

use std::{
    ffi::OsString,
    io::{self, Write},
    path::PathBuf,
    time::Duration,
};

use annulus_mover::{
    Exec, Perform,
    check::{Case, Check, CheckError, Config, Probe},
};
use annulus_ring::{Endpoint, HashName};
use annulus_shard::ShardMover;
use clap::{Args, builder::PossibleValuesParser, value_parser};
use serde::Serialize;

use crate::{
    exit::{Failure, Result},
    input::{Global, values::parse_timeout},
    output::render::{self, Output, Render},
};

/// Arguments of `annulus mover check`.
#[derive(Debug, Args)]
pub struct CheckArgs {
    /// Mover program to test
    ///
    /// Without it, the stores must be the annulus-shard nodes scratch1 and scratch2 of the ring mover-check.
    #[arg(long, value_name = "PROGRAM")]
    exec: Option<PathBuf>,
    /// Two empty stores, or those of an earlier check; they cannot join a ring afterwards
    #[arg(long, value_name = "HOST:PORT,HOST:PORT", value_parser = two_addresses)]
    scratch: [String; 2],
    /// Program that reads and writes rows; with --exec and without it, only the slots' states are checked
    #[arg(long, value_name = "PROGRAM")]
    probe: Option<PathBuf>,
    /// Run only these cases
    #[arg(long, value_name = "CASE", value_delimiter = ',', value_parser = PossibleValuesParser::new(Case::ALL.map(Case::as_str)))]
    only: Vec<String>,
    /// Describe a ring of 2^BITS slots
    #[arg(long, value_name = "BITS", default_value_t = 8, value_parser = value_parser!(u8).range(2..=20))]
    slot_bits: u8,
    /// Describe a ring with this hash
    #[arg(long, default_value = "xxh3-64")]
    hash: HashName,
    /// Time limit of one task
    #[arg(long, value_name = "TIME", default_value = "1m", value_parser = parse_timeout)]
    task_timeout: Duration,
    /// Arguments for the mover program
    #[arg(last = true, value_name = "ARGS")]
    args: Vec<OsString>,
}

fn two_addresses(text: &str) -> std::result::Result<[String; 2], String> {
    let mut addresses = Vec::new();
    for address in text.split(',') {
        let endpoint = Endpoint::new(address.trim()).map_err(|error| error.to_string())?;
        addresses.push(endpoint.to_string());
    }
    addresses
        .try_into()
        .map_err(|_| "expected two addresses, separated by a comma".to_owned())
}

#[derive(Serialize)]
struct CaseResult {
    case: &'static str,
    error: Option<String>,
}

impl Render for CaseResult {
    fn table(&self, out: &mut dyn Write) -> io::Result<()> {
        match &self.error {
            None => writeln!(out, "ok      {}", self.case),
            Some(error) => writeln!(out, "FAILED  {}: {error}", self.case),
        }
    }
}

#[derive(Serialize)]
struct Report {
    cases: Vec<CaseResult>,
    not_checked: Vec<String>,
}

impl Render for Report {
    /// Each case was printed when it ended.
    fn table(&self, out: &mut dyn Write) -> io::Result<()> {
        self.not_checked
            .iter()
            .try_for_each(|gap| writeln!(out, "not checked: {gap}"))
    }
}

/// The message quotes the output of the user's program.
fn one_line(error: &CheckError) -> String {
    error.to_string().replace(char::is_control, " ")
}

/// Runs the chosen cases, and fails if any does.
pub async fn run(global: &Global, args: &CheckArgs) -> Result {
    let program = super::program(args.exec.clone(), &args.args)?;
    let probe = args.probe.as_ref().map(|path| Exec::new(path, Vec::new()));
    let probe = probe
        .transpose()
        .map_err(|error| Failure::usage(error, "pass one executable file to --probe"))?;
    if let Some(program) = program {
        let program = program.with_reported_output(true);
        let fix = "compare the program with docs/external/mover.md, and run the check again";
        return check(global, args, &program, probe.as_ref(), fix).await;
    }
    let nodes = ShardMover::new(global.dial()?);
    let fix = "test the storage with annulus_shard::conformance, and run the check again";
    match probe {
        Some(probe) => check(global, args, &nodes, Some(&probe), fix).await,
        None => check(global, args, &nodes, Some(&nodes), fix).await,
    }
}

async fn check(
    global: &Global,
    args: &CheckArgs,
    mover: &impl Perform,
    probe: Option<&impl Probe>,
    fix: &str,
) -> Result {
    let config = Config {
        addresses: args.scratch.clone(),
        slot_bits: args.slot_bits,
        hash: args.hash,
        timeout: args.task_timeout,
    };
    let started = Check::start(mover, probe, config).await;
    let mut check = started.map_err(|error| match error {
        CheckError::Unsuitable(_) => Failure::refused(
            one_line(&error),
            "start two empty stores, and name them with --scratch",
        ),
        CheckError::Violation(_) => Failure::failed(one_line(&error), fix),
    })?;
    let mut report = Report {
        cases: Vec::new(),
        not_checked: check.not_checked().into_iter().map(str::to_owned).collect(),
    };
    for case in Case::ALL {
        let name = case.as_str();
        if !args.only.is_empty() && !args.only.iter().any(|wanted| wanted == name) {
            report.not_checked.push(format!("the case {name}"));
            continue;
        }
        let result = CaseResult {
            case: name,
            error: Box::pin(check.run(case)).await.err().as_ref().map(one_line),
        };
        if global.output == Output::Table {
            render::print(global.output, &result)?;
        }
        report.cases.push(result);
    }
    render::print(global.output, &report)?;
    match report
        .cases
        .iter()
        .filter(|case| case.error.is_some())
        .count()
    {
        0 => Ok(()),
        failed => Err(Failure::failed(
            format!("{failed} of {} cases failed", report.cases.len()),
            fix,
        )),
    }
}
