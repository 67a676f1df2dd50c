//! The part of an audit that grows with the number of tables, and how often it runs.

use std::time::Duration;

use tokio::time::Instant;
use tokio_postgres::error::SqlState;

use super::{
    Result,
    audit::limited,
    partitions::Provenance,
    records::Records,
    rows::refuse_unowned_rows_sql,
    session::{Session, USE_INDEXES},
};
use crate::{
    Error, TablesFile,
    catalog::Catalog,
    catalog_cache::fingerprint,
    install::{check_installed, check_shared_tables},
    notices,
};

/// The next inspection waits this many times as long as the last one took.
const REST_FACTOR: u32 = 60;
/// The same after a change to the catalog, or while the member has a problem.
const SHORT_REST_FACTOR: u32 = 10;
const MAX_REST: Duration = Duration::from_secs(300);

/// What was found on one member.
#[derive(Clone, Debug)]
pub(super) struct Inspection {
    /// What is wrong with its guard or its rows.
    pub problem: Option<String>,
    /// Whether the problem is rows that their slot's owner lacks.
    pub has_diverged: bool,
    pub notices: Vec<String>,
    /// The catalog's fingerprint, and whether a slot has left the member.
    subject: Option<(String, bool)>,
    ended: Instant,
    took: Duration,
}

impl Inspection {
    /// Inspects the member, or returns `last` if it is too soon for that. An unnamed member may have no guard yet.
    pub async fn renew(
        config: &TablesFile,
        session: &Session,
        records: &Records,
        last: Option<&Self>,
    ) -> Self {
        let has_moved = records.slots.iter().any(|record| record.to_node.is_some());
        let catalog = limited(async { Ok(fingerprint(&session.connection).await?) }).await;
        let subject = catalog
            .ok()
            .filter(|_| records.is_named)
            .map(|catalog| (catalog, has_moved));
        if let Some(last) = last {
            let is_quiet = last.subject == subject && last.problem.is_none();
            let factor = if is_quiet {
                REST_FACTOR
            } else {
                SHORT_REST_FACTOR
            };
            if last.ended.elapsed() < (last.took * factor).min(MAX_REST) {
                return last.clone();
            }
        }
        let began = Instant::now();
        let (mut problem, mut provenance) = (None, Provenance::Copied);
        if records.is_named {
            let guard = async {
                match check_guard(config, session, has_moved, &mut provenance).await {
                    Err(error) if error.code() == Some(&SqlState::LOCK_NOT_AVAILABLE) => Ok(()),
                    result => Ok(result?),
                }
            };
            problem = limited(guard).await.err().map(|error| error.message);
        }
        let mut notices = limited(find_notices(config, session))
            .await
            .unwrap_or_else(|error| vec![format!("cannot look for notices: {error}")]);
        let has_diverged = matches!(provenance, Provenance::Uncopied(_));
        match provenance {
            Provenance::Copied => {}
            Provenance::Inferred(risk) => notices.push(risk),
            // A new partition also lacks a trigger, which must not hide this.
            Provenance::Uncopied(refusal) => problem = Some(refusal),
        }
        Self {
            problem,
            has_diverged,
            notices,
            subject,
            ended: Instant::now(),
            took: began.elapsed(),
        }
    }
}

async fn check_guard(
    config: &TablesFile,
    session: &Session,
    has_moved: bool,
    provenance: &mut Provenance,
) -> Result<(), Error> {
    let db = &session.connection;
    // A longer wait could deadlock with a migration.
    session.run("SET lock_timeout = '20ms'").await?;
    let catalog = Catalog::read(db, config).await;
    if let Ok(catalog) = &catalog {
        *provenance = session.provenance(&catalog.tables).await?;
    }
    check_installed(db, config, has_moved && !config.allow_unenforced).await?;
    let misplaced = refuse_unowned_rows_sql(&catalog?.tables, &session.slots);
    session.run(&format!("{USE_INDEXES}; {misplaced}")).await?;
    check_shared_tables(db, config).await
}

async fn find_notices(config: &TablesFile, session: &Session) -> Result<Vec<String>> {
    let mut found = notices::about_guard(&session.connection, config).await?;
    found.extend(notices::about_tables(&session.connection, config).await?);
    Ok(found)
}
