//! A move's source and target, once both are known to meet the requirements.

use std::{collections::BTreeMap, sync::Arc};

use annulus_mover::TaskError;
use futures::{FutureExt as _, future::join};
use tokio::{sync::Mutex, try_join};
use tokio_postgres::Row;

use super::{
    PostgresMover, Result, copy_again,
    references::Reference,
    rows::Selection,
    session::{Session, USE_INDEXES},
};
use crate::{
    Connection, Error, Problem, TableConfig, TablesFile,
    catalog::{Catalog, Column},
    install::check_installed,
    requirements::{self, uniques, unlisted},
};

/// Holds a temporary file of 140 kB until the transaction ends. A vacuum needs that space after the disk has filled.
const RESERVE_SPACE: &str = "SET LOCAL work_mem = '64kB';
    DECLARE ballast CURSOR FOR SELECT * FROM generate_series(1, 10000); MOVE ballast;
    SET LOCAL work_mem = '32MB'";

/// The stamps, catalog and references of two members that met the requirements.
pub(super) type Checked = ([String; 2], Catalog, Vec<Reference>);

/// For each source and target address, the stamps that last passed a check.
#[derive(Debug, Default)]
pub(super) struct PassedStamps(Mutex<BTreeMap<[String; 2], Arc<Mutex<Stamps>>>>);

type Stamps = Option<(String, String)>;

impl PassedStamps {
    /// Runs `check`. The first check of new stamps fills the caches, so the other moves of these members wait for it.
    async fn run<T>(
        &self,
        members: [&Connection; 2],
        stamps: Stamps,
        check: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, Error> {
        let addresses = members.map(|member| member.address().to_owned());
        let passed = Arc::clone(self.0.lock().await.entry(addresses).or_default());
        let mut passed = passed.lock().await;
        if *passed == stamps {
            drop(passed);
            return check.await;
        }
        let checked = check.await?;
        *passed = stamps;
        Ok(checked)
    }
}

pub(super) struct Pair<'a> {
    pub config: &'a TablesFile,
    pub source: &'a Session,
    pub target: &'a Session,
    pub catalog: Catalog,
    pub references: Vec<Reference>,
    /// The result of `stamp.sql` on the source and on the target.
    pub stamps: [String; 2],
    /// The constraints that the target has yet to add.
    lacking: Vec<Problem>,
}

impl<'a> Pair<'a> {
    pub async fn check(
        mover: &'a PostgresMover,
        source: &'a Session,
        target: &'a Session,
    ) -> Result<Self> {
        let config = &mover.config;
        // The stamps come first, so that `begin` notices any change since the checks.
        let stamps = try_join!(stamp(config, source), stamp(config, target));
        let members = [&source.connection, &target.connection];
        let checks = async {
            try_join!(
                mover.catalogs.attach(members[0]),
                mover.catalogs.attach(members[1])
            )?;
            let catalog = requirements::check(config, members).await?;
            let enforced = !config.allow_unenforced;
            try_join!(
                check_installed(members[0], config, enforced),
                check_installed(members[1], config, enforced),
            )?;
            try_join!(
                unlisted::refuse(members[0], config),
                unlisted::refuse(members[1], config),
                uniques::refuse(members[0], config),
            )?;
            Ok::<_, Error>(catalog)
        };
        let checked = mover
            .passed_stamps
            .run(members, stamps.as_ref().ok().cloned(), checks.boxed())
            .await;
        if checked.is_err() {
            mover.catalogs.clear().await;
        }
        let (catalog, lacking) = checked?;
        target.disable_triggers().await?;
        Self {
            config,
            source,
            target,
            catalog,
            references: Reference::read(target, config).await?,
            lacking,
            stamps: stamps?.into(),
        }
        .with_recorded_partitions()
        .await
    }

    async fn with_recorded_partitions(self) -> Result<Self> {
        if self.catalog.tables.iter().any(|table| table.partitioned) {
            self.target.record_new_partitions(self.config).await?;
        }
        Ok(self)
    }

    /// No move starts or switches until the target has all of the source's constraints.
    pub fn require_equal_schemas(&self) -> Result {
        Ok(Problem::refuse(self.lacking.clone())?)
    }

    /// Skips the checks if the moving tables are as they were then. A fence needs all checks.
    pub async fn check_if_changed(
        mover: &'a PostgresMover,
        source: &'a Session,
        target: &'a Session,
        earlier: Option<Checked>,
    ) -> Result<Self> {
        let config = &mover.config;
        if let Some((stamps, catalog, references)) = earlier
            && try_join!(stamp(config, source), stamp(config, target))
                .is_ok_and(|now| stamps == <[String; 2]>::from(now))
        {
            target.disable_triggers().await?;
            return Self {
                config,
                source,
                target,
                catalog,
                references,
                stamps,
                lacking: Vec::new(),
            }
            .with_recorded_partitions()
            .await;
        }
        Self::check(mover, source, target).await
    }

    /// Opens a transaction on the target that holds its token, and then a snapshot of the source.
    /// No migration can change the tables until both end.
    pub async fn begin(&self) -> Result {
        // The lock precedes the snapshot, because a rewritten table looks empty to an older one.
        // A weaker mode would allow DISABLE TRIGGER.
        let read = format!("BEGIN ISOLATION LEVEL REPEATABLE READ; {}", self.lock_sql());
        try_join!(self.source.run(&read), self.open_target())?;
        try_join!(
            self.require_unchanged(self.source, &self.stamps[0]),
            self.require_unchanged(self.target, &self.stamps[1])
        )?;
        Ok(())
    }

    /// Opens another transaction on the target, while the source keeps its snapshot.
    pub async fn begin_on_target(&self) -> Result {
        self.open_target().await?;
        self.require_unchanged(self.target, &self.stamps[1]).await
    }

    async fn open_target(&self) -> Result<(), Error> {
        let target = self.target;
        let (mark, token) = (
            target.mark_sql("copy", target.token),
            target.check_token_sql(),
        );
        target
            .run(&format!(
                "BEGIN; {}; {RESERVE_SPACE}; {mark}; {token}",
                self.lock_sql()
            ))
            .await
    }

    fn lock_sql(&self) -> String {
        format!(
            "LOCK {} IN ROW EXCLUSIVE MODE",
            names(self.config).join(", ")
        )
    }

    async fn require_unchanged(&self, session: &Session, checked: &str) -> Result {
        let (found, planned) = join(stamp(self.config, session), session.run(USE_INDEXES)).await;
        if found? != checked {
            return Err(TaskError::new(format!(
                "the schema of {} changed during the task",
                session.member.node
            )));
        }
        Ok(planned?)
    }

    /// Every row of the move.
    pub fn everything(&self) -> Vec<Selection<'_>> {
        self.catalog
            .tables
            .iter()
            .map(|table| Selection::whole(table, &self.source.slots))
            .collect()
    }

    /// Asks for a new copy unless both members have equal rows.
    pub async fn verify(&self, selections: &[Selection<'_>]) -> Result {
        let digests = self.digests(selections, Column::is_compared).await?;
        self.require_equal(selections, digests).await
    }

    /// The same for every row of the move, with plans that serve later moves too. Returns each table's number of rows.
    pub async fn verify_everything(&self) -> Result<Vec<i64>> {
        let queries: Vec<String> = self
            .catalog
            .tables
            .iter()
            .map(|table| Selection::of_parameter(table).count_and_digest_sql(Column::is_compared))
            .collect();
        let (expected, found) = try_join!(
            read_digests(self.source, &queries),
            read_digests(self.target, &queries)
        )?;
        let digests = expected
            .iter()
            .zip(&found)
            .map(|(expected, found)| [expected.get(1), found.get(1)])
            .collect();
        self.require_equal(&self.everything(), digests).await?;
        Ok(found.iter().map(|row| row.get(0)).collect())
    }

    async fn require_equal(
        &self,
        selections: &[Selection<'_>],
        digests: Vec<[String; 2]>,
    ) -> Result {
        for (selection, [expected, found]) in selections.iter().zip(digests) {
            if expected != found {
                self.refuse_lasting_difference(selection).await?;
                return Err(copy_again(format!(
                    "the copy of {} differs: {} has {expected}, and {} has {found}",
                    selection.table, self.source.member.node, self.target.member.node
                )));
            }
        }
        Ok(())
    }

    /// Each selection's digest on the source and on the target.
    async fn digests(
        &self,
        selections: &[Selection<'_>],
        columns: fn(&Column) -> bool,
    ) -> Result<Vec<[String; 2]>> {
        let digests = Vec::from_iter(
            selections
                .iter()
                .map(|selection| selection.digest_sql(columns)),
        )
        .join(", ");
        let query = format!("SELECT unnest(ARRAY[{digests}]::text[])");
        let (expected, found) = try_join!(self.source.rows(&query), self.target.rows(&query))?;
        Ok(Vec::from_iter(
            expected
                .iter()
                .zip(&found)
                .map(|(a, b)| [a.get(0), b.get(0)]),
        ))
    }

    /// Fails if the rows differ only in a way that another copy would repeat.
    async fn refuse_lasting_difference(&self, selection: &Selection<'_>) -> Result {
        let table = selection.table;
        let suspects = table
            .columns
            .iter()
            .filter(|column| column.is_compared() && column.may_change());
        let names = Vec::from_iter(suspects.map(|column| column.name.as_str())).join(", ");
        if names.is_empty() {
            return Ok(());
        }
        let rest = self
            .digests(std::slice::from_ref(selection), |column| {
                !column.may_change()
            })
            .await?;
        if rest.iter().any(|[expected, found]| expected != found) {
            return Ok(());
        }
        Err(TaskError::new(format!(
            "rows of {table} get other values in ({names}) on {}. If a generated key's function has changed, make it \
             equal on both shards, and update the rows on {} to compute the key again. Store xml in a column of its own",
            self.target.member.node, self.source.member.node
        )))
    }
}

/// A plan that serves any slots cannot know their size. A bitmap scan reads each page once, so it suits every size.
async fn read_digests(session: &Session, queries: &[String]) -> Result<Vec<Row>, Error> {
    session
        .run("SET LOCAL plan_cache_mode = force_generic_plan; SET LOCAL enable_indexscan = off")
        .await?;
    let rows = session
        .connection
        .query_each_prepared(queries, &session.slots)
        .await?;
    session
        .run("SET LOCAL plan_cache_mode = DEFAULT; SET LOCAL enable_indexscan = DEFAULT")
        .await?;
    Ok(rows)
}

pub(super) fn names(config: &TablesFile) -> Vec<String> {
    config.tables.iter().map(TableConfig::sql).collect()
}

async fn stamp(config: &TablesFile, session: &Session) -> Result<String, Error> {
    let names = names(config);
    let rows = session
        .connection
        .query_prepared(include_str!("stamp.sql"), &[&names])
        .await?;
    Ok(rows[0].get(0))
}
