//! The triggers that keep a write to a shared table from reaching only some shards.

use serde::Deserialize;

use super::{
    installed::{GRANTS, INSTALL, needs, problem},
    step::Step,
};
use crate::{Connection, Error, TablesFile, adopt::LEDGERS, catalog, quote::literal};

const SHARED_GUARDS: &str = include_str!("../../sql/catalog/shared_guards.sql");
const STALE_GUARDS: &str = include_str!("../../sql/catalog/stale_shared_guards.sql");

#[derive(Deserialize)]
struct SharedTable {
    /// Quoted and qualified.
    name: String,
    schema: String,
    table: String,
    /// The table and its partitions.
    relations: Vec<String>,
    is_subscribed: bool,
    /// Whether the mover has its owner's privileges.
    is_owned: bool,
    /// The argument of its triggers, if it has all of them.
    argument: Option<String>,
}

/// Whether each shard may change the table on its own, as a migration tool does with its history.
pub(super) fn is_written_alone(config: &TablesFile, schema: &str, table: &str) -> bool {
    config.may_differ(schema, table) || LEDGERS.contains(&table)
}

impl SharedTable {
    /// The argument that its triggers should have.
    fn expected_argument(&self, config: &TablesFile) -> String {
        let publication = config.shared.as_ref().map(|shared| &*shared.publication);
        let mark = match is_written_alone(config, &self.schema, &self.table) {
            true => "*",
            false => "",
        };
        format!("{mark}{}", publication.unwrap_or_default())
    }
}

async fn unguarded(db: &Connection, config: &TablesFile) -> Result<Vec<SharedTable>, Error> {
    let mut tables: Vec<SharedTable> = catalog::objects(db, config, SHARED_GUARDS).await?;
    tables.retain(|table| match &table.argument {
        Some(argument) => *argument != table.expected_argument(config),
        // With a `[shared]` section, any table can be published at any time.
        None => {
            config.shared.is_some()
                || table.is_subscribed
                || !is_written_alone(config, &table.schema, &table.table)
        }
    });
    Ok(tables)
}

/// Fails if a shared table lacks its triggers.
pub(crate) async fn check_shared_tables(db: &Connection, config: &TablesFile) -> Result<(), Error> {
    match unguarded(db, config).await?.first() {
        None => Ok(()),
        Some(table) => {
            let message = format!(
                "the shared table {} has a missing, disabled or outdated annulus trigger, so a write to it can miss other shards",
                table.name
            );
            Err(needs(db, message, INSTALL))
        }
    }
}

/// Bulk loaders turn ordinary triggers off, so these fire always.
pub(super) async fn plan(db: &Connection, config: &TablesFile) -> Result<Vec<Step>, Error> {
    let mut steps = Vec::new();
    for row in catalog::query(db, config, STALE_GUARDS).await? {
        let name: &str = row.get(0);
        let message = format!("removing the triggers of {name}, which is no longer shared");
        steps.push(Step::alter(message, name, row.get(1)));
    }
    for table in unguarded(db, config).await? {
        let name = &table.name;
        if !table.is_owned {
            let message = format!(
                "role {} lacks the privileges of the owner of the shared table {name}",
                config.user
            );
            return Err(problem(db, message, GRANTS));
        }
        let call = format!(
            "EXECUTE FUNCTION annulus.check_shared_write({})",
            literal(&table.expected_argument(config))
        );
        // Partitions get only the row trigger from their root.
        let mut sql = format!(
            "CREATE OR REPLACE TRIGGER annulus_shared BEFORE INSERT OR UPDATE OR DELETE ON {name}\n    FOR EACH ROW {call};\n"
        );
        for relation in &table.relations {
            sql += &format!(
                "CREATE OR REPLACE TRIGGER annulus_shared_truncate BEFORE TRUNCATE ON {relation}\n    {call};\n\
                 ALTER TABLE {relation} ENABLE ALWAYS TRIGGER annulus_shared, ENABLE ALWAYS TRIGGER annulus_shared_truncate;\n"
            );
        }
        let message = format!("adding triggers to the shared table {name}");
        steps.push(Step::alter(message, name, &sql));
    }
    Ok(steps)
}
