//! Helpers for the tests of each daemon's settings.

use std::io::Write;

use clap::{Args, FromArgMatches};
use tempfile::NamedTempFile;

use crate::input::Global;

pub fn file(text: &str) -> NamedTempFile {
    let mut file = NamedTempFile::new().expect("a temporary file");
    file.write_all(text.as_bytes()).expect("written");
    file
}

/// Parses `flags` plus a `--config` file that contains `text`. Ignores the environment.
pub fn parse<A: Args>(flags: &str, text: &str) -> (Global, A, NamedTempFile) {
    let file = file(text);
    let config = format!("--config={}", file.path().display());
    let words = ["daemon", config.as_str()].into_iter();
    let matches = A::augment_args(Global::augment_args(clap::Command::new("daemon")))
        .mut_args(|arg| arg.env(None::<&str>))
        .try_get_matches_from(words.chain(flags.split_whitespace()))
        .expect(flags);
    let mut global = Global::from_arg_matches(&matches).expect(flags);
    global.normalize(&matches);
    (global, A::from_arg_matches(&matches).expect(flags), file)
}
