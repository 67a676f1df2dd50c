//! The part of an audit that compares the members' shared tables, and how often it runs.

use std::time::Duration;

use tokio::time::Instant;
use tokio_postgres::error::SqlState;

use super::audit::limited;
use crate::{
    Connection, Problem, TablesFile,
    shared_rows::{MAKE_EQUAL, Scope, find_differences},
};

/// The next comparison waits this many times as long as the last one took.
const REST_FACTOR: u32 = 60;
/// The same while a member differs.
const SHORT_REST_FACTOR: u32 = 5;
const MAX_REST: Duration = Duration::from_secs(300);

/// The last comparison's result.
#[derive(Debug, Default)]
pub(super) struct SharedAudit {
    pub problems: Vec<Problem>,
    /// Why it is incomplete.
    pub notice: Option<String>,
    due: Option<Instant>,
}

impl SharedAudit {
    /// Compares the members, unless it is too soon for that.
    pub async fn renew(&mut self, config: &TablesFile, members: &[&Connection]) {
        let began = Instant::now();
        if self.due.is_some_and(|due| began < due) {
            return;
        }
        let mut problems = Vec::new();
        let finished = limited(async {
            match find_differences(config, members, Scope::All, MAKE_EQUAL, &mut problems).await {
                Err(error) if error.code() == Some(&SqlState::LOCK_NOT_AVAILABLE) => Ok(false),
                result => Ok(result.map(|()| true)?),
            }
        })
        .await;
        // A migration holds a table.
        if finished == Ok(false) {
            return;
        }
        let factor = match problems.is_empty() {
            true => REST_FACTOR,
            false => SHORT_REST_FACTOR,
        };
        *self = Self {
            problems,
            notice: finished
                .err()
                .map(|error| format!("cannot compare all shared tables: {error}")),
            due: Some(Instant::now() + (began.elapsed() * factor).min(MAX_REST)),
        };
    }
}
