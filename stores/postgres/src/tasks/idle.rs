//! Passes a finished task's connections to the next tasks. A new server process would load the catalog entries of
//! every table again, which costs more than a small move.

use std::{
    sync::{Arc, OnceLock},
    time::Duration,
};

use tokio::{
    sync::Mutex,
    time::{Instant, sleep, timeout},
};
use tokio_postgres::SimpleQueryMessage;

use crate::Connection;

const MAX_IDLE: Duration = Duration::from_secs(2);
/// A connection that takes longer to answer is closed.
const RESPONSE_TIMEOUT: Duration = Duration::from_millis(500);
/// A session keeps its replication origin for life. The timestamps differ within a transaction.
const RESET: &str = "
    SELECT current_setting('annulus.origin', true) IS DISTINCT FROM 'on' AND now() = statement_timestamp();
    RESET ALL";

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
        let is_clean =
            |it: &_| matches!(it, SimpleQueryMessage::Row(row) if row.get(0) == Some("t"));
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
    pub async fn take(&self, address: &str) -> Option<Connection> {
        let connection = {
            let mut idle = self.0.lock().await;
            let newest = idle.iter().rposition(|(_, it)| it.address() == address)?;
            idle.remove(newest).1
        };
        let started = timeout(RESPONSE_TIMEOUT, connection.start_session()).await;
        matches!(started, Ok(Ok(()))).then_some(connection)
    }
}
