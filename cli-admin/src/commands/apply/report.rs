//! The output of `annulus apply`.

use std::io::{self, Write};

use annulus_ring::RingName;
use serde::Serialize;

use super::compare::Line;
use crate::output::render::{self, Render, Wide, or_dash};

/// How far the ring is from its file when the command ends.
#[derive(Clone, Copy, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum State {
    /// A dry run found differences.
    Differs,
    /// The ring will match once its open changes or its repartition have ended.
    Changing,
    Matches,
}

#[derive(Serialize)]
pub struct Report {
    pub ring: RingName,
    pub state: State,
    /// What this run changed, or would change.
    pub differences: Vec<Line>,
    /// In a dry run, the flags that a real run also needs.
    pub needs: Vec<String>,
    /// The changes that this run requested or found open.
    pub change_ids: Vec<Wide>,
    /// Whether the ring gets the file's hash or seed only when its repartition ends.
    pub repartitioning: bool,
    pub notes: Vec<String>,
}

impl Render for Report {
    fn table(&self, out: &mut dyn Write) -> io::Result<()> {
        if !self.differences.is_empty() {
            let mut table = render::columns(&["ACTION", "NAME", "FROM", "TO"]);
            for line in &self.differences {
                table.add_row([
                    line.action.to_string(),
                    line.name.clone(),
                    or_dash(line.from.as_ref()),
                    or_dash(line.to.as_ref()),
                ]);
            }
            render::write_table(out, &table)?;
        }
        let ring = &self.ring;
        match self.state {
            State::Differs => writeln!(out, "ring {ring} differs from the file")?,
            State::Changing if self.repartitioning => {
                writeln!(out, "ring {ring} will match the file after its repartition")?;
            }
            State::Changing => writeln!(
                out,
                "ring {ring} will match the file after change {}",
                render::commas(&self.change_ids)
            )?,
            State::Matches => writeln!(out, "ring {ring} matches the file")?,
        }
        if !self.needs.is_empty() {
            writeln!(out, "applying it needs {}", self.needs.join(" "))?;
        }
        render::write_notes(out, &self.notes)
    }
}
