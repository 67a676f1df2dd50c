//! Progress reporting for long operations. The caller decides how to display it.

/// Receives progress updates.
pub trait Progress {
    /// Starts a phase. `total`, if known, is in the same unit as [`Progress::at`].
    fn start(&self, what: &str, total: Option<u64>);
    /// Reports how much of the current phase is complete.
    fn at(&self, done: u64);
    /// Reports how an ambiguous line of an input file was interpreted.
    fn note(&self, _path: &str, _line: u64, _message: &str) {}
}

/// Discards all progress updates.
#[derive(Clone, Copy, Debug, Default)]
pub struct Silent;

impl Progress for Silent {
    fn start(&self, _: &str, _: Option<u64>) {}
    fn at(&self, _: u64) {}
}
