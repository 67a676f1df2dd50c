//! Finds the rings that have a snapshot in the cache directory.

use std::{cmp::Reverse, fs::DirEntry, path::Path};

use annulus_ring::RingName;

/// The cached rings: the `configured` ones first, and then the most recently confirmed. Blocks.
pub(crate) fn rings(dir: &Path, configured: &[RingName]) -> Vec<RingName> {
    let ranked = |file: DirEntry| {
        let name = file.file_name().into_string().ok()?;
        let name = name.strip_suffix(".previous").unwrap_or(&name);
        let ring = RingName::new(name.strip_suffix(".snapshot")?).ok()?;
        let confirmed = file.metadata().and_then(|found| found.modified()).ok();
        Some((!configured.contains(&ring), Reverse(confirmed), ring))
    };
    let files = dir.read_dir().into_iter().flatten().flatten();
    let mut rings = Vec::from_iter(files.filter_map(ranked));
    rings.sort();
    rings.into_iter().map(|(_, _, ring)| ring).collect()
}
