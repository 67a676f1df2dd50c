//! Care of the database file, which any service needs, sharded or not.

use std::{
    fs::{File, Permissions},
    io,
    os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _},
    path::Path,
};

use annulus_shard::BoxError;

/// Creates the file if it is missing, and closes it to other users.
pub(crate) fn create_private(path: &Path) -> io::Result<()> {
    let mut options = File::options();
    let file: File = options.append(true).create(true).mode(0o600).open(path)?;
    let mode: u32 = file.metadata()?.permissions().mode();
    if mode & 0o007 != 0 {
        file.set_permissions(Permissions::from_mode(mode & 0o770))?;
    }
    Ok(())
}

/// After a failed write, as on a full disk, redb refuses all others until it is reopened. A node that went on would
/// look healthy, so it exits, and its supervisor starts it again.
pub(crate) fn exit_after(error: BoxError) -> Result<(), BoxError> {
    eprintln!("exiting, because a write to the database failed: {error}");
    std::process::exit(1)
}
