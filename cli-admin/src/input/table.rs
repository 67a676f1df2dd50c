//! Small tables, as people, spreadsheets and database shells write them.

use std::{
    cmp::Reverse,
    fs::File,
    io::{self, Read},
    path::Path,
};

use annulus_util::{
    csv::{Reader, SEPARATORS, UnterminatedQuote, is_filler},
    read_text,
};

use crate::exit::{Failure, Result};

/// Enough for the JSON dump of the largest ring.
const MAX_BYTES: usize = 256 << 20;

/// A line that has data.
#[derive(Debug)]
pub(super) struct Row {
    /// Counted from 1.
    pub line: u32,
    pub cells: Vec<String>,
}

impl Row {
    /// The cell in `column`, or an empty one.
    pub fn cell(&self, column: usize) -> &str {
        self.cells.get(column).map_or("", String::as_str)
    }

    /// The cells as column names: in lower case, with only their letters and digits.
    pub fn names(&self) -> Vec<String> {
        let name = |cell: &String| {
            cell.to_lowercase()
                .replace(|character: char| !character.is_alphanumeric(), "")
        };
        self.cells.iter().map(name).collect()
    }
}

/// Reads a text file, or standard input for `-`, and parses it.
///
/// # Errors
/// A usage failure that names the file. `hint` is its next step if the content is at fault.
pub fn read<T>(
    path: &Path,
    hint: &str,
    parse: impl FnOnce(&str) -> Result<T, String>,
) -> Result<T> {
    let text = match path.to_str() {
        Some("-") => decode(io::stdin().lock()),
        _ => File::open(path).and_then(decode),
    };
    let path = path.display();
    let text = text.map_err(|error| {
        Failure::usage(format!("cannot read {path}: {error}"), "name a text file")
    })?;
    parse(&text).map_err(|error| Failure::usage(format!("{path}: {error}"), hint))
}

/// Empties the comment lines, and ends every line with LF.
pub(super) fn decode(input: impl Read) -> io::Result<String> {
    let text = read_text(input, MAX_BYTES)?;
    let lines = text
        .lines()
        .map(|line| match line.trim_start().starts_with('#') {
            true => "",
            false => line,
        });
    Ok(lines.flat_map(|line| [line, "\n"]).collect())
}

fn has_data(text: &str) -> bool {
    text.contains(char::is_alphanumeric)
}

/// The separator that most lines use, or a space if few use any.
fn separator(text: &str) -> u8 {
    let unquoted: String = text.split('"').step_by(2).collect::<Vec<_>>().join("x");
    let lines: Vec<&str> = unquoted
        .lines()
        .map(str::trim)
        .filter(|line| has_data(line))
        .collect();
    let uses = |separator: u8| {
        lines
            .iter()
            .filter(|line| line.as_bytes().contains(&separator))
            .count()
    };
    // A comma loses a tie, because a cell may hold a list with commas.
    let best = SEPARATORS
        .into_iter()
        .min_by_key(|separator| (Reverse(uses(*separator)), *separator == b','));
    best.filter(|best| 3 * uses(*best) >= lines.len())
        .unwrap_or(b' ')
}

/// Splits CSV with any usual separator, or else columns that are separated by spaces. Omits blank lines and rules.
pub(super) fn rows(text: &str) -> Result<Vec<Row>, String> {
    let separator = separator(text);
    let mut reader = Reader::new(separator, true, false);
    let text = format!("{text}\n");
    let (mut rest, mut line, mut rows) = (text.as_bytes(), 1, Vec::new());
    while let Some(end) = rest.iter().position(|byte| *byte == b'\n') {
        if is_filler(&rest[..end]) {
            (rest, line) = (&rest[end + 1..], line + 1);
            continue;
        }
        let after = reader
            .read(rest)
            .map_err(|UnterminatedQuote| format!("line {line}: unterminated quote"))?;
        let cells: Vec<String> = (0..reader.cell_count())
            .map(|at| String::from_utf8_lossy(reader.cell(at)).trim().to_owned())
            .filter(|cell| separator != b' ' || !cell.is_empty())
            .collect();
        if cells.iter().any(|cell| has_data(cell)) {
            rows.push(Row { line, cells });
        }
        let record = &rest[..rest.len() - after.len()];
        line += record.iter().filter(|byte| **byte == b'\n').count() as u32;
        rest = after;
    }
    Ok(rows)
}

/// `text` in quotes, shortened and safe to print.
pub(super) fn quoted(text: &str) -> String {
    let start = format!("{text:.40}");
    format!("{start:?}")
}
