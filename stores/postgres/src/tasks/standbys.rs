//! Makes a move's decisive commits reach asynchronous standbys, so that a promotion cannot undo them.
//! A subscriber that skips the mover's rows must also get the source's last change before the target's first.

use std::time::Duration;

use annulus_mover::TaskError;
use tokio::time::{Instant, sleep};

use super::{Result, session::Session};
use crate::{TablesFile, quote::literal};

const STANDBY_TIMEOUT: Duration = Duration::from_secs(2);
const STANDBY_POLL_INTERVAL: Duration = Duration::from_millis(5);

impl Session {
    /// Waits until every connected physical standby has stored the commits so far, and every connected
    /// subscription with `origin = none` has applied them. Call it outside a transaction.
    pub async fn await_standbys(&self) -> Result {
        self.await_followers("false").await
    }

    /// Also waits for the subscribers that are disconnected, because only a connection shows which origins one
    /// skips. The file can exempt a slot by its name.
    pub async fn await_standbys_and_subscribers(&self, config: &TablesFile) -> Result {
        if config.allow_consumers.is_empty() {
            return self.await_standbys().await;
        }
        let allowed =
            Vec::from_iter(config.allow_consumers.iter().map(|name| literal(name))).join(", ");
        self.await_followers(&format!(
            "current_setting('server_version_num')::integer >= 160000
             AND EXISTS (SELECT FROM pg_publication WHERE pubname IN ({allowed}))
             AND (slot_name NOT IN ({allowed}) OR slot_name IN (SELECT pubname FROM pg_publication))"
        ))
        .await
    }

    /// `may_skip_moves` is a condition on the replication slots without a connection.
    async fn await_followers(&self, may_skip_moves: &str) -> Result {
        let began = Instant::now();
        let mut awaited: Option<String> = None;
        let position = "coalesce($1::text::pg_lsn, pg_current_wal_flush_lsn())";
        loop {
            // A logical subscriber connects to a database, and a WAL archiver replays nothing.
            let query = format!(
                "WITH senders AS MATERIALIZED (
                     SELECT r.*, a.datid, a.datname, a.query FROM pg_stat_replication r JOIN pg_stat_activity a USING (pid))
                 SELECT {position}::text, concat(application_name, ' at ' || host(client_addr)),
                        CASE WHEN datid IS NULL THEN 'standby' ELSE 'subscriber' END
                 FROM senders
                 WHERE datid IS NULL AND replay_lsn IS NOT NULL AND flush_lsn < {position}
                    OR datname = current_database() AND query LIKE '%, origin ''none''%'
                       AND coalesce(write_lsn, '0/0') < {position}
                 UNION ALL
                 SELECT {position}::text, slot_name::text, NULL FROM pg_replication_slots
                 WHERE database = current_database() AND plugin = 'pgoutput' AND wal_status <> 'lost'
                   AND confirmed_flush_lsn < {position} AND {may_skip_moves}
                   AND NOT EXISTS (SELECT FROM senders WHERE pid = active_pid)"
            );
            let mut rows = self.connection.query_prepared(&query, &[&awaited]).await?;
            let Some(lagging) = rows.pop() else {
                return Ok(());
            };
            if began.elapsed() > STANDBY_TIMEOUT {
                let (node, name): (_, &str) = (&self.member.node, lagging.get(1));
                return Err(TaskError::new(match lagging.get::<_, Option<&str>>(2) {
                    Some(kind) => format!(
                        "a {kind} of {node} ({name}) lags by more than {STANDBY_TIMEOUT:?}: the move continues when it has caught up"
                    ),
                    None => format!(
                        "replication slot {name} of {node} has no connected consumer, and a switch could reorder its changes: \
                         start the consumer or drop the slot. If it reads only this shard, add {name:?} to `allow_consumers`"
                    ),
                }));
            }
            awaited = Some(lagging.get(0));
            sleep(STANDBY_POLL_INTERVAL.max(began.elapsed() / 4)).await;
        }
    }
}
