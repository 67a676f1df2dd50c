//! Starts, kills and pauses one server or data node process, and reads its log.
//!
//! Each child exits when the pipe on its standard input closes, so none outlives the test, however the
//! test ends.

use std::{
    ffi::OsStr,
    fs::OpenOptions,
    path::{Path, PathBuf},
    process::{ExitStatus, Stdio},
    time::Duration,
};

use tokio::{
    process::{Child, ChildStdin, Command},
    time::timeout,
};

/// The `ANNULUS_HOOK_SECRET` of every child, which a sidecar's service needs too.
pub const HOOK_SECRET: &str = "test-hook-secret";
/// How long a child may take to exit once its pipe is closed.
const STOP_LIMIT: Duration = Duration::from_secs(10);
/// The unit of CPU times in `/proc/PID/stat`: `USER_HZ`, which is 100 on current Linux systems.
const TICKS_PER_SECOND: u64 = 100;

/// A restartable process: its command line, and the child while it is running.
#[derive(Debug)]
pub struct Process {
    /// The process's name, which also names its log file.
    pub name: String,
    /// The command prefix that runs the process on its simulated host.
    pub(crate) enter: Vec<String>,
    wrap: Vec<String>,
    binary: PathBuf,
    args: Vec<String>,
    log: PathBuf,
    running: Option<Running>,
}

#[derive(Debug)]
struct Running {
    child: Child,
    /// The child exits when this pipe is closed.
    stdin: ChildStdin,
    pid: u32,
}

/// The CPU time of a running process.
///
/// # Panics
/// If it has ended.
#[must_use]
pub fn cpu_time_of(pid: u32) -> Duration {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat"));
    let stat = stat.unwrap_or_else(|error| panic!("process {pid}: {error}"));
    // The second field is the parenthesized program name, which may contain spaces, so count from its
    // end.
    let fields: Vec<&str> = match stat.rsplit_once(')') {
        Some((_, rest)) => rest.split_whitespace().collect(),
        None => Vec::new(),
    };
    let ticks = |at: usize| fields.get(at).and_then(|field| field.parse::<u64>().ok());
    match (ticks(11), ticks(12)) {
        (Some(user), Some(kernel)) => {
            Duration::from_millis((user + kernel) * 1_000 / TICKS_PER_SECOND)
        }
        _ => panic!("/proc/{pid}/stat reads {stat:?}"),
    }
}

impl Process {
    /// Prepares the command `BINARY ARGS.. --until-stdin-closes` without starting it. A test's first call
    /// blocks while too many other tests run daemons.
    #[must_use]
    pub fn new(name: &str, binary: &Path, log_dir: &Path, args: Vec<String>) -> Self {
        crate::cluster_limit::wait_for_turn();
        let log = log_dir.join(format!("{name}.log"));
        Self {
            name: name.to_owned(),
            enter: Vec::new(),
            wrap: Vec::new(),
            binary: binary.to_owned(),
            args,
            log,
            running: None,
        }
    }

    /// Adds a flag or replaces its value, with effect from the next start.
    pub fn set_option(&mut self, flag: &str, value: &str) {
        match self.args.iter().position(|arg| arg == flag) {
            Some(at) => value.clone_into(&mut self.args[at + 1]),
            None => self.args.extend([flag.to_owned(), value.to_owned()]),
        }
    }

    /// Uses another binary from the next start on.
    pub fn set_binary(&mut self, binary: &Path) {
        binary.clone_into(&mut self.binary);
    }

    /// Sets a wrapper command, such as `strace -D`, for later starts. The wrapper must preserve the
    /// process's PID. An empty list removes the wrapper.
    pub fn set_wrapper(&mut self, words: &[&str]) {
        self.wrap = words.iter().map(|&word| word.to_owned()).collect();
    }

    /// From the next start on, `dir` is an empty file system in memory of this size, which only this process sees.
    pub fn set_small_disk(&mut self, dir: &Path, bytes: u64) {
        let script =
            r#"mkdir -p "$1" && mount -t tmpfs -o "size=$2" none "$1" && shift 2 && exec "$@""#;
        let (dir, bytes) = (dir.display().to_string(), bytes.to_string());
        let unshare = ["unshare", "--map-root-user", "--mount"];
        self.set_wrapper(&[&unshare[..], &["sh", "-c", script, "sh", &dir, &bytes]].concat());
    }

    /// Starts the process and appends its output to its log file.
    ///
    /// # Panics
    /// If the process is already running or cannot be started.
    pub fn start(&mut self) {
        assert!(self.running.is_none(), "{} runs already", self.name);
        let log = OpenOptions::new().create(true).append(true).open(&self.log);
        let log = log.unwrap_or_else(|error| panic!("log of {}: {error}", self.name));
        let both = log.try_clone().expect("a file descriptor is free");
        let before = self.enter.iter().chain(&self.wrap).map(OsStr::new);
        let mut line = before.chain([self.binary.as_os_str()]);
        let mut child = Command::new(line.next().expect("the binary at least"))
            .args(line)
            .args(&self.args)
            .arg("--until-stdin-closes")
            .env("ANNULUS_HOOK_SECRET", HOOK_SECRET)
            .stdin(Stdio::piped())
            .stdout(log)
            .stderr(both)
            .kill_on_drop(true)
            .spawn()
            .unwrap_or_else(|error| panic!("{}: {error}", self.name));
        let stdin = child
            .stdin
            .take()
            .expect("standard input was asked to be a pipe");
        let pid = child.id().expect("it was not waited for yet");
        self.running = Some(Running { child, stdin, pid });
    }

    /// Restarts the process if it has exited, as a supervisor would.
    pub fn start_if_ended(&mut self) {
        if !self.is_running() {
            self.running = None;
            self.start();
        }
    }

    /// Sends SIGKILL, so that the process cannot flush or shut down cleanly. Also works on a paused
    /// process.
    pub async fn kill(&mut self) {
        if let Some(mut running) = self.running.take() {
            running
                .child
                .kill()
                .await
                .unwrap_or_else(|error| panic!("{}: {error}", self.name));
        }
    }

    /// Shuts the process down cleanly by closing its pipe, and waits for it to exit.
    ///
    /// # Panics
    /// If the process does not exit in time.
    pub async fn stop(&mut self) -> ExitStatus {
        let Running {
            mut child, stdin, ..
        } = self.running.take().expect("it runs");
        drop(stdin);
        match timeout(STOP_LIMIT, child.wait()).await {
            Ok(status) => status.unwrap_or_else(|error| panic!("{}: {error}", self.name)),
            Err(_) => panic!(
                "{} did not end within {STOP_LIMIT:?} of its pipe",
                self.name
            ),
        }
    }

    /// Waits for the process to exit on its own.
    ///
    /// # Panics
    /// If the process is still running after `limit`.
    pub async fn ends(&mut self, limit: Duration) -> ExitStatus {
        let running = self.running.as_mut().expect("it runs");
        match timeout(limit, running.child.wait()).await {
            Ok(status) => {
                self.running = None;
                status.unwrap_or_else(|error| panic!("{}: {error}", self.name))
            }
            Err(_) => panic!(
                "{} was expected to end within {limit:?}\n{}",
                self.name,
                self.tail()
            ),
        }
    }

    /// Freezes the process with SIGSTOP. Its connections stay open.
    pub fn pause(&self) {
        self.signal("STOP");
    }

    /// Resumes a frozen process with SIGCONT.
    pub fn resume(&self) {
        self.signal("CONT");
    }

    /// Sends a signal through the shell's `kill`, which avoids `unsafe` code.
    pub fn signal(&self, signal: &str) {
        let sent = std::process::Command::new("sh")
            .args(["-c", &format!("kill -{signal} {}", self.pid())])
            .status();
        assert!(
            sent.is_ok_and(|status| status.success()),
            "SIG{signal} to {}",
            self.name
        );
    }

    /// Returns the PID.
    ///
    /// # Panics
    /// If the process is not running.
    #[must_use]
    pub fn pid(&self) -> u32 {
        self.running
            .as_ref()
            .unwrap_or_else(|| panic!("{} does not run", self.name))
            .pid
    }

    /// Whether the process was started and has not exited.
    pub fn is_running(&mut self) -> bool {
        self.running
            .as_mut()
            .is_some_and(|it| it.child.try_wait().is_ok_and(|end| end.is_none()))
    }

    /// Returns the user and system CPU time used so far.
    ///
    /// # Panics
    /// If the process is not running.
    #[must_use]
    pub fn cpu_time(&self) -> Duration {
        cpu_time_of(self.pid())
    }

    /// Returns the whole log, across restarts.
    #[must_use]
    pub fn log(&self) -> String {
        let bytes = std::fs::read(&self.log).unwrap_or_default();
        String::from_utf8_lossy(&bytes).into_owned()
    }

    /// Truncates the log, so that later checks ignore the output so far.
    ///
    /// # Panics
    /// If the log file cannot be written.
    pub fn clear_log(&self) {
        std::fs::write(&self.log, "").unwrap_or_else(|error| panic!("{}: {error}", self.name));
    }

    /// Returns the last lines of the log, for failure messages.
    #[must_use]
    pub fn tail(&self) -> String {
        const LINES: usize = 25;
        let log = self.log();
        let lines: Vec<&str> = log.lines().collect();
        let last = &lines[lines.len().saturating_sub(LINES)..];
        format!("---- {}\n{}\n", self.name, last.join("\n"))
    }
}
