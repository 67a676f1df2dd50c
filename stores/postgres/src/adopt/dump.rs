//! Pipes `pg_dump` into `psql`, in one transaction.

use std::{io, process::Stdio};

use tokio::{
    io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader},
    join,
    process::{Child, ChildStdin, ChildStdout, Command},
};

use crate::{
    Error, TablesFile, TlsMode,
    connect::{password, split_address},
};

/// `pg_dump` writes this from version 17, even for an older server, which would reject it.
const NEWER_SETTING: &[u8] = b"SET transaction_timeout = 0;\n";
/// The settings come first, and before any user's text.
const HEADER_LINES: usize = 16;

/// Copies everything but the `annulus` schema and the rows of `without_rows`, which has quoted names. Each side is a
/// login and an address.
pub(super) async fn copy(
    source: (&TablesFile, &str),
    target: (&TablesFile, &str),
    without_rows: &[String],
) -> Result<(), Error> {
    let mut dump = client("pg_dump", source)?;
    dump.args([
        "--exclude-schema=annulus",
        "--no-publications",
        "--no-subscriptions",
        "--no-blobs",
    ]);
    dump.args(
        without_rows
            .iter()
            .map(|table| format!("--exclude-table-data={table}")),
    );
    let mut load = client("psql", target)?;
    load.args([
        "--no-psqlrc",
        "--quiet",
        "--set=ON_ERROR_STOP=1",
        "--set=VERBOSITY=terse",
    ]);
    let mut dump = start("pg_dump", dump.stdin(Stdio::null()).stdout(Stdio::piped()))?;
    let mut load = start("psql", load.stdin(Stdio::piped()).stdout(Stdio::null()))?;
    let (from, mut to) = (
        dump.stdout.take().expect("a pipe"),
        load.stdin.take().expect("a pipe"),
    );
    let send = async {
        let (piped, dumped) = join!(pipe(from, &mut to), finish("pg_dump", source.1, dump));
        // Without this, the end of the input rolls everything back.
        if piped.is_ok() && dumped.is_ok() {
            to.write_all(b"COMMIT;\n").await.ok();
        }
        drop(to);
        (piped, dumped)
    };
    let ((piped, dumped), loaded) = join!(send, finish("psql", target.1, load));
    match piped {
        Ok(()) => dumped.and(loaded),
        Err(error) => loaded.and(Err(Error::Refused(format!(
            "cannot pass the dump to psql: {error}"
        )))),
    }
}

async fn pipe(from: ChildStdout, to: &mut ChildStdin) -> io::Result<()> {
    let mut from = BufReader::new(from);
    to.write_all(b"BEGIN;\n").await?;
    for _ in 0..HEADER_LINES {
        let mut line = Vec::new();
        from.read_until(b'\n', &mut line).await?;
        if line != NEWER_SETTING {
            to.write_all(&line).await?;
        }
    }
    tokio::io::copy_buf(&mut from, to).await.map(drop)
}

/// The login is in the environment, where no name can be taken for a connection string and no other user sees the password.
fn client(program: &str, (login, address): (&TablesFile, &str)) -> Result<Command, Error> {
    let (host, port) = split_address(address)?;
    let mut command = Command::new(program);
    let inherited = std::env::vars_os().map(|variable| variable.0);
    for name in inherited.filter(|name| name.as_encoded_bytes().starts_with(b"PG")) {
        command.env_remove(name);
    }
    command.envs([
        ("PGHOST", host),
        ("PGPORT", &port.to_string()),
        ("PGDATABASE", &login.database),
        ("PGUSER", &login.user),
        ("PGSSLMODE", login.sslmode()),
        ("PGCONNECT_TIMEOUT", "10"),
    ]);
    command.envs(password(login)?.map(|secret| ("PGPASSWORD", secret)));
    if login.tls.mode == TlsMode::VerifyFull {
        command.env("PGSSLROOTCERT", "system");
    }
    let tls = &login.tls;
    for (name, path) in [
        ("PGSSLROOTCERT", &tls.ca),
        ("PGSSLCERT", &tls.cert),
        ("PGSSLKEY", &tls.key),
    ] {
        command.envs(path.iter().map(|file| (name, file)));
    }
    command
        .arg("--no-password")
        .stderr(Stdio::piped())
        .kill_on_drop(true);
    Ok(command)
}

fn start(program: &str, command: &mut Command) -> Result<Child, Error> {
    command.spawn().map_err(|error| {
        Error::Refused(format!(
            "cannot run {program}: {error}. Put PostgreSQL's client programs in PATH"
        ))
    })
}

async fn finish(program: &str, address: &str, child: Child) -> Result<(), Error> {
    let cause = match child.wait_with_output().await {
        Ok(output) if output.status.success() => return Ok(()),
        Ok(output) if output.stderr.is_empty() => output.status.to_string(),
        Ok(output) => String::from_utf8_lossy(&output.stderr).trim().to_owned(),
        Err(error) => error.to_string(),
    };
    Err(Error::Refused(format!(
        "{program} failed on {address}, so no table was created: {cause}"
    )))
}
