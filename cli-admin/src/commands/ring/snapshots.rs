//! `annulus ring dump`, `export` and `epochs`, which read a ring's stored snapshots.

use std::{
    io::{self, Write},
    path::{Path, PathBuf},
};

use annulus_client::{AdminClient, admin::Read};
use annulus_proto::v1;
use annulus_ring::{Epoch, RingName};
use prost::Message as _;
use serde::Serialize;

use super::dump::Dump;
use crate::{
    admin::{placement, read_mode},
    exit::{Failure, Result},
    input::Global,
    output::render::{self, Render, Wide},
};

pub(super) async fn print_dump(
    global: &Global,
    admin: &AdminClient,
    ring: RingName,
    epoch: Option<u64>,
    local: bool,
) -> Result {
    let read = read_mode(local);
    let (snapshot, bytes) = admin.snapshot_bytes(&ring, epoch.map(Epoch), read).await?;
    let checksum = hex::encode(&bytes.checksum);
    let (strategy, placement) = placement(&bytes)?;
    let dump = Dump::new(&snapshot, strategy, &placement, checksum);
    render::print(global.output, &dump)
}

pub(super) async fn export(
    admin: &AdminClient,
    ring: RingName,
    file: PathBuf,
    epoch: Option<u64>,
) -> Result {
    let (snapshot, bytes) = admin
        .snapshot_bytes(&ring, epoch.map(Epoch), Read::Linearizable)
        .await?;
    let (epoch, shown) = (snapshot.epoch, file.display());
    let next = "choose another file";
    replace_file(&file, &bytes.encode_to_vec())
        .map_err(|error| Failure::failed(format!("cannot write {shown}: {error}"), next))?;
    eprintln!("wrote epoch {epoch} of ring {ring} to {shown}");
    Ok(())
}

/// Replaces the file atomically, so that a client that follows it never reads a partial write.
fn replace_file(file: &Path, bytes: &[u8]) -> io::Result<()> {
    let folder = file
        .parent()
        .filter(|folder| !folder.as_os_str().is_empty());
    // Reserves a unique name, readable by the owner only.
    let temporary = tempfile::NamedTempFile::new_in(folder.unwrap_or(Path::new(".")))?;
    annulus_util::write_atomically(file, temporary.path(), |out| out.write_all(bytes))?;
    Ok(())
}

pub(super) async fn epochs(
    global: &Global,
    admin: &AdminClient,
    ring: RingName,
    local: bool,
) -> Result {
    let epochs = admin.epochs(&ring, read_mode(local)).await?.epochs;
    let epochs = epochs.into_iter().map(EpochView::from).collect();
    render::print(global.output, &EpochList { ring, epochs })
}

/// A stored epoch.
#[derive(Debug, Serialize)]
pub struct EpochView {
    /// Rises when the ring is recovered, or deleted and created again.
    pub generation: Wide,
    /// The epoch.
    pub epoch: Wide,
    /// The snapshot's checksum, as 64 hexadecimal digits.
    pub checksum: String,
}

impl From<v1::EpochRef> for EpochView {
    fn from(kept: v1::EpochRef) -> Self {
        Self {
            generation: kept.generation.into(),
            epoch: kept.epoch.into(),
            checksum: hex::encode(&kept.checksum),
        }
    }
}

#[derive(Serialize)]
struct EpochList {
    ring: RingName,
    epochs: Vec<EpochView>,
}

impl Render for EpochList {
    fn table(&self, out: &mut dyn Write) -> io::Result<()> {
        let mut table = render::columns(&["EPOCH", "GENERATION", "CHECKSUM"]);
        for one in &self.epochs {
            let (epoch, generation) = (one.epoch.to_string(), one.generation.to_string());
            table.add_row([&epoch, &generation, &one.checksum]);
        }
        render::write_table(out, &table)
    }
}
