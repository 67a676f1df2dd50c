//! Finds a program, and checks that it can run before any task depends on it.

use std::{
    env,
    fs::File,
    io::{self, Read as _},
    path::{Path, PathBuf},
};

use rustix::fs::{Access, access};

/// How much of a script's first line Linux reads.
const SHEBANG_BYTES: u64 = 256;

/// A program cannot be run.
#[derive(Clone, Debug, thiserror::Error)]
#[error("cannot run {program:?}: {reason}")]
pub struct ProgramError {
    program: PathBuf,
    reason: String,
}

pub(super) fn find(program: PathBuf) -> Result<PathBuf, ProgramError> {
    let found = if program.as_os_str().as_encoded_bytes().contains(&b'/') {
        check_executable(&program).map(|()| program.clone())
    } else {
        search(&program)
    };
    found
        .and_then(|path| check_interpreter(&path).map(|()| path))
        .map_err(|reason| ProgramError { program, reason })
}

fn search(name: &Path) -> Result<PathBuf, String> {
    let path = env::var_os("PATH").unwrap_or_default();
    let mut candidates = env::split_paths(&path).map(|dir| dir.join(name));
    match candidates.find(|path| check_executable(path).is_ok()) {
        Some(found) => Ok(found),
        None if name.is_file() => Err(format!(
            "it is not in PATH; for the file in this directory, write ./{}",
            name.display()
        )),
        None => Err("it is not in PATH".to_owned()),
    }
}

fn check_executable(path: &Path) -> Result<(), String> {
    match path.metadata() {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            Err("it does not exist".to_owned())
        }
        Err(error) => Err(error.to_string()),
        Ok(found) if !found.is_file() => Err("it is not a file".to_owned()),
        Ok(_) => access(path, Access::EXEC_OK)
            .map_err(|_| "it is not executable; use chmod +x".to_owned()),
    }
}

/// The kernel would report a missing interpreter as if the script itself were missing.
fn check_interpreter(path: &Path) -> Result<(), String> {
    let mut head = Vec::new();
    let read = File::open(path).and_then(|file| file.take(SHEBANG_BYTES).read_to_end(&mut head));
    // A binary need not be readable.
    if read.is_err() || head.contains(&0) {
        return Ok(());
    }
    let head = String::from_utf8_lossy(&head);
    let line = head
        .split('\n')
        .next()
        .and_then(|line| line.strip_prefix("#!"));
    let line = line.ok_or("a script must begin with a line such as #!/bin/sh")?;
    if line.ends_with('\r') {
        return Err("its first line has a Windows line ending".to_owned());
    }
    let interpreter = line.split_whitespace().next().unwrap_or_default();
    check_executable(interpreter.as_ref())
        .map_err(|reason| format!("its interpreter is {interpreter:?}, and {reason}"))
}
