//! Records a process's changes to a directory with `strace`, and builds what a power cut at any point
//! could have left. `replay.py` describes the disk model.

use std::{
    path::{Path, PathBuf},
    process::Command,
};

use annulus_tests::files::copy_dir;
use tempfile::TempDir;

/// Descriptors as paths and strings in full, both in hexadecimal. Reads matter only for the file offset.
const STRACE: &str =
    "strace -D -f -qq -y -xx -s 67108864 --seccomp-bpf -e signal=none -e raw=read,readv";
const CALLS: &str = "--trace=/^(open|openat|mkdir|mkdirat|rmdir|unlink|unlinkat|rename|renameat2?|\
                     link|linkat|readv?|writev?|pwrite64|pwritev|lseek|ftruncate|fallocate|fsync|\
                     fdatasync|fcntl|dup[23]?)$";

/// A kind of moment at which the power fails.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Moment {
    /// Just before a sync returns, when the most data is at risk.
    Sync,
    /// Just after a file is created, renamed or deleted.
    Name,
    /// Just after the last rename to `kv.redb`.
    Commit,
    /// After the process has ended.
    End,
}

/// One power cut.
#[derive(Clone, Copy, Debug)]
pub struct Cut {
    pub moment: Moment,
    /// Selects among the moments of its kind, from 0 to below 1.
    fraction: f64,
    /// Selects the unsynced changes that survive.
    seed: u64,
}

impl Cut {
    /// Returns `count` cuts, one in each equal part of a recording.
    pub fn spread(moment: Moment, count: usize, rng: &mut fastrand::Rng) -> Vec<Self> {
        (0..count)
            .map(|part| Self {
                moment,
                fraction: (part as f64 + rng.f64()) / count as f64,
                seed: rng.u64(..),
            })
            .collect()
    }
}

/// A directory after a power cut. It is deleted on drop.
pub struct Remains {
    pub dir: PathBuf,
    /// The value of [`Recording::now`] at the cut.
    pub at: u64,
    _parent: TempDir,
}

/// The changes of one process to one directory.
pub struct Recording {
    dir: PathBuf,
    files: TempDir,
}

impl Recording {
    /// Takes the present contents of `dir` as durable.
    pub fn start(dir: &Path) -> Self {
        std::fs::create_dir_all(dir).expect("create the directory");
        let files = TempDir::new().expect("create a temporary directory");
        copy_dir(dir, &files.path().join("before"));
        let dir = dir.canonicalize().expect("the directory exists");
        Self { dir, files }
    }

    fn trace(&self) -> PathBuf {
        self.files.path().join("trace")
    }

    /// The command prefix that records a program without changing its PID.
    pub fn wrapper(&self) -> Vec<String> {
        let output = format!("--output={}", self.trace().display());
        let words = STRACE.split(' ').chain([CALLS, output.as_str()]);
        words.map(str::to_owned).collect()
    }

    /// The length of the trace. A call is in the trace before it returns to the process.
    pub fn now(&self) -> u64 {
        self.trace().metadata().expect("strace has started").len()
    }

    /// Builds the directory as `cut` leaves it. The process must have ended.
    pub fn cut(&self, cut: Cut) -> Remains {
        println!("{cut:?}");
        let moment = format!("{:?}", cut.moment).to_lowercase();
        self.replay(&moment, cut.fraction, cut.seed)
    }

    /// Asserts that a replay without loss reproduces the store's files, so that the recording misses no
    /// kind of write. The process must have closed its store.
    pub fn assert_complete(&self) {
        let replayed = self.replay("none", 0.0, 0);
        let output = Command::new("diff")
            .args(["--recursive", "--brief", "--exclude=agent"])
            .args([&self.dir, &replayed.dir])
            .output()
            .expect("run diff");
        let differences = String::from_utf8_lossy(&output.stdout);
        assert!(output.status.success(), "{differences}");
    }

    fn replay(&self, moment: &str, fraction: f64, seed: u64) -> Remains {
        let parent = TempDir::new().expect("create a temporary directory");
        let dir = parent.path().join("data");
        let output = Command::new("python3")
            .arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("faults/power_cut/replay.py"))
            .arg(self.trace())
            .arg(&self.dir)
            .arg(self.files.path().join("before"))
            .arg(&dir)
            .arg(moment)
            .args([fraction.to_string(), seed.to_string()])
            .output()
            .expect("this test needs python3");
        let errors = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "{errors}");
        let at = String::from_utf8_lossy(&output.stdout).trim().parse();
        Remains {
            dir,
            at: at.expect("a length"),
            _parent: parent,
        }
    }
}
