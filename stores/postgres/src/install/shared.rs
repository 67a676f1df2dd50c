//! The triggers that keep a write to a replicated shared table from reaching only some shards.

use serde::Deserialize;

use super::{
    installed::{GRANTS, INSTALL, needs, problem},
    step::Step,
};
use crate::{Connection, Error, TablesFile, catalog, quote::literal};

const SHARED_GUARDS: &str = include_str!("../../sql/catalog/shared_guards.sql");

#[derive(Deserialize)]
struct SharedTable {
    /// Quoted and qualified.
    name: String,
    /// The table and its partitions.
    relations: Vec<String>,
    is_subscribed: bool,
    may_add_triggers: bool,
    may_lock: bool,
    /// The argument of its triggers, if it has all of them.
    publication: Option<String>,
}

fn publication(config: &TablesFile) -> &str {
    config
        .shared
        .as_ref()
        .map_or("", |shared| shared.publication.as_str())
}

/// With a `[shared]` section, every shared table needs the triggers, because it can be published at any time.
async fn unguarded(db: &Connection, config: &TablesFile) -> Result<Vec<SharedTable>, Error> {
    let mut tables: Vec<SharedTable> = catalog::objects(db, config, SHARED_GUARDS).await?;
    tables.retain(|table| {
        (config.shared.is_some() || table.is_subscribed)
            && table.publication.as_deref() != Some(publication(config))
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

pub(super) async fn plan(db: &Connection, config: &TablesFile) -> Result<Vec<Step>, Error> {
    let call = format!(
        "EXECUTE FUNCTION annulus.check_shared_write({})",
        literal(publication(config))
    );
    let mut steps = Vec::new();
    for table in unguarded(db, config).await? {
        let name = &table.name;
        if !table.may_add_triggers {
            let message = format!(
                "role {} lacks TRIGGER on the shared table {name}",
                config.user
            );
            return Err(problem(db, message, GRANTS));
        }
        // Partitions get only the row trigger from their root.
        let mut sql = format!(
            "CREATE OR REPLACE TRIGGER annulus_shared BEFORE INSERT OR UPDATE OR DELETE ON {name}\n    FOR EACH ROW {call};\n"
        );
        for relation in &table.relations {
            sql += &format!(
                "CREATE OR REPLACE TRIGGER annulus_shared_truncate BEFORE TRUNCATE ON {relation}\n    {call};\n"
            );
        }
        let message = format!("adding triggers to the shared table {name}");
        steps.push(match table.may_lock {
            true => Step::alter(message, name, &sql),
            false => Step::transaction(message, &sql),
        });
    }
    Ok(steps)
}
