//! `annulus postgres migrate`.

use std::{io, process::Stdio, time::Duration};

use annulus_client::AdminClient;
use annulus_postgres::{Migration, MigrationShard, SetupError, TablesFile};
use annulus_proto::v1;
use annulus_ring::{Endpoint, RingName};
use clap::{ArgGroup, Args};
use tokio::{
    process::Command,
    time::{Instant, sleep},
};

use super::{
    Tables, external_ring, failure,
    report::{Report, refusal, shell_word},
};
use crate::{
    exit::{Failure, Result},
    input::{Global, values::trimmed},
    output::render::Output,
};

/// A later run recognizes its own pause by this.
pub(super) const PAUSE_REASON: &str =
    "annulus postgres migrate has not finished; repeat it if it has failed";
const SWITCH_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The arguments of `migrate`.
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("which").required(true).multiple(true).args(["ring", "shard"]))]
pub struct MigrateArgs {
    #[command(flatten)]
    tables: Tables,
    /// Migrate every node of this ring, including those that have not joined
    #[arg(long)]
    ring: Option<RingName>,
    /// Also migrate this database, which no ring lists; may be repeated
    #[arg(long, value_name = "HOST:PORT", value_parser = trimmed::<Endpoint>)]
    shard: Vec<Endpoint>,
    /// Do not run the program on this shard, where an earlier run has finished; may be repeated
    #[arg(long, value_name = "HOST:PORT", value_parser = trimmed::<Endpoint>)]
    skip: Vec<Endpoint>,
    /// Migrate although shards hold rows that have left or are arriving; a backfill skips them, but a constraint does not
    #[arg(long)]
    with_old_rows: bool,
    /// Give new serial IDs to rows of a new table that have the same ones on two shards; only foreign keys follow the change
    #[arg(long)]
    renumber: bool,
    /// Add the tenant column to a table that lacks it; in a statement on that table, its unqualified name then means that column
    #[arg(long)]
    add_columns: bool,
    /// Migrate the shared tables' writer last, so that their replication never waits; only if no column of theirs is dropped or renamed
    #[arg(long)]
    writer_last: bool,
    /// Check the shards and print the steps, and change nothing
    #[arg(long)]
    dry_run: bool,
    /// The migration tool and its arguments
    #[arg(last = true, required = true, value_name = "PROGRAM")]
    program: Vec<String>,
}

impl MigrateArgs {
    /// Whether the command calls the control plane.
    pub fn has_ring(&self) -> bool {
        self.ring.is_some()
    }
}

struct Ring {
    admin: AdminClient,
    name: RingName,
    status: v1::RingStatus,
}

pub(super) async fn run(global: &Global, args: MigrateArgs) -> Result {
    let mut report = Report::new(global.output)?;
    let config = args.tables.load()?;
    let ring = match &args.ring {
        Some(name) => Some(Ring::read(global, name).await?),
        None => None,
    };
    let addresses = addresses(&args, ring.as_ref())?;
    // A refusal must come before the first shard changes.
    for address in &addresses {
        config
            .tls_variables(address, &args.program)
            .await
            .map_err(failure)?;
    }
    let migration = Migration::begin(&config, &addresses)
        .await
        .map_err(failure)?
        .with_added_columns(args.add_columns);
    let mut shards = checked_shards(&migration, &args, ring.as_ref()).await?;
    if args.dry_run {
        for shard in shards.iter().filter(|shard| !skips(&args, shard)) {
            let words = Vec::from_iter(
                command_line(&args, shard)
                    .iter()
                    .map(|word| shell_word(word)),
            );
            report.say(format!("{}: would run {}", shard.address, words.join(" ")));
        }
        return report.end(addresses);
    }
    if let Some(ring) = &ring {
        ring.pause(&mut report).await?;
        let settled = async {
            ring.await_switches().await?;
            checked_shards(&migration, &args, Some(ring)).await
        };
        shards = match settled.await {
            Ok(shards) => shards,
            Err(error) if ring.status.paused.is_some() => return Err(error),
            Err(error) => return ring.resume(&mut report).await.and(Err(error)),
        };
    }
    let mut done = Vec::new();
    let work = async {
        for shard in &shards {
            if !skips(&args, shard) {
                report.say(format!("{}: running {}", shard.address, args.program[0]));
                run_program(global.output, &config, &args, shard, ring.as_ref()).await?;
                report.say(format!("{}: migrated", shard.address));
            }
            done.push(&*shard.address);
            if let Some(ring) = &ring {
                ring.require_unchanged().await?;
            }
            if shard.is_writer {
                migration.await_older_rows().await.map_err(failure)?;
            }
        }
        let finished = migration
            .finish(&shards, args.renumber, &mut |it| report.say(it))
            .await;
        finished.map_err(|error| unfinished(error, &config, &args))?;
        match &ring {
            Some(ring) => ring.resume(&mut report).await,
            None => Ok(()),
        }
    };
    if let Err(error) = work.await {
        return Err(error.with_more_advice(&how_to_continue(&done, ring.as_ref())));
    }
    report.end(addresses)
}

fn unfinished(error: SetupError, config: &TablesFile, args: &MigrateArgs) -> Failure {
    let needs_columns = matches!(&error, SetupError::Unfit(review) if review.adds_tenant_columns());
    let refused = refusal(error, config, Some(&args.tables.fixes()));
    match needs_columns && !args.add_columns {
        true => refused.with_more_advice(
            "An added column takes over its name in the statements that use its table. If those qualify that name, \
             you can pass --add-columns instead of running the script",
        ),
        false => refused,
    }
}

fn addresses(args: &MigrateArgs, ring: Option<&Ring>) -> Result<Vec<String>> {
    let nodes = ring.iter().flat_map(|ring| &ring.status.nodes);
    let mut addresses = Vec::from_iter(nodes.map(|node| node.endpoint.clone()));
    for address in args.shard.iter().map(ToString::to_string) {
        if !addresses.contains(&address) {
            addresses.push(address);
        }
    }
    match args
        .skip
        .iter()
        .find(|skipped| !addresses.contains(&skipped.to_string()))
    {
        Some(other) => Err(Failure::usage(
            format!(
                "--skip names {other}, expected one of {}",
                addresses.join(", ")
            ),
            "correct the address",
        )),
        None if addresses.is_empty() => Err(Failure::refused(
            "the ring has no node",
            "name each database with --shard",
        )),
        None => Ok(addresses),
    }
}

fn skips(args: &MigrateArgs, shard: &MigrationShard) -> bool {
    args.skip
        .iter()
        .any(|skipped| skipped.to_string() == shard.address)
}

/// In the order in which to migrate them.
async fn checked_shards(
    migration: &Migration<'_>,
    args: &MigrateArgs,
    ring: Option<&Ring>,
) -> Result<Vec<MigrationShard>> {
    let mut shards = migration.shards().await.map_err(failure)?;
    shards.sort_by_key(|shard| shard.is_writer == args.writer_last);
    for shard in &shards {
        if let Some(ring) = &shard.ring
            && args.ring.as_ref().is_none_or(|name| name.as_str() != ring)
        {
            return Err(Failure::refused(
                format!(
                    "{} is a shard of the ring {ring}, which must be paused",
                    shard.address
                ),
                format!("repeat the command with --ring {ring}"),
            ));
        }
    }
    let holders = shards
        .iter()
        .filter(|shard| shard.old_slots > 0 && !skips(args, shard));
    let holders =
        Vec::from_iter(holders.map(|shard| format!("{} has {}", shard.address, shard.old_slots)));
    if holders.is_empty() || args.with_old_rows {
        return Ok(shards);
    }
    let advice = match ring.and_then(|ring| ring.status.paused.as_deref()) {
        Some(PAUSE_REASON) => {
            "pass --with-old-rows to finish the earlier run, whose pause holds the deletions"
        }
        _ => {
            "run `annulus ring discard-retained RING`, and repeat the command once `annulus move list RING` is empty. \
             If the migration adds no constraint that depends on a backfill, pass --with-old-rows instead"
        }
    };
    Err(Failure::refused(
        format!(
            "shards hold rows of slots that have left or are arriving ({}). A backfill skips those rows, so a \
             constraint could fail on some shards and pass on others. This run changed no shard",
            holders.join(", ")
        ),
        advice,
    ))
}

fn host_and_port(shard: &MigrationShard) -> (&str, &str) {
    shard.address.rsplit_once(':').unwrap_or_default()
}

fn command_line(args: &MigrateArgs, shard: &MigrationShard) -> Vec<String> {
    let (host, port) = host_and_port(shard);
    let options = shard
        .options
        .replace(' ', "%20")
        .replace('=', "%3D")
        .replace(',', "%2C");
    let fill = |word: &String| {
        word.replace("{host}", host)
            .replace("{port}", port)
            .replace("{options}", &options)
    };
    args.program.iter().map(fill).collect()
}

async fn run_program(
    output: Output,
    config: &TablesFile,
    args: &MigrateArgs,
    shard: &MigrationShard,
    ring: Option<&Ring>,
) -> Result {
    let (line, (host, port)) = (command_line(args, shard), host_and_port(shard));
    let mut nodes = ring.iter().flat_map(|ring| &ring.status.nodes);
    let node = nodes.find(|node| node.endpoint == shard.address);
    let options = std::env::var("PGOPTIONS").unwrap_or_default() + " " + &shard.options;
    let mut command = Command::new(&line[0]);
    // Either would take precedence over PGHOST.
    command
        .args(&line[1..])
        .env_remove("PGHOSTADDR")
        .env_remove("PGSERVICE");
    command.envs([
        ("PGHOST", host.trim_matches(['[', ']'])),
        ("PGPORT", port),
        ("PGDATABASE", &config.database),
        ("PGOPTIONS", options.trim_start()),
        (
            "ANNULUS_SHARD",
            node.map_or(&shard.address, |node| &node.node_id),
        ),
        ("ANNULUS_SHARD_ADDRESS", &shard.address),
    ]);
    let tls = config.tls_variables(&shard.address, &args.program).await;
    command.envs(tls.map_err(failure)?);
    if output == Output::Json {
        command.stdout(Stdio::from(io::stderr()));
    }
    let cause = match command.status().await {
        Ok(status) if status.success() => return Ok(()),
        Ok(status) => status.to_string(),
        Err(error) => error.to_string(),
    };
    Err(Failure::failed(
        format!("{} failed on {}: {cause}", args.program[0], shard.address),
        "fix the cause, and run the command again",
    ))
}

fn how_to_continue(done: &[&str], ring: Option<&Ring>) -> String {
    let mut advice = match done {
        [] => "The program has finished on no shard".to_owned(),
        _ => format!(
            "The program has finished on {}. If it must not run there twice, add{}",
            done.join(", "),
            String::from_iter(done.iter().map(|address| format!(" --skip {address}")))
        ),
    };
    if ring.is_some() {
        advice += ". The ring stays paused until the command succeeds, or you run `annulus ring resume RING`";
    }
    advice
}

impl Ring {
    async fn read(global: &Global, name: &RingName) -> Result<Self> {
        let admin = global.admin()?;
        Ok(Self {
            status: external_ring(&admin, name).await?,
            name: name.clone(),
            admin,
        })
    }

    async fn set_pause(&self, reason: Option<&str>) -> Result {
        let request = v1::BrakeRequest {
            request_id: self.admin.request_id(),
            ring: self.name.to_string(),
            reason: reason.map(str::to_owned),
            ..Default::default()
        };
        self.admin.pause_ring(request).await?;
        Ok(())
    }

    async fn pause(&self, report: &mut Report) -> Result {
        if self.status.paused.is_none() {
            self.set_pause(Some(PAUSE_REASON)).await?;
        }
        report.say(format!("ring {} is paused", self.name));
        Ok(())
    }

    /// Fails if an operator has resumed the ring or declared a node. A ring that was resumed is paused again.
    async fn require_unchanged(&self) -> Result {
        let now = external_ring(&self.admin, &self.name).await?;
        if now.paused.is_none() {
            self.set_pause(Some(PAUSE_REASON)).await?;
            return Err(Failure::failed(
                format!(
                    "ring {} was resumed during the migration, so a tenant that moved may have missed a backfill, or had it twice",
                    self.name
                ),
                "check the rows of the slots that have moved, and run the command again",
            ));
        }
        let is_new = |current: &&v1::NodeStatus| {
            self.status
                .nodes
                .iter()
                .all(|old| old.endpoint != current.endpoint)
        };
        match now.nodes.iter().find(is_new) {
            Some(node) => Err(Failure::failed(
                format!("{} became a node during the migration", node.endpoint),
                "run the command again, so that it migrates that node too",
            )),
            None => Ok(()),
        }
    }

    /// Keeps a pause that has another reason.
    async fn resume(&self, report: &mut Report) -> Result {
        match external_ring(&self.admin, &self.name)
            .await?
            .paused
            .as_deref()
        {
            Some(PAUSE_REASON) => {
                self.set_pause(None).await?;
                report.say(format!("ring {} is moving again", self.name));
            }
            Some(other) => report.say(format!(
                "ring {} stays paused, for the reason {other:?}",
                self.name
            )),
            None => {}
        }
        Ok(())
    }

    /// A pause starts no new fence, but lets a running one switch its slots.
    async fn await_switches(&self) -> Result {
        let began = Instant::now();
        loop {
            let request = v1::ListMovesRequest {
                ring: self.name.to_string(),
            };
            let moves = self.admin.list_moves(request).await?.moves;
            let is_switching = |slot_move: &&v1::MoveStatus| {
                slot_move.fenced_ms.is_some()
                    || slot_move.task == "activate"
                    || slot_move.task == "fence" && slot_move.state == "claimed"
            };
            let Some(running) = moves.iter().find(is_switching) else {
                return Ok(());
            };
            if began.elapsed() > SWITCH_TIMEOUT {
                return Err(Failure::refused(
                    format!(
                        "move {} has not finished its switch within {SWITCH_TIMEOUT:?}. This run changed no shard",
                        running.id
                    ),
                    "`annulus move list RING` shows why",
                ));
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}
