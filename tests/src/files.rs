//! Copies whole directories, as a backup or a cloned machine would.

use std::{path::Path, process::Command};

/// Copies the contents of a directory recursively. Sparse files, such as journals, stay sparse. No process
/// may be writing to the directory.
///
/// # Panics
/// If a file cannot be read or written.
pub fn copy_dir(from: &Path, to: &Path) {
    std::fs::create_dir_all(to).expect("a directory of the test");
    let output = Command::new("cp")
        .arg("-R")
        .arg(from.join("."))
        .arg(to)
        .output()
        .expect("run cp");
    assert!(output.status.success(), "{output:?}");
}
