//! Crash-safe file replacement, and recovery from a failed sync.

use std::{
    fs::{self, File},
    io,
    path::Path,
};

/// Replaces `path` with what `write` produces, and returns the new file, open for writing.
///
/// After a crash, `path` has either its old or its new content. `temporary` must be in the same
/// directory and private to the caller. Blocks for two syncs.
///
/// # Errors
/// Any I/O error. The temporary file is then removed.
pub fn write_atomically(
    path: &Path,
    temporary: &Path,
    write: impl FnOnce(&mut File) -> io::Result<()>,
) -> io::Result<File> {
    let mut file = File::create(temporary)?;
    let replaced = write(&mut file)
        .and_then(|()| file.sync_all())
        .and_then(|()| fs::rename(temporary, path));
    if let Err(error) = replaced {
        let _ = fs::remove_file(temporary);
        return Err(error);
    }
    sync_directory(path.parent().unwrap_or(Path::new("")))?;
    Ok(file)
}

/// Makes the file names in `dir` durable. An empty path is the current directory.
///
/// # Errors
/// Any I/O error.
pub fn sync_directory(dir: &Path) -> io::Result<()> {
    let dir = if dir.as_os_str().is_empty() {
        Path::new(".")
    } else {
        dir
    };
    File::open(dir)?.sync_all()
}

/// Makes later reads of `path` return only what a power loss would leave. Call it before recovering
/// state from a file that was synced, and while no process writes or maps that file.
///
/// After a failed sync, Linux keeps the unwritten pages in its cache and marks them clean, so every
/// later sync succeeds without them. This syncs the file and its name, and then drops its cached pages.
/// It needs no disk space, and the file may be missing.
///
/// # Errors
/// Any I/O error, except for one failed sync of the file.
pub fn drop_unwritten(path: &Path) -> io::Result<()> {
    use io::ErrorKind::{InvalidInput, NotFound};
    // A file system that cannot sync, such as a read-only image, has no unwritten pages.
    let if_applicable = |result: io::Result<()>| match result {
        Err(error) if matches!(error.kind(), NotFound | InvalidInput) => Ok(()),
        other => other,
    };
    if_applicable(File::open(path).and_then(|file| {
        // The first sync may report writes that an earlier process left. They are dropped too.
        file.sync_all().or_else(|_| file.sync_all())?;
        #[cfg(target_os = "linux")]
        crate::page_cache::forget(&file, path)?;
        Ok(())
    }))?;
    if_applicable(sync_directory(path.parent().unwrap_or(Path::new(""))))
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;

    #[test]
    fn a_failed_write_leaves_only_the_old_file() {
        let dir = tempfile::tempdir().unwrap();
        let (path, temporary) = (dir.path().join("file"), dir.path().join("file.tmp"));
        write_atomically(&path, &temporary, |file| file.write_all(b"old")).unwrap();
        let failed = write_atomically(&path, &temporary, |file| {
            file.write_all(b"ne")?;
            Err(io::ErrorKind::StorageFull.into())
        });
        assert_eq!(failed.unwrap_err().kind(), io::ErrorKind::StorageFull);
        assert_eq!(fs::read(&path).unwrap(), b"old");
        assert!(!temporary.exists());
    }

    #[test]
    fn dropping_unwritten_pages_keeps_writable_ones_and_accepts_a_missing_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        drop_unwritten(&path.join("below")).unwrap();
        drop_unwritten(&path).unwrap();
        assert!(!path.exists());
        fs::write(&path, b"unsynced").unwrap();
        drop_unwritten(&path).unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"unsynced");
    }
}
