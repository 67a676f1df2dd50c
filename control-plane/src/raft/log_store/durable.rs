//! Makes sled's log writes durable on Linux. See `docs/decisions/0001-sled-made-durable.md`.
//!
//! sled 0.34 ends each log write with `sync_file_range`, which flushes neither the disk's cache nor the
//! file's metadata, so a power failure loses acknowledged writes. This crate, the only one that may use
//! sled, therefore defines the C symbol itself, as a call of `fdatasync`.
//!
//! The override is silently lost if the linker picks another definition or omits this file. [`verify`]
//! detects both cases, and the store then refuses to open.

#![allow(unsafe_code)]

use std::path::Path;

use crate::raft::StartError;

/// Overrides the libc function that sled calls after each log write on Linux. Syncs the file's data, and the
/// metadata that is needed to read it.
#[cfg(target_os = "linux")]
// SAFETY: the name deliberately overrides libc's. The signature matches sync_file_range(2) on every Linux
// target of libc (off64_t is 64 bits wide). Callers get more than the original promises, and the same
// convention for errors.
#[unsafe(no_mangle)]
pub extern "C" fn sync_file_range(
    fd: libc::c_int,
    _offset: libc::off64_t,
    _bytes: libc::off64_t,
    _flags: libc::c_uint,
) -> libc::c_int {
    use std::{fs::File, mem::ManuallyDrop, os::fd::FromRawFd as _};

    let code = if fd < 0 {
        libc::EBADF
    } else {
        // SAFETY: the caller keeps the descriptor open during the call, and this never closes it.
        let file = ManuallyDrop::new(unsafe { File::from_raw_fd(fd) });
        match super::sync_guard::sync(&file) {
            Ok(()) => return 0,
            Err(error) => error.raw_os_error().unwrap_or(libc::EIO),
        }
    };
    // SAFETY: the pointer is to this thread's `errno`.
    unsafe { *libc::__errno_location() = code };
    -1
}

/// Calls `sync_file_range` on a scratch file with a negative offset, which only the override accepts.
#[cfg(target_os = "linux")]
pub(super) fn verify(path: &Path) -> Result<(), StartError> {
    use std::os::fd::AsRawFd as _;

    let scratch = std::fs::File::open(path).map_err(|error| StartError::io(path, error))?;
    // SAFETY: the call takes only integers, and the descriptor is open while `scratch` lives. It
    // goes through libc's declaration on purpose, to test which definition the linker chose for sled.
    if unsafe { libc::sync_file_range(scratch.as_raw_fd(), -1, 0, 0) } == 0 {
        return Ok(());
    }
    let error = std::io::Error::last_os_error();
    if !matches!(error.raw_os_error(), Some(libc::EINVAL | libc::ENOSYS)) {
        return Err(StartError::io(path, error));
    }
    Err(StartError::NotDurable {
        reason: format!("sync_file_range failed ({error}), expected it to act as fdatasync"),
    })
}

/// On other systems sled syncs correctly, so there is nothing to check.
#[cfg(not(target_os = "linux"))]
pub(super) fn verify(_path: &Path) -> Result<(), StartError> {
    Ok(())
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_linker_chooses_the_override_of_sync_file_range() {
        super::verify(tempfile::NamedTempFile::new().unwrap().path()).unwrap();
    }
}
