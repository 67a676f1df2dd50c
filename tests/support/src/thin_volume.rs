//! A real file system whose syncs fail on demand: ext4 on a sparse image, in a pool that can fill up.
//!
//! It needs root, loop devices and e2fsprogs. A shell holds the mounts in its own namespace, and exits when
//! the test closes its input, so that no mount outlives the test. Every method panics if a command fails.

use std::{
    io::{BufRead, BufReader, Write},
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
};

/// Trimming takes the free blocks out of the pool. The metadata stays in it, so only file contents fail.
///
/// A loop device can report a short write as a success, so it gets one block per request. Descriptor 3 keeps the
/// device until the shell exits.
const CREATE: &str = "mount -t tmpfs -o size=65m pool \"$1\"; cd \"$1\"; mkdir mounted
mkfs.ext4 -q -b 4096 -N 512 -E lazy_itable_init=0,lazy_journal_init=0 image 64m
fallocate --length 64m image
device=$(losetup --find --show image); exec 3< $device; losetup --detach $device
limit=/sys/block/${device#/dev/}/queue/max_sectors_kb
trap \"echo $(cat $limit) > $limit\" EXIT; echo 4 > $limit
mount $device mounted; fstrim mounted";

/// A mounted volume of 64 MiB.
#[derive(Debug)]
pub struct ThinVolume {
    shell: Child,
}

impl ThinVolume {
    /// `dir` is an empty directory, and stays empty for other processes.
    #[must_use]
    pub fn new(dir: &Path) -> Self {
        let shell = Command::new("unshare")
            .args(["--mount", "sh", "-es"])
            .arg(dir)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .expect("this test needs unshare");
        let mut volume = Self { shell };
        volume.run(CREATE);
        volume
    }

    /// The path by which this process reaches the file `name` on the volume.
    #[must_use]
    pub fn path(&self, name: &str) -> PathBuf {
        format!("/proc/{}/cwd/mounted/{name}", self.shell.id()).into()
    }

    /// Makes the sync of every new block fail. The file system still reports free space.
    pub fn fill_pool(&mut self) {
        self.run("head -c 65M /dev/zero > filler 2> /dev/null || true");
    }

    /// Ends [`Self::fill_pool`].
    pub fn free_pool(&mut self) {
        self.run("rm filler");
    }

    /// Makes the blocks of zeros in the synced file `name` count as new, so that overwriting them can fail.
    pub fn discard_zeros(&mut self, name: &str) {
        // `fallocate --dig-holes` would also erase the block after an extent that ends in zeros.
        self.run(&format!(
            "filefrag -e mounted/{name} | tr .: '  ' | grep '^ *[0-9]' |
             while read -r _ _ _ first _ blocks _; do
                 dd status=none bs=4096 if=image of=extent skip=$first count=$blocks
                 fallocate --punch-hole -o $((first * 4096)) -l $((blocks * 4096)) image
                 dd status=none bs=4096 if=extent of=image seek=$first conv=sparse,notrunc
                 rm extent
             done"
        ));
    }

    /// Empties the page cache, as a reboot does. The volume's files must be closed.
    pub fn remount(&mut self) {
        // A process that another test is starting holds copies of the descriptors for a moment.
        self.run("timeout 60 sh -c 'until umount mounted; do sleep 0.1; done'");
        self.run("mount $device mounted");
    }

    fn run(&mut self, script: &str) {
        let input = self.shell.stdin.as_mut().expect("a pipe");
        writeln!(input, "{{ {script}\n}} < /dev/null > /dev/null; echo").expect("the shell runs");
        let output = self.shell.stdout.as_mut().expect("a pipe");
        let read = BufReader::new(output).read_line(&mut String::new());
        assert_eq!(read.ok(), Some(1), "failed: {script}");
    }
}

impl Drop for ThinVolume {
    fn drop(&mut self) {
        // Closes the shell's input first.
        drop(self.shell.wait());
    }
}

#[cfg(test)]
mod tests {
    use std::fs::File;

    use super::*;

    #[test]
    #[ignore = "needs root and loop devices"]
    fn a_sync_fails_if_only_its_first_block_has_space() {
        let dir = tempfile::tempdir().unwrap();
        let mut volume = ThinVolume::new(dir.path());
        let mut file = File::create(volume.path("file")).unwrap();
        file.write_all(b"first").unwrap();
        file.sync_data().unwrap();
        volume.fill_pool();
        file.write_all(&[1; 20_000]).unwrap();
        file.sync_data().unwrap_err();
    }
}
