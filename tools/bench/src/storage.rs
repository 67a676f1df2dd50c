//! The disk, memory and time that `kv` processes need to hold and move data.
//!
//! `ANNULUS_BIN` names the binary to measure. If `ANNULUS_BASELINE` names a release, most parts also run on
//! it. Goals apply only to the measured binary.

mod data;
mod double;
mod growth;
mod join;
mod lifecycle;
mod memory;
mod overwrite;
mod resume;
mod rig;
mod scans;
mod start;
mod writer;
mod writes;

use std::{path::PathBuf, time::Duration};

pub use self::data::Data;
use crate::{
    moving,
    report::{Goal, Report},
};

const MB: f64 = 1e6;
const MIB: f64 = 1024.0 * 1024.0;
/// The limit on any one wait.
const TIMEOUT: Duration = Duration::from_secs(3_600);
const DEFAULT_SCAN_TIME: Duration = Duration::from_secs(60);
/// The smallest size whose tenth is a whole megabyte.
const MIN_SIZE_MB: usize = 10;

#[derive(Clone, Copy, PartialEq)]
enum Part {
    Start,
    Double,
    Writes,
    Overwrite,
    Memory,
    Join,
    Growth,
    Resume,
    Scans,
    Lifecycle,
}

/// Each part's name and default size in MB. Quick mode uses a tenth.
const PARTS: [(Part, &str, usize); 10] = [
    (Part::Start, "start", 2_000),
    (Part::Double, "double", 1_000),
    (Part::Writes, "writes", 1_000),
    (Part::Overwrite, "overwrite", 1_000),
    (Part::Memory, "memory", 4_000),
    (Part::Join, "join", 1_000),
    (Part::Growth, "growth", 200),
    (Part::Resume, "resume", 500),
    (Part::Scans, "scans", 340),
    (Part::Lifecycle, "lifecycle", 4_000),
];

/// A binary that runs a cluster's server, nodes and commands.
struct Build {
    path: PathBuf,
    is_baseline: bool,
}

impl Build {
    /// The number of repetitions of a noisy measurement. The baseline is slow, and only gives the scale.
    fn rounds(&self) -> usize {
        if self.is_baseline { 1 } else { 3 }
    }

    fn row(
        &self,
        report: &mut Report,
        name: &str,
        measured: f64,
        unit: &'static str,
        goal: Goal,
        note: &str,
    ) {
        if self.is_baseline {
            let name = format!("{name} (baseline)");
            report.row(name, measured, unit, Goal::None, note);
        } else {
            report.row(name, measured, unit, goal, note);
        }
    }
}

#[derive(Default)]
struct Arguments {
    parts: Vec<Part>,
    sizes: Vec<usize>,
    scan_time: Option<Duration>,
}

impl Arguments {
    fn parse() -> Result<Self, String> {
        let mut parsed = Self::default();
        for word in std::env::args().skip(2) {
            let part = PARTS.iter().find(|(_, name, _)| *name == word);
            let size = word.parse::<usize>().ok();
            let seconds = word.strip_suffix('s').and_then(|n| n.parse::<u64>().ok());
            if let Some((part, ..)) = part {
                parsed.parts.push(*part);
            } else if let Some(size) = size.filter(|size| *size >= MIN_SIZE_MB) {
                parsed.sizes.push(size);
            } else if let Some(seconds) = seconds.filter(|seconds| *seconds > 0) {
                parsed.scan_time = Some(Duration::from_secs(seconds));
            } else if !["--quick", "-o", "json", "table"].contains(&word.as_str()) {
                let names = PARTS.map(|(_, name, _)| name).join(" ");
                return Err(format!(
                    "unknown argument {word:?}; expected a part ({names}), a size in MB of at least \
                     {MIN_SIZE_MB}, or a scan time such as 60s"
                ));
            }
        }
        Ok(parsed)
    }
}

pub fn measure(report: &mut Report, quick: bool) {
    let arguments = Arguments::parse().unwrap_or_else(|error| {
        eprintln!("{error}");
        std::process::exit(2)
    });
    let dir = tempfile::tempdir().expect("a directory");
    let path = dir.path().join(moving::ANNULUS);
    std::os::unix::fs::symlink(moving::measured_binary(), &path).expect("a link to the binary");
    let mut builds = vec![Build {
        path,
        is_baseline: false,
    }];
    match std::env::var_os("ANNULUS_BASELINE") {
        Some(path) => builds.push(Build {
            path: std::fs::canonicalize(path).expect("ANNULUS_BASELINE names a file"),
            is_baseline: true,
        }),
        None => eprintln!("ANNULUS_BASELINE is not set, so nothing is compared with a release"),
    }
    let divisor: usize = if quick { 10 } else { 1 };
    let scan_time = arguments
        .scan_time
        .unwrap_or(DEFAULT_SCAN_TIME / divisor as u32);
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    for (part, _, default) in PARTS {
        if !arguments.parts.is_empty() && !arguments.parts.contains(&part) {
            continue;
        }
        let sizes = if arguments.sizes.is_empty() {
            vec![default / divisor]
        } else {
            arguments.sizes.clone()
        };
        for mb in sizes {
            match part {
                Part::Start => runtime.block_on(start::measure(report, &builds, mb)),
                Part::Double => runtime.block_on(double::measure(report, &builds, mb)),
                Part::Writes => runtime.block_on(writes::measure(report, &builds, mb)),
                Part::Overwrite => runtime.block_on(overwrite::measure(report, &builds[0], mb)),
                Part::Memory => runtime.block_on(memory::measure(report, &builds, mb)),
                Part::Join => runtime.block_on(join::measure(report, &builds, mb)),
                Part::Growth => runtime.block_on(growth::measure(report, &builds, mb)),
                Part::Resume => runtime.block_on(resume::measure(report, &builds, mb)),
                Part::Scans => runtime.block_on(scans::measure(report, &builds[0], mb, scan_time)),
                Part::Lifecycle => runtime.block_on(lifecycle::measure(report, &builds[0], mb)),
            }
        }
    }
}
