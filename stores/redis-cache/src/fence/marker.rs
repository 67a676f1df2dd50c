//! The file `fenced` in the agent's directory, which names the server that the agent last fenced.
//!
//! Once it exists, entries in a server without a fence may have missed writes. Released agents leave it
//! empty.

use std::{
    fs,
    io::{self, Write as _},
    path::{Path, PathBuf},
};

use annulus_util::{fails_checksum, with_checksum, write_atomically};

use crate::server::{Inspection, Server};

/// One database of one server process.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Place {
    pub run: String,
    pub database: i64,
    pub url: String,
}

impl Place {
    pub(super) fn of(server: &Server, inspection: &Inspection) -> Self {
        Self {
            run: inspection.identity.run.clone(),
            database: server.database(),
            url: server.url().to_owned(),
        }
    }

    pub(super) fn holds_same_data(&self, other: &Self) -> bool {
        (&self.run, self.database) == (&other.run, other.database)
    }

    fn parse(text: &str) -> Option<Self> {
        let mut words = text.trim_end().splitn(3, ' ');
        Some(Self {
            run: words.next()?.to_owned(),
            database: words.next()?.parse().ok()?,
            url: words.next()?.to_owned(),
        })
    }
}

#[derive(Debug)]
pub(super) struct Marker(PathBuf);

impl Marker {
    pub(super) fn new(dir: &Path) -> Self {
        Self(dir.join("fenced"))
    }

    /// `None` without the file, and `Some(None)` if it names no server or is damaged.
    pub(super) fn read(&self) -> io::Result<Option<Option<Place>>> {
        match fs::read(&self.0) {
            Ok(bytes) if fails_checksum(&bytes) => Ok(Some(None)),
            Ok(bytes) => Ok(Some(str::from_utf8(&bytes).ok().and_then(Place::parse))),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }

    pub(super) fn write(&self, place: &Place) -> io::Result<()> {
        let Place { run, database, url } = place;
        write_atomically(&self.0, &self.0.with_extension("new"), |file| {
            file.write_all(&with_checksum(format!("{run} {database} {url}").into()))
        })
        .map(drop)
    }
}
