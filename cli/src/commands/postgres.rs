//! `annulus postgres`: prepares PostgreSQL servers for an external ring, and moves their tenants.

mod migrate;
mod prepare;
mod report;
mod task;

use std::{
    io::{self, Write},
    path::PathBuf,
};

use annulus_client::AdminClient;
use annulus_postgres::{Error, Login, PostgresMover, Setup, SetupError, TablesFile};
use annulus_proto::v1;
use annulus_ring::{Endpoint, RingName};
use clap::{Args, Subcommand};
use serde::{Deserialize, Serialize};

use self::report::Report;
use crate::{
    daemons::mover::postgres as mover,
    exit::{Failure, Result},
    input::{Global, values},
    output::render::{self, Output, Render},
};

/// `annulus postgres ..`.
#[derive(Debug, Subcommand)]
pub enum PostgresCommand {
    /// Print a draft of the tables file, from a database's foreign keys and column names
    #[command(
        after_help = "Example:\n  annulus postgres init --tenant accounts.id --database app --user app db1:5432"
    )]
    Init {
        /// The column that identifies a tenant; write SCHEMA.TABLE.COLUMN outside the schema public
        #[arg(long, value_name = "TABLE.COLUMN")]
        tenant: String,
        #[command(flatten)]
        database: Database,
        #[command(flatten)]
        secrets: Secrets,
    },
    /// Print the SQL with which an administrator gives the mover's role its privileges
    #[command(after_help = "Example:\n  annulus postgres grants --tables tables.toml")]
    Grants(Tables),
    /// Check the requirements, and add the schema, triggers and indexes under traffic
    #[command(
        after_help = "Example:\n  annulus postgres install --tables tables.toml db1:5432 db2:5432"
    )]
    Install {
        #[command(flatten)]
        args: SetupArgs,
        /// Where to write the script of fixes, if any are needed [default: beside the tables file, as NAME.fixes.sql]
        #[arg(long, value_name = "FILE")]
        fixes: Option<PathBuf>,
    },
    /// Make transactions fail unless they call annulus.enter; by default, required before the first move
    Enforce(SetupArgs),
    /// Remove what install and enforce added, and keep the tables' rows
    Uninstall(SetupArgs),
    /// Turn an empty database into a declared shard, with the schema and shared rows of another
    #[command(
        after_help = "Example:\n  annulus postgres prepare --tables tables.toml --ring shards --node db2 --zone z1 --admin postgres db2:5432"
    )]
    Prepare(prepare::PrepareArgs),
    /// Apply the fixes, install and enforce in a test database, which then serves every tenant without a ring
    #[command(
        after_help = "Example:\n  annulus postgres prepare-test --tables tables.toml --database test_app --user app 127.0.0.1:5432"
    )]
    PrepareTest {
        #[command(flatten)]
        tables: Tables,
        #[command(flatten)]
        database: Database,
        /// Print the fixes, or else the SQL of the installation, and change nothing
        #[arg(long)]
        dry_run: bool,
    },
    /// Pause the ring, run a migration tool on each shard, and bring the guard up to date
    ///
    /// The program gets its shard in PGHOST, PGPORT, PGDATABASE, PGOPTIONS, ANNULUS_SHARD and ANNULUS_SHARD_ADDRESS.
    /// In its arguments, {host}, {port} and {options} are replaced, the last for use in a URL.
    #[command(
        after_help = "Example:\n  annulus postgres migrate --tables tables.toml --ring shards -- python manage.py migrate"
    )]
    Migrate(migrate::MigrateArgs),
    /// Perform the moves of a ring of PostgreSQL servers
    #[command(
        after_help = "Example:\n  annulus postgres mover --tables tables.toml --ring shards --throttle 50MB"
    )]
    Mover(Box<mover::MoverArgs>),
    /// Perform one task from standard input, as the program of `annulus mover --exec`
    Task {
        #[command(flatten)]
        tables: Tables,
        /// The task's name, such as copy or fence
        task: String,
    },
}

/// The `--insecure-secrets` flag.
#[derive(Debug, Default, Args, Deserialize)]
#[serde(default)]
pub struct Secrets {
    /// Send passwords to other hosts although no TLS mode is set, so to unverified servers and perhaps in plaintext
    #[arg(long)]
    pub insecure_secrets: bool,
}

/// The flags that describe the mover's login.
#[derive(Debug, Args)]
pub struct Tables {
    /// File that names the database, the mover's role and the tables (TOML)
    #[arg(long, value_name = "FILE")]
    tables: PathBuf,
    #[command(flatten)]
    secrets: Secrets,
}

impl Tables {
    fn load(&self) -> Result<TablesFile> {
        let file = TablesFile::load(&self.tables).map_err(failure)?;
        Ok(file.with_insecure_secrets(self.secrets.insecure_secrets))
    }

    /// Where the script of fixes goes.
    fn fixes(&self) -> PathBuf {
        self.tables.with_extension("fixes.sql")
    }
}

/// One database, and a login that is not the mover's.
#[derive(Debug, Args)]
pub struct Database {
    /// The database's name
    #[arg(long, env = "PGDATABASE", value_name = "NAME")]
    database: String,
    /// The role to log in as; PGPASSWORD, PGSSLMODE and PGSSLROOTCERT apply
    #[arg(long, env = "PGUSER", value_name = "ROLE")]
    user: String,
    /// The PostgreSQL server itself, not its pooler
    #[arg(value_name = "HOST:PORT", value_parser = values::trimmed::<Endpoint>)]
    server: Endpoint,
}

impl Database {
    fn split(self) -> (Login, String) {
        (
            Login::new(self.database, self.user),
            self.server.to_string(),
        )
    }
}

/// The arguments of `install`, `enforce` and `uninstall`.
#[derive(Debug, Args)]
pub struct SetupArgs {
    #[command(flatten)]
    tables: Tables,
    /// The PostgreSQL servers themselves, not their poolers
    #[arg(value_name = "HOST:PORT", required = true)]
    servers: Vec<String>,
    /// Print the SQL, and change nothing
    #[arg(long)]
    dry_run: bool,
}

#[derive(Serialize)]
struct Script {
    sql: String,
}

impl Render for Script {
    fn table(&self, out: &mut dyn Write) -> io::Result<()> {
        writeln!(out, "{}", self.sql.trim_end())
    }
}

#[derive(Serialize)]
struct Draft {
    toml: String,
}

impl Render for Draft {
    fn table(&self, out: &mut dyn Write) -> io::Result<()> {
        out.write_all(self.toml.as_bytes())
    }
}

/// Runs `annulus postgres ..`.
pub async fn run(global: &Global, command: PostgresCommand) -> Result {
    match command {
        PostgresCommand::Grants(tables) => {
            let sql = tables.load()?.grants();
            render::print(global.output, &Script { sql })
        }
        PostgresCommand::Init {
            tenant,
            database,
            secrets,
        } => {
            let (mut login, server) = database.split();
            login.insecure_secrets = secrets.insecure_secrets;
            let drafted = annulus_postgres::draft(&login, &server, &tenant).await;
            let toml = drafted.map_err(login_failure)?;
            render::print(global.output, &Draft { toml })
        }
        PostgresCommand::Install { args, fixes } => {
            set_up(global.output, Setup::Install, &args, fixes).await
        }
        PostgresCommand::Enforce(args) => set_up(global.output, Setup::Enforce, &args, None).await,
        PostgresCommand::Uninstall(args) => {
            set_up(global.output, Setup::Uninstall, &args, None).await
        }
        PostgresCommand::Prepare(args) => Box::pin(prepare::run(global, args)).await,
        PostgresCommand::PrepareTest {
            tables,
            database,
            dry_run,
        } => {
            let (config, (login, server)) = (tables.load()?, database.split());
            let mut report = Report::new(global.output)?;
            let result = config
                .prepare_test(&login, &server, dry_run, &mut |it| report.say(it))
                .await;
            result.map_err(|error| match error {
                SetupError::Other(error) => login_failure(error),
                SetupError::Unfit(review) if dry_run && !review.needs_decisions() => {
                    Failure::refused_at_length(
                        review,
                        "run the command without --dry-run, which applies these fixes",
                    )
                }
                error => report::refusal(error, &config, None),
            })?;
            report.end(vec![server])
        }
        PostgresCommand::Migrate(args) => Box::pin(migrate::run(global, args)).await,
        PostgresCommand::Mover(args) => mover::run(global, *args).await,
        PostgresCommand::Task { tables, task } => {
            task::run(
                &PostgresMover::with_file(tables.load()?, None).map_err(failure)?,
                &task,
            )
            .await
        }
    }
}

async fn set_up(output: Output, setup: Setup, args: &SetupArgs, fixes: Option<PathBuf>) -> Result {
    let mut report = Report::new(output)?;
    let config = args.tables.load()?;
    let servers = values::endpoints(&args.servers, "server")?;
    let servers = Vec::from_iter(servers.iter().map(ToString::to_string));
    let mut script = Vec::new();
    let result = setup
        .run_file(
            &config,
            &servers,
            args.dry_run,
            &mut |progress| match args.dry_run {
                true => script.push(progress.to_string()),
                false => report.say(progress),
            },
        )
        .await;
    let fixes = fixes.or_else(|| (!args.dry_run).then(|| args.tables.fixes()));
    result.map_err(|error| report::refusal(error, &config, fixes.as_deref()))?;
    match args.dry_run {
        true => render::print(
            output,
            &Script {
                sql: script.join("\n"),
            },
        ),
        false => report.end(servers),
    }
}

async fn external_ring(admin: &AdminClient, ring: &RingName) -> Result<v1::RingStatus> {
    let status = admin.ring(ring, crate::admin::read_mode(false)).await?;
    if status.external.is_none() {
        let next = "name the ring of your shards; `annulus ring list` shows the rings";
        return Err(Failure::refused(
            format!("ring {ring} is not external"),
            next,
        ));
    }
    Ok(status)
}

fn login_failure(error: Error) -> Failure {
    match error {
        Error::Connect { .. } => Failure::unavailable(
            error,
            "check the address, --database, --user and PGPASSWORD",
        ),
        error => failure(error),
    }
}

/// Gives `error` its exit code and next step.
pub fn failure(error: Error) -> Failure {
    const REPEAT: &str = "fix the cause, and run the command again";
    match error {
        Error::File { .. } => Failure::usage(
            error,
            "correct the file; docs/postgres/reference.md lists its keys",
        ),
        Error::Connect { .. } => Failure::unavailable(
            error,
            "check the address, and the login in the --tables file",
        ),
        Error::Query { .. } => Failure::failed(error, REPEAT),
        Error::Requirements(_) => {
            Failure::refused(error, "apply each fix, and run the command again")
        }
        Error::Refused(_) => Failure::refused(error, REPEAT),
    }
}
