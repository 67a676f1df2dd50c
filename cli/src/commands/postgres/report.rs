//! What the commands that change databases print.

use std::{
    fmt::Display,
    io::{self, Write},
    path::Path,
};

use annulus_postgres::{SetupError, TablesFile};
use serde::Serialize;

use super::failure;
use crate::{
    exit::{Failure, Result},
    output::render::{self, Output, Render},
};

/// Prints each message at once, or all of them at the end as JSON.
pub(super) struct Report {
    output: Output,
    messages: Vec<String>,
}

#[derive(Serialize)]
struct Applied {
    servers: Vec<String>,
    messages: Vec<String>,
}

impl Render for Applied {
    /// Each message was printed when it arrived.
    fn table(&self, _: &mut dyn Write) -> io::Result<()> {
        Ok(())
    }
}

impl Report {
    pub fn new(output: Output) -> Result<Self> {
        if output == Output::Csv {
            return Err(render::no_csv());
        }
        Ok(Self {
            output,
            messages: Vec::new(),
        })
    }

    pub fn say(&mut self, message: impl Display) {
        if self.output == Output::Table {
            // Output that cannot be written is no reason to leave the work half done.
            let _ = writeln!(io::stdout(), "{message}");
        }
        self.messages.push(message.to_string());
    }

    pub fn end(self, servers: Vec<String>) -> Result {
        let Self { output, messages } = self;
        render::print(output, &Applied { servers, messages })
    }
}

/// Lists every unmet requirement, and writes the fixes to `fixes`.
pub(super) fn refusal(error: SetupError, config: &TablesFile, fixes: Option<&Path>) -> Failure {
    let SetupError::Unfit(review) = error else {
        return failure(error.into());
    };
    let mut next = "apply each fix".to_owned();
    if let Some((path, script)) = fixes.zip(review.script(&config.database)) {
        let shown = path.to_string_lossy();
        let first = review.problems().swap_remove(0).address;
        let (host, port) = first.rsplit_once(':').unwrap_or_default();
        let host = host.trim_matches(['[', ']']);
        let words = [
            "psql",
            "-h",
            host,
            "-p",
            port,
            "-d",
            &config.database,
            "-U",
            &config.user,
            "-f",
            &shown,
        ];
        let psql = Vec::from_iter(words.map(shell_word)).join(" ");
        next = match std::fs::write(path, script) {
            Ok(()) if review.needs_decisions() => {
                format!("review {shown}, run `{psql}`, settle the decisions")
            }
            Ok(()) => format!("review {shown}, run `{psql}`"),
            Err(error) => format!("{next} (cannot write them to {shown}: {error})"),
        };
    }
    Failure::refused_at_length(review, format!("{next}, and run the command again"))
}

pub(super) fn shell_word(text: &str) -> String {
    let is_plain =
        |character: char| character.is_ascii_alphanumeric() || "-_./:".contains(character);
    match !text.is_empty() && text.chars().all(is_plain) {
        true => text.to_owned(),
        false => format!("'{}'", text.replace('\'', r"'\''")),
    }
}
