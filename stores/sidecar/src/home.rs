//! The directories of an embedded sidecar, whose node needs a new identity after each drain.
//!
//! The first identity is in the configured directory, and later ones are in `return-1`, `return-2` and so on below
//! it. No file is deleted from the configured directory, which may also hold the application's.

use std::{
    fs::{self, File},
    io,
    path::{Path, PathBuf},
};

use annulus_util::{create_private_dir, sync_directory};

const PREFIX: &str = "return-";
/// Marks an identity whose node has asked to leave.
const LEAVING: &str = "leaving";

/// The directory of the node's newest identity.
pub(crate) struct Home {
    root: PathBuf,
    returns: u64,
}

impl Home {
    /// Finds the newest directory, and deletes those of earlier returns. The agent reports an unusable `root`.
    pub fn open(root: &Path) -> Self {
        let entries = fs::read_dir(root).into_iter().flatten().flatten();
        let mut numbers: Vec<u64> = entries
            .filter_map(|entry| {
                entry
                    .file_name()
                    .to_str()?
                    .strip_prefix(PREFIX)?
                    .parse()
                    .ok()
            })
            .filter(|number| *number > 0)
            .collect();
        numbers.sort_unstable();
        let home = Self {
            root: root.to_owned(),
            returns: numbers.pop().unwrap_or(0),
        };
        for number in numbers {
            drop(fs::remove_dir_all(home.dir_of(number)));
        }
        home
    }

    pub fn dir(&self) -> PathBuf {
        self.dir_of(self.returns)
    }

    fn dir_of(&self, returns: u64) -> PathBuf {
        match returns {
            0 => self.root.clone(),
            _ => self.root.join(format!("{PREFIX}{returns}")),
        }
    }

    /// Whether the node has left for a shutdown call before, and so joins by itself.
    pub fn is_return(&self) -> bool {
        self.returns > 0
    }

    pub fn is_leaving(&self) -> bool {
        self.dir().join(LEAVING).exists()
    }

    pub fn record_leaving(&self) -> io::Result<()> {
        File::create(self.dir().join(LEAVING))?;
        sync_directory(&self.dir())
    }

    pub fn record_staying(&self) -> io::Result<()> {
        fs::remove_file(self.dir().join(LEAVING))
    }

    /// Gives the next start an empty directory.
    pub fn record_left(&self) -> io::Result<()> {
        create_private_dir(&self.dir_of(self.returns.saturating_add(1)))?;
        sync_directory(&self.root)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_return_gets_an_empty_directory_and_other_files_stay() {
        let root = tempfile::tempdir().unwrap();
        fs::write(root.path().join("data"), "kept").unwrap();
        for returns in 0..3 {
            let home = Home::open(root.path());
            assert_eq!((home.returns, home.is_leaving()), (returns, false));
            home.record_leaving().unwrap();
            assert!(Home::open(root.path()).is_leaving());
            home.record_left().unwrap();
        }
        assert!(root.path().join("data").exists());
        assert!(!root.path().join("return-1").exists());
    }
}
