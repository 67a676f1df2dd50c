//! A crash-consistent copy of a data node's directory, as a volume snapshot makes it.

use std::{fs, io, path::Path, path::PathBuf};

use annulus_agent::identity::IdentityFile;
use annulus_ring::RingName;

use crate::process::NodePlan;

/// The store's disk and the agent's files at one moment.
#[derive(Clone, Debug)]
pub struct Backup {
    disk: Vec<u8>,
    files: Vec<(PathBuf, Vec<u8>)>,
}

impl Backup {
    /// Backs up a node, which may be running.
    ///
    /// # Errors
    /// The node's files cannot be read.
    pub fn of(node: &NodePlan) -> io::Result<Self> {
        let mut files = Vec::new();
        if node.dir.exists() {
            read_all(&node.dir, &mut files)?;
        }
        let disk = node.disk.image();
        Ok(Self { disk, files })
    }

    /// The data-directory ID, which changes when a node discards its data after an aborted join.
    #[must_use]
    pub fn directory_id(&self, ring: &RingName, node: &NodePlan) -> Option<u128> {
        let (_, bytes) = (self.files.iter()).find(|(path, _)| path.ends_with("identity"))?;
        let dir = tempfile::tempdir().ok()?;
        fs::write(dir.path().join("identity"), bytes).ok()?;
        let identity = IdentityFile::open(dir.path(), ring, &node.name).ok()?;
        Some(identity.get().birth)
    }

    /// Restores the backup. The node must be stopped.
    ///
    /// # Errors
    /// The node's files cannot be written.
    pub fn restore(&self, node: &NodePlan) -> io::Result<()> {
        node.disk.set_image(&self.disk);
        fs::remove_dir_all(&node.dir)?;
        for (path, bytes) in &self.files {
            fs::create_dir_all(path.parent().unwrap_or(&node.dir))?;
            fs::write(path, bytes)?;
        }
        Ok(())
    }
}

fn read_all(dir: &Path, files: &mut Vec<(PathBuf, Vec<u8>)>) -> io::Result<()> {
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        if path.is_dir() {
            read_all(&path, files)?;
        } else {
            let bytes = fs::read(&path)?;
            files.push((path, bytes));
        }
    }
    Ok(())
}
