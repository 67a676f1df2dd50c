//! Keeps other local users out of data directories.

use std::{
    fs::{self, DirBuilder, Permissions},
    io,
    os::unix::fs::{DirBuilderExt as _, PermissionsExt as _},
    path::Path,
};

const OTHERS: u32 = 0o007;
const STICKY: u32 = 0o1000;
const SET_GROUP_ID: u32 = 0o2000;

/// Creates `dir` and its parents if they are missing, and takes other users' access to `dir` away.
///
/// An existing directory keeps its group's access. A new one gives its group access only below a parent
/// that already limits access to its group, or that passes its group on, as a Kubernetes volume does.
/// If `dir` can be a volume's root, also call [`close_to_others`] once its contents exist.
///
/// # Errors
/// The directory cannot be created.
pub fn create_private_dir(dir: &Path) -> io::Result<()> {
    if !dir.is_dir() {
        let dir = std::path::absolute(dir)?;
        let parent = dir.parent().unwrap_or(&dir);
        fs::create_dir_all(parent)?;
        let above = fs::metadata(parent)?.permissions().mode();
        let admits_group = above & SET_GROUP_ID != 0 || above & OTHERS == 0;
        let mode = if admits_group { 0o770 } else { 0o700 };
        DirBuilder::new().recursive(true).mode(mode).create(&dir)?;
    }
    close_to_others(dir, &[]);
    Ok(())
}

/// Takes other users' access to `dir` away, and keeps its group's.
///
/// A process cannot change a directory that it does not own, such as a volume's root, and must not change
/// a shared one such as `/tmp`. This then closes `entries`, the names in `dir` that hold data, and logs a
/// warning for each that stays open. Entries may be missing.
pub fn close_to_others(dir: &Path, entries: &[&str]) {
    if close(dir).is_ok() {
        return;
    }
    for path in entries.iter().map(|name| dir.join(name)) {
        match close(&path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => tracing::warn!(%error,
                "other local users can read this data; as its owner, run `chmod o= {}`", path.display()),
            Ok(()) | Err(_) => {}
        }
    }
}

fn close(path: &Path) -> io::Result<()> {
    let mode = || fs::metadata(path).map(|found| found.permissions().mode());
    let before = mode()?;
    if before & OTHERS != 0 && before & STICKY == 0 {
        fs::set_permissions(path, Permissions::from_mode(before & 0o7777 & !OTHERS))?;
    }
    // Some file systems ignore the change.
    match mode()? & OTHERS {
        0 => Ok(()),
        _ => Err(io::Error::other("its mode was not changed")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mode(path: &Path) -> u32 {
        fs::metadata(path).unwrap().permissions().mode() & 0o7777
    }

    fn directory(mode: u32) -> tempfile::TempDir {
        let dir = tempfile::tempdir().unwrap();
        fs::set_permissions(dir.path(), Permissions::from_mode(mode)).unwrap();
        dir
    }

    #[test]
    fn a_new_directory_admits_only_a_group_that_its_parent_has_chosen() {
        for (above, admits_group) in [(0o755, false), (0o750, true), (0o2775, true)] {
            let parent = directory(above);
            let (private, plain) = (parent.path().join("a"), parent.path().join("b"));
            create_private_dir(&private).unwrap();
            fs::create_dir(&plain).unwrap();
            let mask = if admits_group { 0o770 } else { 0o700 };
            assert_eq!(mode(&private) & 0o777, mode(&plain) & mask, "{above:o}");
            assert_eq!(mode(parent.path()), above);
        }
    }

    #[test]
    fn an_existing_directory_loses_only_the_access_of_other_users() {
        for (before, after) in [(0o755, 0o750), (0o2777, 0o2770), (0o700, 0o700)] {
            let dir = directory(before);
            create_private_dir(dir.path()).unwrap();
            assert_eq!(mode(dir.path()), after);
        }
    }

    #[test]
    fn a_directory_that_stays_open_has_its_data_closed() {
        let dir = directory(0o1777);
        for name in ["data", "unrelated"] {
            let path = dir.path().join(name);
            fs::write(&path, "").unwrap();
            fs::set_permissions(path, Permissions::from_mode(0o664)).unwrap();
        }
        close_to_others(dir.path(), &["missing", "data"]);
        assert_eq!(mode(dir.path()), 0o1777);
        assert_eq!(mode(&dir.path().join("data")), 0o660);
        assert_eq!(mode(&dir.path().join("unrelated")), 0o664);
    }
}
