//! Measures a daemon's resources, and decides whether one keeps growing.

use std::{fs, os::unix::fs::MetadataExt as _, path::Path};

/// A `kv` journal grows until the engine starts the next one, so only its size beyond this counts.
const JOURNAL_KIB: u64 = 100 << 10;

#[derive(Clone, Copy, Debug)]
pub enum Resource {
    MemoryKib,
    Threads,
    Descriptors,
    DiskKib,
}

impl Resource {
    pub const ALL: [Self; 4] = [
        Self::MemoryKib,
        Self::Threads,
        Self::Descriptors,
        Self::DiskKib,
    ];

    pub fn measure(self, pid: u32, dir: &Path) -> u64 {
        match self {
            Self::MemoryKib => status(pid, "RssAnon:") + status(pid, "VmSwap:"),
            Self::Threads => status(pid, "Threads:"),
            Self::Descriptors => {
                let open = fs::read_dir(format!("/proc/{pid}/fd"));
                open.expect("the daemon runs").count() as u64
            }
            Self::DiskKib => {
                let (journals, others) = disk_kib(dir);
                others + journals.saturating_sub(JOURNAL_KIB)
            }
        }
    }

    /// Whether the resource grows by design until the servers' histories have reached their caps.
    pub fn holds_history(self) -> bool {
        matches!(self, Self::MemoryKib | Self::DiskKib)
    }

    /// Whether the minimum rises by more than noise from each third of `samples` to the next. Minima
    /// ignore bursts and compaction cycles, and a single step is not a trend.
    pub fn keeps_growing(self, samples: &[u64]) -> bool {
        let [first, second, third] = [0, 1, 2].map(|part| {
            let part = &samples[samples.len() * part / 3..samples.len() * (part + 1) / 3];
            *part.iter().min().expect("at least three samples")
        });
        let noise = match self {
            Self::MemoryKib | Self::DiskKib => 1_024 + first / 50,
            Self::Threads | Self::Descriptors => 4,
        };
        second > first + noise && third > second + noise
    }
}

fn status(pid: u32, field: &str) -> u64 {
    let text = fs::read_to_string(format!("/proc/{pid}/status")).expect("the daemon runs");
    let value = text
        .split_whitespace()
        .skip_while(|word| *word != field)
        .nth(1);
    value
        .and_then(|value| value.parse().ok())
        .unwrap_or_else(|| panic!("no {field} in {text}"))
}

/// The allocated size of the journals under `dir`, and of everything else. Files may vanish meanwhile.
fn disk_kib(dir: &Path) -> (u64, u64) {
    let (mut journals, mut others) = (0, 0);
    for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
        let size = entry.metadata().map_or(0, |file| file.blocks() / 2);
        if entry.path().extension().is_some_and(|end| end == "jnl") {
            journals += size;
        } else {
            let inside = disk_kib(&entry.path());
            journals += inside.0;
            others += inside.1 + size;
        }
    }
    (journals, others)
}

#[test]
fn a_leak_counts_as_growth_but_cycles_steps_and_noise_do_not() {
    let grows = |resource: Resource, sample: fn(u64) -> u64| {
        resource.keeps_growing(&Vec::from_iter((0..18).map(sample)))
    };
    for size in [Resource::MemoryKib, Resource::DiskKib] {
        assert!(grows(size, |at| 50_000 + 400 * at));
        assert!(grows(size, |at| 50_000 + 400 * at + 30_000 * (at % 3)));
        assert!(!grows(size, |at| 50_000 + 30_000 * (at % 5)));
        assert!(!grows(size, |at| 50_000 + 30_000 * (at / 12)));
        assert!(!grows(size, |at| 50_000 + 30_000 * at.min(6)));
        assert!(!grows(size, |at| 50_000 + 50 * at));
        assert!(!grows(size, |at| 50_000 - 400 * at));
    }
    for count in [Resource::Threads, Resource::Descriptors] {
        assert!(grows(count, |at| 20 + at));
        assert!(!grows(count, |at| 20 + at / 6));
        assert!(!grows(count, |at| 20 + 10 * at * (at % 2)));
    }
}
