//! Fills the unused end of sled's last segment with zeros, so that later writes do not grow the file.
//!
//! A sync that grows a file must also write its metadata, which takes more than twice as long. sled clears
//! unused space with zeros too, and treats them as the end of its log.

use std::fs::{File, OpenOptions};
use std::io::{self, Write as _};
use std::path::Path;

/// The size of sled's segments, which is its default.
const SEGMENT_BYTES: u64 = 512 << 10;

/// sled's log file, opened for appending. An append cannot overwrite what sled writes at the same time.
pub(super) struct Padding {
    file: File,
    /// The number of the segment that sled was filling at the last call of [`Self::extend`].
    segment: Option<u64>,
}

impl Padding {
    pub(super) fn open(path: &Path) -> io::Result<Self> {
        Ok(Self {
            file: OpenOptions::new().append(true).open(path)?,
            segment: None,
        })
    }

    /// Extends the file to the end of its last segment. The next sync of the log includes the zeros.
    ///
    /// `position` counts all bytes that sled has ever logged. The file grows only when that enters a segment.
    pub(super) fn extend(&mut self, position: u64) -> io::Result<()> {
        let segment = position / SEGMENT_BYTES;
        if self.segment.replace(segment) == Some(segment) {
            return Ok(());
        }
        let length = self.file.metadata()?.len();
        let missing = length.next_multiple_of(SEGMENT_BYTES) - length;
        self.file.write_all(&vec![0; missing as usize])
    }
}
