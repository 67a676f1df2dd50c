//! Checks that neither the guard nor a move surprises a consumer of logical replication.

use crate::{Connection, Error, Problem, TablesFile, catalog};

const CONSUMERS: &str = include_str!("../../sql/catalog/consumers.sql");
const PUBLICATIONS: &str = include_str!("../../sql/catalog/publications.sql");

/// The consumers of sharded tables that the file does not allow.
pub(crate) async fn unprepared(
    db: &Connection,
    config: &TablesFile,
) -> Result<Vec<Problem>, Error> {
    let mut problems = Vec::new();
    for row in catalog::query_afresh(db, config, CONSUMERS).await? {
        let (kind, name): (&str, String) = (row.get(0), row.get(1));
        if !config.allow_consumers.contains(&name) {
            problems.push(Problem::new(
                db,
                format!("new moves wait, because {kind} {name} would show their rows as inserts on one shard and deletes on another"),
                format!(
                    "prepare its consumer as in docs/postgres/replication.md, add {name:?} to `allow_consumers` in the tables file, \
                     and run the grants again"
                ),
            ));
        }
    }
    Ok(problems)
}

/// The publications that include the guard's own tables, or would after an installation.
pub(crate) async fn of_the_guard(
    db: &Connection,
    config: &TablesFile,
) -> Result<Vec<Problem>, Error> {
    catalog::problems(db, config, PUBLICATIONS).await
}
