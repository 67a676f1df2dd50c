//! A task's connection to one member, and the token check that precedes every change.

use std::{sync::atomic::AtomicBool, time::Duration};

use annulus_mover::{Member, Task, TaskError, Token};
use tokio_postgres::{Row, error::SqlState};

use super::Result;
use crate::{Connection, Error, TablesFile, error::At as _, quote::literal};

/// The SQLSTATE of a failed token check. Its detail is the stored token as JSON.
const SUPERSEDED: &str = "AN010";

/// Statistics rarely describe rows that are being moved, so this rules out every full scan.
pub(super) const USE_INDEXES: &str =
    "SET LOCAL enable_seqscan = off; SET LOCAL enable_indexonlyscan = off";

#[derive(Debug)]
pub(super) struct Session {
    pub connection: Connection,
    pub member: Member,
    pub token: Token,
    /// The slots whose tokens it checks.
    pub slots: Vec<u32>,
    pub pid: i32,
    pub max_pause: Duration,
    /// Set once a write has failed for lack of disk space.
    pub has_filled_disk: AtomicBool,
}

impl Session {
    pub async fn open(config: &TablesFile, task: &Task, member: &Member) -> Result<Self, Error> {
        Self::attach(config, config.connect(&member.address).await?, task, member).await
    }

    /// Opens a session that holds no claim. A task ends the sessions that are named after older tokens, and no slot
    /// ever has this one's.
    pub async fn observe(config: &TablesFile, map: &Task, member: &Member) -> Result<Self, Error> {
        let unclaimed = Task {
            token: Token {
                generation: 0,
                counter: 1,
            },
            ..map.clone()
        };
        Ok(Self {
            token: map.token,
            ..Self::open(config, &unclaimed, member).await?
        })
    }

    /// Names the connection after the task, so that a newer task can find and end it.
    pub async fn attach(
        config: &TablesFile,
        connection: Connection,
        task: &Task,
        member: &Member,
    ) -> Result<Self, Error> {
        let mut session = Self {
            connection,
            member: member.clone(),
            token: task.token,
            slots: task.slots.clone(),
            pid: 0,
            max_pause: config.max_pause,
            has_filled_disk: AtomicBool::new(false),
        };
        // A bitmap scan that outgrows work_mem computes the slot of every row on each page.
        let setup = format!(
            "SELECT pg_backend_pid(), set_config('application_name', {}, false),
                    set_config('lock_timeout', '2s', false), set_config('work_mem', '32MB', false),
                    set_config('max_parallel_workers_per_gather', '0', false)",
            name_sql(task.token)
        );
        session.pid = session.row(&setup).await?.get(0);
        Ok(session)
    }

    pub async fn run(&self, statements: &str) -> Result<(), Error> {
        self.connection
            .batch_execute(statements)
            .await
            .at(&self.member.address)
    }

    pub async fn rows(&self, query: &str) -> Result<Vec<Row>, Error> {
        self.connection
            .query_typed(query, &[])
            .await
            .at(&self.member.address)
    }

    pub async fn row(&self, query: &str) -> Result<Row, Error> {
        self.connection
            .query_typed_one(query, &[])
            .await
            .at(&self.member.address)
    }

    /// Checks the token and runs the statements, atomically. Outside a transaction the server also commits
    /// without another message, so a mover that freezes cannot keep their locks.
    pub async fn change(&self, statements: &str) -> Result<(), Error> {
        self.run(&self.change_sql(statements)).await
    }

    pub fn change_sql(&self, statements: &str) -> String {
        format!("{USE_INDEXES}; {}; {statements}", self.check_token_sql())
    }

    /// A statement that fails if a slot has a higher token, and locks the records until the transaction ends.
    pub fn check_token_sql(&self) -> String {
        let Token {
            generation,
            counter,
        } = self.token;
        block(&format!(
            "DECLARE stored record;
             BEGIN
                 FOR stored IN SELECT token_generation AS generation, token_counter AS counter
                               FROM annulus.slots WHERE {} ORDER BY slot FOR UPDATE LOOP
                     IF (stored.generation, stored.counter) > ({generation}, {counter}) THEN
                         RAISE SQLSTATE '{SUPERSEDED}' USING
                             MESSAGE = 'a newer task has claimed the slots', DETAIL = to_json(stored);
                     END IF;
                 END LOOP;
             END",
            self.own_slots()
        ))
    }

    /// A condition on the column `slot`.
    pub fn own_slots(&self) -> String {
        format!("slot = ANY ({})", array(&self.slots))
    }

    /// Prepares the session to write tenants' rows, without the user's triggers, foreign key actions or the guard.
    pub async fn disable_triggers(&self) -> Result<(), Error> {
        self.take_origin().await?;
        self.run("SET session_replication_role = replica; SET annulus.mover = on")
            .await
    }
}

/// The quoted `application_name` of a task's sessions.
pub(super) fn name_sql(token: Token) -> String {
    format!("'annulus task {token}'")
}

pub(super) fn array(slots: &[u32]) -> String {
    format!("ARRAY{slots:?}::integer[]")
}

/// A statement that runs PL/pgSQL.
pub(super) fn block(code: &str) -> String {
    format!("DO {}", literal(code))
}

/// A statement that changes the slots' records.
pub(super) fn update(slots: &[u32], assignments: &str) -> String {
    format!(
        "UPDATE annulus.slots SET {assignments} WHERE slot = ANY ({})",
        array(slots)
    )
}

impl From<Error> for TaskError {
    fn from(error: Error) -> Self {
        // The control plane stores an error as one line.
        if let Error::Requirements(problems) = &error {
            let sentences = problems
                .iter()
                .map(|problem| format!("{}: {}", problem.address, problem.sentence()));
            return Self::new(Vec::from_iter(sentences).join(". "));
        }
        let server = match &error {
            Error::Query { cause, .. } => cause.as_db_error(),
            _ => None,
        };
        let advice = match error.code() {
            Some(&SqlState::UNIQUE_VIOLATION | &SqlState::EXCLUSION_VIOLATION) => {
                ". Nothing was overwritten, and the server's log has the key. Change one of the two rows, or wait if the target's row is a copy that awaits deletion"
            }
            Some(&SqlState::UNDEFINED_FUNCTION) => {
                ". If a function in an index, check or generated column calls it, give that function its own search_path"
            }
            Some(&SqlState::LOCK_NOT_AVAILABLE) => {
                ". A migration or another open transaction holds the lock"
            }
            _ => "",
        };
        let stored_token = server
            .filter(|db_error| db_error.code().code() == SUPERSEDED)
            .and_then(|db_error| serde_json::from_str(db_error.detail()?).ok());
        Self {
            stored_token,
            ..Self::new(format!("{error}{advice}"))
        }
    }
}
