//! Small tables, as people, spreadsheets and database shells write them.

use std::{
    fs::File,
    io::{self, Read},
    path::Path,
};

use annulus_util::read_text;

use crate::exit::{Failure, Result};

/// Enough for the JSON dump of the largest ring.
const MAX_BYTES: usize = 256 << 20;
/// A later one wins a tie, because a cell may hold a list with commas.
const DELIMITERS: [u8; 4] = *b",|;\t";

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
                .replace(|it: char| !it.is_alphanumeric(), "")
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

/// Splits CSV with any usual delimiter, or else columns that are separated by spaces. Omits blank lines and rules.
pub(super) fn rows(text: &str) -> Result<Vec<Row>, String> {
    let has_data = |text: &str| text.contains(char::is_alphanumeric);
    let unquoted: String = text.split('"').step_by(2).collect::<Vec<_>>().join("x");
    let lines: Vec<&str> = unquoted
        .lines()
        .map(str::trim)
        .filter(|line| has_data(line))
        .collect();
    let uses = |delimiter: &u8| {
        lines
            .iter()
            .filter(|line| line.as_bytes().contains(delimiter))
            .count()
    };
    let best = DELIMITERS.into_iter().max_by_key(uses);
    let delimiter = best
        .filter(|best| 3 * uses(best) >= lines.len())
        .unwrap_or(b' ');
    let reader = csv::ReaderBuilder::new()
        .delimiter(delimiter)
        .has_headers(false)
        .flexible(true)
        .from_reader(text.as_bytes());
    let mut rows = Vec::new();
    for record in reader.into_records() {
        let record = record.map_err(|error| error.to_string())?;
        // A record's position is before the blank lines that precede it.
        let line = record.position().map_or(0, |start| {
            let rest = text.as_bytes().iter().skip(start.byte() as usize);
            start.line() as u32 + rest.take_while(|byte| **byte == b'\n').count() as u32
        });
        // Spreadsheets keep a range from becoming a date as '1-5 or ="1-5".
        let cells = record
            .iter()
            .map(|cell| cell.trim().trim_matches(['"', '\'', '=']).to_owned());
        let cells: Vec<String> = cells
            .filter(|cell| delimiter != b' ' || !cell.is_empty())
            .collect();
        if cells.iter().any(|cell| has_data(cell)) {
            rows.push(Row { line, cells });
        }
    }
    Ok(rows)
}

/// `text` in quotes, shortened and safe to print.
pub(super) fn quoted(text: &str) -> String {
    let start = format!("{text:.40}");
    format!("{start:?}")
}
