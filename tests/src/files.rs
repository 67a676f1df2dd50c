//! Lists directories, and copies them as a backup or a cloned machine would.

use std::{
    path::{Path, PathBuf},
    process::Command,
};

/// The files under a directory, sorted.
///
/// # Panics
/// If a directory cannot be read.
#[must_use]
pub fn files_in(dir: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in dir.read_dir().expect("a directory of the test").flatten() {
        match entry.path() {
            path if path.is_dir() => found.extend(files_in(&path)),
            path => found.push(path),
        }
    }
    found.sort();
    found
}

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
