//! The `copy` task. It commits in chunks, and continues where an earlier attempt stopped.

use std::{
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use annulus_mover::{Output, Task, TaskError};
use bytesize::ByteSize;
use futures::{FutureExt as _, TryStreamExt as _};
use tokio::{
    time::{Instant, timeout_at},
    try_join,
};

use super::{
    Cursor, PostgresMover, Result,
    activate::best_effort,
    changes::{Copied, replay_failure},
    erase::STAGE,
    locks::SlotChange,
    order::Step,
    pair::Pair,
    partitions::record_sql,
    position::Position,
    records::{NOT_SERVING, Records, SERVING},
    references,
    rows::refuse_unowned_rows_sql,
    session::update,
    space::no_room,
    stream::{Loader, Reader},
    transfer::Claimed,
};
use crate::{
    Problem,
    catalog::{Catalog, Table},
    quote::literal,
    requirements::{consumers, stored_rows},
};

const CHUNK_TIME: Duration = Duration::from_secs(1);
/// A chunk's text takes at most one in this many bytes of the target's room. Indexes and other copies need the rest.
const ROOM_FRACTION: u64 = 16;
/// A bitmap scan reads pages in order.
const READ_IN_ORDER: &str = "SET LOCAL enable_indexscan = off; SET LOCAL enable_sort = on";

/// The listed tables, parents first.
struct Order<'a> {
    tables: Vec<&'a Table>,
    /// For each of them, the first table of its cycle of foreign keys, if it is in one.
    cycles: Vec<Option<usize>>,
}

impl<'a> Order<'a> {
    async fn read(pair: &'a Pair<'_>) -> Result<Self> {
        let (mut tables, mut cycles) = (Vec::new(), Vec::new());
        for step in pair.source.erasure_order(pair.config).await?.iter().rev() {
            let cycle = matches!(step, Step::Cycle(_)).then_some(tables.len());
            tables.extend(step.tables().iter().map(|at| &pair.catalog.tables[*at]));
            cycles.resize(tables.len(), cycle);
        }
        Ok(Self { tables, cycles })
    }

    /// Whether every row so far has its parents, after a row of `last` and before one of `next`.
    fn may_commit(&self, last: usize, next: Option<usize>) -> bool {
        self.cycles[last].is_none()
            || next.is_some_and(|next| self.cycles[next] != self.cycles[last])
    }
}

/// A transaction on the target.
struct Chunk {
    due: Instant,
    /// The copy's bytes when it began.
    first_byte: u64,
    /// What the target could still take then.
    room: Option<u64>,
}

impl Chunk {
    fn new(position: &Position, room: Option<u64>) -> Self {
        Self {
            due: Instant::now() + CHUNK_TIME,
            first_byte: position.bytes,
            room,
        }
    }

    fn fills(&self, position: &Position, fraction: u64) -> bool {
        self.room
            .is_some_and(|room| position.bytes - self.first_byte > room / fraction)
    }
}

impl PostgresMover {
    pub(super) async fn copy(&self, task: &Task) -> Result<Output> {
        loop {
            let (claimed, has_advanced) = (
                self.claim_both(task, &[SERVING]).await?,
                AtomicBool::new(false),
            );
            let error = match self.copy_once(task, &claimed, &has_advanced).await {
                Ok(output) => {
                    self.release(claimed).await;
                    return Ok(output);
                }
                Err(error) => error,
            };
            let has_filled_disk = claimed.target.has_filled_disk.load(Ordering::Relaxed);
            drop(claimed);
            if has_filled_disk {
                self.give_space_back(task, true).await;
            } else if error.copy_again {
                let forget = async {
                    let target = self.open(task, &task.target).await?;
                    Ok(target
                        .change(&update(&task.slots, "completed_by = NULL"))
                        .await?)
                };
                best_effort("discard the copy's position", forget).await;
            } else if has_advanced.into_inner() && error.stored_token.is_none() {
                // As a failure, each interruption would lengthen the delay before the next attempt.
                tracing::info!(%error, "the copy was interrupted, resuming");
                continue;
            }
            return Err(TaskError {
                copy_again: false,
                ..error
            });
        }
    }

    async fn copy_once(
        &self,
        task: &Task,
        claimed: &Claimed,
        has_advanced: &AtomicBool,
    ) -> Result<Output> {
        let Claimed {
            source,
            target,
            outgoing,
            incoming,
        } = claimed;
        incoming.require(NOT_SERVING)?;
        incoming.require_superseded_by(outgoing)?;
        let pair = Pair::check(self, source, target).await?;
        let order = Order::read(&pair).await?;
        let mut resumed = Position::stored(incoming)
            .filter(|position| outgoing.is_tracking() && position.is_valid_for(&order.tables));
        if resumed.is_some() {
            let lineage = pair.lineage(&order).await?;
            resumed = resumed.filter(|position| position.lineage == lineage);
        }
        if resumed.is_none() {
            pair.require_equal_schemas()?;
        }
        let checks = self.check_copy(&pair, outgoing, resumed.is_some());
        self.yielding(task, &[source, target], checks).await?;
        *self.last_check.lock().await = Some((
            pair.stamps.clone(),
            pair.catalog.clone(),
            pair.references.clone(),
        ));
        if !incoming.is_named {
            // The first check spares a database in use from the locks. The second sees its last writes.
            let empty = refuse_unowned_rows_sql(
                &pair.catalog.tables,
                &Vec::from_iter(0..self.config.slots()),
            );
            target
                .change(&format!(
                    "{empty}; {}; {empty}",
                    target.record_identity_sql(task)
                ))
                .await?;
        }
        let work = async {
            try_join!(source.await_standbys(), target.await_standbys())?;
            let position = match resumed {
                Some(position) => position,
                None => self.start_over(task, &pair, claimed, &order).await?,
            };
            self.copy_rest(task, &pair, &order, position, has_advanced)
                .await
        };
        self.yielding(task, &[source, target], work).await?;
        let cursor = Cursor {
            tracked: outgoing
                .slots
                .iter()
                .all(|record| !record.tracking)
                .then(|| pair.stamps[0].clone()),
            ..Cursor::default()
        };
        Ok(cursor.output())
    }

    /// Refuses rows that cannot move. It also refuses to start a move that would mislead a consumer.
    async fn check_copy(&self, pair: &Pair<'_>, outgoing: &Records, resumes: bool) -> Result {
        let (source, has_begun) = (&pair.source.connection, outgoing.is_tracking());
        if !has_begun {
            let mut problems = consumers::unprepared(source, &self.config).await?;
            problems.extend(consumers::unprepared(&pair.target.connection, &self.config).await?);
            Problem::refuse(problems)?;
        }
        pair.require_references(&pair.everything(), references::WAIT)
            .await?;
        let scope = stored_rows::Scope::Move {
            slots: &pair.source.slots,
            has_failed: has_begun && !resumes,
        };
        Ok(Problem::refuse(
            stored_rows::check(&self.config, source, &pair.catalog, scope).await?,
        )?)
    }

    /// Empties the target's slots and the source's log, and starts tracking.
    async fn start_over(
        &self,
        task: &Task,
        pair: &Pair<'_>,
        claimed: &Claimed,
        order: &Order<'_>,
    ) -> Result<Position> {
        let (source, target) = (pair.source, pair.target);
        // The pair's catalog is the source's, whose partitions were attached by other transactions.
        let tables = &Catalog::read(&target.connection, &self.config)
            .await?
            .tables;
        (self.progress).set(
            task,
            "starting from the first row, after erasing any earlier copy".to_owned(),
        );
        self.erase(&self.config, target, tables, &claimed.incoming)
            .await?;
        let occupied = target.occupied_tables(tables, &task.slots).await?;
        let empty = refuse_unowned_rows_sql(&occupied, &task.slots);
        let (record, stage) = (record_sql(&task.slots, tables), update(&task.slots, STAGE));
        target
            .change(&format!("{empty}; {record}; {stage}"))
            .await?;
        self.require_room(target, self.estimate(&task.slots).await)
            .await?;
        source.clear_changes().await?;
        let untracked = Vec::from_iter(
            claimed
                .outgoing
                .slots
                .iter()
                .filter(|record| !record.tracking)
                .map(|record| record.slot),
        );
        if !untracked.is_empty() {
            let track = SlotChange {
                update: "UPDATE annulus.slots SET tracking = true",
                afterward: "",
                undo: None,
            };
            source.change_each(&untracked, track).await?;
        }
        let mut position = Position::default();
        position.lineage = pair.lineage(order).await?;
        Ok(position)
    }

    async fn copy_rest(
        &self,
        task: &Task,
        pair: &Pair<'_>,
        order: &Order<'_>,
        mut position: Position,
        has_advanced: &AtomicBool,
    ) -> Result {
        let (source, target, encoding) = (pair.source, pair.target, pair.catalog.encoding());
        let room = self.require_room(target, 0).await?;
        let first_row = position.rows;
        self.show_progress(task, order, &position);
        pair.begin_copy(order, &mut position).await?;
        let remainders = order.tables.iter().enumerate();
        let (places, queries): (Vec<usize>, Vec<String>) = remainders
            .filter_map(|(at, table)| Some((at, position.remainder_sql(at, table, &task.slots)?)))
            .unzip();
        let (reader, mut loader) = try_join!(
            Reader::prepare(source, &queries, encoding),
            Loader::prepare(target, &order.tables, encoding, Some(&self.throttle))
        )?;
        let (mut rows, mut chunk) = (reader.rows(), Some(Chunk::new(&position, room)));
        loop {
            // `None` while the source is slow to find the next row.
            let next = match (rows.try_next().now_or_never(), &chunk) {
                (Some(next), _) => Some(next?),
                (None, Some(chunk)) if order.may_commit(position.table, None) => {
                    timeout_at(chunk.due, rows.try_next())
                        .await
                        .ok()
                        .transpose()?
                }
                (None, _) => Some(rows.try_next().await?),
            };
            let next = match next {
                Some(None) => break,
                Some(Some((query, row))) => Some((places[query], row)),
                None => None,
            };
            let is_due = |chunk: &mut Chunk| {
                chunk.due <= Instant::now() || chunk.fills(&position, ROOM_FRACTION)
            };
            if order.may_commit(position.table, next.as_ref().map(|next| next.0))
                && chunk.take_if(is_due).is_some()
            {
                loader.flush().await.map_err(replay_failure)?;
                target
                    .run(&format!(
                        "{}; COMMIT",
                        update(&task.slots, &position.store_sql())
                    ))
                    .await?;
                has_advanced.fetch_or(position.rows > first_row, Ordering::Relaxed);
                self.show_progress(task, order, &position);
            }
            let Some((at, row)) = next else { continue };
            if chunk.is_none() {
                target.await_standbys().await?;
                let room = self.require_room(target, 0).await?;
                pair.begin_on_target().await?;
                chunk = Some(Chunk::new(&position, room));
            }
            let values = position.pass(at, order.tables[at], &row);
            let values = values.ok_or_else(|| {
                TaskError::new(format!(
                    "{} sent a row without its position",
                    source.member.node
                ))
            })?;
            if order.cycles[at].is_some()
                && chunk
                    .as_ref()
                    .is_some_and(|chunk| chunk.fills(&position, 2))
            {
                return Err(no_room(
                    target,
                    &format!("the rest of {}", order.tables[at]),
                ));
            }
            loader.write(at, values).await.map_err(replay_failure)?;
        }
        loader.flush().await.map_err(replay_failure)?;
        // The position stays, because the task can still fail or its report be lost.
        let finish = format!("{}; COMMIT", update(&task.slots, &position.store_sql()));
        try_join!(target.change(&finish), source.run("COMMIT"))?;
        Ok(())
    }

    fn show_progress(&self, task: &Task, order: &Order<'_>, position: &Position) {
        let (table, count) = (order.tables[position.table], order.tables.len());
        let text = format!(
            "{} rows ({}) committed, at {table} ({} of {count})",
            position.rows,
            ByteSize(position.bytes),
            position.table + 1
        );
        self.progress.set(task, text);
    }
}

impl Pair<'_> {
    /// Opens both transactions, and brings the rows before `position` up to the new snapshot.
    async fn begin_copy(&self, order: &Order<'_>, position: &mut Position) -> Result {
        self.begin().await?;
        if position.has_begun() {
            let copied = Copied {
                tables: &order.tables[..=position.table],
                condition: position.passed_sql(order.tables[position.table]),
                horizon: position.horizon,
            };
            self.replay_copied(&copied).await?;
        }
        let horizon = self
            .source
            .row("SELECT pg_snapshot_xmin(pg_current_snapshot())::text::bigint");
        let (horizon, ()) = try_join!(horizon, self.source.run(READ_IN_ORDER))?;
        position.horizon = horizon.get::<_, i64>(0).unsigned_abs();
        Ok(())
    }

    /// Changes if tracking has stopped or a trigger was off, even for a moment, and with the order of the tables.
    async fn lineage(&self, order: &Order<'_>) -> Result<String> {
        let tables =
            Vec::from_iter(order.tables.iter().map(|table| literal(&table.sql()))).join(", ");
        let query = format!(
            "SELECT encode(sha256(convert_to(concat({}::text,
                 ARRAY(SELECT (slot, version) FROM annulus.versions WHERE {} ORDER BY slot),
                 ARRAY(SELECT (tgrelid, t.xmin) FROM unnest(ARRAY[{tables}]::regclass[]) WITH ORDINALITY listed (id, place)
                       JOIN pg_trigger t ON tgrelid = id AND starts_with(tgname, 'annulus_') ORDER BY place, tgname)
             ), 'UTF8')), 'hex')",
            literal(&self.source.member.node),
            self.source.own_slots()
        );
        Ok(self.source.row(&query).await?.get(0))
    }
}
