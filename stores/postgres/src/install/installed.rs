//! Reads and checks what is installed in a database.

use serde::Deserialize;

use super::{slot, texts};
use crate::{Config, Connection, Error, Problem, TableConfig, error::At as _};

const RELATIONS: &str = include_str!("../../sql/relations.sql");

/// A table or a partition that is listed, or has a part of the guard.
#[derive(Deserialize)]
pub(super) struct Relation {
    /// Quoted and qualified, as are the names of indexes.
    pub name: String,
    /// The unquoted schema and name of the table, or of a partition's root.
    pub root: (String, String),
    /// The root's position in the tables file.
    pub listed: Option<usize>,
    pub is_partition: bool,
    pub is_leaf: bool,
    pub is_owned: bool,
    /// Whether any trigger, even a disabled one, reads the listed tenant column.
    pub was_guarded: bool,
    pub is_guarded: bool,
    /// The same, apart from the trigger for TRUNCATE, which a new partition lacks.
    pub has_row_triggers: bool,
    /// Whether its triggers are those of guard version 1, which work but check the slot for every row.
    pub has_old_triggers: bool,
    pub is_indexed: bool,
    pub is_enforced: bool,
    /// The guard's objects, except those that come from a parent.
    pub triggers: Vec<String>,
    pub indexes: Vec<String>,
    pub invalid_indexes: Vec<String>,
    pub policies: Vec<String>,
    pub has_user_policies: bool,
    pub row_security: bool,
    pub forced: bool,
}

/// Partitions come before their parents.
pub(super) async fn relations(db: &Connection, config: &Config) -> Result<Vec<Relation>, Error> {
    let names: Vec<String> = config.tables.iter().map(TableConfig::sql).collect();
    let tenants: Vec<&str> = config
        .tables
        .iter()
        .map(|table| table.tenant.as_str())
        .collect();
    let rows = db
        .cached(RELATIONS, db.query(RELATIONS, &[&names, &tenants]))
        .await?;
    rows.iter()
        .map(|row| serde_json::from_str(row.get(0)))
        .collect::<Result<_, _>>()
        .map_err(|error| {
            Error::Refused(format!(
                "{}: cannot read the catalog: {error}",
                db.address()
            ))
        })
}

pub(super) fn problem(db: &Connection, message: String, fix: &str) -> Error {
    Error::Requirements(vec![Problem::new(db, message, fix)])
}

pub(super) const GRANTS: &str =
    "run the output of `annulus postgres grants --tables FILE` as an administrator";
pub(super) const INSTALL: &str = "run `annulus postgres install --tables FILE ADDRESS`";
const ENFORCE: &str = "run `annulus postgres enforce --tables FILE ADDRESS`";

pub(super) fn needs(db: &Connection, message: String, command: &str) -> Error {
    problem(db, message, &command.replace("ADDRESS", db.address()))
}

pub(super) fn unlisted(db: &Connection, relation: &Relation) -> Error {
    let (schema, name) = &relation.root;
    let message =
        format!("table {schema}.{name} has the guard, but is not a [[table]] in the tables file");
    problem(
        db,
        message,
        "list it as a [[table]], or list it as a [[reference]] or [[local]] and run `annulus postgres install --tables FILE ADDRESS`",
    )
}

/// Whether the `annulus` schema exists. Refuses a user's schema of that name.
pub(super) async fn has_schema(db: &Connection) -> Result<bool, Error> {
    let query = "SELECT EXISTS (SELECT FROM pg_proc WHERE pronamespace = n.oid AND proname = 'slot_settings')
                 FROM pg_namespace n WHERE nspname = 'annulus'";
    match db.query_typed(query, &[]).await.at(db.address())?.first() {
        Some(row) if !row.get::<_, bool>(0) => Err(problem(
            db,
            "a schema named annulus exists, which Annulus did not create".to_owned(),
            "rename it",
        )),
        row => Ok(row.is_some()),
    }
}

/// The version in `guard.sql`.
pub(crate) const GUARD_VERSION: i32 = 3;

/// Returns `None` if the guard is not installed. Version 1, of release 0.4.0, does not name itself.
pub(crate) async fn guard_version(db: &Connection) -> Result<Option<i32>, Error> {
    let query =
        "SELECT coalesce(substring(prosrc FROM 'Guard version ([0-9]+)')::integer, 1) FROM pg_proc
                 WHERE pronamespace = to_regnamespace('annulus') AND proname = 'admit'";
    let rows = db.query_typed(query, &[]).await.at(db.address())?;
    Ok(rows.first().map(|row| row.get(0)))
}

/// Whether the schema is installed with its records, which a schema dump lacks.
pub(super) async fn has_records(db: &Connection) -> Result<bool, Error> {
    Ok(has_schema(db).await?
        && !texts(db, "SELECT state FROM annulus.slots LIMIT 1")
            .await?
            .is_empty())
}

/// A member's share of its ring.
pub(crate) struct Served {
    pub ring: String,
    pub node: String,
    pub slots: Vec<i32>,
    pub slot_count: i32,
}

/// Returns `None` for a database that is in no ring.
pub(crate) async fn served(db: &Connection) -> Result<Option<Served>, Error> {
    if !has_schema(db).await? {
        return Ok(None);
    }
    let query = "SELECT ring, node, ARRAY(SELECT slot FROM annulus.slots WHERE state = 'serving'),
                 annulus.slot_count() FROM annulus.member";
    let row = db.query_opt(query, &[]).await.at(db.address())?;
    Ok(row.map(|row| Served {
        ring: row.get(0),
        node: row.get(1),
        slots: row.get(2),
        slot_count: row.get(3),
    }))
}

pub(super) async fn check_settings(db: &Connection, config: &Config) -> Result<(), Error> {
    let found = texts(db, "SELECT annulus.slot_settings()").await?.concat();
    let expected = slot::settings(config);
    if found == expected {
        return Ok(());
    }
    let message =
        format!("the database was installed with {found}, but the tables file has {expected}");
    Err(problem(
        db,
        message,
        "restore the file's settings; to change them before creating a ring, uninstall first",
    ))
}

/// Checks that the schema and its records are installed, with the file's slot settings.
async fn check_slot_function(db: &Connection, config: &Config) -> Result<(), Error> {
    if !has_records(db).await? {
        return Err(needs(
            db,
            format!(
                "Annulus is not installed in the database {}",
                config.database
            ),
            INSTALL,
        ));
    }
    check_settings(db, config).await
}

/// Checks the schema, and that exactly the listed tables have the triggers and the index, and optionally the policy.
pub(crate) async fn check_installed(
    db: &Connection,
    config: &Config,
    enforced: bool,
) -> Result<(), Error> {
    check_slot_function(db, config).await?;
    for relation in relations(db, config).await? {
        let (fault, command) = match relation {
            // A detached partition keeps only the trigger for TRUNCATE.
            Relation { listed: None, .. } if relation.triggers.len() > 1 => {
                return Err(unlisted(db, &relation));
            }
            Relation { listed: None, .. } => continue,
            Relation {
                is_guarded: false, ..
            } => (
                "has a missing, disabled or outdated annulus trigger",
                INSTALL,
            ),
            Relation {
                is_indexed: false, ..
            } => ("has no valid slot index", INSTALL),
            Relation {
                is_enforced: false,
                is_partition: false,
                ..
            } if enforced => ("does not enforce annulus.enter", ENFORCE),
            _ => continue,
        };
        return Err(needs(
            db,
            format!("table {} {fault}", relation.name),
            command,
        ));
    }
    Ok(())
}
