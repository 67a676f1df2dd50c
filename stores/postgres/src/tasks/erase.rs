//! Removes a copy that does not serve.

use std::mem::take;

use annulus_mover::{Output, Task, TaskError};

use super::{
    PostgresMover, Result,
    idle::Purpose,
    order::Step,
    partitions::{Provenance, forget_records_sql, if_still_attached, keep_records_sql},
    records::{FENCED, NOT_SERVING, RETAINED, Records, SERVING, STAGED},
    rows::{Selection, refuse_unowned_rows_sql},
    session::{Session, update},
};
use crate::{
    TablesFile,
    catalog::{Catalog, Leaf, Table},
    install::check_installed,
    quote::literal,
};

const BYTES_PER_DELETE: usize = 16 << 20;
const ROWS_PER_DELETE: usize = 5_000;
/// The assignments that mark a copy as incomplete.
pub(super) const STAGE: &str = "state = 'staged', tracking = false, completed_by = NULL";

impl PostgresMover {
    pub(super) async fn delete(&self, task: &Task) -> Result<Output> {
        let session = self
            .open_for(Purpose::WriteRows, task, &task.source)
            .await?;
        let records = session.claim(task).await?;
        records.require(NOT_SERVING)?;
        self.require_owners(task, &records).await?;
        // A move that was canceled over a failed requirement has no rows, and must still end.
        if !copied_slots(&records).is_empty() {
            let config = self.listed_on(&session).await?;
            // In this order, the catalog has no partition that `install` has not seen.
            let catalog = Catalog::read(&session.connection, &config).await?;
            check_installed(&session.connection, &config, false).await?;
            session.disable_triggers().await?;
            self.yielding(
                task,
                &[&session],
                self.erase(&config, &session, &catalog.tables, &records),
            )
            .await?;
            // A partition that was attached or renamed meanwhile may have been passed over.
            let slots = copied_slots(&records);
            let occupied = session.occupied_tables(&catalog.tables, &slots).await?;
            let absent = update(&task.slots, "state = 'absent', completed_by = NULL");
            session
                .change(&format!(
                    "{absent}; {}; {}",
                    forget_records_sql(&task.slots),
                    refuse_unowned_rows_sql(&occupied, &slots)
                ))
                .await?;
        }
        self.idle.keep(session.connection).await;
        Ok(Output::default())
    }

    /// The tables file without the tables that a migration has yet to create, which may wait for this deletion.
    async fn listed_on(&self, session: &Session) -> Result<TablesFile> {
        let names = Vec::from_iter(self.config.tables.iter().map(|table| literal(&table.sql())));
        let query = format!(
            "SELECT to_regclass(name) IS NOT NULL FROM unnest(ARRAY[{}]) name",
            names.join(", ")
        );
        let mut exists = session.rows(&query).await?.into_iter();
        let mut file = self.config.clone();
        (file.config.tables).retain(|_| exists.next().is_some_and(|row| row.get(0)));
        // The cache holds the answers for the whole file.
        if file.tables.len() == names.len() {
            self.catalogs.attach(&session.connection).await?;
        }
        Ok(file)
    }

    async fn require_owners(&self, task: &Task, copies: &Records) -> Result {
        let mut unconfirmed = task.slots.clone();
        for group in &task.groups {
            if let Some(member) = task
                .members
                .iter()
                .find(|member| group.new.first() == Some(&member.node))
            {
                let mut owner = Session::open(&self.config, task, member).await?;
                owner.slots.clone_from(&group.slots);
                let owned = owner.records(task).await?;
                owned.require(&[SERVING])?;
                copies.require_superseded_by(&owned)?;
                owner.await_standbys().await?;
                unconfirmed.retain(|slot| !group.slots.contains(slot));
            }
        }
        match unconfirmed.first() {
            Some(slot) => Err(TaskError::new(format!(
                "the task names no owner for slot {slot}"
            ))),
            None => Ok(()),
        }
    }
}

/// Rows of an absent slot came from no move, so they are never erased.
fn copied_slots(records: &Records) -> Vec<u32> {
    records.in_state(&[STAGED, FENCED, RETAINED])
}

impl PostgresMover {
    /// Erases the copies among `records`, in short transactions, and leaves them staged. It refuses rows that came
    /// with a partition.
    pub(super) async fn erase(
        &self,
        config: &TablesFile,
        session: &Session,
        tables: &[Table],
        records: &Records,
    ) -> Result {
        let slots = &copied_slots(records);
        if slots.is_empty() {
            return Ok(());
        }
        match session.provenance(tables).await? {
            Provenance::Copied => {}
            Provenance::Inferred(risk) => return Err(TaskError::new(risk)),
            Provenance::Uncopied(refusal) => return Err(TaskError::new(refusal)),
        }
        let stage = format!("{}; {}", keep_records_sql(slots), update(slots, STAGE));
        session.change(&stage).await?;
        let occupied = occupied_leaves(session, tables, slots).await?;
        for step in session.erasure_order(config).await? {
            match step {
                Step::Table(at) => {
                    for leaf in &occupied[at] {
                        // A rewrite of the table moves its rows, so only an empty pass proves that none is left.
                        while self.erase_pass(session, &tables[at], leaf, slots).await? {}
                    }
                }
                Step::Cycle(cycle) if cycle.iter().all(|at| occupied[*at].is_empty()) => {}
                Step::Cycle(cycle) => {
                    let rows = Vec::from_iter(
                        cycle.iter().map(|at| Selection::whole(&tables[*at], slots)),
                    );
                    let sizes = rows.iter().map(|selection| {
                        format!(
                            "({})",
                            selection.select_sql(&format!(
                                "coalesce(sum({}), 0)::bigint",
                                selection.table.row_bytes_sql()
                            ))
                        )
                    });
                    let bytes: i64 = session
                        .row(&format!("SELECT {}", Vec::from_iter(sizes).join(" + ")))
                        .await?
                        .get(0);
                    // A deletion from the root would also reach a partition that is attached meanwhile.
                    let mut deletions = Vec::new();
                    for &at in &cycle {
                        deletions.extend(occupied[at].iter().map(|leaf| {
                            let rows = Selection::in_leaf(&tables[at], leaf, slots);
                            if_still_attached(leaf, rows.delete_sql())
                        }));
                    }
                    self.delete_rows(session, &deletions.join("; "), bytes as usize)
                        .await?;
                }
            }
        }
        session.clear_changes().await
    }

    /// Returns whether there were rows. It finds them once, because a search per batch would revisit the dead ones.
    async fn erase_pass(
        &self,
        session: &Session,
        table: &Table,
        leaf: &Leaf,
        slots: &[u32],
    ) -> Result<bool> {
        let output = format!("quote_ident(ctid::text), {}", table.row_bytes_sql());
        let query = Selection::in_leaf(table, leaf, slots).select_sql(&output);
        let declare =
            format!("CLOSE ALL; DECLARE positions NO SCROLL CURSOR WITH HOLD FOR {query}");
        let (fetch, limit) = (
            format!("FETCH {ROWS_PER_DELETE} FROM positions"),
            self.throttle.portion(BYTES_PER_DELETE),
        );
        session.change(&declare).await?;
        let mut had_rows = false;
        loop {
            let rows = session.rows(&fetch).await?;
            had_rows |= !rows.is_empty();
            let (mut batch, mut bytes) = (Vec::new(), 0);
            for (at, row) in rows.iter().enumerate() {
                batch.push(row.get::<_, &str>(0));
                bytes += row.get::<_, i64>(1) as usize;
                if bytes >= limit || at + 1 == rows.len() {
                    let positions = literal(&format!("{{{}}}", take(&mut batch).join(",")));
                    let deletion = Selection::at(table, leaf, slots, &positions).delete_sql();
                    let deletion = if_still_attached(leaf, deletion);
                    self.delete_rows(session, &deletion, take(&mut bytes))
                        .await?;
                }
            }
            if rows.len() < ROWS_PER_DELETE {
                return Ok(had_rows);
            }
        }
    }

    async fn delete_rows(&self, session: &Session, statements: &str, bytes: usize) -> Result {
        session.await_standbys().await?;
        let mark = session.mark_sql("delete", session.token);
        session.change(&format!("{mark}; {statements}")).await?;
        self.throttle.admit(bytes).await;
        Ok(())
    }
}

/// For each table, the partitions that have rows of these slots.
async fn occupied_leaves<'a>(
    session: &Session,
    tables: &'a [Table],
    slots: &[u32],
) -> Result<Vec<Vec<&'a Leaf>>> {
    let leaves = tables
        .iter()
        .flat_map(|table| table.leaves.iter().map(move |leaf| (table, leaf)));
    let selections: Vec<_> = leaves
        .map(|(table, leaf)| Selection::leaf_of_parameter(table, leaf))
        .collect();
    let mut has_rows = session.have_rows(&selections, slots).await?.into_iter();
    let occupied = tables.iter().map(|table| {
        Vec::from_iter(
            table
                .leaves
                .iter()
                .filter(|_| has_rows.next() == Some(true)),
        )
    });
    Ok(occupied.collect())
}
