//! Stops an importer once applications write to its target, so that it cannot replace their values with older ones.

use std::time::{Duration, Instant};

use bytes::Bytes;

use super::session::Session;
use crate::gateway::{
    failure::Failure,
    resp::{self, OK},
    ring::Ring,
};

/// When an importer's session declared itself, and how long the import had run by then.
#[derive(Clone, Copy, Debug)]
pub(super) struct Importing {
    declared: Instant,
    age: Duration,
}

impl Session {
    /// Runs `ANNULUS.IMPORT MILLISECONDS`, which gives the age of the session's import.
    pub(super) fn declare_import(&mut self, age_ms: &[u8]) -> Result<Bytes, Failure> {
        let age_ms: u64 = resp::number(age_ms).ok_or_else(Failure::not_an_integer)?;
        self.importing = Some(Importing {
            declared: Instant::now(),
            age: Duration::from_millis(age_ms),
        });
        Ok(OK)
    }
}

/// Records an application's write, or refuses an importer's if an application has written since the import began.
pub(super) fn admit_write(ring: &Ring, importing: Option<Importing>) -> Result<(), Failure> {
    match (importing, ring.last_write.get()) {
        (None, _) => ring.last_write.set(Some(Instant::now())),
        (Some(import), Some(at)) if at.elapsed() < import.declared.elapsed() + import.age => {
            return Err(Failure::refused(
                "INUSE another client has written to the ring since the import began",
            ));
        }
        (Some(_), _) => {}
    }
    Ok(())
}
