//! Renders reports as text tables and as CSV.

use std::io::{self, Write};

use comfy_table::{CellAlignment, ContentArrangement, presets};
use serde::Serialize;

use crate::InputError;

/// A text table with a title and footnotes.
#[derive(Clone, Debug, Default)]
pub struct Table {
    /// The line printed above the table.
    pub title: String,
    /// The column headings.
    pub header: Vec<&'static str>,
    /// The rows, each with one cell per column.
    pub rows: Vec<Vec<String>>,
    /// The footnotes printed below the table.
    pub notes: Vec<String>,
}

impl Table {
    /// Creates a table without rows.
    #[must_use]
    pub fn new(title: impl Into<String>, header: &[&'static str]) -> Self {
        Self {
            title: title.into(),
            header: header.to_vec(),
            ..Self::default()
        }
    }

    /// Adds a row.
    pub fn row(&mut self, cells: impl IntoIterator<Item = String>) {
        self.rows.push(cells.into_iter().collect());
    }

    /// Adds a footnote.
    pub fn note(&mut self, note: impl Into<String>) {
        self.notes.push(note.into());
    }
}

/// A report that can be rendered as text tables and charts, or serialized.
pub trait Report: Serialize {
    /// Returns the report as text tables.
    fn tables(&self) -> Vec<Table>;

    /// Writes charts into `directory` and returns their paths.
    ///
    /// # Errors
    /// [`InputError::File`] if a chart cannot be written.
    fn charts(&self, directory: &std::path::Path) -> Result<Vec<String>, InputError>;
}

/// Writes borderless tables for a terminal, with numeric columns aligned right.
///
/// # Errors
/// Any error from `out`.
pub fn write_text(out: &mut dyn Write, tables: &[Table]) -> io::Result<()> {
    for (at, table) in tables.iter().enumerate() {
        if at > 0 {
            writeln!(out)?;
        }
        writeln!(out, "{}", table.title)?;
        if !table.rows.is_empty() {
            let mut drawn = comfy_table::Table::new();
            drawn
                .load_style(presets::NOTHING)
                .set_content_arrangement(ContentArrangement::Disabled)
                .set_header(table.header.iter().copied());
            for row in &table.rows {
                drawn.add_row(row);
            }
            for (at, column) in drawn.column_iter_mut().enumerate() {
                column.set_padding((2, 0));
                let mut cells = table.rows.iter().filter_map(|row| row.get(at));
                let figure = |cell: &String| {
                    cell.is_empty() || cell.starts_with(|c: char| c.is_ascii_digit() || c == '-')
                };
                if at > 0 && cells.all(figure) {
                    column.set_cell_alignment(CellAlignment::Right);
                }
            }
            for line in drawn.lines() {
                writeln!(out, "{}", line.trim_end())?;
            }
        }
        for note in &table.notes {
            writeln!(out, "  {note}")?;
        }
    }
    Ok(())
}

/// Writes a report as CSV, with one value per line and the columns section, item, measure and value.
///
/// # Errors
/// Any error from `out`.
pub fn write_csv(out: &mut dyn Write, report: &impl Serialize) -> io::Result<()> {
    let value = serde_json::to_value(report).map_err(io::Error::from)?;
    let mut writer = csv::Writer::from_writer(out);
    writer.write_record(["section", "item", "measure", "value"])?;
    let mut rows = Vec::new();
    flatten(&value, "", "", "", &mut rows);
    for row in rows {
        writer.write_record(row)?;
    }
    writer.flush()
}

fn flatten(
    value: &serde_json::Value,
    section: &str,
    item: &str,
    measure: &str,
    rows: &mut Vec<[String; 4]>,
) {
    use serde_json::Value;
    match value {
        Value::Object(fields) => {
            for (name, value) in fields {
                if section.is_empty() && matches!(value, Value::Object(_) | Value::Array(_)) {
                    flatten(value, name, item, measure, rows);
                } else {
                    flatten(value, section, item, &dotted(measure, name), rows);
                }
            }
        }
        Value::Array(items) => {
            for (at, value) in items.iter().enumerate() {
                let named = value.get("name").and_then(Value::as_str);
                let name = named.map_or_else(|| (at + 1).to_string(), str::to_owned);
                flatten(value, section, &dotted(item, &name), measure, rows);
            }
        }
        Value::Null => {}
        scalar => {
            let value = scalar.as_str().map_or_else(|| scalar.to_string(), as_text);
            rows.push([as_text(section), as_text(item), as_text(measure), value]);
        }
    }
}

/// Adds an apostrophe where a spreadsheet would read a formula. Text that already starts with one
/// gets another, so that a program can restore any text by removing the first.
fn as_text(text: &str) -> String {
    match text.trim_start().starts_with(['=', '+', '-', '@']) || text.starts_with('\'') {
        true => format!("'{text}"),
        false => text.to_owned(),
    }
}

fn dotted(parent: &str, name: &str) -> String {
    if parent.is_empty() {
        name.to_owned()
    } else {
        format!("{parent}.{name}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn csv_keeps_text_from_becoming_a_formula_and_leaves_numbers_alone() {
        let keys = ["=1+1", "+1", "-1", "@a", "\t=1", "'a", "a=1"];
        let report = serde_json::json!({ "keys": keys, "nodes": [{ "change": -3, "name": "=n" }] });
        let mut csv = Vec::new();
        write_csv(&mut csv, &report).expect("written");
        let expected = "section,item,measure,value\n\
            keys,1,,'=1+1\nkeys,2,,'+1\nkeys,3,,'-1\nkeys,4,,'@a\nkeys,5,,'\t=1\nkeys,6,,''a\n\
            keys,7,,a=1\nnodes,'=n,change,-3\nnodes,'=n,name,'=n\n";
        assert_eq!(String::from_utf8_lossy(&csv), expected);
    }
}
