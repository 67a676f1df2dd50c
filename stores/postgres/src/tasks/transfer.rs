//! The tasks that complete a copy: `catch_up` and `fence`.

use std::{sync::atomic::Ordering, time::Duration};

use annulus_mover::{Output, Task, TaskError};
use tokio::{join, time::timeout, try_join};

use super::{
    Cursor, PostgresMover, Result,
    activate::{SERVE, best_effort},
    copy_again,
    idle::Purpose,
    locks::SlotChange,
    pair::Pair,
    position::Position,
    records::{FENCED, Records, SERVING, STAGED},
    references,
    session::{Session, update},
};
use crate::{
    Error,
    quote::literal,
    requirements::unlisted,
    shared_rows::{self, MAKE_EQUAL, Scope},
};

/// A fence stops the source after a replay of at most this many keys, or once the backlog stops shrinking.
const SMALL_BACKLOG: i64 = 200;
/// A fence gives up if its last changes take this long.
const COMPLETION_TIMEOUT: Duration = Duration::from_secs(5);

/// Both members of a move, claimed by a task.
pub(super) struct Claimed {
    pub source: Session,
    pub target: Session,
    pub outgoing: Records,
    pub incoming: Records,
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
    pub(super) async fn claim_both(&self, task: &Task, source_states: &[&str]) -> Result<Claimed> {
        self.check_ring(task)?;
        let (source, target) = try_join!(
            self.open(task, &task.source),
            self.open_for(Purpose::WriteRows, task, &task.target)
        )?;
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

    pub(super) async fn catch_up(&self, task: &Task) -> Result<Output> {
        let claimed = self.claim_both(task, &[SERVING]).await?;
        let result = self.catch_up_claimed(task, &claimed).await;
        self.clean_up(task, &claimed.target).await;
        if result.is_ok() {
            self.release(claimed).await;
        }
        result
    }

    pub(super) async fn release(&self, claimed: Claimed) {
        join!(
            self.idle.keep(claimed.source.connection),
            self.idle.keep(claimed.target.connection)
        );
    }

    async fn clean_up(&self, task: &Task, target: &Session) {
        if target.has_filled_disk.load(Ordering::Relaxed) {
            self.give_space_back(task, false).await;
        }
    }

    async fn catch_up_claimed(&self, task: &Task, claimed: &Claimed) -> Result<Output> {
        claimed.require_copy()?;
        if Position::stored(&claimed.incoming).is_some() {
            // No copy can be resumed once the log is trimmed, or after a failed verification.
            let forget = update(&task.slots, "completed_by = NULL");
            claimed.target.change(&forget).await?;
        }
        self.require_room(&claimed.target, 0).await?;
        // After a failed fence, a broken requirement must fail here, before another full verification.
        let cursor = Cursor::of(task)?;
        let is_first = cursor.verified.is_none();
        let last_check = self.last_check.lock().await.clone().filter(|_| is_first);
        let pair =
            Pair::check_if_changed(self, &claimed.source, &claimed.target, last_check).await?;
        let work = async {
            if !is_first {
                // A fence has failed. While a transaction or a standby would fail the next one too, only keep the log short.
                pair.advance().await?;
                pair.require_equal_schemas()?;
                pair.source.await_transactions(&task.slots).await?;
                pair.await_standbys().await?;
            }
            self.throttle.await_resumption().await;
            let counts = pair.advance_and_verify(&cursor).await?;
            pair.require_equal_shared_tables().await?;
            for moved in pair
                .target
                .worth_analyzing(pair.everything(), &counts)
                .await
            {
                self.throttle.await_resumption().await;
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
        let result = self.fence_claimed(task, &claimed).await;
        self.clean_up(task, &claimed.target).await;
        if result.is_ok() {
            *self.fenced_target.lock().await = Some(claimed.target);
            self.idle.keep(claimed.source.connection).await;
        }
        result
    }

    async fn fence_claimed(&self, task: &Task, claimed: &Claimed) -> Result<Output> {
        claimed.require_copy()?;
        let (source, target) = (&claimed.source, &claimed.target);
        let pair = Pair::check(self, source, target).await?;
        pair.require_equal_schemas()?;
        self.yielding(
            task,
            &[source, target],
            pair.prepare_fence(Cursor::of(task)?),
        )
        .await?;
        source.record_partitions(&pair.catalog.tables).await?;

        // Other copies would compete with the pause for processors and WAL flushes.
        let _suspension = self.throttle.suspend().await;
        let [node, address] =
            [&target.member.node, &target.member.address].map(|text| literal(text));
        let is_whole = format!(
            "NOT EXISTS (SELECT FROM annulus.slots WHERE {} AND state <> 'fenced')",
            source.own_slots()
        );
        let lift = update(&claimed.outgoing.in_state(&[SERVING]), SERVE);
        let fence = SlotChange {
            update: &format!(
                "UPDATE annulus.slots SET state = 'fenced', to_node = {node}, to_address = {address}, epoch = NULL"
            ),
            afterward: &source.mark_if_sql(&is_whole, "fence", task.token),
            undo: Some(&lift),
        };
        source.change_each(&task.slots, fence).await?;
        let result = timeout(COMPLETION_TIMEOUT, pair.complete())
            .await
            .unwrap_or_else(|_| {
                Err(TaskError::new(format!(
                    "the last changes did not reach {} within {COMPLETION_TIMEOUT:?}",
                    target.member.node
                )))
            });
        if let Err(error) = result {
            // This token can no longer switch. The `unfence` that follows might find no free connection.
            let lift = async {
                source.run("ROLLBACK").await?;
                Ok(source.change(&lift).await?)
            };
            best_effort("lift the failed fence", lift).await;
            return Err(error);
        }
        let cursor = Cursor {
            verified: Some(pair.stamps),
            fence: Some(task.token),
            tracked: None,
        };
        Ok(cursor.output())
    }
}

impl Pair<'_> {
    /// Applies the backlog, and returns its number of keys.
    async fn advance(&self) -> Result<i64> {
        self.begin().await?;
        let keys = self.replay(references::WAIT).await?;
        self.commit().await?;
        Ok(keys)
    }

    /// The replay and the digest share a snapshot, so the source need not stop. Returns each table's number of rows.
    async fn advance_and_verify(&self, cursor: &Cursor) -> Result<Vec<i64>> {
        if !cursor.is_settled(&self.stamps[0]) {
            // A transaction from before a migration can log a key that the new schema reads differently.
            // The digest must see its rows, or the transaction must fail.
            let update = "UPDATE annulus.versions SET version = version + 1";
            self.source
                .change_each(
                    &self.source.slots,
                    SlotChange {
                        update,
                        afterward: "",
                        undo: None,
                    },
                )
                .await?;
        }
        self.begin().await?;
        self.replay(references::WAIT).await?;
        let counts = self.verify_everything().await?;
        self.require_references(&self.everything(), references::WAIT)
            .await?;
        self.commit().await?;
        Ok(counts)
    }

    /// A tenant must read the same shared rows after its move, and a key that it stores must mean the same row.
    async fn require_equal_shared_tables(&self) -> Result {
        let members = [&self.source.connection, &self.target.connection];
        Ok(shared_rows::require_equal(self.config, &members, Scope::All, MAKE_EQUAL).await?)
    }

    /// Does all the work that grows with the data, while the source still serves.
    async fn prepare_fence(&self, cursor: Cursor) -> Result {
        if cursor.verified.as_ref() != Some(&self.stamps) {
            self.advance_and_verify(&cursor).await?;
        }
        // A move can wait long for its fence, and shared tables have no change log.
        self.require_equal_shared_tables().await?;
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
        self.replay(references::WAIT_IN_PAUSE).await?;
        let mark = update(
            &self.target.slots,
            &format!("completed_by = '{}'", self.target.token),
        );
        let commit = format!("{mark}; COMMIT");
        try_join!(self.target.run(&commit), self.commit_fenced_source())?;
        self.await_standbys().await
    }

    /// A tenant may have written to a table that was created after the fence's first checks.
    async fn commit_fenced_source(&self) -> Result<(), Error> {
        unlisted::refuse(&self.source.connection, self.config).await?;
        self.source.run("COMMIT").await
    }

    async fn await_standbys(&self) -> Result {
        try_join!(
            self.source.await_standbys_and_subscribers(self.config),
            self.target.await_standbys()
        )?;
        Ok(())
    }
}
