//! Looks for rows that a constraint should exclude but does not. These checks scan tables, so no fence runs them.

use std::collections::BTreeSet;

use tokio::sync::Mutex;

use crate::{
    Connection, Error, Problem, TablesFile,
    catalog::{self, Catalog, Table},
    error::At as _,
    install::guard_version,
};

const EXEMPT_ROWS: &str = include_str!("../../sql/catalog/exempt_rows.sql");
const PROOFS: &str = include_str!("../../sql/catalog/proofs.sql");

/// The foreign keys that this process has validated, by address and version. PostgreSQL checks every later write.
static VALIDATED: Mutex<BTreeSet<(String, String)>> = Mutex::const_new(BTreeSet::new());

/// What to look at.
#[derive(Clone, Copy)]
pub(crate) enum Scope<'a> {
    /// Every row that the database serves.
    Database,
    /// A move's rows. After a failed copy, even a validated check is suspect, because its function may have changed.
    Move { slots: &'a [u32], has_failed: bool },
}

/// The catalog must have every listed table.
pub(crate) async fn check(
    config: &TablesFile,
    db: &Connection,
    catalog: &Catalog,
    scope: Scope<'_>,
) -> Result<Vec<Problem>, Error> {
    let is_installed = guard_version(db).await?.is_some();
    let is_live = |table: &Table| match is_installed {
        true => format!(
            "{} <> ALL (ARRAY(SELECT slot FROM annulus.slots WHERE state IN ('staged', 'retained')))",
            table.slot_sql()
        ),
        false => "true".to_owned(),
    };
    let mut problems = Vec::new();
    for row in catalog::query(db, config, EXEMPT_ROWS).await? {
        let table = &catalog.tables[row.get::<_, i32>("place") as usize];
        let [relation, name, condition, removal] =
            ["relation", "name", "condition", "removal"].map(|field| row.get::<_, &str>(field));
        let rows = match scope {
            Scope::Database
            | Scope::Move {
                has_failed: false, ..
            } if row.get("convalidated") => continue,
            Scope::Database => is_live(table),
            Scope::Move { slots, .. } => {
                format!("{} = ANY (ARRAY{slots:?}::integer[])", table.slot_sql())
            }
        };
        // A domain's check can only raise an error, so the second test of `rows` keeps it from other rows.
        if has_row(
            db,
            &format!("{relation} WHERE {rows} AND CASE WHEN {rows} THEN {condition} END"),
        )
        .await?
        {
            problems.push(Problem::new(
                db,
                format!("table {relation} has rows that violate {name}, so no other shard can accept them"),
                format!("correct those rows, or run `{removal}` on every shard"),
            ));
        }
    }
    for row in catalog::query(db, config, PROOFS).await? {
        let table = &catalog.tables[row.get::<_, i32>("place") as usize];
        let [relation, name, parent, version, condition] =
            ["relation", "name", "parent", "version", "condition"]
                .map(|field| row.get::<_, &str>(field));
        let key = (db.address().to_owned(), version.to_owned());
        if VALIDATED.lock().await.contains(&key) {
            continue;
        }
        // A row that stays can point to one that moves, so this reads all slots.
        let violations = format!("{relation} child WHERE {condition}");
        if has_row(
            db,
            &format!(
                "(SELECT * FROM {violations} OFFSET 0) child WHERE {}",
                is_live(table)
            ),
        )
        .await?
        {
            problems.push(Problem::new(
                db,
                format!(
                    "table {relation} has rows that point to another tenant's row in {parent}, \
                     because row security hid them when {name} was validated"
                ),
                format!("as a role with BYPASSRLS, correct the rows that `SELECT * FROM {violations}` returns"),
            ));
        } else {
            VALIDATED.lock().await.insert(key);
        }
    }
    Ok(problems)
}

/// `rows` follows FROM. A violated constraint counts as a row.
async fn has_row(db: &Connection, rows: &str) -> Result<bool, Error> {
    // With a limit, the planner would expect an early match, and choose a plan that is slow without one.
    let query = format!("SELECT count(*) > 0 FROM {rows}");
    match db.query_typed_one(&query, &[]).await.at(db.address()) {
        Err(error)
            if error
                .code()
                .is_some_and(|state| state.code().starts_with("23")) =>
        {
            Ok(true)
        }
        result => Ok(result?.get(0)),
    }
}
