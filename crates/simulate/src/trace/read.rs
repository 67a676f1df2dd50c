//! Reads a trace file, skipping the title rows, blank rows and totals rows that spreadsheets add.

use std::path::Path;

use annulus_util::csv::is_filler;

use super::columns::{Columns, Row};
use crate::{
    InputError,
    keys::{Record, Tally, Totals},
    lines::{Lines, TRIMMED},
    progress::Progress,
};

const MAX_TITLE_ROWS: usize = 100;
const TOTAL_LABELS: [&str; 5] = ["total", "totals", "grand total", "subtotal", "sum"];
const SKIPPED_TOTAL: &str = "skipped a totals row; --raw-keys counts it as a key";

pub(crate) fn visit(
    path: &Path,
    raw: bool,
    progress: &dyn Progress,
    each: &mut dyn FnMut(Record<'_>),
) -> Result<Totals, InputError> {
    let name = path.display().to_string();
    let mut tally = Tally::new(path);
    let mut lines = Lines::open(path, raw, progress, "trace")?;
    let Some(start) = find_start(&mut lines, &name, raw, progress, &mut tally)? else {
        return tally.end();
    };
    let mut columns = start.columns;
    let is_log = columns.is_log();
    let mut sums = Sums::default();
    let mut trimmed = false;
    let mut take = |line: u64, text: &[u8]| -> Result<(), InputError> {
        if is_filler(text) {
            tally.totals.empty_lines += 1;
            return Ok(());
        }
        let row = columns.parse(text, line)?;
        if row.trimmed && !std::mem::replace(&mut trimmed, true) {
            progress.note(&name, line, TRIMMED);
        }
        let note = |note: &str| progress.note(&name, line, note);
        let is_key = match is_log {
            _ if raw => true,
            true => sums.admit_request(&row, note),
            false => sums.admit(&row, line, note),
        };
        if is_key {
            let [bytes, requests] = row.values;
            each(tally.record(row.key, bytes, requests, line)?);
        }
        Ok(())
    };
    for (line, text) in &start.rows {
        take(*line, text)?;
    }
    while let Some((line, text)) = lines.next_line()? {
        take(line, text)?;
    }
    if is_log && tally.totals.keys > 0 {
        // The file may instead be a list of keys, or have its counts under another name.
        if tally.totals.repeated == 0 {
            return Err(InputError::Content {
                path: name.clone(),
                line: start.line,
                problem: "there is no column \"requests\", and no key repeats as in a request log"
                    .to_owned(),
                next: "name the column of request counts \"requests\", or pass a list of keys to --keys",
            });
        }
        let note = match columns.has_bytes() {
            true => "there is no column \"requests\", so each line counts as one request",
            false => {
                "there is no column \"requests\" or \"bytes\", so each line counts as one request of 0 bytes"
            }
        };
        progress.note(&name, start.line, note);
    }
    if let Some((line, problem)) = sums.ambiguous {
        return Err(InputError::Content {
            path: name,
            line,
            problem,
            next: "remove the row, or pass --raw-keys to count it as a key",
        });
    }
    tally.end()
}

/// The beginning of a trace's data.
struct Start<'a> {
    columns: Columns<'a>,
    /// The line of the header, or else of the first row.
    line: u64,
    /// The rows that were read to find the columns, with their line numbers.
    rows: Vec<(u64, Vec<u8>)>,
}

/// Reads until the columns are known. Returns `None` if the file has no rows.
fn find_start<'a>(
    lines: &mut Lines<'_>,
    name: &'a str,
    raw: bool,
    progress: &dyn Progress,
    tally: &mut Tally,
) -> Result<Option<Start<'a>>, InputError> {
    // Unparsable leading rows are titles only if a header follows. Otherwise they are a log's keys, or bad data.
    let mut rows: Vec<(u64, Vec<u8>)> = Vec::new();
    let mut errors: Vec<InputError> = Vec::new();
    while let Some((line, text)) = lines.next_line()? {
        if is_filler(text) {
            tally.totals.empty_lines += 1;
            continue;
        }
        let detected = Columns::detect(text, name, line, raw);
        // Below more bare keys than a title has lines, a lone `key` is one more request.
        let is_key = rows.len() > 3
            && Columns::is_bare_key(text)
            && rows.iter().all(|(_, above)| Columns::is_bare_key(above));
        if is_key && matches!(detected, Ok((_, true))) {
            rows.push((line, text.to_vec()));
            break;
        }
        if let Ok((columns, true)) = detected {
            if !rows.is_empty() {
                progress.note(name, line, "skipped the rows above this header");
            }
            let rows = Vec::new();
            return Ok(Some(Start {
                columns,
                line,
                rows,
            }));
        }
        rows.push((line, text.to_vec()));
        match detected {
            Ok((columns, _)) if errors.is_empty() => {
                return Ok(Some(Start {
                    columns,
                    line,
                    rows,
                }));
            }
            Err(error) if errors.len() < MAX_TITLE_ROWS => errors.push(error),
            _ => break,
        }
    }
    if let Some(&(line, _)) = rows.first()
        && rows.iter().all(|(_, text)| Columns::is_bare_key(text))
    {
        let columns = Columns::keys_only(name, raw);
        return Ok(Some(Start {
            columns,
            line,
            rows,
        }));
    }
    // If several leading rows failed to parse, prefer the error of a header that lacks a column.
    errors
        .into_iter()
        .min_by_key(|error| !matches!(error, InputError::Header { .. }))
        .map_or(Ok(None), Err)
}

fn has_total_label(row: &Row<'_>) -> bool {
    let label = row.key.strip_suffix(b":").unwrap_or(row.key);
    TOTAL_LABELS
        .iter()
        .any(|name| label.eq_ignore_ascii_case(name.as_bytes()))
}

/// Running column sums, used to recognize a totals row.
#[derive(Default)]
struct Sums {
    rows: u64,
    values: [u64; 2],
    noted: bool,
    /// The line number and error message if the latest row could be either a total or a key.
    ambiguous: Option<(u64, String)>,
}

impl Sums {
    /// Returns whether a log's row counts as a request. Only its bytes can show that it is a total.
    fn admit_request(&mut self, row: &Row<'_>, note: impl Fn(&str)) -> bool {
        let (bytes, sum) = (row.values[0], self.values[0]);
        if has_total_label(row) && self.rows > 1 && bytes > 0 && bytes == sum {
            note(SKIPPED_TOTAL);
            return false;
        }
        self.rows += 1;
        self.values[0] = sum.saturating_add(bytes);
        true
    }

    /// Returns whether the row counts as a key.
    fn admit(&mut self, row: &Row<'_>, line: u64, note: impl Fn(&str)) -> bool {
        let labelled = has_total_label(row);
        let adds_up = self.rows > 0 && row.values == self.values;
        self.ambiguous = None;
        if labelled && adds_up {
            note(SKIPPED_TOTAL);
            return false;
        }
        if labelled && !std::mem::replace(&mut self.noted, true) {
            note("this key is named like a totals row");
        }
        // An unlabeled row that equals the sums is suspect only after three rows, because fewer can match
        // by coincidence.
        if (labelled && self.rows > 0) || (adds_up && self.rows >= 3 && self.values != [0, 0]) {
            let key = String::from_utf8_lossy(row.key);
            let [bytes, requests] = self.values;
            let problem = format!(
                "{key:?} could be a totals row or a key; the rows above sum to {bytes} bytes and {requests} requests"
            );
            self.ambiguous = Some((line, problem));
        }
        self.rows += 1;
        self.values = [0, 1].map(|at| self.values[at].saturating_add(row.values[at]));
        true
    }
}
