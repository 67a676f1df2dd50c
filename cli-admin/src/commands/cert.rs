//! `annulus cert`: an offline certificate authority.

use std::{
    io::{self, Write},
    path::PathBuf,
    time::{Duration, SystemTime},
};

use annulus_ring::RingName;
use annulus_security::{Authority, Coverage, Error, Identity, Role, TlsFiles};
use clap::{Args, Subcommand};
use serde::Serialize;

use crate::{
    exit::{Failure, Result},
    input::{
        Global,
        values::{parse_duration, trimmed},
    },
    output::{
        render::{self, Render},
        tls::date,
    },
};

/// `annulus cert ..`.
#[derive(Debug, Subcommand)]
pub enum CertCommand {
    /// Create a certificate authority: ca.crt and ca.key
    #[command(after_help = "Example:\n  annulus cert init --dir certs")]
    Init {
        /// Directory to write to; created if necessary
        #[arg(long)]
        dir: PathBuf,
        /// Lifetime of the CA
        #[arg(long, value_name = "DURATION", default_value = "3650d", value_parser = parse_duration)]
        valid_for: Duration,
    },
    /// Issue a certificate: NAME.crt and NAME.key
    #[command(
        after_help = "Example:\n  annulus cert issue --dir certs --role node --name n1 --host 10.0.0.5 --ring users"
    )]
    Issue(IssueArgs),
}

/// `annulus cert issue`.
#[derive(Debug, Args)]
pub struct IssueArgs {
    /// Directory that holds ca.crt and ca.key
    #[arg(long)]
    dir: PathBuf,
    /// One of viewer, client, node, operator, admin, server, relay and backup
    #[arg(long)]
    role: Role,
    /// Name of the holder; for a node, the same as its --node
    #[arg(long)]
    name: String,
    /// DNS names or IP addresses of a server, relay or node; repeatable [default: loopback]
    #[arg(long = "host", value_name = "HOST,..", value_delimiter = ',', value_parser = trimmed::<String>)]
    hosts: Vec<String>,
    /// Limit access to these rings; repeatable
    #[arg(long = "ring", value_name = "RING,..", value_delimiter = ',', value_parser = trimmed::<RingName>)]
    rings: Vec<RingName>,
    /// Allow every ring, also future ones. A client, node, operator or backup needs this or --ring
    #[arg(long, conflicts_with = "rings")]
    all_rings: bool,
    /// Lifetime of the certificate; it never outlives the CA
    #[arg(long, value_name = "DURATION", default_value = "365d", value_parser = parse_duration)]
    valid_for: Duration,
    /// Write to this directory instead, for example to renew a certificate
    #[arg(long, value_name = "DIR")]
    out: Option<PathBuf>,
}

/// Runs `annulus cert ..`.
pub fn run(global: &Global, command: &CertCommand) -> Result {
    if global.output == render::Output::Csv {
        return Err(render::no_csv());
    }
    let written = match command {
        CertCommand::Init { dir, valid_for } => {
            let authority = Authority::create(dir, *valid_for)
                .map_err(|error| failure(error, "choose another --dir"))?;
            Written::new(None, &TlsFiles::in_dir(dir, "ca"), authority.expires_at())
        }
        CertCommand::Issue(args) => issue(args)?,
    };
    render::print(global.output, &written)
}

fn issue(args: &IssueArgs) -> Result<Written> {
    if args.name.eq_ignore_ascii_case("ca") {
        return Err(Failure::usage(
            "the name ca is reserved for the CA's files",
            "choose another --name",
        ));
    }
    let reaches_data = matches!(
        args.role,
        Role::Client | Role::Node | Role::Operator | Role::Backup
    );
    if reaches_data && args.rings.is_empty() && !args.all_rings {
        return Err(Failure::usage(
            format!("a certificate with role {} needs its rings", args.role),
            "add --ring RING, or --all-rings to allow every ring",
        ));
    }
    let rings = args.rings.iter().map(RingName::as_str);
    let identity =
        Identity::new(args.role, &args.name, rings).map_err(|error| failure(error, ""))?;
    let authority = Authority::open(&args.dir).map_err(|error| {
        let dir = args.dir.display();
        Failure::usage(
            error,
            format!("correct --dir, or create a CA with `annulus cert init --dir {dir}`"),
        )
    })?;
    let issued = authority
        .issue(&identity, &args.hosts, args.valid_for)
        .map_err(|error| failure(error, ""))?;
    let files = issued
        .write(args.out.as_ref().unwrap_or(&args.dir), &args.name)
        .map_err(|error| failure(error, "write to another directory with --out"))?;
    let existing = TlsFiles::in_dir(&args.dir, &args.name).cert;
    if let (Ok(old), Ok(new)) = (Coverage::read(&existing), Coverage::read(&files.cert))
        && old != new
    {
        eprintln!(
            "warning: the certificate differs from {}; check --role, --host and --ring\n  old: {old}\n  new: {new}",
            existing.display()
        );
    }
    if args.role.listens() && args.hosts.is_empty() {
        eprintln!(
            "note: without --host, the certificate is valid only for localhost, 127.0.0.1 and ::1"
        );
    }
    let uri = Some(identity.uri());
    Ok(Written::new(uri, &files, issued.expires_at))
}

fn failure(error: Error, next: &str) -> Failure {
    match error {
        Error::Invalid { .. } => {
            Failure::usage(error, "correct the command; --help shows its usage")
        }
        _ => Failure::failed(error, next),
    }
}

#[derive(Serialize)]
struct Written {
    /// The URI SAN; a CA has none.
    identity: Option<String>,
    cert: String,
    key: String,
    expires_at: String,
}

impl Written {
    fn new(identity: Option<String>, files: &TlsFiles, expires_at: SystemTime) -> Self {
        Self {
            identity,
            cert: files.cert.display().to_string(),
            key: files.key.display().to_string(),
            expires_at: date(expires_at),
        }
    }
}

impl Render for Written {
    fn table(&self, out: &mut dyn Write) -> io::Result<()> {
        let holder = self.identity.as_deref().unwrap_or("a new CA");
        writeln!(
            out,
            "wrote {} and {} for {holder}, valid until {}",
            self.cert, self.key, self.expires_at
        )
    }
}
