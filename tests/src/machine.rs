//! A simulated host for one process: network and mount namespaces, and a small tmpfs disk.
//!
//! A keeper process holds the namespaces open and reads a pipe from the test. When the test ends, even by
//! SIGKILL, the pipe closes, the keeper exits, and the kernel frees the interfaces, disk and namespaces.
//! The namespaces are unnamed, so they cannot leak or collide with another run.

use std::{
    io::{BufRead, BufReader},
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
};

/// The keeper's script. `$1` is the disk's mount point, or empty for no disk, and `$2` is its size.
const KEEPER_SCRIPT: &str = r#"ip link set lo up || exit 1
if [ -n "$1" ]; then mount -t tmpfs -o "size=$2" tmpfs "$1" || exit 1; fi
echo up
exec cat"#;

/// Returns the reason why namespaces cannot be created here, or `None` if they can.
#[must_use]
pub fn unavailable_reason() -> Option<String> {
    let tried = Command::new("unshare")
        .args(["--net", "--mount", "ip", "link", "set", "lo", "up"])
        .output();
    match tried {
        Ok(output) if output.status.success() => None,
        Ok(output) => Some(format!(
            "network namespaces need root: {}",
            String::from_utf8_lossy(&output.stderr).trim()
        )),
        Err(error) => Some(format!("`unshare` of util-linux: {error}")),
    }
}

/// A simulated host. Its namespaces exist until it is dropped.
#[derive(Debug)]
pub struct Machine {
    keeper: Child,
    disk: Option<PathBuf>,
}

impl Drop for Machine {
    fn drop(&mut self) {
        // Ignore errors: the keeper may have exited already.
        let _ = self.keeper.kill();
        let _ = self.keeper.wait();
    }
}

impl Machine {
    /// Creates the namespaces. `disk` is an empty directory to mount a tmpfs on, and its size in bytes.
    ///
    /// # Panics
    /// If the namespaces cannot be created. Call [`unavailable_reason`] first.
    #[must_use]
    pub fn start(disk: Option<(&Path, u64)>) -> Self {
        let (at, bytes) = disk.unwrap_or((Path::new(""), 0));
        let mut keeper = Command::new("unshare")
            .args(["--net", "--mount", "sh", "-c", KEEPER_SCRIPT, "sh"])
            .arg(at)
            .arg(bytes.to_string())
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .expect("`unshare` runs if `unavailable_reason` returned `None`");
        let stdout = keeper.stdout.take().expect("it was asked to be a pipe");
        let mut line = String::new();
        let read = BufReader::new(stdout).read_line(&mut line);
        assert!(read.is_ok() && line == "up\n", "no machine: {line:?}");
        Self {
            keeper,
            disk: disk.map(|(at, _)| at.to_owned()),
        }
    }

    /// Returns the command prefix that runs a program on this host without changing the program's PID.
    #[must_use]
    pub fn enter(&self) -> Vec<String> {
        let pid = self.pid().to_string();
        ["nsenter", "--target", &pid, "--net", "--mount"]
            .map(str::to_owned)
            .to_vec()
    }

    /// Returns the PID of the keeper process, which identifies the namespaces.
    #[must_use]
    pub fn pid(&self) -> u32 {
        self.keeper.id()
    }

    /// Returns a path by which the test process can reach the host's disk.
    ///
    /// # Panics
    /// If the host has no disk.
    #[must_use]
    pub fn disk(&self) -> PathBuf {
        let disk = self.disk.as_ref().expect("a machine with a disk");
        let inside = disk.strip_prefix("/").expect("an absolute path");
        PathBuf::from(format!("/proc/{}/root", self.pid())).join(inside)
    }

    /// Remounts the disk read-write or read-only.
    ///
    /// # Panics
    /// If the mount fails or the host has no disk.
    pub fn writable(&self, writable: bool) {
        let disk = self.disk.as_ref().expect("a machine with a disk");
        let how = if writable { "remount,rw" } else { "remount,ro" };
        let enter = self.enter();
        let mounted = Command::new(&enter[0])
            .args(&enter[1..])
            .args(["mount", "-o", how])
            .arg(disk)
            .status();
        assert!(
            mounted.is_ok_and(|status| status.success()),
            "{how} {}",
            disk.display()
        );
    }

    /// Runs `ip ARGS..` in the host's network namespace.
    ///
    /// # Panics
    /// If the command fails.
    pub fn ip(&self, args: &str) {
        let pid = self.pid().to_string();
        run_ip(&["nsenter", "--target", &pid, "--net"], args)
            .unwrap_or_else(|error| panic!("{error}"));
    }
}

/// Runs `ip ARGS..` with `words` as a command prefix.
///
/// # Errors
/// The command's error output, if it fails.
pub(crate) fn run_ip(words: &[&str], args: &str) -> Result<(), String> {
    let line = words.iter().copied().chain(["ip"]);
    let mut line = line.chain(args.split_whitespace());
    let mut command = Command::new(line.next().expect("`ip` at least"));
    let output = command.args(line).output();
    let output = output.map_err(|error| format!("ip {args}: {error}"))?;
    if output.status.success() {
        Ok(())
    } else {
        let stderr = String::from_utf8_lossy(&output.stderr);
        Err(format!("ip {args}: {}", stderr.trim()))
    }
}
