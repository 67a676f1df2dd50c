//! Reports that an ordinary build leaves the simulations out.

#![cfg(not(tokio_unstable))]

#[test]
#[ignore = "needs another build: run `cargo x slow sim`"]
fn simulations() {
    panic!("this build lacks `--cfg tokio_unstable`; run `cargo x slow sim`");
}
