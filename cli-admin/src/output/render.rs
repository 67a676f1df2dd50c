//! Prints data as tables or as JSON.
//!
//! JSON parsers that use doubles corrupt integers above 2^53, so any value that may exceed that is a
//! string: epochs, hashes, tokens, positions and counters. Checksums and IDs are hexadecimal strings.

use std::{
    fmt,
    io::{self, Write},
    os::fd::AsFd,
};

pub use annulus_cli_base::output::Output;
pub use annulus_util::grouped;
use bytesize::ByteSize;
use comfy_table::{ContentArrangement, Table, presets};
use indicatif::ProgressStyle;
use serde::{Serialize, Serializer};
use tokio::{io::Interest, net::unix::pipe};

use crate::{
    exit::{Failure, Result},
    input::values::millis,
};

/// A 64-bit integer that is serialized as a decimal string.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Wide(pub u64);

impl Serialize for Wide {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        to.collect_str(&self.0)
    }
}
impl fmt::Display for Wide {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.0, f)
    }
}
impl From<u64> for Wide {
    fn from(value: u64) -> Self {
        Self(value)
    }
}

/// A hash or token, printed as 16 hexadecimal digits in both tables and JSON.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Hex64(pub u64);

impl Serialize for Hex64 {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        to.collect_str(self)
    }
}
impl fmt::Display for Hex64 {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

/// A value that can be printed as a table or as JSON.
pub trait Render: Serialize {
    /// Writes the human-readable form, ending with a newline.
    fn table(&self, out: &mut dyn Write) -> io::Result<()>;
}

/// Prints `value` to standard output in the format `output`.
///
/// # Errors
/// Fails if standard output cannot be written. A closed pipe, as with `| head`, is not an error.
pub fn print(output: Output, value: &impl Render) -> Result {
    let mut bytes = Vec::new();
    match output {
        Output::Table => value.table(&mut bytes)?,
        Output::Json => {
            serde_json::to_writer_pretty(&mut bytes, value).map_err(io::Error::from)?;
            bytes.push(b'\n');
        }
        Output::Csv => return Err(no_csv()),
    }
    write_all(&bytes)
}

/// Prints `value` as one item of a stream. JSON output has one object per line.
///
/// # Errors
/// See [`print()`].
pub fn print_item(output: Output, value: &impl Render) -> Result {
    if output != Output::Json {
        return print(output, value);
    }
    let line = serde_json::to_string(value).map_err(io::Error::from)? + "\n";
    write_all(line.as_bytes())
}

/// The usage error of a command that has no CSV output.
pub fn no_csv() -> Failure {
    Failure::usage(
        "only `annulus simulate` and `annulus compare` print CSV",
        "use -o json",
    )
}

/// Writes bytes to standard output as they are.
///
/// # Errors
/// See [`print()`].
pub fn write_all(bytes: &[u8]) -> Result {
    write_part(bytes).map(drop)
}

/// Like [`write_all`], and returns whether standard output still has a reader.
///
/// # Errors
/// See [`print()`].
pub fn write_part(bytes: &[u8]) -> Result<bool> {
    let mut out = io::stdout().lock();
    match out.write_all(bytes).and_then(|()| out.flush()) {
        Ok(()) => Ok(true),
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(false),
        Err(error) => Err(error.into()),
    }
}

/// Resolves when the reader of standard output has gone, even if nothing is being written.
pub async fn stdout_closed() {
    let copy = io::stdout().as_fd().try_clone_to_owned();
    // The unchecked form leaves the descriptor blocking. It fails for a file, which has no reader.
    if let Ok(stdout) = copy.and_then(pipe::Sender::from_owned_fd_unchecked) {
        while let Ok(ready) = stdout.ready(Interest::WRITABLE).await {
            if ready.is_write_closed() {
                return;
            }
            // Clears the readiness, so that the next round sleeps.
            let _ = stdout.try_io(|| Err::<(), _>(io::ErrorKind::WouldBlock.into()));
        }
    }
    std::future::pending().await
}

/// Creates a borderless table, which is easy to parse with `awk`.
#[must_use]
pub fn columns(header: &[&str]) -> Table {
    let mut table = Table::new();
    table
        .load_style(presets::NOTHING)
        .set_content_arrangement(ContentArrangement::Disabled);
    table.set_header(header.iter().copied());
    table.column_iter_mut().for_each(|column| {
        column.set_padding((0, 2));
    });
    table
}

/// Writes a table without trailing spaces.
///
/// # Errors
/// Any error from `out`.
pub fn write_table(out: &mut dyn Write, table: &Table) -> io::Result<()> {
    table
        .lines()
        .try_for_each(|line| writeln!(out, "{}", line.trim_end()))
}

/// Writes one line per note.
pub fn write_notes(out: &mut dyn Write, notes: &[String]) -> io::Result<()> {
    notes
        .iter()
        .try_for_each(|note| writeln!(out, "note: {note}"))
}

/// Prints one line per note to standard error.
pub fn print_notes(notes: &[String]) {
    notes.iter().for_each(|note| eprintln!("note: {note}"));
}

/// Joins items with commas.
pub fn commas(items: impl IntoIterator<Item = impl ToString>) -> String {
    let items: Vec<String> = items.into_iter().map(|item| item.to_string()).collect();
    items.join(", ")
}

/// Puts another program's text on one line that cannot control a terminal.
#[must_use]
pub fn printable(text: &str) -> String {
    text.replace(char::is_control, " ")
}

/// Formats a table cell, with `-` for a missing value.
pub fn or_dash(value: Option<impl ToString>) -> String {
    value.map_or("-".to_owned(), |value| value.to_string())
}

/// The style of a progress bar, from an indicatif template.
pub fn bar_style(template: &str) -> ProgressStyle {
    let style = ProgressStyle::with_template(template).expect("the template is well-formed");
    style.progress_chars("=> ")
}

/// Formats milliseconds as a human-readable duration.
#[must_use]
pub fn span(ms: u64) -> String {
    match ms {
        0..1_000 => format!("{ms} ms"),
        1_000..60_000 => format!("{}.{} s", ms / 1_000, ms % 1_000 / 100),
        60_000..3_600_000 => format!("{} min {} s", ms / 60_000, ms / 1_000 % 60),
        _ => format!("{} h {} min", ms / 3_600_000, ms / 60_000 % 60),
    }
}

/// Formats a byte count in binary units.
#[must_use]
pub fn size(bytes: u64) -> String {
    ByteSize(bytes).to_string()
}

/// Formats the time since a Unix timestamp in ms. Clock skew between machines affects the result.
#[must_use]
pub fn ago(created_at_ms: u64) -> String {
    let now = millis(std::time::UNIX_EPOCH.elapsed().unwrap_or_default());
    format!("{} ago", span(now.saturating_sub(created_at_ms)))
}

/// The first 8 digits of a checksum, for tables.
#[must_use]
pub fn short(hex: &str) -> &str {
    hex.get(..8).unwrap_or(hex)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn json_encodes_64_bit_numbers_as_strings() {
        // 2^53 + 1 is the first integer that a double cannot represent.
        for number in [0, 1, (1 << 53) + 1, u64::MAX] {
            let json = serde_json::to_string(&Wide(number)).expect("serializes");
            assert_eq!(json, format!("\"{number}\""));
        }
        assert_eq!(
            serde_json::to_string(&Hex64(u64::MAX)).expect("ok"),
            "\"ffffffffffffffff\""
        );
    }

    #[test]
    fn numbers_durations_and_sizes_are_formatted_for_people() {
        assert_eq!(grouped(0), "0");
        assert_eq!(grouped(999), "999");
        assert_eq!(grouped(1_234_567), "1,234,567");
        assert_eq!(span(999), "999 ms");
        assert_eq!(span(2_340), "2.3 s");
        assert_eq!(span(125_000), "2 min 5 s");
        assert_eq!(span(7_260_000), "2 h 1 min");
        assert_eq!(size(0), "0 B");
        assert_eq!(size(1_023), "1023 B");
        assert_eq!(size(1_024), "1.0 KiB");
        assert_eq!(size(203 << 30), "203.0 GiB");
        assert_eq!(size(u64::MAX), "16.0 EiB");
    }

    #[test]
    fn tables_have_no_trailing_blanks() {
        let mut table = columns(&["NODE", "ZONE"]);
        table.add_row(["n1", "z1"]).add_row(["longer", "z"]);
        let mut out = Vec::new();
        write_table(&mut out, &table).expect("memory");
        let text = String::from_utf8(out).expect("text");
        assert!(text.lines().all(|line| line == line.trim_end()), "{text:?}");
        assert_eq!(text.lines().count(), 3);
    }
}
