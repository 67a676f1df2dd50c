//! What a process has read, written and allocated, from `/proc` and its data directory.

use std::{
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
    time::Duration,
};

use annulus_tests::process::Process;

const SAMPLE_INTERVAL: Duration = Duration::from_millis(100);

/// A process's counters since its start. Sizes are in bytes.
#[derive(Clone, Copy)]
pub struct Usage {
    /// Bytes returned by read calls, even from the page cache.
    pub read: f64,
    pub read_calls: f64,
    /// Bytes passed to write calls.
    pub written: f64,
    /// Bytes of the page cache that the process dirtied. Each sync of a partial page counts the whole page.
    pub dirtied: f64,
    pub peak_memory: f64,
    pub cpu_seconds: f64,
}

impl Usage {
    pub fn of(process: &Process) -> Self {
        let file = |name: &str| {
            std::fs::read_to_string(format!("/proc/{}/{name}", process.pid()))
                .expect("a running process")
        };
        let text = file("io") + &file("status");
        let field = |name: &str| {
            let line = text.lines().find_map(|line| line.strip_prefix(name));
            line.and_then(|line| line.split_whitespace().next()?.parse::<f64>().ok())
                .unwrap_or_else(|| panic!("{} has exited: /proc has no {name}", process.name))
        };
        Self {
            read: field("rchar:"),
            read_calls: field("syscr:"),
            written: field("wchar:"),
            dirtied: field("write_bytes:"),
            peak_memory: field("VmHWM:") * 1024.0,
            cpu_seconds: process.cpu_time().as_secs_f64(),
        }
    }
}

/// The allocated bytes under `dir`. Files that vanish meanwhile are skipped.
pub fn disk(dir: &Path) -> f64 {
    let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
    entries
        .map(|entry| match entry.metadata() {
            Ok(metadata) if metadata.is_dir() => disk(&entry.path()),
            Ok(metadata) => metadata.blocks() as f64 * 512.0,
            Err(_) => 0.0,
        })
        .sum()
}

/// Runs `work`, and also returns the highest disk use of each directory meanwhile.
pub async fn with_peak_disk<T, const N: usize>(
    dirs: &[PathBuf; N],
    work: impl Future<Output = T>,
) -> (T, [f64; N]) {
    let mut work = std::pin::pin!(work);
    let mut peaks = [0.0; N];
    loop {
        let ended = tokio::time::timeout(SAMPLE_INTERVAL, work.as_mut()).await;
        for (peak, dir) in peaks.iter_mut().zip(dirs) {
            *peak = disk(dir).max(*peak);
        }
        if let Ok(output) = ended {
            return (output, peaks);
        }
    }
}
