//! Finds serial values that rows on two members share. A migration that fills a new table or column numbers its rows
//! from 1 on every shard, and they would collide in a later move.

use tokio_postgres::{Row, types::Type};

use crate::{
    Connection, Error, Problem, Review, TablesFile, catalog,
    error::At as _,
    quote::literal,
    repair::{Kind, Repair, Statement},
};

const RENUMBERING: &str = include_str!("../../sql/catalog/renumbering.sql");
/// Shards that numbered their rows alike share their lowest values.
const LOWEST_VALUES: u32 = 1_000;

/// Only a table that a migration has just created gets a repair, which `migrate` applies on request and no script has.
/// Other IDs may be known outside the database.
pub(crate) async fn review(
    config: &TablesFile,
    members: &[Connection],
    follows_migration: bool,
    review: &mut Review,
) -> Result<(), Error> {
    for db in members {
        for serial in catalog::query(db, config, RENUMBERING).await? {
            let has_guard = serial.get("has_guard");
            // Repeating `install` must still upgrade the guard.
            if has_guard && !follows_migration {
                continue;
            }
            let Some(other) = other_holder(db, members, &serial).await? else {
                continue;
            };
            let [table, column, code] =
                ["table", "column", "code"].map(|field| serial.get::<_, &str>(field));
            let message = format!(
                "{table}.{column} has values that {other} also has, so a move between them would fail. The SQL renumbers \
                 the rows here, and the foreign keys to them, but no other copy of the values"
            );
            let statement = |code| Statement(Kind::Scan, String::new(), code);
            if has_guard || !follows_migration {
                let fix = advice(&statement(code.to_owned()).sql());
                review.decisions.push(Problem::new(db, message, fix));
                continue;
            }
            // SQL that runs again later must not renumber rows that have moved here.
            let code = format!(
                "IF NOT EXISTS (SELECT FROM pg_trigger WHERE tgrelid = {}::regclass AND tgname = 'annulus_insert') THEN {code} END IF;",
                literal(table)
            );
            review.repairs.push(Repair {
                address: db.address().to_owned(),
                message,
                statements: vec![statement(code)],
                blocks_writes: true,
                is_additive: false,
                renumbers: true,
                adds_tenant_column: false,
            });
        }
    }
    Ok(())
}

/// Makes a decision of each renumbering that was not allowed.
pub(crate) fn leave_open(review: &mut Review) {
    for repair in review.repairs.extract_if(.., |repair| repair.renumbers) {
        let problem = repair.problem();
        let fix = format!(
            "{}, or have `migrate --renumber` do that",
            advice(&problem.fix)
        );
        review.decisions.push(Problem { fix, ..problem });
    }
}

fn advice(sql: &str) -> String {
    format!("give the rows other values. If nothing else stores them, you can run `{sql}`")
}

/// The address of a member on which another row has one of `db`'s values.
async fn other_holder<'a>(
    db: &Connection,
    members: &'a [Connection],
    serial: &Row,
) -> Result<Option<&'a str>, Error> {
    let [table, column, tenant] =
        ["table", "column", "tenant"].map(|field| serial.get::<_, &str>(field));
    // Two members have the same row after a move. Without the guard, the tenant column may be missing.
    let tenant = match serial.get("has_guard") {
        true => tenant,
        false => "NULL",
    };
    let rows = format!("SELECT {column}::bigint AS value, {tenant}::text AS tenant FROM {table}");
    let lowest = format!(
        "SELECT array_agg(value), array_agg(tenant) FROM ({rows} WHERE {table}.{column} < {} ORDER BY {table}.{column} LIMIT {LOWEST_VALUES}) lowest",
        serial.get::<_, i64>("seqmin")
    );
    let lowest = db.query_typed_one(&lowest, &[]).await.at(db.address())?;
    let values: Option<Vec<i64>> = lowest.get(0);
    let tenants: Option<Vec<Option<String>>> = lowest.get(1);
    let shared = format!(
        "SELECT FROM ({rows} WHERE {column} = ANY ($1)) theirs JOIN unnest($1, $2) ours(value, tenant) USING (value)
         WHERE (theirs.tenant = ours.tenant) IS NOT TRUE LIMIT 1"
    );
    for other in members
        .iter()
        .filter(|member| member.address() != db.address())
    {
        let found = other
            .query_typed(
                &shared,
                &[(&values, Type::INT8_ARRAY), (&tenants, Type::TEXT_ARRAY)],
            )
            .await;
        if !found.at(other.address())?.is_empty() {
            return Ok(Some(other.address()));
        }
    }
    Ok(None)
}
