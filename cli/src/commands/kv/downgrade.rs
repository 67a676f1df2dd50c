//! `annulus kv downgrade`.

use std::{
    io::{self, Write},
    path::{Path, PathBuf},
};

use annulus_kv::store::{self, OpenError};
use serde::Serialize;

use crate::{
    exit::{Failure, Result},
    input::Global,
    output::render::{self, Output, Render, Wide, grouped},
};

const RUN_AGAIN: &str = "fix the cause and run the command again";

#[derive(Serialize)]
struct Report {
    data_dir: String,
    /// False if the directory already had format 1.
    converted: bool,
    replicas: Wide,
    records: Wide,
    bytes: Wide,
}

impl Render for Report {
    fn table(&self, out: &mut dyn Write) -> io::Result<()> {
        let dir = &self.data_dir;
        if !self.converted {
            return writeln!(out, "{dir} already has store format 1; nothing changed");
        }
        writeln!(out, "converted {dir} to store format 1")?;
        writeln!(out, "replicas  {}", grouped(self.replicas.0))?;
        writeln!(out, "records   {}", grouped(self.records.0))?;
        writeln!(out, "size      {}", render::size(self.bytes.0))
    }
}

/// A signal ends the process at once, which the conversion survives like a crash.
pub async fn run(global: &Global, dir: PathBuf) -> Result {
    if global.output == Output::Csv {
        return Err(render::no_csv());
    }
    require_store(&dir)?;
    let data_dir = dir.display().to_string();
    let done = tokio::task::spawn_blocking(move || store::downgrade(&dir))
        .await
        .map_err(|error| Failure::failed(error, "report this as a bug"))?
        .map_err(failure)?;
    let report = Report {
        data_dir,
        converted: done.converted,
        replicas: Wide(done.replicas),
        records: Wide(done.records),
        bytes: Wide(done.bytes),
    };
    render::print(global.output, &report)?;
    eprintln!(
        "start the previous release on the directory, unless the upgrade was finalized; this version \
         with another --engine converts it again"
    );
    Ok(())
}

/// Both formats have a `kv.redb`. Other errors, such as a denied permission, are the store's to report.
fn require_store(dir: &Path) -> Result {
    match dir.join("kv.redb").metadata().map_err(|error| error.kind()) {
        Err(io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => Err(Failure::usage(
            format!("{} has no key-value store (kv.redb)", dir.display()),
            "pass the --data-dir of `annulus kv serve`",
        )),
        _ => Ok(()),
    }
}

fn failure(error: OpenError) -> Failure {
    match error {
        OpenError::Engine { .. } => {
            Failure::refused(error, "stop the node, and run the command again")
        }
        OpenError::NoSpace { .. } => Failure::refused(error, RUN_AGAIN),
        OpenError::Format { .. } => Failure::refused(error, ""),
        _ => Failure::failed(error, RUN_AGAIN),
    }
}
