//! Crash-safe file replacement.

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
}
