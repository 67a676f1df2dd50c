//! Keeps a move from filling its target's volume, which would stop that server.

use annulus_mover::{Task, TaskError};
use bytesize::ByteSize;

use super::{PostgresMover, Result, pair::names, session::Session};
use crate::catalog::Catalog;

/// One in this many bytes of a capacity stays free, for the tenants' own growth and for temporary files.
const MARGIN_FRACTION: u64 = 20;
/// With less room than this, no chunk begins.
const MIN_ROOM: u64 = 1 << 20;
/// The size of all databases, and the most that the WAL can be expected to take. `max_wal_size` is a soft limit.
const USAGE: &str = "
    SELECT (SELECT sum(pg_database_size(oid)) FROM pg_database)::bigint,
           (pg_size_bytes(current_setting('max_wal_size')) * 5 / 4 + greatest(
               pg_size_bytes(current_setting('wal_keep_size')),
               (SELECT pg_current_wal_lsn() - min(restart_lsn) FROM pg_replication_slots)))::bigint";

/// A server's declared capacity, and what counts against it.
pub(super) struct Usage {
    capacity: u64,
    data: u64,
    wal: u64,
}

impl Usage {
    pub fn room(&self) -> u64 {
        (self.capacity - self.capacity / MARGIN_FRACTION).saturating_sub(self.data + self.wal)
    }
}

impl PostgresMover {
    /// `None` if the file declares no capacity for the member.
    pub(super) async fn usage(&self, session: &Session) -> Result<Option<Usage>> {
        let Some(capacity) = self.config.capacity_of(&session.member.node) else {
            return Ok(None);
        };
        let row = session.row(USAGE).await?;
        let [data, wal] = [0, 1].map(|at| row.get::<_, i64>(at).unsigned_abs());
        Ok(Some(Usage {
            capacity,
            data,
            wal,
        }))
    }

    /// Fails unless the target can take `bytes`, and some more. Returns its room.
    pub(super) async fn require_room(&self, target: &Session, bytes: u64) -> Result<Option<u64>> {
        match self.usage(target).await? {
            Some(usage) if usage.room() < bytes + MIN_ROOM => {
                let wanted = if bytes > 0 {
                    format!("about {}", ByteSize(bytes))
                } else {
                    "more rows".to_owned()
                };
                let [capacity, data, wal] = [usage.capacity, usage.data, usage.wal].map(ByteSize);
                let figures = format!(
                    "{wanted}: of its capacity of {capacity}, the databases take {data}, the WAL may take {wal}, and 5% and 1 MiB stay free"
                );
                Err(no_room(target, &figures))
            }
            usage => Ok(usage.as_ref().map(Usage::room)),
        }
    }

    /// After a task has filled the target's disk: frees what it can, so that the target's own tenants can write.
    pub(super) async fn give_space_back(&self, task: &Task, erases_copy: bool) {
        let free = async {
            let target = self.open(task, &task.target).await?;
            let vacuum = format!(
                "VACUUM (SKIP_LOCKED, PARALLEL 0) {}",
                names(&self.config).join(", ")
            );
            target.run(&vacuum).await?;
            if erases_copy {
                let catalog = Catalog::read(&target.connection, &self.config).await?;
                target.disable_triggers().await?;
                self.erase(
                    &self.config,
                    &target,
                    &catalog.tables,
                    &target.records(task).await?,
                )
                .await?;
                target.run(&vacuum).await?;
            }
            Ok::<_, TaskError>(())
        };
        if let Err(error) = free.await {
            tracing::warn!(%error, "cannot free the space of a failed copy");
        }
    }
}

pub(super) fn no_room(target: &Session, what: &str) -> TaskError {
    TaskError::new(format!(
        "{} has no room for {what}. The move continues when you have enlarged the volume, and raised its capacity \
         in the tables file",
        target.member.node
    ))
}
