//! Checks that members can exchange rows safely, and reports every problem with its fix.

pub(crate) mod consumers;
mod progression;
mod sequences;
pub(crate) mod stored_rows;

use std::collections::BTreeMap;

use crate::{
    Connection, Error, Problem, SlotFunction, TablesFile,
    catalog::{self, Catalog, TenantType},
    error::At as _,
    quote::ident,
};

const PROBLEMS: &str = include_str!("../../sql/catalog/problems.sql");
const REFERENCES: &str = include_str!("../../sql/catalog/references.sql");

/// Checks a move's source and target, and returns the source's catalog.
///
/// Constraints that only the source has are returned instead of refused. Rows can be copied regardless, and the target
/// may be unable to add such a constraint until its copy has the migration's backfill.
pub(crate) async fn check(
    config: &TablesFile,
    members: [&Connection; 2],
) -> Result<(Catalog, Vec<Problem>), Error> {
    let mut problems = Vec::new();
    let mut catalogs = collect(config, &members, &mut problems).await?;
    let (mut differences, mut lasting) = (Vec::new(), Vec::new());
    let target = (members[1], &catalogs[1]);
    compare_schemas((members[0], &catalogs[0]), target, &mut differences);
    compare_schemas(
        (members[0], &relaxed(&catalogs[0], &catalogs[1])),
        target,
        &mut lasting,
    );
    if !lasting.is_empty() || problems != differences {
        Problem::refuse(problems)?;
    }
    Ok((catalogs.swap_remove(0), differences))
}

/// `source` without the constraints that `target` lacks.
fn relaxed(source: &Catalog, target: &Catalog) -> Catalog {
    let mut relaxed = source.clone();
    for (object, parts) in &mut relaxed.definitions {
        let Some(theirs) = target.definitions.get(object) else {
            continue;
        };
        parts.retain(|part, definition| {
            let nullable = definition.replace(" NOT NULL", "");
            if theirs.get(part) == Some(&nullable) {
                *definition = nullable;
            }
            theirs.contains_key(part)
                || !(part.starts_with("constraint ") || part.starts_with("unique index"))
        });
    }
    relaxed
}

/// Checks each member, and the members against each other. Adds the unmet requirements to `problems`. The catalogs omit unusable tables.
pub(crate) async fn collect(
    config: &TablesFile,
    members: &[&Connection],
    problems: &mut Vec<Problem>,
) -> Result<Vec<Catalog>, Error> {
    let mut catalogs = Vec::new();
    for member in members {
        catalogs.push(check_member(config, member, problems).await?);
    }
    if members.len() > 1 {
        for (member, catalog) in members.iter().zip(&catalogs).skip(1) {
            compare_schemas((members[0], &catalogs[0]), (member, catalog), problems);
        }
        compare_references(config, members, problems).await?;
        sequences::check(config, members, problems).await?;
    }
    Ok(catalogs)
}

async fn check_member(
    config: &TablesFile,
    member: &Connection,
    problems: &mut Vec<Problem>,
) -> Result<Catalog, Error> {
    let catalog = Catalog::read_usable(member, config, problems).await?;
    for table in &catalog.tables {
        if config.slot_function == SlotFunction::Modulo && table.tenant_type != TenantType::Bigint {
            let message = format!(
                "tenant column {table}.{} is not an integer, which the modulo function needs",
                table.tenant
            );
            problems.push(Problem::new(
                member,
                message,
                "set slot_function = \"md5\" in the tables file",
            ));
        }
    }
    problems.extend(catalog::problems(member, config, PROBLEMS).await?);
    Ok(catalog)
}

fn compare_schemas(
    (first, expected): (&Connection, &Catalog),
    (member, found): (&Connection, &Catalog),
    problems: &mut Vec<Problem>,
) {
    let other = first.address();
    let mut differences = Vec::new();
    for (object, theirs) in &expected.definitions {
        // An absent object is reported as a missing table or partition, or as a column of another type.
        let Some(ours) = found.definitions.get(object) else {
            continue;
        };
        for (part, there) in theirs {
            match ours.get(part) {
                None => differences.push(format!("{object} lacks {part}, which {other} has")),
                Some(here) if here != there => {
                    differences.push(format!(
                        "{part} of {object} is {here} here, but {there} on {other}"
                    ));
                }
                Some(_) => {}
            }
        }
        let extra = ours.keys().filter(|part| !theirs.contains_key(*part));
        differences.extend(extra.map(|part| format!("{object} has {part}, which {other} lacks")));
    }
    for difference in differences {
        let message = format!("the schemas differ: {difference}");
        problems.push(Problem::new(
            member,
            message,
            "apply the same migrations to every member",
        ));
    }
}

/// The mover's writes skip foreign key checks, so the keys that they point to must exist everywhere.
async fn compare_references(
    config: &TablesFile,
    members: &[&Connection],
    problems: &mut Vec<Problem>,
) -> Result<(), Error> {
    if config.references.is_empty() {
        return Ok(());
    }
    let mut first_seen = BTreeMap::new();
    for member in members {
        for row in catalog::query(member, config, REFERENCES).await? {
            let (table, key, is_readable): (&str, &str, bool) =
                (row.get(0), row.get(1), row.get(2));
            if !is_readable {
                problems.push(unreadable(config, member, table));
                continue;
            }
            let hash = format!("('x' || left(md5(ROW({key})::text), 16))::bit(64)::bigint");
            let sql = format!("SELECT count(*), sum({hash})::text FROM {table}");
            let totals = member.query_one(&sql, &[]).await.at(member.address())?;
            let here: (i64, Option<String>) = (totals.get(0), totals.get(1));
            let (other, there) = first_seen
                .entry([table, key].map(unquoted))
                .or_insert((member.address(), here.clone()));
            if here != *there {
                let message = format!(
                    "reference table {table} has different values of ({key}) than on {other} (rows: {} here, {} there)",
                    here.0, there.0
                );
                problems.push(Problem::new(
                    member,
                    message,
                    format!("give {table} the same rows on every member"),
                ));
            }
        }
    }
    Ok(())
}

fn unreadable(config: &TablesFile, member: &Connection, relation: &str) -> Problem {
    let message = format!("role {} may not read {relation}", config.user);
    Problem::new(
        member,
        message,
        format!("GRANT SELECT ON {relation} TO {};", ident(&config.user)),
    )
}

/// A name for matching between members, whose versions may quote different keywords.
fn unquoted(name: &str) -> String {
    name.replace('"', "")
}
