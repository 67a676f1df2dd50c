//! Passes a finished task's connections to the next tasks. A new server process would load the catalog entries of
//! every table again, which costs more than a small move.

use std::{
    sync::{Arc, OnceLock},
    time::Duration,
};

use futures::future::try_join;
use tokio::{
    sync::Mutex,
    time::{Instant, sleep, timeout},
};
use tokio_postgres::SimpleQueryMessage;

use crate::{Connection, error::At as _};

const MAX_IDLE: Duration = Duration::from_secs(2);
/// A connection that takes longer to answer is closed.
const RESPONSE_TIMEOUT: Duration = Duration::from_millis(500);
/// A session keeps its replication origin for life. The timestamps differ within a transaction.
/// `RESET ALL` would change `session_replication_role`, and that discards every cached plan.
const RESET: &str = "
    SELECT current_setting('annulus.origin', true) IS DISTINCT FROM 'on' AND now() = statement_timestamp();
    SELECT count(set_config(name, NULL, false)) FROM pg_settings
    WHERE source = 'session' AND name <> 'session_replication_role';
    RESET annulus.mover";

/// What a task does on a connection.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Purpose {
    /// It turns triggers off to write tenants' rows, so they may be off already.
    WriteRows,
    Other,
}

/// The connections, each with the time at which its task ended.
#[derive(Debug, Default)]
pub(super) struct IdleConnections(Arc<Mutex<Vec<(Instant, Connection)>>>);

impl IdleConnections {
    /// Call this only after a success, when the connection runs nothing.
    pub async fn keep(&self, mut connection: Connection) {
        let Ok(Ok(messages)) = timeout(RESPONSE_TIMEOUT, connection.simple_query(RESET)).await
        else {
            return;
        };
        let is_clean = |message: &_| matches!(message, SimpleQueryMessage::Row(row) if row.get(0) == Some("t"));
        if !messages.iter().any(is_clean) {
            return;
        }
        connection.answers = OnceLock::new();
        self.0.lock().await.push((Instant::now(), connection));
        let idle = Arc::downgrade(&self.0);
        tokio::spawn(async move {
            sleep(MAX_IDLE).await;
            if let Some(idle) = idle.upgrade() {
                let mut idle = idle.lock().await;
                idle.retain(|(since, _)| since.elapsed() < MAX_IDLE);
            }
        });
    }

    /// Returns a connection that is as good as a new login.
    pub async fn take(&self, address: &str, purpose: Purpose) -> Option<Connection> {
        let connection = {
            let mut idle = self.0.lock().await;
            let newest = idle
                .iter()
                .rposition(|(_, connection)| connection.address() == address)?;
            idle.remove(newest).1
        };
        let enable_triggers = async {
            if purpose == Purpose::WriteRows {
                return Ok(());
            }
            let reset = connection.batch_execute("RESET session_replication_role");
            reset.await.at(address)
        };
        let start = try_join(connection.start_session(), enable_triggers);
        let started = timeout(RESPONSE_TIMEOUT, start).await;
        matches!(started, Ok(Ok(_))).then_some(connection)
    }
}
