//! The `annulus` binary. All code is in the library, so that tests can call it.

fn main() -> std::process::ExitCode {
    annulus_cli::run()
}
