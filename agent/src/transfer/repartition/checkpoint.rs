//! Saves how far each old slot was received, so that a restart does not copy everything again.
//!
//! The file may be outdated or lost. Verification does not depend on it.

use std::{fs, io, io::Write as _, path::Path};

use annulus_ring::{Epoch, Position, SessionId};
use annulus_util::{fails_checksum, with_checksum};

const FILE: &str = "repartition";
const TEMPORARY: &str = "repartition.new";

/// The session, and each slot's (term, sequence number).
type Saved = (u64, Vec<Option<(u64, u64)>>);

pub(super) fn load(dir: &Path, session: SessionId) -> Option<Vec<Option<Position>>> {
    let bytes = fs::read(dir.join(FILE)).ok();
    let (of, pairs): Saved =
        serde_json::from_slice(&bytes.filter(|stored| !fails_checksum(stored))?).ok()?;
    let position = |(term, seq)| Position::new(Epoch(term), seq);
    (of == session.0).then(|| pairs.into_iter().map(|pair| pair.map(position)).collect())
}

pub(super) fn save(
    dir: &Path,
    session: SessionId,
    positions: &[Option<Position>],
) -> io::Result<()> {
    let pairs = positions
        .iter()
        .map(|position| position.map(|at| (at.reign.0, at.seq)));
    let bytes = serde_json::to_vec::<Saved>(&(session.0, pairs.collect()))?;
    annulus_util::write_atomically(&dir.join(FILE), &dir.join(TEMPORARY), |file| {
        file.write_all(&with_checksum(bytes))
    })?;
    Ok(())
}

/// A file that stays behind is harmless, because it names its session.
pub(crate) fn remove(dir: &Path) {
    drop(fs::remove_file(dir.join(FILE)));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_checkpoint_with_a_flipped_digit_is_ignored() {
        let (dir, session) = (tempfile::tempdir().unwrap(), SessionId(1));
        let (dir, positions) = (dir.path(), vec![Some(Position::new(Epoch(2), 6)), None]);
        save(dir, session, &positions).unwrap();
        assert_eq!(load(dir, session), Some(positions));
        let text = fs::read_to_string(dir.join(FILE)).unwrap();
        fs::write(dir.join(FILE), text.replace('6', "7")).unwrap();
        assert_eq!(load(dir, session), None);
    }
}
