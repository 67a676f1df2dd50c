//! What `install` checks and says before it changes anything.

use std::collections::BTreeSet;

use super::installed::{self, GUARD_VERSION};
use crate::{
    Connection, Error, Problem, Review, TablesFile, catalog, notices,
    requirements::{self, consumers, privileges, renumbering, repairs, stored_rows},
};

const SHARED_CHANGES: &str = include_str!("../../sql/catalog/shared_changes.sql");
const NARROWER_PUBLICATION: &str = "the fix limits the publication to your current schemas, so its subscribers \
                                    would miss the tables of any later one until you add it";

/// What is wrong with the databases, and what the operator should know.
pub(super) struct Preflight {
    pub review: Review,
    /// Without them, the sequences were not compared, and a repair may be denied.
    pub has_privileges: bool,
    /// Each has its server's address.
    pub notes: Vec<(String, String)>,
}

/// Unless it `follows_migration`, it adds the notes that are true of every installation.
pub(super) async fn check(
    config: &TablesFile,
    members: &[Connection],
    follows_migration: bool,
) -> Result<Preflight, Error> {
    let is_upgrade = is_upgrade(members).await?;
    let (mut review, mut problems, mut ranges) = (Review::default(), Vec::new(), Vec::new());
    for db in members.iter().filter(|_| !config.is_for_tests) {
        problems.extend(privileges::missing(db, config).await?);
    }
    let reads_rows = problems.is_empty();
    // The comparison of sequences reads rows too.
    let groups = members.chunks(if reads_rows { members.len().max(1) } else { 1 });
    let mut catalogs = Vec::new();
    for group in groups.map(Vec::from_iter) {
        catalogs.extend(requirements::collect(config, &group, &mut problems, &mut ranges).await?);
    }
    for db in members {
        repairs::review(db, config, &mut review).await?;
    }
    if reads_rows && problems.is_empty() && ranges.is_empty() {
        renumbering::review(config, members, follows_migration, &mut review).await?;
    }
    review.repairs.extend(ranges);
    let (mut notes, mut said) = (Vec::new(), BTreeSet::new());
    for (db, catalog) in members.iter().zip(&catalogs) {
        let mut newer = Vec::new();
        if reads_rows && catalog.tables.len() == config.tables.len() {
            newer = stored_rows::check(config, db, catalog, stored_rows::Scope::Database).await?;
        }
        // A guard that is being upgraded runs already, and only gains from the upgrade.
        let mut spared = if is_upgrade {
            std::mem::take(&mut newer)
        } else {
            Vec::new()
        };
        problems.extend(newer);
        let publications = consumers::of_the_guard(db, config).await?;
        if installed::has_records(db).await? {
            spared.extend(publications);
        } else if config.is_for_tests {
            problems.extend(publications);
        } else {
            let decisions = publications.into_iter();
            problems
                .extend(decisions.map(|problem| problem.with_side_effect(NARROWER_PUBLICATION)));
        }
        let mut found = Vec::from_iter(spared.iter().map(Problem::sentence));
        found.extend(notices::about_tables(db, config).await?);
        let mut general = Vec::new();
        if !follows_migration {
            general.extend(side_effects(db, config).await?);
        }
        if members.len() > 1 {
            let narrow = notices::narrow_columns(db, config).await?;
            review.notes.extend(narrow.iter().cloned());
            general.extend(narrow);
        }
        found.extend(general.into_iter().filter(|note| said.insert(note.clone())));
        notes.extend(
            found
                .into_iter()
                .map(|note| (db.address().to_owned(), note)),
        );
    }
    review.add(problems);
    Ok(Preflight {
        review,
        has_privileges: reads_rows,
        notes,
    })
}

/// Whether a member has an older guard. Refuses a newer one.
async fn is_upgrade(members: &[Connection]) -> Result<bool, Error> {
    let mut is_upgrade = false;
    for db in members {
        let version = installed::guard_version(db).await?.unwrap_or(GUARD_VERSION);
        if version > GUARD_VERSION {
            let message = format!(
                "the guard has version {version}, but this release installs version {GUARD_VERSION}"
            );
            return Err(installed::problem(
                db,
                message,
                "run the command with the newer release",
            ));
        }
        is_upgrade |= version < GUARD_VERSION;
    }
    Ok(is_upgrade)
}

/// What works differently with the guard, or after a move.
async fn side_effects(db: &Connection, config: &TablesFile) -> Result<Vec<String>, Error> {
    let mut notes = vec![
        format!(
            "{} owns the guard, so other roles must restore a dump into an empty database, with --no-owner. \
             Repeat this command after a restore with --no-privileges, and when you add a role that runs pg_dump. \
             A role that cannot read every sharded row needs pg_dump --exclude-table=annulus.changes",
            config.user
        ),
        "TRUNCATE of a sharded table fails in a ring, and a change to a tenant column needs the steps in \
         docs/postgres/operate.md#migrations".to_owned(),
        "a shard also holds rows that are arriving or have left. They count in constraints, and in queries \
         that are not enforced. Changing a shared row fails while arriving rows point to it".to_owned(),
    ];
    let shared = catalog::query(db, config, SHARED_CHANGES).await?;
    notes.extend(notices::listing(
        "after a move, changing a row of ",
        &shared,
        " reaches the old rows that a shard retains. They can block the change \
         until their grace period ends. `annulus ring discard-retained RING` ends it",
    ));
    let encoding = super::texts(db, "SELECT getdatabaseencoding()::text")
        .await?
        .concat();
    if encoding != "UTF8" {
        notes.push(format!(
            "the database has the encoding {encoding}, and the guard refuses a tenant whose name has no form in UTF-8"
        ));
    }
    Ok(notes)
}
