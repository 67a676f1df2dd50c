//! Checks that members can exchange rows safely, and reports every problem with its fix.

pub(crate) mod consumers;
pub(crate) mod privileges;
mod progression;
pub(crate) mod renumbering;
pub(crate) mod repairs;
mod sequences;
pub(crate) mod stored_rows;
pub(crate) mod uniques;
pub(crate) mod unlisted;

use crate::{
    Connection, Error, Problem, SlotFunction, TablesFile,
    catalog::{self, Catalog, TenantType},
    quote::ident,
    repair::Repair,
};

const PROBLEMS: &str = include_str!("../../sql/catalog/problems.sql");

/// Checks a move's source and target, and returns the source's catalog.
///
/// Constraints that only the source has are returned instead of refused. Rows can be copied regardless, and the target
/// may be unable to add such a constraint until its copy has the migration's backfill.
pub(crate) async fn check(
    config: &TablesFile,
    members: [&Connection; 2],
) -> Result<(Catalog, Vec<Problem>), Error> {
    let mut problems = Vec::new();
    let mut ranges = Vec::new();
    let mut catalogs = collect(config, &members, &mut problems, &mut ranges).await?;
    problems.extend(ranges.iter().map(Repair::problem));
    for member in members {
        problems.extend(repairs::briefly(member, config).await?);
    }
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

/// Checks each member, and the members against each other. Adds the unmet requirements to `problems`, and the changes
/// that separate sequences to `ranges`. The module `repairs` finds the rest. The catalogs omit unusable tables.
pub(crate) async fn collect(
    config: &TablesFile,
    members: &[&Connection],
    problems: &mut Vec<Problem>,
    ranges: &mut Vec<Repair>,
) -> Result<Vec<Catalog>, Error> {
    let mut catalogs = Vec::new();
    for member in members {
        catalogs.push(check_member(config, member, problems).await?);
    }
    if members.len() > 1 {
        for (member, catalog) in members.iter().zip(&catalogs).skip(1) {
            compare_schemas((members[0], &catalogs[0]), (member, catalog), problems);
        }
        let changes = sequences::check(config, members, problems).await?;
        let (changes, others): (Vec<_>, _) = changes.into_iter().partition(Problem::has_sql);
        ranges.extend(changes.into_iter().map(Repair::quick));
        problems.extend(others);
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
