//! Makes Linux forget what it holds in memory about a file's failed writes.

#![allow(unsafe_code)]

use std::{
    fs::File,
    io,
    os::{fd::AsRawFd, unix::fs::FileExt},
    path::Path,
};

use rustix::fs::{FallocateFlags, fallocate};

const FS_IOC_FIEMAP: u32 = 0xC020_660B;
const FIEMAP_EXTENT_DELALLOC: u32 = 4;
const EXTENTS_PER_CALL: usize = 32;

/// The kernel's `struct fiemap`.
#[derive(Default)]
#[repr(C)]
struct ExtentMap {
    start: u64,
    length: u64,
    flags: u32,
    mapped: u32,
    capacity: u32,
    reserved: u32,
    extents: [Extent; EXTENTS_PER_CALL],
}

/// The kernel's `struct fiemap_extent`.
#[derive(Clone, Copy, Default)]
#[repr(C)]
struct Extent {
    offset: u64,
    physical: u64,
    length: u64,
    reserved64: [u64; 2],
    flags: u32,
    reserved: [u32; 3],
}

/// Makes `file`, which is at `path` and was just synced, read as it would after a reboot.
pub(crate) fn forget(file: &File, path: &Path) -> io::Result<()> {
    // Through the C library, so that a simulated disk can intercept the call.
    // SAFETY: the descriptor is open, and the call takes no pointer.
    match unsafe { libc::posix_fadvise(file.as_raw_fd(), 0, 0, libc::POSIX_FADV_DONTNEED) } {
        0 => {}
        code => return Err(io::Error::from_raw_os_error(code)),
    }
    // ext4 may list new blocks whose write failed as unallocated, and fail their reads until it is mounted
    // again. They then read as zeros, as a hole does. A bad sector is allocated, so it stays an error.
    for extent in unallocated_extents(file) {
        let read = file.read_at(&mut [0], extent.offset);
        if read.is_err_and(|error| error.raw_os_error() == Some(libc::EIO)) {
            let writable = File::options().write(true).open(path)?;
            let punch = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
            fallocate(&writable, punch, extent.offset, extent.length)?;
        }
    }
    Ok(())
}

/// The written ranges that have no place on the disk. Empty if the file system does not tell.
fn unallocated_extents(file: &File) -> Vec<Extent> {
    let (mut found, mut start) = (Vec::new(), 0);
    loop {
        let mut map = ExtentMap {
            start,
            length: u64::MAX - start,
            capacity: EXTENTS_PER_CALL as u32,
            ..ExtentMap::default()
        };
        // SAFETY: `map` has the kernel's layout, and room for `capacity` extents.
        if unsafe { libc::ioctl(file.as_raw_fd(), FS_IOC_FIEMAP as _, &raw mut map) } != 0 {
            return found;
        }
        for extent in map.extents.into_iter().take(map.mapped as usize) {
            start = extent.offset.saturating_add(extent.length);
            if extent.flags & FIEMAP_EXTENT_DELALLOC != 0 {
                found.push(extent);
            }
        }
        if map.mapped < map.capacity || start <= map.start {
            return found;
        }
    }
}
