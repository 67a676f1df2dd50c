//! The databases' side of a migration of all shards.

use crate::{
    Connection, Error, Progress, SetupError, TablesFile,
    error::At as _,
    install::{self, guard_version},
    repair::Repair,
    shared_rows::{self, MAKE_EQUAL, Scope},
};

/// Held for the session. No slot is negative, and an installation takes -1.
const LOCK: &str = "SELECT pg_try_advisory_lock(1095650901, -2)";
const STATE: &str = "
    SELECT (SELECT ring FROM annulus.member),
           ARRAY(SELECT slot FROM annulus.slots WHERE state IN ('serving', 'fenced') OR EXISTS (SELECT FROM annulus.standalone) ORDER BY 1),
           (SELECT count(*) FROM annulus.slots WHERE state IN ('staged', 'fenced', 'retained')),
           EXISTS (SELECT FROM pg_policy WHERE polname = 'annulus_enter')";

/// Keeps other migrations and new shards away, until the session ends or unlocks.
pub(super) async fn lock(db: &Connection) -> Result<(), Error> {
    let address = db.address();
    if db.query_one(LOCK, &[]).await.at(address)?.get(0) {
        return Ok(());
    }
    Err(Error::Refused(format!(
        "{address} is listed twice, or another migrate or prepare is running there"
    )))
}

/// The shards of a migration. No other migration can start on them while it exists.
#[derive(Debug)]
pub struct Migration<'a> {
    config: &'a TablesFile,
    members: Vec<Connection>,
    /// Positions among the members, for the replicated shared tables.
    writer: Option<usize>,
    subscribers: Vec<usize>,
    may_add_columns: bool,
}

/// One shard's state.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct MigrationShard {
    /// The server, as `HOST:PORT`.
    pub address: String,
    /// The ring that it has joined.
    pub ring: Option<String>,
    /// Options for libpq with which a session sees the rows of the slots that the shard serves now, and may
    /// change the rows of shared tables.
    pub options: String,
    /// How many slots have rows here that have left or are arriving.
    pub old_slots: u64,
    /// Whether other shards replicate its shared tables.
    pub is_writer: bool,
    is_enforced: bool,
}

impl<'a> Migration<'a> {
    /// Connects to each shard.
    ///
    /// # Errors
    /// [`Error::Refused`] if a shard has no guard or is being migrated, or the shared tables' writer is missing, and
    /// any error from a server.
    pub async fn begin(config: &'a TablesFile, addresses: &[String]) -> Result<Self, Error> {
        let mut members = Vec::new();
        for address in addresses {
            let db = config.connect(address).await?;
            if guard_version(&db).await?.is_none() {
                return Err(Error::Refused(format!(
                    "{address} has no guard: the subcommand `prepare` or `install` adds it"
                )));
            }
            lock(&db).await?;
            members.push(db);
        }
        let (mut writer, mut subscribers) = (None, Vec::new());
        if let Some(shared) = &config.shared {
            for (at, db) in members.iter().enumerate() {
                match shared.roles(db).await? {
                    (_, true) => subscribers.push(at),
                    (true, false) => writer = Some(at),
                    (false, false) => {}
                }
            }
        }
        if writer.is_none() && !subscribers.is_empty() {
            return Err(Error::Refused(
                "the writer of the shared tables is not among the shards, perhaps because it was drained: name it with --shard"
                    .to_owned(),
            ));
        }
        Ok(Self {
            config,
            members,
            writer,
            subscribers,
            may_add_columns: false,
        })
    }

    /// Whether [`Self::finish`] may add a tenant column, which can change the meaning of existing statements.
    #[must_use]
    pub fn with_added_columns(mut self, is_allowed: bool) -> Self {
        self.may_add_columns = is_allowed;
        self
    }

    /// The shards' states.
    ///
    /// # Errors
    /// Any error from a server.
    pub async fn shards(&self) -> Result<Vec<MigrationShard>, Error> {
        let mut shards = Vec::new();
        for (at, db) in self.members.iter().enumerate() {
            let row = db.query_typed_one(STATE, &[]).await.at(db.address())?;
            let served = row
                .get::<_, Vec<i32>>(1)
                .into_iter()
                .map(|slot| format!("{slot},"));
            shards.push(MigrationShard {
                address: db.address().to_owned(),
                ring: row.get(0),
                options: format!(
                    "-c annulus.every_shard=on -c annulus.entered=,{}",
                    String::from_iter(served)
                ),
                old_slots: row.get::<_, i64>(2).unsigned_abs(),
                is_enforced: row.get(3),
                is_writer: self.writer == Some(at),
            });
        }
        Ok(shards)
    }

    /// Call this after migrating the writer. A subscriber that dropped a column too early could never apply its older rows.
    ///
    /// # Errors
    /// [`Error::Refused`] if a subscriber stays behind for a minute, and any error from a server.
    pub async fn await_older_rows(&self) -> Result<(), Error> {
        self.await_subscribers(true).await
    }

    async fn await_subscribers(&self, may_fail: bool) -> Result<(), Error> {
        if let Some((shared, writer)) = self.config.shared.as_ref().zip(self.writer) {
            for subscriber in &self.subscribers {
                shared
                    .await_rows(&self.members[writer], &self.members[*subscriber], may_fail)
                    .await?;
            }
        }
        Ok(())
    }

    /// Compares the schemas, applies the repairs that only add to them, installs, and compares the shared tables. It
    /// enforces where `shards` did. `may_renumber` also lets it change the IDs that a new table's rows have on several shards.
    ///
    /// # Errors
    /// As for [`crate::Setup::run_file`].
    pub async fn finish(
        &self,
        shards: &[MigrationShard],
        may_renumber: bool,
        report: &mut impl FnMut(Progress),
    ) -> Result<(), SetupError> {
        let all = Vec::from_iter(
            self.members
                .iter()
                .map(|member| member.address().to_owned()),
        );
        let enforced = shards.iter().filter(|shard| shard.is_enforced);
        let enforced = Vec::from_iter(enforced.map(|shard| shard.address.clone()));
        let is_allowed = |repair: &Repair| {
            repair.is_additive
                || repair.renumbers && may_renumber
                || repair.adds_tenant_column && self.may_add_columns
        };
        install::converge(self.config, &all, &enforced, is_allowed, report).await?;
        let members: Vec<&Connection> = self.members.iter().collect();
        let scope = Scope::Unreplicated(&[]);
        shared_rows::require_equal(self.config, &members, scope, MAKE_EQUAL).await?;
        self.await_subscribers(false).await?;
        for db in &self.members {
            install::unlock(db).await?;
        }
        Ok(())
    }
}
