//! The unique and exclusion constraints that two shards can violate together. Each blocks moves until the tables file
//! lists it.

use crate::{Connection, Error, Problem, TablesFile, catalog, notices::listing};

const LOCAL_UNIQUES: &str = concat!(
    include_str!("../../sql/catalog/filled.sql"),
    include_str!("../../sql/catalog/local_uniques.sql")
);
const FIX: &str = "add the tenant column to each, or list its name under `unique_per_shard` in the tables file. \
     See docs/postgres/shared.md#keep-a-value-unique-across-shards";

/// Names every such constraint that the tables file does not list.
pub(crate) async fn problems(db: &Connection, config: &TablesFile) -> Result<Vec<Problem>, Error> {
    let mut rows = catalog::query(db, config, LOCAL_UNIQUES).await?;
    rows.retain(|row| {
        let names: Vec<String> = row.get(1);
        !names
            .iter()
            .any(|name| config.unique_per_shard.contains(name))
    });
    let messages = listing(
        "each shard checks only its own rows for ",
        &rows,
        ". Moves wait, because two shards can accept conflicting rows",
    );
    let problem = |message: String| Problem::new(db, message, FIX);
    Ok(messages.into_iter().map(problem).collect())
}

/// Fails if the database has such a constraint that the tables file does not list.
pub(crate) async fn refuse(db: &Connection, config: &TablesFile) -> Result<(), Error> {
    Problem::refuse(problems(db, config).await?)
}
