//! Plans an installation. A table that is complete already is not altered.

use super::{
    guard,
    installed::{self, GRANTS, Relation, problem},
    remove, shared, slot,
    step::Step,
    texts,
};
use crate::{Connection, Error, TablesFile, catalog::Table, error::At as _, notices};

/// What to do about a partition's rows that have missed their slot's move.
const UNCOPIED_ROWS_FIX: &str = "detach the partition, copy the rows that the slot's owner lacks, \
    delete the slot's rows from the partition, and attach it again";

/// `has_ring` is whether any of the command's databases is in a ring.
pub(super) async fn plan(
    db: &Connection,
    config: &TablesFile,
    tables: &[Table],
    has_ring: bool,
) -> Result<Vec<Step>, Error> {
    let has_schema = installed::has_schema(db).await?;
    if has_schema {
        installed::check_settings(db, config).await?;
    }
    let verb = if has_schema { "updating" } else { "creating" };
    let standalone = config.is_for_tests || is_standalone(db, tables, has_schema, has_ring).await?;
    let record = if standalone {
        "INSERT INTO annulus.standalone DEFAULT VALUES ON CONFLICT DO NOTHING;\n"
    } else {
        ""
    };
    let access = notices::log_access(db, config).await?;
    let readers = String::from_iter(access.iter().flat_map(|problem| [&problem.fix, "\n"]));
    // A grant only keeps things as they were.
    let restrictions = access
        .iter()
        .filter(|problem| !problem.fix.starts_with("GRANT"));
    let mut steps = Vec::from_iter(restrictions.map(|problem| Step::note(&problem.message)));
    steps.push(Step::transaction(
        format!("{verb} the annulus schema"),
        &(schema_sql(config, tables) + record + &readers),
    ));
    let mut index_steps = Vec::new();
    let relations = installed::relations(db, config).await?;
    for relation in &relations {
        let name = &relation.name;
        let Some(table) = relation.listed.map(|place| &tables[place]) else {
            if config
                .staying()
                .any(|table| table.schema == relation.root.0 && table.name == relation.root.1)
            {
                steps.extend(remove::unguard(relation));
            } else if relation.triggers.len() > 1 {
                return Err(installed::unlisted(db, relation));
            }
            continue;
        };
        if !relation.is_owned {
            let message = format!(
                "role {} lacks the owner's privileges on table {name}",
                config.user
            );
            return Err(problem(db, message, GRANTS));
        }
        if has_schema && !relation.was_guarded && !relation.is_partition {
            check_rows_are_served(db, table).await?;
        }
        // Partitions get their row triggers from the root. Replacing those makes a running copy start over.
        let repairs_partition = !relation.is_partition
            && relations
                .iter()
                .any(|other| other.root == relation.root && !other.has_row_triggers);
        // A partition has no trigger of its own until its first installation.
        if has_schema && relation.is_partition && relation.is_leaf && relation.triggers.is_empty() {
            check_new_partition(db, table, name).await?;
        }
        if !relation.is_guarded || relation.has_old_triggers || repairs_partition {
            steps.push(Step::alter(
                format!("adding triggers to {name}"),
                name,
                &guard::triggers(relation, table),
            ));
        }
        index_steps.extend(index(relation, table));
    }
    steps.extend(shared::plan(db, config).await?);
    steps.extend(index_steps);
    Ok(steps)
}

fn schema_sql(config: &TablesFile, tables: &[Table]) -> String {
    let state = include_str!("../../sql/state.sql");
    let shared = include_str!("../../sql/shared.sql");
    [&slot::sql(config), state, shared, &guard::functions(tables)].join("\n")
}

/// Adds only the `annulus` schema, for tables that a dump will create with their triggers.
pub(crate) async fn create_schema(
    db: &Connection,
    config: &TablesFile,
    tables: &[Table],
) -> Result<(), Error> {
    if installed::has_schema(db).await? {
        return installed::check_settings(db, config).await;
    }
    (db.batch_execute(&schema_sql(config, tables)).await).at(db.address())
}

/// Whether the database serves every slot until its first activation. Beside a ring, that would give
/// the slots a second owner.
async fn is_standalone(
    db: &Connection,
    tables: &[Table],
    has_schema: bool,
    has_ring: bool,
) -> Result<bool, Error> {
    let decided = "SELECT '' FROM annulus.member UNION SELECT '' FROM annulus.standalone";
    if has_schema && !texts(db, decided).await?.is_empty() {
        return Ok(false);
    }
    for table in tables {
        if texts(db, &format!("SELECT '' FROM {} LIMIT 1", table.sql()))
            .await?
            .is_empty()
        {
            continue;
        }
        if has_ring {
            let message = format!(
                "table {table} has rows, but this database is not in the other shards' ring"
            );
            return Err(problem(
                db,
                message,
                "start a new shard empty. If this was a member, install it alone and recover the ring: see docs/postgres/operate.md",
            ));
        }
        return Ok(true);
    }
    Ok(false)
}

/// No move would ever bring a new table's misplaced rows to their owner.
async fn check_rows_are_served(db: &Connection, table: &Table) -> Result<(), Error> {
    let query = format!(
        "SELECT {0}::text FROM {1} WHERE EXISTS (SELECT FROM annulus.member)
         AND {0} IN (SELECT slot FROM annulus.slots WHERE state NOT IN ('serving', 'fenced')) LIMIT 1",
        table.slot_sql(),
        table.sql()
    );
    texts(db, &query).await?.first().map_or(Ok(()), |slot| {
        let message =
            format!("table {table} has rows in slot {slot}, which this member does not serve");
        Err(problem(
            db,
            message,
            "move those rows to the slot's owner, or delete them",
        ))
    })
}

/// No move has copied from or to this partition, but the deletion of a slot's copy would erase its rows there.
async fn check_new_partition(db: &Connection, table: &Table, name: &str) -> Result<(), Error> {
    let query = format!(
        "SELECT {0}::text FROM {name} WHERE {0} = ANY (ARRAY(
             SELECT slot FROM annulus.slots WHERE state IN ('staged', 'fenced', 'retained'))) LIMIT 1",
        table.slot_sql()
    );
    texts(db, &query).await?.first().map_or(Ok(()), |slot| {
        let message = format!(
            "partition {name} has rows of slot {slot} that no move has copied, and this member does not serve that slot"
        );
        Err(problem(db, message, UNCOPIED_ROWS_FIX))
    })
}

fn index(relation: &Relation, table: &Table) -> Vec<Step> {
    let name = &relation.name;
    // A parent's index cannot be built concurrently, but it only adopts those of the partitions.
    let step = |message: String, verb: &str, rest: &str| {
        if relation.is_leaf {
            let message = format!("{message}, after older transactions end");
            Step {
                message,
                sql: format!("{verb} INDEX CONCURRENTLY {rest};"),
            }
        } else {
            Step::alter(message, name, &format!("{verb} INDEX {rest};\n"))
        }
    };
    let mut steps = Vec::new();
    for index in &relation.invalid_indexes {
        steps.push(step(
            format!("dropping the unfinished index {index}"),
            "DROP",
            index,
        ));
    }
    if !relation.is_indexed {
        steps.push(step(
            format!("indexing {name}"),
            "CREATE",
            &format!("ON {name} ({})", table.slot_sql()),
        ));
    }
    steps
}
