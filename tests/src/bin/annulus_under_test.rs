//! The `annulus` binary, built again in this package because `cargo test` does not build the binaries of
//! other packages.

use std::process::ExitCode;

fn main() -> ExitCode {
    annulus_cli::run()
}
