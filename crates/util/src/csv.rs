//! Splits the records of slot maps, store lists and traces into cells.

use std::ops::Range;

use csv_core::ReadFieldResult;

/// The separators that spreadsheets and database shells write.
pub const SEPARATORS: [u8; 4] = *b"\t,;|";

/// Whether `line` is blank, has only empty cells, or is Excel's `sep=` line.
#[must_use]
pub fn is_filler(line: &[u8]) -> bool {
    let is_syntax = |byte: &u8| SEPARATORS.contains(byte) || b" \r\"".contains(byte);
    line.iter().all(is_syntax) || matches!(line.strip_prefix(b"sep="), Some([_]))
}

/// The input ends inside a quoted cell.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct UnterminatedQuote;

/// Reads one record at a time, and keeps its cells until the next.
#[derive(Debug)]
pub struct Reader {
    parser: csv_core::Reader,
    quoting: bool,
    raw: bool,
    output: Vec<u8>,
    /// Each cell's place in `output`, and whether its spaces are data.
    cells: Vec<(Range<usize>, bool)>,
}

impl Reader {
    /// Without `quoting`, quotes are data. With `raw`, so are the spaces around a cell.
    #[must_use]
    pub fn new(separator: u8, quoting: bool, raw: bool) -> Self {
        let mut builder = csv_core::ReaderBuilder::new();
        Self {
            parser: builder.delimiter(separator).quoting(quoting).build(),
            quoting,
            raw,
            output: Vec::new(),
            cells: Vec::new(),
        }
    }

    /// Reads the first record of `input`, which must end with LF, and returns the rest.
    ///
    /// # Errors
    /// [`UnterminatedQuote`].
    pub fn read<'a>(&mut self, mut input: &'a [u8]) -> Result<&'a [u8], UnterminatedQuote> {
        self.parser.reset();
        self.cells.clear();
        if self.output.len() <= input.len() {
            self.output = vec![0; input.len() + 1];
        }
        let is_space = |byte: &&u8| **byte == b' ';
        let mut start = 0;
        loop {
            // The parser treats spaces outside the quotes as data, so they are removed here.
            let padding = input.iter().take_while(is_space).count();
            let quoted = self.quoting && !self.raw && input.get(padding) == Some(&b'"');
            if quoted {
                input = &input[padding..];
            }
            let (result, read, mut written) =
                self.parser.read_field(input, &mut self.output[start..]);
            let ReadFieldResult::Field { record_end } = result else {
                return Err(UnterminatedQuote);
            };
            if quoted {
                written -= input[..read - 1].iter().rev().take_while(is_space).count();
            }
            self.cells
                .push((start..start + written, quoted || self.raw));
            (input, start) = (&input[read..], start + written);
            if record_end {
                return Ok(input);
            }
        }
    }

    /// How many cells the record has.
    #[must_use]
    pub fn cell_count(&self) -> usize {
        self.cells.len()
    }

    /// A cell, without the spaces that are not data.
    #[must_use]
    pub fn cell(&self, at: usize) -> &[u8] {
        let (range, is_exact) = self.cells[at].clone();
        match is_exact {
            true => &self.output[range],
            false => self.output[range].trim_ascii(),
        }
    }

    /// Whether [`Self::cell`] leaves out spaces.
    #[must_use]
    pub fn is_trimmed(&self, at: usize) -> bool {
        self.cell(at).len() < self.cells[at].0.len()
    }
}
