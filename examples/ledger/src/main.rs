//! One node of the ledger. It takes the flags of `annulus kv serve`.

use std::{process::ExitCode, time::Duration};

fn main() -> ExitCode {
    annulus_ledger::node::run(Duration::from_hours(24))
}
