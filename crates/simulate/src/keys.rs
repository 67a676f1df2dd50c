//! Key sources: synthetic keys, key lists and traces.
//!
//! Keys are streamed, one line (at most [`MAX_LINE_BYTES`]) at a time. For files, the 64-bit hashes and
//! request counts of the first [`MAX_REMEMBERED`] keys are kept, so that a repeated key adds its requests
//! but is counted once.

use std::{
    collections::HashMap,
    path::{Path, PathBuf},
};

use annulus_ring::HashName;

use crate::{
    InputError,
    error::setting,
    lines::Lines,
    progress::Progress,
    trace,
    zipf::{Apportion, mix},
};

/// Longest line of a key list or a trace, in bytes.
pub const MAX_LINE_BYTES: usize = 64 * 1024;
/// How many distinct keys of a file are remembered to detect repeats. Takes at most 144 MiB.
pub const MAX_REMEMBERED: usize = 4 << 20;
/// Sums of bytes and requests stay below this, so that every JSON reader holds them exactly.
pub(crate) const MAX_SUM: u64 = 1 << 53;
/// The maximum number of synthetic keys.
pub const MAX_SYNTHETIC: u64 = 1_000_000_000;
/// The number of keys between progress updates.
const PROGRESS_INTERVAL: u64 = 1 << 16;

const REPEATED_KEY: &str = "this key repeats, but --keys generates its own request counts; if the file is a request \
    log, pass it to --trace";

/// A key with its value size and request count.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Record<'a> {
    /// The key's bytes.
    pub key: &'a [u8],
    /// The size of the value, in bytes. It is 0 if an earlier record has given the key a size.
    pub bytes: u64,
    /// The number of requests in this record.
    pub requests: u64,
    /// The key's cumulative requests, including this record.
    pub so_far: u64,
    /// Whether this is the first record with this key.
    pub first: bool,
}

impl Record<'_> {
    /// Whether the record adds a key or bytes, and not only requests.
    pub(crate) fn is_data(&self) -> bool {
        self.first || self.bytes > 0
    }
}

/// The distribution of requests over keys.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Popularity {
    /// All keys are equally popular.
    Uniform,
    /// The i-th key gets requests in proportion to 1 / i^s (G. K. Zipf, 1949).
    Zipf(f64),
}

/// A log-uniform distribution of value sizes from `least` to `most` bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Sizes {
    /// The minimum size, in bytes.
    pub least: u64,
    /// The maximum size, in bytes.
    pub most: u64,
}

impl Sizes {
    fn of(self, seed: u64, index: u64) -> u64 {
        if self.least == self.most {
            return self.least;
        }
        // Use 53 random bits, the precision of an `f64`.
        let part = (mix(seed ^ 0x0051_57e5, index) >> 11) as f64 / (1_u64 << 53) as f64;
        let (low, high) = ((self.least.max(1) as f64).ln(), (self.most as f64).ln());
        ((low + part * (high - low)).exp().round() as u64).clamp(self.least, self.most)
    }
}

/// Keys generated from a seed.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Synthetic {
    /// The number of keys.
    pub count: u64,
    /// Equal seeds give equal keys, sizes and requests.
    pub seed: u64,
    /// The distribution of requests over keys.
    pub popularity: Popularity,
    /// The total number of requests.
    pub requests: u64,
    /// The distribution of value sizes.
    pub sizes: Sizes,
    /// Whether keys are `user:1`, `user:2`, ..., a realistic pattern that exposes weak hashes. Otherwise,
    /// `user:` is followed by 16 pseudorandom hexadecimal digits.
    pub sequential: bool,
}

/// A list of keys in a file.
#[derive(Clone, Debug, PartialEq)]
pub struct KeyList {
    /// The file; gzip is recognised by its first bytes.
    pub path: PathBuf,
    /// Keep every byte of a line except its final LF.
    pub raw: bool,
    /// The seed for value sizes.
    pub seed: u64,
    /// The distribution of requests over keys. The first line is the most popular.
    pub popularity: Popularity,
    /// The total number of requests, or 0 for ten per line.
    pub requests: u64,
    /// The distribution of value sizes.
    pub sizes: Sizes,
}

/// A source of keys.
#[derive(Clone, Debug, PartialEq)]
pub enum Source {
    /// Keys generated from a seed.
    Synthetic(Synthetic),
    /// A file with one key per line.
    Keys(KeyList),
    /// A trace file with the columns key, bytes and requests.
    Trace(PathBuf),
    /// A trace file whose keys are used byte for byte. No row is skipped as a spreadsheet's totals row.
    RawTrace(PathBuf),
}

/// Totals over all records of a source.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize)]
pub struct Totals {
    /// The number of distinct keys. See also `repeats_unknown`.
    pub keys: u64,
    /// The total size of the values, in bytes.
    pub bytes: u64,
    /// The total number of requests.
    pub requests: u64,
    /// The number of lines that repeat an earlier key.
    pub repeated: u64,
    /// The number of lines without a key.
    pub empty_lines: u64,
    /// Whether the file exceeded [`MAX_REMEMBERED`] keys, so that some repeats may count as new keys.
    pub repeats_unknown: bool,
}

impl Source {
    /// Calls `each` with every record, in order, and returns the totals.
    ///
    /// # Errors
    /// [`InputError`] for the first invalid line or setting.
    pub fn visit(
        &self,
        progress: &dyn Progress,
        mut each: impl FnMut(Record<'_>),
    ) -> Result<Totals, InputError> {
        match self {
            Self::Synthetic(synthetic) => synthetic.try_visit(progress, |record| {
                each(record);
                Ok(())
            }),
            Self::Keys(list) => list.visit(progress, &mut each),
            Self::Trace(path) => trace::read::visit(path, false, progress, &mut each),
            Self::RawTrace(path) => trace::read::visit(path, true, progress, &mut each),
        }
    }

    /// Returns a one-line description for reports.
    #[must_use]
    pub fn describe(&self) -> String {
        match self {
            Self::Synthetic(synthetic) => format!(
                "{} synthetic {}keys, seed {}, {}",
                crate::text::grouped(synthetic.count),
                if synthetic.sequential {
                    "sequential "
                } else {
                    ""
                },
                synthetic.seed,
                synthetic.popularity
            ),
            Self::Keys(list) => format!("keys from {}, {}", list.path.display(), list.popularity),
            Self::Trace(path) | Self::RawTrace(path) => format!("trace {}", path.display()),
        }
    }
}

impl std::fmt::Display for Popularity {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Uniform => f.write_str("uniform"),
            Self::Zipf(exponent) => write!(f, "zipf {exponent}"),
        }
    }
}

impl Synthetic {
    /// Validates the settings.
    ///
    /// # Errors
    /// [`InputError::Setting`] if a value is out of range.
    pub fn check(&self) -> Result<(), InputError> {
        if self.count == 0 || self.count > MAX_SYNTHETIC {
            return Err(setting("--key-count", self.count, "1 to 1,000,000,000"));
        }
        check_weights(self.requests, self.popularity, self.sizes)?;
        let most = u128::from(self.count) * u128::from(self.sizes.most);
        if most >= u128::from(MAX_SUM) {
            let found = format!("{} for {} keys", self.sizes.most, self.count);
            return Err(setting("--value-bytes", found, "a sum below 2^53 bytes"));
        }
        Ok(())
    }

    /// Writes the key with this index into `key`.
    pub fn key(&self, index: u64, key: &mut Vec<u8>) {
        use std::io::Write;
        key.clear();
        // Writing to memory cannot fail.
        let _ = if self.sequential {
            write!(key, "user:{}", index + 1)
        } else {
            // For a fixed seed, `mix` is a bijection of the index, so keys are unique.
            write!(key, "user:{:016x}", mix(self.seed, index))
        };
    }

    pub(crate) fn try_visit(
        &self,
        progress: &dyn Progress,
        mut each: impl FnMut(Record<'_>) -> Result<(), InputError>,
    ) -> Result<Totals, InputError> {
        self.check()?;
        let mut parts = Apportion::new(self.popularity, self.count, self.requests);
        let mut totals = Totals::default();
        let mut key = Vec::with_capacity(32);
        progress.start("keys", Some(self.count));
        for index in 0..self.count {
            self.key(index, &mut key);
            let requests = parts.next();
            let record = Record {
                key: &key,
                bytes: self.sizes.of(self.seed, index),
                requests,
                so_far: requests,
                first: true,
            };
            totals.keys += 1;
            totals.bytes += record.bytes;
            totals.requests += record.requests;
            each(record)?;
            if index.is_multiple_of(PROGRESS_INTERVAL) {
                progress.at(index);
            }
        }
        Ok(totals)
    }
}

/// Validates the request, popularity and size settings shared by synthetic keys and key lists.
pub(crate) fn check_weights(
    requests: u64,
    popularity: Popularity,
    sizes: Sizes,
) -> Result<(), InputError> {
    if requests >= MAX_SUM {
        return Err(setting("--requests", requests, "less than 2^53"));
    }
    if let Popularity::Zipf(exponent) = popularity
        && !(0.0..=5.0).contains(&exponent)
    {
        return Err(setting("--zipf", exponent, "0 to 5; 0.8 to 1.2 are common"));
    }
    if sizes.least > sizes.most {
        let found = format!("{}..{}", sizes.least, sizes.most);
        return Err(setting("--value-bytes", found, "MIN..MAX"));
    }
    Ok(())
}

impl KeyList {
    fn visit(
        &self,
        progress: &dyn Progress,
        each: &mut dyn FnMut(Record<'_>),
    ) -> Result<Totals, InputError> {
        check_weights(self.requests, self.popularity, self.sizes)?;
        if self.path.metadata().is_ok_and(|file| !file.is_file()) {
            let expected = "a regular file, because a key list is read twice";
            return Err(setting("--keys", self.path.display(), expected));
        }
        // Distributing requests needs the key count, so a first pass only counts lines.
        let mut count = 0;
        let mut lines = Lines::open(&self.path, self.raw, progress, "counting keys")?;
        while let Some((_, line)) = lines.next_line()? {
            let key = if self.raw { line } else { line.trim_ascii() };
            count += u64::from(!key.is_empty());
        }
        let requests = match self.requests {
            0 => count * 10,
            requests => requests,
        };
        let mut requests = Apportion::new(self.popularity, count, requests);
        let mut tally = Tally::new(&self.path);
        let mut lines = Lines::open(&self.path, self.raw, progress, "keys")?;
        while let Some((at, key)) = lines.next_key()? {
            if key.is_empty() {
                tally.totals.empty_lines += 1;
                continue;
            }
            let bytes = self.sizes.of(self.seed, tally.totals.keys);
            let record = tally.record(key, bytes, requests.next(), at)?;
            if !record.first && tally.totals.repeated == 1 {
                progress.note(&tally.path, at, REPEATED_KEY);
            }
            each(record);
        }
        tally.end()
    }
}

/// A bit that no sum of requests reaches. A miss in a cache's log has 0 bytes, and says nothing about the value.
const SIZED: u64 = 1 << 63;

/// Accumulates a file's totals and detects repeated keys.
pub(crate) struct Tally {
    path: String,
    pub totals: Totals,
    /// Cumulative requests by key hash, plus [`SIZED`] once a record has given the key a size.
    seen: HashMap<u64, u64>,
}

impl Tally {
    pub fn new(path: &Path) -> Self {
        Self {
            path: path.display().to_string(),
            totals: Totals::default(),
            seen: HashMap::new(),
        }
    }

    pub fn record<'a>(
        &mut self,
        key: &'a [u8],
        bytes: u64,
        requests: u64,
        line: u64,
    ) -> Result<Record<'a>, InputError> {
        let hash = HashName::Xxh3_64.hash(0x5eed, key);
        let room = self.seen.len() < MAX_REMEMBERED;
        let sized = if bytes > 0 { SIZED } else { 0 };
        let (first, so_far, bytes) = match self.seen.get_mut(&hash) {
            Some(entry) => {
                let bytes = if *entry & SIZED == 0 { bytes } else { 0 };
                *entry = (*entry + requests) | sized;
                (false, *entry & !SIZED, bytes)
            }
            None => {
                if room {
                    self.seen.insert(hash, requests | sized);
                }
                self.totals.repeats_unknown |= !room;
                (true, requests, bytes)
            }
        };
        let totals = &mut self.totals;
        totals.keys += u64::from(first);
        totals.repeated += u64::from(!first);
        totals.bytes += bytes;
        totals.requests += requests;
        let over = [("bytes", totals.bytes), ("requests", totals.requests)];
        if let Some((column, _)) = over.into_iter().find(|(_, sum)| *sum >= MAX_SUM) {
            let path = self.path.clone();
            return Err(InputError::Sum { path, line, column });
        }
        Ok(Record {
            key,
            bytes,
            requests,
            so_far,
            first,
        })
    }

    pub fn end(self) -> Result<Totals, InputError> {
        match self.totals.keys {
            0 => Err(InputError::NoKeys { path: self.path }),
            _ => Ok(self.totals),
        }
    }
}
