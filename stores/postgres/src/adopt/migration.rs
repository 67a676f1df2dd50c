//! The databases' side of a migration of all shards.

use crate::{
    Connection, Error, Progress, SetupError, TablesFile,
    error::At as _,
    install::{self, guard_version},
    repair::Repair,
};

/// Held for the session. No slot is negative, and an installation takes -1.
const LOCK: &str = "SELECT pg_try_advisory_lock(1095650901, -2)";
const STATE: &str = "
    SELECT (SELECT ring FROM annulus.member),
           ARRAY(SELECT slot FROM annulus.slots WHERE state IN ('serving', 'fenced') OR EXISTS (SELECT FROM annulus.standalone) ORDER BY 1),
           (SELECT count(*) FROM annulus.slots WHERE state IN ('staged', 'fenced', 'retained')),
           EXISTS (SELECT FROM pg_policy WHERE polname = 'annulus_enter'),
           EXISTS (SELECT FROM pg_subscription_rel)";

/// The shards of a migration. No other migration can start on them while it exists.
#[derive(Debug)]
pub struct Migration<'a> {
    config: &'a TablesFile,
    members: Vec<Connection>,
}

/// One shard's state.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct MigrationShard {
    /// The server, as `HOST:PORT`.
    pub address: String,
    /// The ring that it has joined.
    pub ring: Option<String>,
    /// Options for libpq with which a session sees the rows of the slots that the shard serves now.
    pub options: String,
    /// How many slots have rows here that have left or are arriving.
    pub old_slots: u64,
    is_enforced: bool,
    is_subscriber: bool,
}

impl<'a> Migration<'a> {
    /// Connects to each shard.
    ///
    /// # Errors
    /// [`Error::Refused`] if a shard has no guard or is being migrated, and any error from a server.
    pub async fn begin(config: &'a TablesFile, addresses: &[String]) -> Result<Self, Error> {
        let mut members = Vec::new();
        for address in addresses {
            let db = config.connect(address).await?;
            if guard_version(&db).await?.is_none() {
                return Err(Error::Refused(format!(
                    "{address} has no guard: `annulus postgres prepare` or `install` adds it"
                )));
            }
            if !db.query_one(LOCK, &[]).await.at(address)?.get::<_, bool>(0) {
                return Err(Error::Refused(format!(
                    "{address} is listed twice, or another migration is running there"
                )));
            }
            members.push(db);
        }
        Ok(Self { config, members })
    }

    /// The shards in the order in which to migrate them. A subscriber needs a new column before its publisher sends it.
    ///
    /// # Errors
    /// Any error from a server.
    pub async fn shards(&self) -> Result<Vec<MigrationShard>, Error> {
        let mut shards = Vec::new();
        for db in &self.members {
            let row = db.query_typed_one(STATE, &[]).await.at(db.address())?;
            let served = row
                .get::<_, Vec<i32>>(1)
                .into_iter()
                .map(|it| format!("{it},"));
            shards.push(MigrationShard {
                address: db.address().to_owned(),
                ring: row.get(0),
                options: format!("-c annulus.entered=,{}", String::from_iter(served)),
                old_slots: row.get::<_, i64>(2).unsigned_abs(),
                is_enforced: row.get(3),
                is_subscriber: row.get(4),
            });
        }
        shards.sort_by_key(|it| !it.is_subscriber);
        Ok(shards)
    }

    /// Compares the schemas, applies the repairs that only add to them, and installs. It enforces where `shards` did.
    /// `may_renumber` also lets it change the IDs that a new table's rows have on several shards.
    ///
    /// # Errors
    /// As for [`crate::Setup::run_file`].
    pub async fn finish(
        &self,
        shards: &[MigrationShard],
        may_renumber: bool,
        report: &mut impl FnMut(Progress),
    ) -> Result<(), SetupError> {
        let all = Vec::from_iter(self.members.iter().map(|it| it.address().to_owned()));
        let enforced = shards.iter().filter(|it| it.is_enforced);
        let enforced = Vec::from_iter(enforced.map(|it| it.address.clone()));
        let is_allowed = |it: &Repair| it.is_additive || it.renumbers && may_renumber;
        install::converge(self.config, &all, &enforced, is_allowed, report).await?;
        for db in &self.members {
            install::unlock(db).await?;
        }
        Ok(())
    }
}
