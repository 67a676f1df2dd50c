//! Finds the problems that SQL can correct, and those among them whose rows need a decision first.

use serde::Deserialize;
use tokio_postgres::error::SqlState;

use crate::{
    Connection, Error, Problem, Review, TablesFile, catalog,
    error::At as _,
    repair::{Kind, Repair},
};

const REPAIRS: &str = include_str!("../../sql/catalog/repairs.sql");

#[derive(Deserialize)]
struct Candidate {
    #[serde(flatten)]
    repair: Repair,
    obstacle: Option<String>,
    advice: Option<String>,
    provides: Option<String>,
    needs: Option<Vec<String>>,
    side_effect: Option<String>,
}

async fn candidates(db: &Connection, config: &TablesFile) -> Result<Vec<Candidate>, Error> {
    let mut found: Vec<Candidate> = catalog::objects(db, config, REPAIRS).await?;
    // The owner of a test database may not skip triggers, and its rows are disposable.
    for candidate in found.iter_mut().filter(|_| config.is_for_tests) {
        for statement in &mut candidate.repair.statements {
            if statement.0 == Kind::QuietBackfill {
                statement.0 = Kind::Backfill;
            }
        }
    }
    Ok(found)
}

/// For a task's error or a notice, which have no room for the SQL.
pub(crate) async fn briefly(db: &Connection, config: &TablesFile) -> Result<Vec<Problem>, Error> {
    let fix = "run `annulus postgres install --tables FILE ADDRESS`, which prints the fix";
    let found = candidates(db, config).await?.into_iter();
    Ok(Vec::from_iter(found.map(|needed| {
        Problem::new(db, needed.repair.message, fix)
    })))
}

/// Scans the tables that each repair would validate.
pub(crate) async fn review(
    db: &Connection,
    config: &TablesFile,
    review: &mut Review,
) -> Result<(), Error> {
    let mut lacking = Vec::new();
    for candidate in candidates(db, config).await? {
        let advice = candidate.advice.unwrap_or_default();
        let mut needs = candidate.needs.iter().flatten();
        let decision = if let Some(table) = needs.find(|table| lacking.contains(*table)) {
            Some(format!("first settle the tenant column of {table}"))
        } else if candidate.repair.statements.is_empty() {
            Some(advice)
        } else if let Some(rows) = candidate.obstacle {
            obstruction(db, &rows, &advice).await?
        } else {
            None
        };
        // A test database is disposable, and must accept a schema whose shards have had the repair by hand.
        let side_effect = candidate.side_effect.filter(|_| !config.is_for_tests);
        let decision = decision.or_else(|| {
            let (effect, sql) = (side_effect?, candidate.repair.problem().fix);
            Some(format!("{effect}. If you accept the effect, run `{sql}`"))
        });
        if let Some(fix) = decision {
            lacking.extend(candidate.provides);
            (review.decisions).push(Problem::new(db, candidate.repair.message, fix));
        } else {
            review.repairs.push(Repair {
                address: db.address().to_owned(),
                adds_tenant_column: candidate.provides.is_some() && !candidate.repair.is_additive,
                ..candidate.repair
            });
        }
    }
    Ok(())
}

async fn obstruction(db: &Connection, rows: &str, advice: &str) -> Result<Option<String>, Error> {
    // With a limit, the planner would expect an early match, and choose a plan that is slow without one.
    let count = format!("SELECT count(*) FROM ({rows}) found");
    match db.query_typed_one(&count, &[]).await.at(db.address()) {
        Err(error) if error.code() == Some(&SqlState::UNDEFINED_FUNCTION) => {
            Ok(Some("give both tenant columns the same type".to_owned()))
        }
        Err(error) if error.code() == Some(&SqlState::INSUFFICIENT_PRIVILEGE) => Ok(Some(
            "first give the mover its privileges, so that it can check the rows".to_owned(),
        )),
        result => Ok(Some(result?.get::<_, i64>(0))
            .filter(|count| *count > 0)
            .map(|count| format!("{advice}. `{rows}` returns the {count} row(s)"))),
    }
}
