//! `annulus backup` and `annulus cluster recover`.

use std::{
    fs::File,
    io::{self, BufReader, Write},
    net::SocketAddr,
    path::{Path, PathBuf},
    time::Duration,
};

use annulus_control_plane::raft::{
    StartError, Storage, WallClock,
    backup::{Backup, BackupError, Target},
};
use clap::{Args, Subcommand};
use serde::Serialize;
use tempfile::NamedTempFile;

use crate::{
    admin::read_mode,
    exit::{Failure, Result},
    input::{Global, values},
    output::render::{self, Render, Wide},
};

/// `annulus backup`.
#[derive(Clone, Debug, Subcommand)]
pub enum BackupCommand {
    /// Save the state of a running control plane to a file
    Save {
        /// File to create
        file: PathBuf,
        /// Save one server's state without a quorum; it may be out of date
        #[arg(long)]
        local: bool,
        /// Replace the file if it exists
        #[arg(long)]
        force: bool,
    },
    /// Check a backup file and show its contents (offline)
    Verify {
        /// File written by `annulus backup save`
        file: PathBuf,
    },
    /// Create a one-server control plane from a backup file (offline)
    ///
    /// Stop all old servers first, and leave the data nodes running. Afterwards, start the new
    /// server and run `annulus ring recover` for each ring.
    Restore {
        /// File written by `annulus backup save`
        file: PathBuf,
        /// The server to create.
        #[command(flatten)]
        server: NewServer,
    },
}

/// `annulus cluster recover`.
#[derive(Clone, Debug, Args)]
pub struct RecoverArgs {
    /// Data directory of the surviving server, which must be stopped
    #[arg(long, value_name = "DIR")]
    from: PathBuf,
    #[command(flatten)]
    server: NewServer,
}

/// The server that a restore creates.
#[derive(Clone, Debug, Args)]
pub struct NewServer {
    /// Data directory of the new server; must be missing or empty
    #[arg(long, value_name = "DIR")]
    data_dir: PathBuf,
    /// ID of the new server; never reuse one
    #[arg(long, value_name = "N", value_parser = values::from_one::<u64>)]
    id: u64,
    /// Address of the new server; use one that nodes and clients already know
    #[arg(long, value_name = "HOST:PORT")]
    advertise: String,
    /// Restore although this host's clock is behind the backup's, because the backup's was wrong
    #[arg(long)]
    ignore_clock: bool,
}

impl NewServer {
    fn target(&self) -> Result<Target> {
        let advertise = values::endpoint(self.advertise.trim(), "--advertise")?.to_string();
        if advertise
            .parse()
            .is_ok_and(|address: SocketAddr| address.ip().is_unspecified())
        {
            return Err(Failure::usage(
                format!("other hosts cannot connect to {advertise}"),
                "set --advertise to an address that they can reach",
            ));
        }
        Ok(Target {
            storage: Storage::Directory(self.data_dir.clone()),
            server_id: self.id,
            advertise,
            now_ms: WallClock::system().now_ms(),
        })
    }
}

pub async fn run(global: &Global, command: &BackupCommand) -> Result {
    match command {
        BackupCommand::Save { file, local, force } => save(global, file, *local, *force).await,
        BackupCommand::Verify { file } => {
            render::print(global.output, &Summary::of(&read(file)?))?;
            eprintln!("{} is intact", file.display());
            Ok(())
        }
        BackupCommand::Restore { file, server } => restore(global, &read(file)?, server),
    }
}

pub fn recover(global: &Global, args: &RecoverArgs) -> Result {
    let backup = Backup::from_storage(&Storage::Directory(args.from.clone())).map_err(|error| {
        let next = "set --from to an intact server's data directory, or restore a backup";
        unreadable(&args.from, &error, next)
    })?;
    restore(global, &backup, &args.server)
}

async fn save(global: &Global, file: &Path, local: bool, force: bool) -> Result {
    let shown = file.display();
    if file == Path::new("-") || (file.exists() && !file.is_file()) {
        let message = format!("{shown} is not a regular file");
        return Err(Failure::usage(message, "name the file to create"));
    }
    if file.exists() && !force {
        let next = "choose another name, or add --force to replace it";
        return Err(Failure::refused(format!("{shown} already exists"), next));
    }
    let unwritable = |error: io::Error| {
        // The full error would name the temporary file.
        let cause = match error.kind() {
            io::ErrorKind::NotFound => "no such directory".to_owned(),
            kind => kind.to_string(),
        };
        Failure::failed(
            format!("cannot write {shown}: {cause}"),
            "check that its directory exists, is writable and has free space",
        )
    };
    let bytes = global.admin()?.save_backup(read_mode(local)).await?;
    let backup = Backup::decode(&bytes)
        .map_err(|error| unreadable(file, &error, "nothing was written; try again"))?;
    write(file, &bytes, force).map_err(unwritable)?;
    render::print(global.output, &Summary::of(&backup))?;
    eprintln!("saved {} to {shown}", render::size(bytes.len() as u64));
    Ok(())
}

/// Writes the file atomically and durably, readable only by its owner.
fn write(file: &Path, bytes: &[u8], replace: bool) -> io::Result<()> {
    let dir = file.parent().unwrap_or(Path::new("."));
    let mut temporary = NamedTempFile::new_in(dir)?;
    temporary.write_all(bytes)?;
    temporary.as_file().sync_all()?;
    if replace {
        temporary.persist(file)?;
    } else {
        temporary.persist_noclobber(file)?;
    }
    annulus_util::sync_directory(dir)
}

fn read(file: &Path) -> Result<Backup> {
    let next = if file.is_dir() {
        "for a server's data directory, see `annulus cluster recover --help`"
    } else {
        "check the path, or use another copy of the backup"
    };
    File::open(file)
        .map_err(BackupError::from)
        .and_then(|opened| Backup::read(&mut BufReader::new(opened)))
        .map_err(|error| unreadable(file, &error, next))
}

fn unreadable(source: &Path, error: &BackupError, otherwise: &str) -> Failure {
    let next = match error {
        BackupError::Newer(_) | BackupError::Storage(StartError::Newer { .. }) => {
            "run this command with the version that wrote the data, or a later one"
        }
        BackupError::Storage(StartError::Locked { .. }) => "stop the surviving server first",
        _ => otherwise,
    };
    match error {
        // Storage errors already include the path.
        BackupError::Storage(_) => Failure::failed(error, next),
        _ => Failure::failed(format!("{}: {error}", source.display()), next),
    }
}

fn restore(global: &Global, backup: &Backup, server: &NewServer) -> Result {
    let target = server.target()?;
    if !server.ignore_clock {
        check_clock(backup, target.now_ms)?;
    }
    let dir = server.data_dir.display();
    backup.restore(&target).map_err(|error| match error {
        BackupError::ServerIdUsed { .. } => Failure::refused(error, "choose a higher --id"),
        BackupError::NotEmpty(_) => Failure::refused(error, "choose a new or empty --data-dir"),
        _ => Failure::failed(
            format!("cannot restore into {dir}: {error}"),
            "try again with a new or empty --data-dir that is writable and has free space",
        ),
    })?;
    render::print(global.output, &Summary::of(backup))?;
    eprintln!("restored into {dir}. Keep the old servers stopped, then:");
    eprintln!(
        "  start server {} at {} with that data directory",
        server.id, target.advertise
    );
    for ring in backup.state().rings.keys() {
        eprintln!("  run `annulus ring recover {ring}`");
    }
    eprintln!("  add servers, because this is the only one; see `annulus cluster add --help`");
    eprintln!(
        "note: identities that were revoked after the backup are accepted again until you recover a ring with nodes, or revoke them"
    );
    Ok(())
}

/// The new generation comes from the clock, and must exceed those that were used after the backup.
fn check_clock(backup: &Backup, now_ms: u64) -> Result {
    match backup.latest_time_ms().saturating_sub(now_ms) {
        0 => Ok(()),
        behind_ms => Err(Failure::refused(
            format!(
                "this host's clock is {} behind the backup's, so nodes and clients could take the restored maps \
                 for outdated ones",
                humantime::format_duration(Duration::from_secs(behind_ms.div_ceil(1_000)))
            ),
            "correct the clock; if it is right and the backup's was wrong, add --ignore-clock",
        )),
    }
}

#[derive(Serialize)]
struct Summary {
    cluster_id: String,
    created_at_ms: u64,
    index: Wide,
    feature_level: u32,
    used_server_ids: Vec<Wide>,
    rings: Vec<Ring>,
}

#[derive(Serialize)]
struct Ring {
    name: String,
    generation: Wide,
    epoch: Wide,
    members: usize,
}

impl Summary {
    fn of(backup: &Backup) -> Self {
        let rings = backup.state().rings.iter().map(|(name, ring)| Ring {
            name: name.to_string(),
            generation: Wide(ring.generation.0),
            epoch: Wide(ring.epoch.0),
            members: ring.members.len(),
        });
        Self {
            cluster_id: backup.cluster_id().to_string(),
            created_at_ms: backup.created_at_ms(),
            index: Wide(backup.index()),
            feature_level: backup.state().feature_level.0,
            used_server_ids: backup.used_server_ids().into_iter().map(Wide).collect(),
            rings: rings.collect(),
        }
    }
}

impl Render for Summary {
    fn table(&self, out: &mut dyn Write) -> io::Result<()> {
        let ids = render::commas(&self.used_server_ids);
        writeln!(out, "cluster          {}", self.cluster_id)?;
        writeln!(out, "taken            {}", render::ago(self.created_at_ms))?;
        writeln!(out, "log index        {}", self.index)?;
        writeln!(out, "feature level    {}", self.feature_level)?;
        writeln!(out, "used server IDs  {ids}\n")?;
        let mut table = render::columns(&["RING", "GENERATION", "EPOCH", "MEMBERS"]);
        for ring in &self.rings {
            table.add_row([
                &ring.name,
                &ring.generation.to_string(),
                &ring.epoch.to_string(),
                &ring.members.to_string(),
            ]);
        }
        render::write_table(out, &table)
    }
}
