//! Brings the guard up to date after a change to the schemas, with the repairs that need no review.

use std::collections::BTreeSet;

use super::{Progress, Setup, open, preflight, step::Step, unlock};
use crate::{
    Connection, Error, SetupError, TablesFile,
    repair::{Kind, Repair, Statement},
    requirements::renumbering,
};

/// A repair can reveal another, as a new range does for a sequence's position.
const MAX_ROUNDS: usize = 4;

/// Makes the allowed repairs and installs on every address, and enforces on those in `enforced`.
pub(crate) async fn converge(
    config: &TablesFile,
    addresses: &[String],
    enforced: &[String],
    is_allowed: impl Fn(&Repair) -> bool,
    report: &mut impl FnMut(Progress),
) -> Result<(), SetupError> {
    let members = open(config, addresses, false).await?;
    let mut rounds = 0..MAX_ROUNDS;
    let notes = loop {
        let preflight = preflight::check(config, &members, true).await?;
        let mut review = preflight.review;
        if review.is_empty() {
            break preflight.notes;
        }
        let repairs = review.repairs.iter();
        let allowed = Vec::from_iter(repairs.filter(|repair| is_allowed(repair)));
        // Later repairs use the column.
        let lacks_column = review
            .repairs
            .iter()
            .any(|repair| repair.adds_tenant_column && !is_allowed(repair));
        // Other problems do not stop the repairs, because an interrupted run leaves the schemas different.
        if lacks_column
            || !preflight.has_privileges
            || allowed.is_empty()
            || rounds.next().is_none()
        {
            renumbering::leave_open(&mut review);
            return Err(SetupError::Unfit(review));
        }
        for db in &members {
            let own = allowed
                .iter()
                .filter(|repair| repair.address == db.address());
            repair(db, &Vec::from_iter(own.copied()), report).await?;
        }
    };
    for (address, note) in notes {
        report(Progress::at(&address, format!("note: {note}")));
    }
    apply(Setup::Install, config, &members, report).await?;
    for db in &members {
        if enforced.iter().any(|address| address == db.address()) {
            apply(Setup::Enforce, config, std::slice::from_ref(db), report).await?;
        }
        unlock(db).await?;
    }
    Ok(())
}

/// Leaves out the notes, which the first installation has shown.
async fn apply(
    setup: Setup,
    config: &TablesFile,
    members: &[Connection],
    report: &mut impl FnMut(Progress),
) -> Result<(), Error> {
    for (db, steps) in members.iter().zip(setup.plan(config, members).await?) {
        for step in steps.iter().filter(|step| !step.sql.is_empty()) {
            step.perform(db, false, report).await?;
        }
        report(Progress::at(db.address(), setup.outcome()));
    }
    Ok(())
}

async fn repair(
    db: &Connection,
    repairs: &[&Repair],
    report: &mut impl FnMut(Progress),
) -> Result<(), Error> {
    let mut shared = BTreeSet::new();
    for repair in repairs {
        let message = format!("fixing: {}", repair.message);
        report(Progress::at(db.address(), &message));
        for statement @ Statement(kind, tables, sql) in &repair.statements {
            let step = match kind {
                Kind::Once if !shared.insert(sql) => continue,
                Kind::Brief if tables.is_empty() => Step::transaction(message.clone(), sql),
                Kind::Brief => Step::alter(message.clone(), tables, sql),
                _ => Step {
                    message: message.clone(),
                    sql: statement.sql(),
                },
            };
            let mut say = |message| report(Progress::at(db.address(), message));
            step.run(db, &mut say).await?;
        }
    }
    Ok(())
}
