//! Turns an empty database into a shard that can join.

use std::path::PathBuf;

use postgres_protocol::password::scram_sha_256;

use super::{dump, migration};
use crate::{
    Connection, Error, Problem, Progress, SetupError, TableConfig, TablesFile,
    catalog::Catalog,
    connect::password,
    error::At as _,
    install::{self, texts},
    notices,
    quote::{ident, literal},
    shared_rows::{self, Scope},
};

/// The quoted names of the user's tables, sequences and materialized views, each with that of the table that it is part of.
/// The third column is true for a readable sequence that no column owns.
const RELATIONS: &str = r#"
    WITH named AS (
        SELECT c.oid, relkind, format('"%s"."%s"', replace(nspname, '"', '""'), replace(relname, '"', '""')) AS name
        FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace
        WHERE relkind IN ('r', 'p', 'S', 'm') AND relpersistence <> 't' AND nspname NOT IN ('annulus', 'pg_catalog', 'information_schema')
          AND NOT EXISTS (SELECT FROM pg_depend WHERE (classid, objid, deptype) = ('pg_class'::regclass, c.oid, 'e')))
    SELECT part.name, whole.name, CASE whole.relkind WHEN 'S' THEN has_sequence_privilege(whole.oid, 'SELECT') ELSE false END
    FROM named part JOIN named whole ON whole.oid = coalesce(
        pg_partition_root(part.oid)::oid,
        (SELECT min(refobjid) FROM pg_depend
         WHERE part.relkind = 'S' AND (classid, objid, refclassid) = ('pg_class'::regclass, part.oid, 'pg_class'::regclass)),
        part.oid)"#;
/// The roles that own something in the database, or are granted something there.
const ROLES: &str = "
    SELECT DISTINCT pg_get_userbyid(refobjid)::text FROM pg_shdepend
    WHERE refclassid = 'pg_authid'::regclass AND dbid = (SELECT oid FROM pg_database WHERE datname = current_database())
      AND classid NOT IN ('pg_publication'::regclass, 'pg_subscription'::regclass)
    ORDER BY 1";
const SETTINGS: &str = "
    SELECT DISTINCT split_part(unnest(setconfig), '=', 1) FROM pg_db_role_setting
    WHERE setdatabase = (SELECT oid FROM pg_database WHERE datname = current_database()) ORDER BY 1";

/// An empty database, and the shards whose ring it will join.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct NewShard {
    /// Its server, as `HOST:PORT`.
    pub address: String,
    /// Its name in the ring.
    pub node: String,
    /// The ring's other shards, of which there must be one. The first provides the schema and the shared rows.
    pub others: Vec<String>,
    /// The role that creates its objects. The default is the mover's.
    pub admin: Option<String>,
    /// A file with that role's password. The default is `PGPASSWORD`.
    pub admin_password_file: Option<PathBuf>,
}

impl NewShard {
    /// Has the defaults for the other fields.
    pub fn new(address: String, node: String, others: Vec<String>) -> Self {
        Self {
            address,
            node,
            others,
            admin: None,
            admin_password_file: None,
        }
    }

    /// Copies the schema and the shared rows, grants, separates the sequences, installs and enforces. It skips what is done.
    ///
    /// # Errors
    /// As for [`crate::Setup::run_file`]. It also refuses a database that has other tables or a tenant's rows.
    pub async fn prepare(
        &self,
        config: &TablesFile,
        dry_run: bool,
        report: &mut impl FnMut(Progress),
    ) -> Result<(), SetupError> {
        let from = (self.others.first()).ok_or_else(|| {
            Error::Refused("the ring has no shard to take the schema from".to_owned())
        })?;
        let (address, login) = (&self.address, self.admin_login(config));
        // The administrator's session carries these passwords, even if its own login needs none.
        if password(config)?.is_some() {
            config.check_password_route(address).await?;
        }
        if let Some(shared) = &config.shared {
            shared.check_password_routes(config, address).await?;
        }
        // A migration would miss the new shard, which no ring lists yet.
        let mut locked = Vec::new();
        for other in &self.others {
            let db = config.connect(other).await?;
            if !dry_run {
                migration::lock(&db).await?;
            }
            locked.push(db);
        }
        let (source, admin) = (&locked[0], login.connect(address).await?);
        install::check_installed(source, config, false).await?;
        let has_schema = has_schema(&admin, config).await?;
        if !has_schema {
            require_roles(source, &admin, config).await?;
        }
        let replicated = match &config.shared {
            Some(shared) => shared.tables(source, config).await?,
            None => Vec::new(),
        };
        let mut say = |message: &str| report(Progress::at(address, message));
        let unset = texts(&admin, SETTINGS).await?;
        for name in texts(source, SETTINGS)
            .await?
            .iter()
            .filter(|setting| !unset.contains(setting))
        {
            say(&format!(
                "note: {from} sets {name} for this database, which a dump leaves out"
            ));
        }
        let copying = format!("the schema and the shared rows from {from}");
        if dry_run {
            for note in notes(source, config).await? {
                say(&format!("note: {note}"));
            }
            say(&format!("would grant {} its privileges", config.user));
            if !has_schema {
                say(&format!("would copy {copying}"));
            }
            say("would take a range of each sequence from another shard, and install the guard");
            if !replicated.is_empty() {
                say(&format!("would subscribe to {}", replicated.join(", ")));
            }
            return Ok(());
        }
        create_mover(&admin, config).await?;
        let grants = config.grants();
        if !has_schema {
            say(&format!("copying {copying}"));
            admin.batch_execute(&grants).await.at(address)?;
            let tables = Catalog::read(source, config).await?.tables;
            install::create_schema(&config.connect(address).await?, config, &tables).await?;
            let without_rows = without_rows(source, config, &replicated).await?;
            dump::copy((config, from), (&login, address), &without_rows).await?;
        }
        say(&format!("granting {} its privileges", config.user));
        admin.batch_execute(&grants).await.at(address)?;
        if has_schema {
            let fix = "recreate this database without tables, because a migration may have run since its copy";
            let own = config.connect(address).await?;
            let scope = Scope::Unreplicated(&replicated);
            shared_rows::require_equal(config, &[source, &own], scope, fix).await?;
        }
        let all = [&self.others[..], std::slice::from_ref(address)].concat();
        let enforced = Vec::from_iter((!config.allow_unenforced).then(|| address.clone()));
        install::converge(
            config,
            &all,
            &enforced,
            |repair| repair.is_additive && !repair.blocks_writes,
            report,
        )
        .await?;
        if let Some(shared) = &config.shared {
            shared.subscribe(&admin, &self.node, report).await?;
        }
        for db in &locked {
            install::unlock(db).await?;
        }
        Ok(())
    }

    fn admin_login(&self, config: &TablesFile) -> TablesFile {
        let mut login = config.clone();
        let own = &mut login.config;
        if let Some(admin) = self.admin.as_ref().filter(|admin| **admin != config.user) {
            own.user.clone_from(admin);
            (own.password_file, own.tls.cert, own.tls.key) = (None, None, None);
        }
        own.password_file = self
            .admin_password_file
            .clone()
            .or(own.password_file.take());
        login
    }
}

/// What works differently with a second shard. A real run prints these when it has checked all shards.
async fn notes(source: &Connection, config: &TablesFile) -> Result<Vec<String>, Error> {
    let mut notes = notices::shared_keys(source, config).await?;
    let uniques = crate::requirements::uniques::problems(source, config).await?;
    notes.extend(uniques.iter().map(crate::Problem::sentence));
    notes.extend(notices::narrow_columns(source, config).await?);
    Ok(notes)
}

/// Whether an earlier run or the user has created the tables. Refuses a database that is in use.
async fn has_schema(admin: &Connection, config: &TablesFile) -> Result<bool, Error> {
    let refuse = |found: String| {
        let (database, address) = (&config.database, admin.address());
        Err(Error::Refused(format!(
            "database {database} on {address} {found}, expected an empty one"
        )))
    };
    if let Some(served) = install::served(admin).await? {
        return refuse(format!(
            "is the shard {} of the ring {} already",
            served.node, served.ring
        ));
    }
    let present = texts(admin, RELATIONS).await?;
    let Some(example) = present.first() else {
        return Ok(false);
    };
    for table in config.tables.iter().map(TableConfig::sql) {
        if !present.contains(&table) {
            return refuse(format!("has {example} but not {table}"));
        }
        // Only a table that was written to is read, because enforcement may apply to this role.
        let written = format!(
            "SELECT '' WHERE pg_relation_size({0}) > 0 OR EXISTS (SELECT FROM pg_partition_tree({0}) WHERE pg_relation_size(relid) > 0)",
            literal(&table)
        );
        if !texts(admin, &written).await?.is_empty()
            && !texts(admin, &format!("SELECT '' FROM {table} LIMIT 1"))
                .await?
                .is_empty()
        {
            return refuse(format!("has rows in {table}"));
        }
    }
    Ok(true)
}

/// A dump has no roles, and their passwords cannot be read.
async fn require_roles(
    source: &Connection,
    admin: &Connection,
    config: &TablesFile,
) -> Result<(), Error> {
    let present = texts(admin, "SELECT rolname::text FROM pg_roles").await?;
    let mut missing = texts(source, ROLES).await?;
    missing.retain(|role| *role != config.user && !present.contains(role));
    Problem::refuse(Vec::from_iter(missing.iter().map(|role| {
        Problem::new(
            admin,
            format!(
                "role {role} does not exist, but the schema on {} uses it",
                source.address()
            ),
            format!(
                "run `CREATE ROLE {}` with the options and password that it has there",
                ident(role)
            ),
        )
    })))
}

async fn create_mover(admin: &Connection, config: &TablesFile) -> Result<(), Error> {
    let exists = format!(
        "SELECT '' FROM pg_roles WHERE rolname = {}",
        literal(&config.user)
    );
    if !texts(admin, &exists).await?.is_empty() {
        return Ok(());
    }
    let hash = password(config)?.map(|secret| literal(&scram_sha_256(secret.as_bytes())));
    let create = format!(
        "CREATE ROLE {} LOGIN PASSWORD {}",
        ident(&config.user),
        hash.as_deref().unwrap_or("NULL")
    );
    admin.batch_execute(&create).await.at(admin.address())
}

/// Everything but the reference tables that no subscription will fill, and the sequences that may number their rows.
async fn without_rows(
    source: &Connection,
    config: &TablesFile,
    replicated: &[String],
) -> Result<Vec<String>, Error> {
    let references = config.references.iter().map(crate::ReferenceTable::sql);
    let copied = Vec::from_iter(references.filter(|table| !replicated.contains(table)));
    let rows = source
        .query_typed(RELATIONS, &[])
        .await
        .at(source.address())?;
    let others = rows
        .iter()
        .filter(|row| !copied.contains(&row.get(1)) && !row.get::<_, bool>(2));
    Ok(others.map(|row| row.get(0)).collect())
}
