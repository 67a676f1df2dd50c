//! The tasks that bring rows to the target: `copy`, `catch_up` and `fence`.

use std::time::Duration;

use annulus_mover::{Output, Task, TaskError};
use tokio::{time::timeout, try_join};

use super::{
    Cursor, PostgresMover, Result,
    activate::{SERVE, best_effort},
    copy_again,
    erase::STAGE,
    pair::Pair,
    records::{FENCED, NOT_SERVING, Records, SERVING, STAGED},
    rows::refuse_unowned_rows_sql,
    session::{Session, update},
};
use crate::{
    Problem,
    quote::literal,
    requirements::{consumers, stored_rows},
};

/// A fence stops the source after a replay of at most this many keys, or once the backlog stops shrinking.
const SMALL_BACKLOG: i64 = 200;
/// A fence gives up if the slots have been unavailable for this long.
const MAX_PAUSE: Duration = Duration::from_secs(5);

/// Both members of a move, claimed by a task.
struct Claimed {
    source: Session,
    target: Session,
    outgoing: Records,
    incoming: Records,
}

impl Claimed {
    fn require_copy(&self) -> Result {
        self.incoming.require(&[STAGED]).map_err(copy_again)?;
        if !self.outgoing.is_tracking() {
            return Err(copy_again(format!(
                "{} is not tracking the slots' changes",
                self.source.member.node
            )));
        }
        Ok(())
    }
}

impl PostgresMover {
    async fn claim_both(&self, task: &Task, source_states: &[&str]) -> Result<Claimed> {
        self.check_ring(task)?;
        let (source, target) =
            try_join!(self.open(task, &task.source), self.open(task, &task.target))?;
        let incoming = target.claim(task).await?;
        let outgoing = source.claim(task).await?;
        outgoing.require(source_states)?;
        Ok(Claimed {
            source,
            target,
            outgoing,
            incoming,
        })
    }

    pub(super) async fn copy(&self, task: &Task) -> Result<Output> {
        let Claimed {
            source,
            target,
            outgoing,
            incoming,
        } = &self.claim_both(task, &[SERVING]).await?;
        incoming.require(NOT_SERVING)?;
        incoming.require_superseded_by(outgoing)?;
        let pair = Pair::check(&self.config, source, target).await?;
        self.yielding(task, &[source, target], self.check_copy(&pair, outgoing))
            .await?;
        *self.last_check.lock().await = Some((pair.stamps.clone(), pair.catalog.clone()));
        let (tables, slots) = (&pair.catalog.tables, &task.slots);
        if !incoming.is_named {
            // The first check spares a database in use from the locks. The second sees its last writes.
            let empty = refuse_unowned_rows_sql(tables, &Vec::from_iter(0..self.config.slots()));
            target
                .change(&format!(
                    "{empty}; {}; {empty}",
                    target.record_identity_sql(task)
                ))
                .await?;
        }
        let work = async {
            target
                .change(&format!(
                    "{}; {}",
                    refuse_unowned_rows_sql(tables, slots),
                    update(slots, STAGE)
                ))
                .await?;
            target.erase(&self.config, tables, incoming).await?;
            source.clear_changes().await?;
            if !outgoing.is_tracking() {
                source
                    .change_exclusively(slots, &update(slots, "tracking = true"))
                    .await?;
            }
            pair.begin().await?;
            for selection in pair.everything() {
                pair.copy(&selection, Some(&self.throttle)).await?;
            }
            try_join!(target.run("COMMIT"), source.run("COMMIT"))?;
            Ok(())
        };
        self.yielding(task, &[source, target], work).await?;
        let cursor = Cursor {
            tracked: (!outgoing.is_tracking()).then(|| pair.stamps[0].clone()),
            ..Cursor::default()
        };
        Ok(cursor.output())
    }

    /// Refuses rows that cannot move. It also refuses to start a move that would mislead a consumer.
    async fn check_copy(&self, pair: &Pair<'_>, outgoing: &Records) -> Result {
        let (source, has_begun) = (&pair.source.connection, outgoing.is_tracking());
        if !has_begun {
            let mut problems = consumers::unprepared(source, &self.config).await?;
            problems.extend(consumers::unprepared(&pair.target.connection, &self.config).await?);
            Problem::refuse(problems)?;
        }
        let scope = stored_rows::Scope::Move {
            slots: &pair.source.slots,
            has_failed: has_begun,
        };
        Ok(Problem::refuse(
            stored_rows::check(&self.config, source, &pair.catalog, scope).await?,
        )?)
    }

    pub(super) async fn catch_up(&self, task: &Task) -> Result<Output> {
        let claimed = self.claim_both(task, &[SERVING]).await?;
        claimed.require_copy()?;
        // After a failed fence, a broken requirement must fail here, before another full verification.
        let cursor = Cursor::of(task)?;
        let is_first = cursor.verified.is_none();
        let last_check = self.last_check.lock().await.clone().filter(|_| is_first);
        let pair =
            Pair::check_if_changed(&self.config, &claimed.source, &claimed.target, last_check)
                .await?;
        let work = async {
            if !is_first {
                // A fence has failed. While a transaction or a standby would fail the next one too, only keep the log short.
                pair.advance().await?;
                pair.source.await_transactions(&task.slots).await?;
                pair.await_standbys().await?;
            }
            pair.advance_and_verify(&cursor).await?;
            for moved in pair.everything() {
                pair.target.refresh_statistics(&moved).await;
            }
            Ok(())
        };
        self.yielding(task, &[pair.source, pair.target], work)
            .await?;
        Ok(Cursor {
            verified: Some(pair.stamps),
            ..Cursor::default()
        }
        .output())
    }

    pub(super) async fn fence(&self, task: &Task) -> Result<Output> {
        let claimed = self.claim_both(task, &[SERVING, FENCED]).await?;
        claimed.require_copy()?;
        let (source, target) = (&claimed.source, &claimed.target);
        let pair = Pair::check(&self.config, source, target).await?;
        self.yielding(
            task,
            &[source, target],
            pair.prepare_fence(Cursor::of(task)?),
        )
        .await?;

        // Other copies would compete with the pause for processors and WAL flushes.
        let _suspension = self.throttle.suspend().await;
        let [node, address] = [&target.member.node, &target.member.address].map(|it| literal(it));
        let fence =
            format!("state = 'fenced', to_node = {node}, to_address = {address}, epoch = NULL");
        source
            .change_exclusively(
                &task.slots,
                &format!(
                    "{}; {}",
                    source.mark_sql("fence", task.token),
                    update(&task.slots, &fence)
                ),
            )
            .await?;
        let result = timeout(MAX_PAUSE, pair.complete())
            .await
            .unwrap_or_else(|_| {
                Err(TaskError::new(format!(
                    "the last changes did not reach {} within {MAX_PAUSE:?}",
                    target.member.node
                )))
            });
        if let Err(error) = result {
            // This token can no longer switch. The `unfence` that follows might find no free connection.
            let lift = async {
                source.run("ROLLBACK").await?;
                Ok(source
                    .change(&update(&claimed.outgoing.in_state(&[SERVING]), SERVE))
                    .await?)
            };
            best_effort("lift the failed fence", lift).await;
            return Err(error);
        }
        let cursor = Cursor {
            verified: Some(pair.stamps),
            fence: Some(task.token),
            tracked: None,
        };
        *self.fenced_target.lock().await = Some(claimed.target);
        Ok(cursor.output())
    }
}

impl Pair<'_> {
    /// Applies the backlog, and returns its number of keys.
    async fn advance(&self) -> Result<i64> {
        self.begin().await?;
        let keys = self.replay().await?;
        self.commit().await?;
        Ok(keys)
    }

    /// The replay and the digest share a snapshot, so the source need not stop.
    async fn advance_and_verify(&self, cursor: &Cursor) -> Result {
        if !cursor.is_settled(&self.stamps[0]) {
            // A transaction from before a migration can log a key that the new schema reads differently.
            // The digest must see its rows, or the transaction must fail.
            let outdate = format!(
                "UPDATE annulus.versions SET version = version + 1 WHERE {}",
                self.source.own_slots()
            );
            self.source
                .change_exclusively(&self.source.slots, &outdate)
                .await?;
        }
        self.begin().await?;
        self.replay().await?;
        self.verify(&self.everything()).await?;
        self.commit().await
    }

    /// Does all the work that grows with the data, while the source still serves.
    async fn prepare_fence(&self, cursor: Cursor) -> Result {
        if cursor.verified.as_ref() != Some(&self.stamps) {
            self.advance_and_verify(&cursor).await?;
        }
        self.await_standbys().await?;
        let mut previous = i64::MAX;
        loop {
            let keys = self.advance().await?;
            if keys <= SMALL_BACKLOG || keys >= previous {
                break;
            }
            previous = keys;
        }
        let limit = "SET lock_timeout = '250ms'";
        try_join!(self.source.run(limit), self.target.run(limit))?;
        Ok(())
    }

    /// Applies the last changes. The log stays until the activation, which saves a commit during the pause.
    async fn complete(&self) -> Result {
        self.begin().await?;
        self.replay().await?;
        let mark = update(
            &self.target.slots,
            &format!("completed_by = '{}'", self.target.token),
        );
        let commit = format!("{mark}; COMMIT");
        try_join!(self.target.run(&commit), self.source.run("COMMIT"))?;
        self.await_standbys().await
    }

    async fn await_standbys(&self) -> Result {
        try_join!(
            self.source.await_standbys_and_subscribers(self.config),
            self.target.await_standbys()
        )?;
        Ok(())
    }
}
