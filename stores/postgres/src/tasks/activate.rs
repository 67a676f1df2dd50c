//! The tasks that make slots serve. Those that end a fence use only the slot records, so neither an open
//! transaction nor a failed requirement can delay them.

use std::time::Duration;

use annulus_mover::{Origin, Output, Task, TaskError, TaskKind, Token};
use tokio::time::timeout;

use super::{
    Cursor, PostgresMover, Result,
    partitions::{forget_records_sql, keep_records_sql},
    records::{ABSENT, FENCED, RETAINED, SERVING, STAGED},
    rows::refuse_unowned_rows_sql,
    session::{Session, update},
};
use crate::{catalog::Catalog, install::check_installed};

const BEST_EFFORT_TIMEOUT: Duration = Duration::from_secs(3);
/// The assignments that make a slot serve.
pub(super) const SERVE: &str = "state = 'serving', to_node = NULL, to_address = NULL, epoch = NULL";

impl PostgresMover {
    /// Performs an `unfence` or a `cancel`.
    pub(super) async fn resume_source(&self, task: &Task) -> Result<Output> {
        let source = self.open(task, &task.source).await?;
        source.claim(task).await?.require(&[SERVING, FENCED])?;
        if task.kind == TaskKind::Cancel {
            source
                .change(&serve_sql(
                    &task.slots,
                    &format!("{SERVE}, tracking = false"),
                ))
                .await?;
            source.clear_changes().await?;
        } else {
            source.change(&serve_sql(&task.slots, SERVE)).await?;
        }
        Ok(Output::default())
    }

    pub(super) async fn activate(&self, task: &Task) -> Result<Output> {
        let fence = Cursor::of(task)?.fence;
        let target = self.reopen_target(task, fence).await?;
        let records = target.claim(task).await?;
        records.require(&[STAGED, SERVING])?;
        let expected = fence.map(|token| token.to_string());
        if expected.is_some()
            && records
                .slots
                .iter()
                .any(|record| record.state == STAGED && record.completed_by != expected)
        {
            return Err(TaskError::new(format!(
                "{} has lost the move's last changes, perhaps in a restore or failover. The source still has every row: bring back the target's newest data, or recover the ring",
                target.member.node
            )));
        }
        target
            .change(&format!(
                "{}; {}",
                target.mark_sql("activate", fence.unwrap_or(task.token)),
                activation_sql(task)
            ))
            .await?;
        if task.source.as_ref().is_some_and(|source| !source.dead) {
            best_effort(
                "mark the source's copy as retained",
                self.retain_source(task),
            )
            .await;
        }
        best_effort("replicate the activation", target.await_standbys()).await;
        self.idle.keep(target.connection).await;
        Ok(Output::default())
    }

    async fn reopen_target(&self, task: &Task, fence: Option<Token>) -> Result<Session> {
        let kept = self
            .fenced_target
            .lock()
            .await
            .take_if(|fenced| Some(fenced.token) == fence);
        if let Some(kept) = kept
            && task.target.as_ref() == Some(&kept.member)
            && let Ok(session) =
                Session::attach(&self.config, kept.connection, task, &kept.member).await
        {
            return Ok(session);
        }
        self.open(task, &task.target).await
    }

    async fn retain_source(&self, task: &Task) -> Result {
        let source = self.open(task, &task.source).await?;
        let records = source.claim(task).await?;
        // A source that serves has lost its fence in a restore or failover.
        let contest = update(&records.in_state(&[SERVING]), "contested = true");
        let retain = retention_sql(task, &records.in_state(&[SERVING, FENCED, RETAINED]));
        source.change(&format!("{contest}; {retain}")).await?;
        source.clear_changes().await?;
        self.idle.keep(source.connection).await;
        Ok(())
    }

    /// Performs a first activation. It scans no table, and waits only for transactions in slots that it closes.
    pub(super) async fn activate_member(&self, task: &Task) -> Result<Output> {
        let (session, records) = self.claim_member(task).await?;
        let unlisted = |states: &[&str]| {
            let mut slots = records.in_state(states);
            slots.retain(|slot| !task.slots.contains(slot));
            slots
        };
        let mut statements = vec![activation_sql(task), session.record_identity_sql(task)];
        if task.origin == Origin::Bootstrap {
            records.require(&[ABSENT, SERVING])?;
            check_installed(&session.connection, &self.config, false).await?;
            let catalog = Catalog::read(&session.connection, &self.config).await?;
            let others = unlisted(&[ABSENT, SERVING]);
            if !others.is_empty() {
                let empty = refuse_unowned_rows_sql(&catalog.tables, &others);
                // A wrong map fails here, before it holds up any transaction.
                session.change(&empty).await?;
                statements.extend([update(&others, "state = 'absent', tracking = false"), empty]);
            }
        } else {
            statements.push(retention_sql(task, &unlisted(&[SERVING, FENCED])));
            // Only the operator knows when the writes to another member's slots have been copied.
            let open: &[&str] = match records.is_standalone {
                true => &[SERVING, ABSENT],
                false => &[SERVING],
            };
            let mut contested = unlisted(open);
            // Servers that activated a slot in this generation know of its writes, as when `mover check` resets.
            contested.retain(|slot| {
                let activation = records.get(*slot).and_then(|record| record.activation);
                activation.is_none_or(|token| token.generation < task.token.generation)
            });
            statements.push(update(&contested, "contested = true"));
            statements.push(update(&task.slots, "contested = false"));
        }
        let closing = unlisted(&[if records.is_named { SERVING } else { ABSENT }]);
        session
            .change_exclusively(&closing, &statements.join("; "))
            .await?;
        session.clear_changes().await?;
        Ok(Output::default())
    }
}

fn activation_sql(task: &Task) -> String {
    let Token {
        generation,
        counter,
    } = task.token;
    let activation =
        format!("activation_generation = {generation}, activation_counter = {counter}");
    serve_sql(
        &task.slots,
        &format!("{SERVE}, tracking = false, {activation}"),
    )
}

fn serve_sql(slots: &[u32], assignments: &str) -> String {
    format!(
        "{}; {}",
        forget_records_sql(slots),
        update(slots, assignments)
    )
}

pub(super) fn retention_sql(task: &Task, slots: &[u32]) -> String {
    let retain = format!(
        "state = 'retained', tracking = false, epoch = {}",
        task.epoch
    );
    format!("{}; {}", keep_records_sql(slots), update(slots, &retain))
}

/// Runs a step that a later task makes up for if it fails.
pub(super) async fn best_effort(action: &str, step: impl Future<Output = Result>) {
    let result = timeout(BEST_EFFORT_TIMEOUT, step).await;
    if let Err(error) = result.unwrap_or_else(|elapsed| Err(TaskError::new(elapsed))) {
        tracing::warn!(%error, "cannot {action}");
    }
}
