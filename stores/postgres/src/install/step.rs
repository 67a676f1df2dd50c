//! Runs DDL without holding up the application.

use std::time::{Duration, Instant};

use tokio_postgres::error::SqlState;

use super::{Progress, texts};
use crate::{Connection, Error, error::At as _};

const RETRY_DELAY: Duration = Duration::from_millis(400);
const RETRY_TIMEOUT: Duration = Duration::from_secs(60);
const OLDEST_TRANSACTION: &str = "
    SELECT format('; the oldest open transaction is in process %s of role %s', pid, usename)
    FROM pg_stat_activity
    WHERE datname = current_database() AND pid <> pg_backend_pid() AND xact_start IS NOT NULL
    ORDER BY xact_start LIMIT 1";

pub(super) struct Step {
    pub message: String,
    pub sql: String,
}

impl Step {
    pub fn note(message: &str) -> Self {
        Self {
            message: format!("note: {message}"),
            sql: String::new(),
        }
    }

    /// The application queues behind a statement that waits for a lock, so the wait is short.
    pub fn transaction(message: String, sql: &str) -> Self {
        Self {
            message,
            sql: format!("BEGIN;\nSET LOCAL lock_timeout = '100ms';\n{sql}COMMIT;"),
        }
    }

    /// A transaction that first waits long enough for autovacuum to yield the table.
    /// That lock blocks neither reads nor writes.
    pub fn alter(message: String, table: &str, sql: &str) -> Self {
        let sql = format!(
            "BEGIN;\nSET LOCAL lock_timeout = '5s';\nLOCK TABLE {table} IN SHARE UPDATE EXCLUSIVE MODE;\n\
             SET LOCAL lock_timeout = '100ms';\n{sql}COMMIT;"
        );
        Self { message, sql }
    }

    /// Reports the step, and runs it unless this is a dry run.
    pub async fn perform(
        &self,
        db: &Connection,
        dry_run: bool,
        report: &mut impl FnMut(Progress),
    ) -> Result<(), Error> {
        report(Progress {
            sql: dry_run.then(|| self.sql.clone()),
            ..Progress::at(db.address(), &self.message)
        });
        if dry_run {
            return Ok(());
        }
        let mut say = |message| report(Progress::at(db.address(), message));
        self.run(db, &mut say).await
    }

    /// Retries while a lock is unavailable, and reports the first wait.
    pub async fn run(&self, db: &Connection, report: &mut impl FnMut(String)) -> Result<(), Error> {
        let mut waiting_since = None;
        loop {
            match db.batch_execute(&self.sql).await {
                Err(error) if error.code() == Some(&SqlState::LOCK_NOT_AVAILABLE) => {}
                result => return result.at(db.address()),
            }
            db.batch_execute("ROLLBACK").await.at(db.address())?;
            let oldest = texts(db, OLDEST_TRANSACTION).await?.concat();
            if waiting_since.is_none() {
                report(format!("waiting for a lock{oldest}"));
            }
            if waiting_since.get_or_insert_with(Instant::now).elapsed() > RETRY_TIMEOUT {
                return Err(Error::Refused(format!(
                    "{}: got no lock within {RETRY_TIMEOUT:?} while {}{oldest}. Run the command again to continue",
                    db.address(),
                    self.message
                )));
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }
}
