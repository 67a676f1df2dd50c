//! Simulates power failures. Records every write, sync, rename and removal under one directory, and builds
//! the files that a power failure at any point could have left.
//!
//! This module overrides the C symbols that `std` calls. Each override records the call and then makes
//! it, so the store under test runs unchanged, in this process, on a real file system.
//!
//! The real files act as the page cache. Writes that a failed sync lost stay readable in them until the store
//! drops its cached pages.

#![allow(unsafe_code)]

pub mod image;

use std::ffi::CStr;
use std::os::fd::{AsRawFd as _, RawFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

use libc::{c_char, c_int, c_void, off64_t, size_t, ssize_t};

/// One recorded operation under the watched directory.
#[derive(Clone, Debug)]
pub enum Op {
    Write {
        path: PathBuf,
        offset: u64,
        bytes: Vec<u8>,
    },
    Truncate {
        path: PathBuf,
        length: u64,
    },
    Sync {
        path: PathBuf,
    },
    FailedSync {
        path: PathBuf,
    },
    Rename {
        from: PathBuf,
        to: PathBuf,
    },
    Remove {
        path: PathBuf,
    },
    /// A marker from the test: this many workload steps have started.
    Begun(usize),
    /// A marker from the test: the workload step with this number was acknowledged.
    Acknowledged(usize),
}

static ON: AtomicBool = AtomicBool::new(false);
/// The number of syncs until one fails. Negative means that none fails.
static FAIL_IN: AtomicI64 = AtomicI64::new(-1);
/// Set by [`hide_errors_from_sled`].
static HIDDEN: AtomicBool = AtomicBool::new(false);
static RECORDING: Mutex<Option<Recording>> = Mutex::new(None);

struct Recording {
    root: PathBuf,
    ops: Vec<Op>,
}

fn notes() -> MutexGuard<'static, Option<Recording>> {
    RECORDING.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Starts recording the operations under `root`.
pub fn watch(root: &Path) {
    *notes() = Some(Recording {
        root: root.to_owned(),
        ops: Vec::new(),
    });
    ON.store(true, Ordering::SeqCst);
}

/// Stops recording and returns the operations.
pub fn stop() -> Vec<Op> {
    ON.store(false, Ordering::SeqCst);
    HIDDEN.store(false, Ordering::SeqCst);
    notes().take().map(|notes| notes.ops).unwrap_or_default()
}

/// Adds a marker from the test to the recording.
pub fn note(op: Op) {
    if let Some(notes) = &mut *notes() {
        notes.ops.push(op);
    }
}

/// Makes the n-th sync from now under the watched directory fail with EIO. 1 is the next sync.
pub fn fail_sync(n: i64) {
    FAIL_IN.store(n, Ordering::SeqCst);
}

/// Until [`stop`], a failed sync of sled's own descriptor reports success, as if another of sled's threads had
/// already consumed the error. No other descriptor of that file is open for both reading and writing.
pub fn hide_errors_from_sled() {
    HIDDEN.store(true, Ordering::SeqCst);
}

/// The operations that are recorded so far.
pub fn ops() -> Vec<Op> {
    let ops = notes().as_ref().map(|notes| notes.ops.clone());
    ops.unwrap_or_default()
}

fn path_of(fd: RawFd) -> Option<PathBuf> {
    std::fs::read_link(format!("/proc/self/fd/{fd}")).ok()
}

/// Runs `call` under the lock, so that operations are recorded in execution order. `describe` runs before
/// the call, and its result is recorded if the call succeeds.
fn recorded<T: PartialOrd + Default>(
    describe: impl FnOnce(&Path) -> Option<Op>,
    call: impl FnOnce() -> T,
) -> T {
    if !ON.load(Ordering::SeqCst) {
        return call();
    }
    let mut notes = notes();
    let op = notes.as_ref().and_then(|notes| describe(&notes.root));
    let answer = call();
    if let (Some(notes), Some(op), true) = (notes.as_mut(), op, answer >= T::default()) {
        notes.ops.push(op);
    }
    answer
}

fn file_under(root: &Path, fd: RawFd) -> Option<PathBuf> {
    path_of(fd).filter(|path| path.starts_with(root))
}

unsafe fn bytes_of(buffer: *const c_void, length: size_t) -> Vec<u8> {
    // SAFETY: the caller of write(2) guarantees `length` readable bytes at `buffer`.
    unsafe { std::slice::from_raw_parts(buffer.cast::<u8>(), length) }.to_vec()
}

unsafe fn name(path: *const c_char) -> PathBuf {
    // SAFETY: the caller of rename(2) or unlink(2) passes a NUL-terminated string.
    let path = unsafe { CStr::from_ptr(path) };
    PathBuf::from(std::ffi::OsStr::from_bytes(path.to_bytes()))
}

// SAFETY: each function below has the C signature of the libc function that it overrides, makes the
// equivalent system call, and has the same preconditions as the original.

#[unsafe(no_mangle)]
unsafe extern "C" fn write(fd: c_int, buffer: *const c_void, length: size_t) -> ssize_t {
    let describe = |root: &Path| {
        let path = file_under(root, fd)?;
        // SAFETY: this `fcntl` only reads the descriptor's flags.
        let appends = unsafe { libc::fcntl(fd, libc::F_GETFL) } & libc::O_APPEND != 0;
        let whence = if appends {
            libc::SEEK_END
        } else {
            libc::SEEK_CUR
        };
        // SAFETY: this `lseek` only goes to where the write begins.
        let offset = unsafe { libc::syscall(libc::SYS_lseek, fd, 0, whence) };
        let offset = u64::try_from(offset).ok()?;
        // SAFETY: the caller guarantees `length` readable bytes at `buffer`.
        Some(Op::Write {
            path,
            offset,
            bytes: unsafe { bytes_of(buffer, length) },
        })
    };
    // SAFETY: forwards the caller's arguments to the system call.
    recorded(describe, || {
        answer(unsafe { libc::syscall(libc::SYS_write, fd, buffer, length) })
    })
}

#[unsafe(no_mangle)]
unsafe extern "C" fn pwrite64(
    fd: c_int,
    buffer: *const c_void,
    length: size_t,
    offset: off64_t,
) -> ssize_t {
    let describe = |root: &Path| {
        let path = file_under(root, fd)?;
        let offset = u64::try_from(offset).ok()?;
        // SAFETY: the caller guarantees `length` readable bytes at `buffer`.
        Some(Op::Write {
            path,
            offset,
            bytes: unsafe { bytes_of(buffer, length) },
        })
    };
    recorded(describe, || {
        // SAFETY: forwards the caller's arguments to the system call.
        answer(unsafe { libc::syscall(libc::SYS_pwrite64, fd, buffer, length, offset) })
    })
}

#[unsafe(no_mangle)]
unsafe extern "C" fn ftruncate64(fd: c_int, length: off64_t) -> c_int {
    let describe = |root: &Path| {
        let path = file_under(root, fd)?;
        Some(Op::Truncate {
            path,
            length: u64::try_from(length).ok()?,
        })
    };
    // SAFETY: forwards the caller's arguments to the system call.
    recorded(describe, || {
        small(unsafe { libc::syscall(libc::SYS_ftruncate, fd, length) })
    })
}

#[unsafe(no_mangle)]
unsafe extern "C" fn fsync(fd: c_int) -> c_int {
    sync(libc::SYS_fsync, fd)
}

#[unsafe(no_mangle)]
unsafe extern "C" fn fdatasync(fd: c_int) -> c_int {
    sync(libc::SYS_fdatasync, fd)
}

fn sync(call: libc::c_long, fd: c_int) -> c_int {
    if !ON.load(Ordering::SeqCst) {
        // SAFETY: forwards the caller's arguments to the system call.
        return small(unsafe { libc::syscall(call, fd) });
    }
    let mut notes = notes();
    let path = notes.as_ref().and_then(|notes| file_under(&notes.root, fd));
    let last = || FAIL_IN.load(Ordering::SeqCst) > 0 && FAIL_IN.fetch_sub(1, Ordering::SeqCst) == 1;
    if let (Some(notes), Some(path)) = (notes.as_mut(), &path)
        && last()
    {
        notes.ops.push(Op::FailedSync { path: path.clone() });
        // SAFETY: this `fcntl` only reads the descriptor's flags.
        let mode = unsafe { libc::fcntl(fd, libc::F_GETFL) } & libc::O_ACCMODE;
        if HIDDEN.load(Ordering::SeqCst) && path.ends_with("db") && mode == libc::O_RDWR {
            return 0;
        }
        // SAFETY: __errno_location gives a valid pointer to this thread's errno.
        unsafe { *libc::__errno_location() = libc::EIO };
        return -1;
    }
    // Skip the real sync for speed. The recording alone decides what survives a power failure.
    if let (Some(notes), Some(path)) = (notes.as_mut(), path) {
        notes.ops.push(Op::Sync { path });
        return 0;
    }
    // SAFETY: forwards the caller's arguments to the system call.
    small(unsafe { libc::syscall(call, fd) })
}

/// Removes the writes that a failed sync lost from the real file. The recording must cover the file's life.
#[unsafe(no_mangle)]
unsafe extern "C" fn posix_fadvise(fd: c_int, from: off64_t, length: off64_t, how: c_int) -> c_int {
    let notes = notes();
    if let (Some(notes), Some(file)) = (notes.as_ref(), path_of(fd))
        && (from, length, how) == (0, 0, libc::POSIX_FADV_DONTNEED)
        && notes
            .ops
            .iter()
            .any(|op| matches!(op, Op::FailedSync { path } if *path == file))
    {
        let mut disk = image::Disk::default();
        notes.ops.iter().for_each(|op| disk.take(op));
        let bytes = disk.uncached(&file);
        let file = std::fs::File::options().write(true).open(file).unwrap();
        let fd = file.as_raw_fd();
        // SAFETY: `bytes` is readable. The direct system call keeps the write out of the recording.
        let written = unsafe { libc::syscall(libc::SYS_write, fd, bytes.as_ptr(), bytes.len()) };
        if usize::try_from(written) != Ok(bytes.len()) {
            return libc::EIO;
        }
    }
    0
}

#[unsafe(no_mangle)]
unsafe extern "C" fn rename(from: *const c_char, to: *const c_char) -> c_int {
    let describe = |root: &Path| {
        // SAFETY: the caller passes NUL-terminated strings.
        let (from, to) = unsafe { (name(from), name(to)) };
        from.starts_with(root).then_some(Op::Rename { from, to })
    };
    recorded(describe, || {
        let at = libc::AT_FDCWD;
        // SAFETY: forwards the caller's arguments to the system call.
        small(unsafe { libc::syscall(libc::SYS_renameat2, at, from, at, to, 0) })
    })
}

#[unsafe(no_mangle)]
unsafe extern "C" fn unlink(path: *const c_char) -> c_int {
    let describe = |root: &Path| {
        // SAFETY: the caller passes a NUL-terminated string.
        let path = unsafe { name(path) };
        path.starts_with(root).then_some(Op::Remove { path })
    };
    recorded(describe, || {
        // SAFETY: forwards the caller's arguments to the system call.
        small(unsafe { libc::syscall(libc::SYS_unlinkat, libc::AT_FDCWD, path, 0) })
    })
}

fn answer(answer: libc::c_long) -> ssize_t {
    ssize_t::try_from(answer).unwrap_or(-1)
}

fn small(answer: libc::c_long) -> c_int {
    c_int::try_from(answer).unwrap_or(-1)
}
