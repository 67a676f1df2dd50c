//! Keeps the application from queuing behind the mover's locks.

use std::{collections::BTreeSet, convert::Infallible, time::Duration};

use annulus_mover::{Task, TaskError};
use futures::{FutureExt as _, future::select_all};
use tokio::time::{Instant, sleep};
use tokio_postgres::{SimpleQueryMessage, error::SqlState};

use super::{
    PostgresMover, Result,
    session::{Session, array, block},
};
use crate::{Error, error::At as _};

const TRANSACTION_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// How long each attempt may hold up new transactions, up to `max_pause`. Later ones get past slow transactions that
/// follow each other without a break.
const LOCK_WAITS_MS: [u64; 6] = [100, 100, 400, 1_600, 6_400, 25_600];
const MIGRATION_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Describes `a`, a row of `pg_stat_activity`. The query's text is left out because it may hold user data.
const DESCRIBE_BACKEND: &str = "concat('pid ', a.pid, ', user ', a.usename,
    ', application ' || nullif(a.application_name, ''),
    ', open for ' || extract(epoch FROM clock_timestamp() - a.xact_start)::bigint || ' s')";

impl Session {
    /// Waits for the transactions that are in the slots now, without holding up new ones. One that outlasts
    /// `max_pause` fails the task, which frees the mover for other moves.
    pub async fn await_transactions(&self, slots: &[u32]) -> Result {
        let query = format!(
            "WITH locks AS MATERIALIZED (SELECT * FROM pg_locks WHERE granted)
             SELECT l.virtualtransaction, l.objid, CASE WHEN l.pid IS NULL
                 THEN format('prepared as %L, user %s, open for %s s', left(p.gid, 80), p.owner,
                             extract(epoch FROM now() - p.prepared)::bigint)
                 ELSE {DESCRIBE_BACKEND} END
             FROM locks l LEFT JOIN pg_stat_activity a ON a.pid = l.pid
             LEFT JOIN (locks x JOIN pg_prepared_xacts p ON p.transaction = x.transactionid)
                 ON x.virtualtransaction = l.virtualtransaction
             WHERE {}
             ORDER BY coalesce(p.prepared, a.xact_start), l.objid",
            is_slot_lock_sql(slots)
        );
        let began = Instant::now();
        let mut open = self.rows(&query).await?;
        let awaited: BTreeSet<String> = open.iter().map(|row| row.get(0)).collect();
        while let Some(oldest) = open.first() {
            if began.elapsed() > self.max_pause {
                let (slot, description): (u32, &str) = (oldest.get(1), oldest.get(2));
                return Err(TaskError::new(format!(
                    "an open transaction holds slot {slot} on {} ({description}): the move continues when it ends, if the next ones are shorter than `max_pause`",
                    self.member.node
                )));
            }
            sleep(TRANSACTION_POLL_INTERVAL.max(began.elapsed() / 4)).await;
            open = self.rows(&query).await?;
            open.retain(|row| awaited.contains(row.get::<_, &str>(0)));
        }
        Ok(())
    }

    /// Makes a change at a moment when no transaction of the application is in any of `slots`.
    pub async fn change_exclusively(&self, slots: &[u32], statements: &str) -> Result {
        let others = block(&format!(
            "BEGIN
                 IF cardinality({}) < {} THEN
                     RAISE lock_not_available;
                 END IF;
             END",
            try_lock_sql(slots),
            slots.len()
        ));
        for wait in self.lock_waits() {
            self.await_transactions(slots).await?;
            match self
                .change(&format!(
                    "{}; {others}; {statements}",
                    lock_one_sql(slots, wait)
                ))
                .await
            {
                Err(error) if is_busy(&error) => {}
                result => return Ok(result?),
            }
        }
        Err(self.kept_busy())
    }

    /// Changes each slot's row at a moment when no transaction of the application is in that slot, in as few
    /// commits as possible.
    pub async fn change_each(&self, slots: &[u32], change: SlotChange<'_>) -> Result {
        let mut left = slots.to_vec();
        for wait in self.lock_waits() {
            self.await_transactions(&left).await?;
            if self.change_within(&mut left, wait, &change).await? {
                return Ok(());
            }
            if let Some(undo) = change.undo.filter(|_| left != slots) {
                self.change(undo).await?;
                left = slots.to_vec();
            }
        }
        Err(self.kept_busy())
    }

    /// Removes the changed slots from `left`. Returns whether that was all of them.
    async fn change_within(
        &self,
        left: &mut Vec<u32>,
        wait: Duration,
        change: &SlotChange<'_>,
    ) -> Result<bool> {
        let mut deadline = Instant::now() + wait;
        while !left.is_empty() {
            let Some(wait_left) = deadline.checked_duration_since(Instant::now()) else {
                return Ok(false);
            };
            let statements = self.change_sql(&format!(
                "{}; {} WHERE slot = ANY ({}) RETURNING slot AS changed; {}",
                lock_one_sql(left, wait_left),
                change.update,
                try_lock_sql(left),
                change.afterward
            ));
            let messages = match self
                .connection
                .simple_query(&statements)
                .await
                .at(&self.member.address)
            {
                Err(error) if is_busy(&error) => return Ok(false),
                result => result?,
            };
            let changed =
                BTreeSet::from_iter(messages.iter().filter_map(|message| match message {
                    SimpleQueryMessage::Row(row) => {
                        row.try_get("changed").ok()??.parse::<u32>().ok()
                    }
                    _ => None,
                }));
            left.retain(|slot| !changed.contains(slot));
            if change.undo.is_none() && !changed.is_empty() {
                deadline = Instant::now() + wait;
            }
        }
        Ok(true)
    }

    fn lock_waits(&self) -> Vec<Duration> {
        let waits = LOCK_WAITS_MS.map(Duration::from_millis).into_iter();
        waits
            .filter(|wait| *wait <= self.max_pause)
            .chain([self.max_pause])
            .collect()
    }

    fn kept_busy(&self) -> TaskError {
        TaskError::new(format!(
            "slow transactions on {} kept the slots locked for over {:?}: the move continues when they pause, or \
             with a longer `max_pause` in the tables file",
            self.member.node, self.max_pause
        ))
    }
}

/// The statements for [`Session::change_each`].
pub(super) struct SlotChange<'a> {
    /// An UPDATE without its WHERE clause.
    pub update: &'a str,
    /// Runs in each transaction after that.
    pub afterward: &'a str,
    /// Set if a changed slot is unavailable. All slots must then change within one wait, or this runs.
    pub undo: Option<&'a str>,
}

/// A condition on `l`, a row of `pg_locks`.
fn is_slot_lock_sql(slots: &[u32]) -> String {
    format!(
        "l.locktype = 'advisory' AND l.classid = annulus.lock_class()::oid AND l.objsubid = 2 AND l.objid = ANY ({}::oid[])
         AND l.database = (SELECT oid FROM pg_database WHERE datname = current_database())",
        array(slots)
    )
}

/// Locks one busy slot, if there is one. The mover never waits while it holds another slot: that could close a
/// cycle, and PostgreSQL would abort whichever of its transactions looks for a deadlock first.
fn lock_one_sql(slots: &[u32], wait: Duration) -> String {
    format!(
        "SELECT annulus.lock_slots(ARRAY(SELECT objid::integer FROM pg_locks l WHERE {} LIMIT 1), {})",
        is_slot_lock_sql(slots),
        wait.as_millis()
    )
}

/// An expression that locks the slots that are free, and returns them.
fn try_lock_sql(slots: &[u32]) -> String {
    format!(
        "ARRAY(SELECT free FROM unnest({}) free WHERE pg_try_advisory_xact_lock(annulus.lock_class(), free))",
        array(slots)
    )
}

fn is_busy(error: &Error) -> bool {
    matches!(
        error.code(),
        Some(&SqlState::LOCK_NOT_AVAILABLE | &SqlState::T_R_DEADLOCK_DETECTED)
    )
}

impl PostgresMover {
    /// Abandons `work` if a migration waits for the sessions' table locks, because every later query on
    /// that table waits behind the migration. The caller releases the locks by dropping the sessions.
    pub(super) async fn yielding<T>(
        &self,
        task: &Task,
        sessions: &[&Session],
        work: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        let mut watches = Vec::new();
        for session in sessions {
            watches.push(self.watch_for_migration(task, session).boxed());
        }
        tokio::select! {
            result = work => result,
            (failure, ..) = select_all(watches) => match failure? {},
        }
    }

    /// Short work ends before this opens its connection.
    async fn watch_for_migration(&self, task: &Task, session: &Session) -> Result<Infallible> {
        sleep(MIGRATION_POLL_INTERVAL).await;
        let watcher = Session::open(&self.config, task, &session.member).await?;
        // The first condition spares the server from listing its locks, of which each task has hundreds.
        let query = format!(
            "SELECT l.relation::regclass::text, {DESCRIBE_BACKEND}
             FROM pg_locks l JOIN pg_stat_activity a USING (pid)
             WHERE EXISTS (SELECT FROM pg_stat_get_activity(NULL) WHERE wait_event = 'relation')
               AND CASE WHEN NOT l.granted AND l.locktype = 'relation' AND l.mode <> 'ShareUpdateExclusiveLock'
                        THEN {} = ANY (pg_blocking_pids(l.pid)) END",
            session.pid
        );
        loop {
            if let Some(row) = watcher.rows(&query).await?.first() {
                let (table, description): (&str, &str) = (row.get(0), row.get(1));
                return Err(TaskError::new(format!(
                    "gave way to a migration of {table} on {} ({description})",
                    session.member.node
                )));
            }
            sleep(MIGRATION_POLL_INTERVAL).await;
        }
    }
}
