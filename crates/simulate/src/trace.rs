//! Traces: lines of key, bytes, requests, separated by commas, semicolons, tabs or pipes.
//!
//! ```text
//!   key,bytes,requests        a header is allowed, in any order and with more columns
//!   user:17,2048,120
//!   "a,b",64,3                quotes as in RFC 4180, but a record is one line
//! ```
//!
//! A request log has no column `requests`, and each line counts as one. Without a header, its lines are bare keys.

mod columns;
mod number;
pub(crate) mod read;

use std::{
    fs::File,
    io::{BufWriter, Write},
    path::Path,
};

use crate::{
    InputError,
    error::file_error,
    keys::{Synthetic, Totals},
    progress::Progress,
};

const NAMES: [&str; 3] = ["key", "bytes", "requests"];

/// Streams a synthetic trace with a header to `path`. A `.tsv` extension selects tabs, and `.gz` selects
/// gzip. Each line has a key of at most 21 bytes and two numbers.
///
/// # Errors
/// [`InputError`] if the settings are invalid or the file cannot be written.
pub fn generate(
    synthetic: &Synthetic,
    path: &Path,
    progress: &dyn Progress,
) -> Result<Totals, InputError> {
    synthetic.check()?;
    let refused = |source| file_error(path, source);
    let name = path
        .file_name()
        .unwrap_or_default()
        .to_string_lossy()
        .to_lowercase();
    let delimiter = if name.trim_end_matches(".gz").ends_with(".tsv") {
        b'\t'
    } else {
        b','
    };
    let file = BufWriter::new(File::create(path).map_err(refused)?);
    let mut out = if name.ends_with(".gz") {
        Out::Gzip(flate2::write::GzEncoder::new(
            file,
            flate2::Compression::default(),
        ))
    } else {
        Out::Plain(file)
    };
    let mut writer = csv::WriterBuilder::new()
        .delimiter(delimiter)
        .from_writer(&mut out);
    // csv's own conversion to `io::Error` loses the error kind, by which callers detect a closed pipe.
    let failed = |error: csv::Error| match error.kind() {
        csv::ErrorKind::Io(source) => refused(std::io::Error::new(source.kind(), error)),
        _ => refused(error.into()),
    };
    writer.write_record(NAMES).map_err(failed)?;
    let totals = synthetic.try_visit(progress, |record| {
        let (bytes, requests) = (record.bytes.to_string(), record.requests.to_string());
        writer
            .write_record([record.key, bytes.as_bytes(), requests.as_bytes()])
            .map_err(failed)
    })?;
    writer.flush().map_err(refused)?;
    drop(writer);
    out.finish().map_err(refused).map(|()| totals)
}

/// An output file, optionally compressed.
enum Out {
    Plain(BufWriter<File>),
    Gzip(flate2::write::GzEncoder<BufWriter<File>>),
}

impl Out {
    /// Flushes buffered data and, for gzip, writes the trailer.
    fn finish(self) -> std::io::Result<()> {
        match self {
            Self::Plain(mut file) => file.flush(),
            Self::Gzip(encoder) => encoder.finish()?.flush(),
        }
    }
}

impl Write for Out {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        match self {
            Self::Plain(file) => file.write(bytes),
            Self::Gzip(encoder) => encoder.write(bytes),
        }
    }
    fn flush(&mut self) -> std::io::Result<()> {
        match self {
            Self::Plain(file) => file.flush(),
            // A flush would end the gzip block early. `finish` writes the remaining data.
            Self::Gzip(_) => Ok(()),
        }
    }
}
