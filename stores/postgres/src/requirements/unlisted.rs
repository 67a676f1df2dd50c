//! The tables that the tables file omits or leaves undecided. The catalog cannot show that one holds no tenant's rows,
//! so each blocks moves.

use crate::{Connection, Error, Problem, TablesFile, notices::listing};

const UNLISTED: &str = include_str!("../../sql/unlisted.sql");
const FIX: &str = "list each as a [[table]] to move its rows, or as a [[reference]] or [[local]] to leave them; \
     a schema goes in the key `schema`";

/// Names every unlisted table, and the first undecided one. It never uses a cached answer.
pub(crate) async fn problems(db: &Connection, config: &TablesFile) -> Result<Vec<Problem>, Error> {
    let sharded = config
        .tables
        .iter()
        .map(|table| (&table.schema, &table.name));
    let staying = config.staying().map(|table| (&table.schema, &table.name));
    let (schemas, names): (Vec<&String>, Vec<&String>) = sharded.chain(staying).unzip();
    let rows = db.query_prepared(UNLISTED, &[&schemas, &names]).await?;
    let messages = listing(
        "the tables file does not list ",
        &rows,
        ". Moves wait, because they could leave a tenant's rows behind",
    );
    let problem = |message: String| Problem::new(db, message, FIX);
    let undecided = config.undecided.first().map(|name| {
        let message = format!(
            "the tables file has {} undecided table(s), such as {name}. Moves wait, because a wrong guess could leave a tenant's rows behind",
            config.undecided.len()
        );
        Problem::new(db, message, "check each entry that is marked DECIDE, and delete the key `undecided`")
    });
    Ok(messages.into_iter().map(problem).chain(undecided).collect())
}

/// Fails if the database has an unlisted or undecided table.
pub(crate) async fn refuse(db: &Connection, config: &TablesFile) -> Result<(), Error> {
    Problem::refuse(problems(db, config).await?)
}
