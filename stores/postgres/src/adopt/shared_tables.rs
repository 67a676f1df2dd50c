//! Compares the shared tables of shards. A move checks only that a key exists, so it cannot see that the key means
//! another row there.

use serde::Deserialize;

use crate::{Connection, Error, Problem, TablesFile, catalog, error::At as _, quote::qualified};

const SHARED_TABLES: &str = include_str!("../../sql/catalog/shared_tables.sql");

#[derive(Deserialize)]
struct SharedTable {
    schema: String,
    name: String,
    is_subscribed: bool,
    /// Their names and types.
    columns: String,
    /// The quoted columns whose values must agree. Each shard's migration stores its own times, so those are left out.
    /// So are all columns of a table that no foreign key points to, such as a record of migrations.
    compared: Option<String>,
}

impl SharedTable {
    fn sql(&self) -> String {
        qualified(&self.schema, &self.name)
    }

    /// The number of rows, and their digest.
    async fn rows(&self, db: &Connection) -> Result<(i64, Option<String>), Error> {
        let query = format!(
            "SELECT count(*), sum(('x' || left(md5(ROW({})::text), 15))::bit(60)::bigint)::text FROM {}",
            self.compared.as_deref().unwrap_or_default(),
            self.sql()
        );
        let row = db.query_typed_one(&query, &[]).await.at(db.address())?;
        Ok((row.get(0), row.get(1)))
    }
}

/// Refuses members that differ from the first, with `fix` as the advice. It does not read the rows of tables that a member
/// subscribes to, or of those whose quoted names are in `replicated`.
pub(super) async fn compare(
    config: &TablesFile,
    members: &[&Connection],
    replicated: &[String],
    fix: &str,
) -> Result<(), Error> {
    let mut found = Vec::new();
    for db in members {
        found.push(catalog::objects::<SharedTable>(db, config, SHARED_TABLES).await?);
    }
    let mut problems = Vec::new();
    for table in found.first().into_iter().flatten() {
        let (sql, label) = (table.sql(), format!("{}.{}", table.schema, table.name));
        let mut allowed = config.allow_differences.iter();
        if allowed.any(|it| *it == label || *it == table.name) {
            continue;
        }
        // The requirements report a missing table.
        let copies = members.iter().zip(&found).skip(1);
        let copies = Vec::from_iter(
            copies
                .filter_map(|(db, tables)| Some((*db, tables.iter().find(|it| it.sql() == sql)?))),
        );
        let is_replicated = replicated.contains(&sql)
            || table.is_subscribed
            || copies.iter().any(|it| it.1.is_subscribed);
        let first = members[0].address();
        let expected = match is_replicated || copies.is_empty() {
            true => None,
            false => Some(table.rows(members[0]).await?),
        };
        for (db, copy) in copies {
            let difference = if copy.columns != table.columns {
                let (here, there) = (&copy.columns, &table.columns);
                format!("has the columns ({here}) here, but ({there}) on {first}")
            } else if let Some((there, digest)) = &expected {
                match table.rows(db).await? {
                    (here, _) if here != *there => {
                        format!("has {here} row(s) here, but {there} on {first}")
                    }
                    (_, own) if own != *digest => {
                        format!(
                            "has other rows here than on {first}, such as the same ones with other IDs"
                        )
                    }
                    _ => continue,
                }
            } else {
                continue;
            };
            problems.push(Problem::new(
                db,
                format!("the shared table {label} {difference}"),
                format!("{fix}. If the difference is intended, add {label:?} to `allow_differences` in the tables file"),
            ));
        }
    }
    Problem::refuse(problems)
}
