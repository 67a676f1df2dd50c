//! Benchmarks, run with `cargo run --release -p annulus-bench --features peers -- SUITE`. `ring` measures lookups and
//! placement, `moving` the effect of handovers and joins on clients, `watch` the delay from a commit to
//! all watchers, `fleet` join, drain and failover at 6, 120 and 1,000 nodes, and `storage` the disk, memory
//! and time that `kv` nodes need to hold and move data.
//!
//! Each row shows a measurement, its goal, their ratio, and MET or MISSED. Machines are noisy, so times
//! are compared within one run, as medians of interleaved repetitions.

// Benchmarks have no public API, and may panic on any error.
#![allow(missing_docs)]

mod bound;
mod bytes;
mod commit;
mod crowd;
mod cutover;
mod etcd;
mod external;
mod fleet;
mod floor;
mod ledger;
mod lookup;
mod moving;
mod peers;
mod place;
mod reader;
mod report;
mod scale;
mod setup;
mod shard;
mod stand_ins;
mod state_hash;
mod storage;
mod timing;
mod tokens;
mod usage;
mod watch;

use report::Report;

const USAGE: &str =
    "usage: annulus-bench ring|moving|watch|watch-tls|fleet|commit|hash|storage|cutover|external|shard|scale|ledger [--quick] [-o json|table] [FILTER...]
  FILTER keeps the groups whose name contains it; of ring: lookup batch swap balance movement churn
  compile plan bytes tokens; of watch and watch-tls: '2 KB to 1000', '250 KB to 10000' and the like;
  of fleet: six 120 1000 pause (1000 needs `ulimit -n 4096`);
  of commit: latency throughput killed frozen; of cutover: hash single wide; of shard: layer move overload;
  of scale: epoch growth agents rings; of ledger: latency spread hot put get large queue overload failover;
  of storage: start double writes memory join growth resume scans lifecycle, sizes in MB, and the
  duration of a slow scan, such as 60s (scans needs strace)
  ANNULUS_BIN names the binary to measure; ANNULUS_BASELINE names one for fleet, storage and scale to compare with";

/// Measures one group of rows. The flag selects quick mode.
type Group = fn(&mut Report, bool);

fn main() {
    let mut arguments = std::env::args();
    let name = arguments.next().unwrap_or_default();
    if std::path::Path::new(&name).ends_with(moving::ANNULUS) {
        std::process::exit(moving::as_annulus());
    }
    if std::path::Path::new(&name).ends_with(ledger::NODE) {
        let code = annulus_ledger::node::run(std::time::Duration::from_hours(24));
        std::process::exit(i32::from(code != std::process::ExitCode::SUCCESS));
    }
    let on_processes: Option<Group> = match arguments.next().as_deref() {
        Some("ring") => None,
        Some("moving") => Some(moving::measure),
        Some("fleet") => Some(fleet::measure),
        Some("commit") => Some(commit::measure),
        Some("hash") => Some(state_hash::measure),
        Some("storage") => Some(storage::measure),
        Some("cutover") => Some(cutover::measure),
        Some("external") => Some(external::measure),
        Some("ledger") => Some(ledger::measure),
        Some("scale") => Some(scale::measure),
        Some("shard") => Some(shard::measure),
        Some(shard::NODE) => return shard::serve(arguments),
        Some("watch") => Some(watch::measure),
        Some("watch-tls") => Some(watch::measure_tls),
        Some(crowd::NAME) => crowd::read(arguments),
        Some(floor::NAME) => {
            let dir = arguments.next().expect("DIR");
            return floor::serve(dir.as_ref());
        }
        _ => {
            eprintln!("{USAGE}");
            std::process::exit(2);
        }
    };
    let (mut quick, mut json, mut filter) = (false, false, Vec::new());
    while let Some(argument) = arguments.next() {
        match argument.as_str() {
            "--quick" => quick = true,
            "-o" => match arguments.next().as_deref() {
                Some("json") => json = true,
                Some("table") => json = false,
                _ => {
                    eprintln!("{USAGE}");
                    std::process::exit(2);
                }
            },
            flag if flag.starts_with('-') => {
                eprintln!("{USAGE}");
                std::process::exit(2);
            }
            name => filter.push(name.to_owned()),
        }
    }
    let mut report = Report::new(json, filter);
    if let Some(measure) = on_processes {
        measure(&mut report, quick);
        report.finish();
        return;
    }
    let groups: [(&str, Group); 10] = [
        ("lookup", lookup::lookup),
        ("batch", lookup::batch),
        ("swap", lookup::swaps),
        ("balance", place::balance),
        ("movement", place::movement_of_changes),
        ("churn", place::churn),
        ("compile", bytes::compile),
        ("plan", place::planning),
        ("bytes", bytes::bytes),
        ("tokens", tokens::measure),
    ];
    for (name, run) in groups {
        if report.wants(name) {
            run(&mut report, quick);
        }
    }
    report.finish();
}
